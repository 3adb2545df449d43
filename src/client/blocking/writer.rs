//! Buffered, pipelined writing of a file from start to end.

use std::io::{self, Write};
use std::sync::Arc;
use std::{fmt, mem};

use dfs_proto::status::Status;

use super::file::File;
use super::{STREAM_PIECE_BYTES, WritePipeline};

/// Writes a file from start to end, with the write-behind of [`Client::put`](crate::Client::put).
/// It needs no `BufWriter`. [`FileSystem::create`](crate::FileSystem::create) returns one.
///
/// **Call [`flush`](Write::flush) at the end.** It returns once everything is replicated. Until
/// then, readers see a prefix of the data, and an error may be reported by a later call than the
/// one that caused it. After an error, every call fails, and the file remains a prefix. Dropping
/// the writer flushes it too, but can only log an error. In the child of a fork(2), it writes
/// nothing, and flushing fails.
pub struct Writer {
    /// Shared only within [`into_file`].
    file: Arc<File<'static>>,
    pipeline: WritePipeline,
    /// The start of the next piece.
    buffer: Vec<u8>,
    failure: Option<Status>,
}

/// Returns a writer for an empty file that is open for writing.
pub fn writer(file: File<'static>) -> Writer {
    let pipeline = WritePipeline { file: file.usage(), ..WritePipeline::new(file.ino) };
    Writer { pipeline, file: Arc::new(file), buffer: Vec::new(), failure: None }
}

/// Flushes the writer and returns its file, positioned after the written data.
pub fn into_file(mut writer: Writer) -> io::Result<File<'static>> {
    writer.flush()?;
    let file = writer.file.clone();
    file.set_position(writer.pipeline.offset);
    drop(writer);
    Ok(Arc::into_inner(file).expect("the writer had the only other reference"))
}

/// Closes the file without a flush.
pub fn abandon(mut writer: Writer) {
    writer.failure = Some(Status::Interrupted);
}

impl Writer {
    fn submit_buffer(&mut self) -> Result<(), Status> {
        if self.file.is_inherited_writer() {
            return Err(Status::BadHandle);
        }
        self.pipeline.push(&self.file.client, mem::take(&mut self.buffer))
    }

    /// Runs `step`, unless an earlier one has failed and so left a gap in the file.
    fn attempt(&mut self, step: impl FnOnce(&mut Self) -> Result<(), Status>) -> io::Result<()> {
        if self.failure.is_none() {
            self.failure = step(self).err();
        }
        self.failure.map_or(Ok(()), |status| Err(self.file.error("write", status).into()))
    }
}

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Pieces end at multiples of their size even after a flush, so that each is one chunk.
        let piece_bytes = STREAM_PIECE_BYTES as u64;
        let end = self.pipeline.offset + self.buffer.len() as u64;
        let room = (piece_bytes - end % piece_bytes) as usize;
        let length = bytes.len().min(room);
        self.attempt(|writer| {
            writer.buffer.reserve_exact(room);
            writer.buffer.extend_from_slice(&bytes[..length]);
            if length == room { writer.submit_buffer() } else { Ok(()) }
        })?;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.attempt(|writer| {
            writer.submit_buffer()?;
            writer.pipeline.drain_to(0)
        })
    }
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writer").field("file", &self.file).finish_non_exhaustive()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if self.failure.is_none()
            && !self.file.is_inherited_writer()
            && let Err(error) = self.flush()
        {
            tracing::error!(%error, "a writer was dropped without a flush, and lost data");
        }
    }
}
