//! Compresses the chunks of uploads: on worker threads, or else a few in each event loop iteration,
//! so that recalls and renewals are not delayed by a whole window of uploads.

use std::time::Duration;

use bytes::Bytes;
use dfs_proto::compression;
use dfs_proto::time::Time;

use crate::ids::TransferId;
use crate::io::{Io, Timer};
use crate::jobs::JobKind;

/// Compressing takes about this many times as long as hashing.
const COST_FACTOR: usize = 8;
/// Without worker threads, further chunks wait once this many bytes were compressed.
const BYTES_PER_ITERATION: usize = 1 << 20;

/// The form in which an upload sends its chunk.
#[derive(Clone, Debug)]
pub(super) enum Form {
    Plain,
    /// To be compressed if that saves memory.
    Undecided,
    /// A job is compressing the chunk.
    Compressing,
    Compressed(Bytes),
}

impl From<Option<Bytes>> for Form {
    fn from(compressed: Option<Bytes>) -> Form {
        compressed.map_or(Form::Plain, Form::Compressed)
    }
}

#[derive(Default)]
pub(super) struct Compressor {
    /// The time of the current iteration, and the bytes compressed in it.
    iteration: Time,
    bytes: usize,
}

impl Compressor {
    /// Returns whether the form is settled. If not, a timer or a job continues the upload.
    pub(super) fn settle(
        &mut self,
        io: &mut Io,
        upload: TransferId,
        chunk: &Bytes,
        form: &mut Form,
    ) -> bool {
        if let Form::Undecided = form {
            *form = self.decide(io, upload, chunk);
        }
        matches!(form, Form::Plain | Form::Compressed(_))
    }

    fn decide(&mut self, io: &mut Io, upload: TransferId, chunk: &Bytes) -> Form {
        if std::mem::replace(&mut self.iteration, io.now) != io.now {
            self.bytes = 0;
        }
        if self.bytes >= BYTES_PER_ITERATION {
            io.arm(io.now + Duration::from_nanos(1), Timer::Upload(upload));
            return Form::Undecided;
        }
        if !compression::may_compress(chunk) {
            return Form::Plain;
        }
        if io.jobs.accepts(chunk.len() * COST_FACTOR) {
            io.jobs.push(JobKind::Compress { upload, bytes: chunk.clone() });
            return Form::Compressing;
        }
        self.bytes += chunk.len();
        compression::compress(chunk).into()
    }
}
