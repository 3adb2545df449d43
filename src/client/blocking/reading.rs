//! Reads whole files and ranges: small ones with a single call, and others as a pipelined stream.

use std::collections::VecDeque;
use std::io::Write;
use std::ops::Range;

use dfs_proto::limits::FILE_BYTES_MAX;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, ByteRange, InodeId};

use super::connection::FileHandle;
use super::error::{Error, StreamError, context};
use super::lookup::retry_if_stale;
use super::machine::FileUse;
use super::{Client, STREAM_PIECE_BYTES};
use crate::interface::{Call, Reply};

/// Maximum number of pieces in flight per stream. Read-ahead fetches further ones.
const WINDOW_PIECES: usize = 8;

fn first_piece(range: &Range<u64>) -> ByteRange {
    let offset = range.start.min(FILE_BYTES_MAX);
    let length = range.end.min(FILE_BYTES_MAX).saturating_sub(offset);
    ByteRange { offset, length: length.min(STREAM_PIECE_BYTES as u64) }
}

/// A read that takes one call, and so need not open its file.
pub(super) struct SmallRead {
    ino: InodeId,
    piece: ByteRange,
    /// Whether the range goes on after the piece.
    is_partial: bool,
    /// The expected length of the result.
    pub(super) bytes: usize,
}

impl SmallRead {
    pub(super) fn plan(file: &Attributes, range: &Range<u64>) -> Option<SmallRead> {
        let piece = first_piece(range);
        let is_partial = piece.end() < range.end;
        let bytes = file.size.saturating_sub(piece.offset).min(piece.length) as usize;
        let is_small = file.is_file() && (!is_partial || file.size < piece.end());
        is_small.then_some(SmallRead { ino: file.ino, piece, is_partial, bytes })
    }

    pub(super) fn call(&self) -> Call {
        Call::ReadLinked { ino: self.ino, range: self.piece }
    }

    /// Fails with `Stale` if the file has outgrown the piece.
    pub(super) fn finish(self, reply: Reply) -> Result<Vec<u8>, Status> {
        let Reply::Bytes(bytes) = reply else { return Err(Status::Malformed) };
        let has_more = self.is_partial && bytes.len() as u64 == self.piece.length;
        if has_more { Err(Status::Stale) } else { Ok(bytes.to_vec()) }
    }
}

impl Client {
    /// Writes the contents of the file to `target` and returns the number of bytes.
    ///
    /// An error of `target`, or of the source of a [`Client::put`], has the status `Internal`. To
    /// get the original error, use [`std::io::copy`] with an [open file](Client::open).
    pub fn get(&self, path: &[u8], target: &mut impl Write) -> Result<u64, Error> {
        self.get_range(|| self.resolve(path), &(0..u64::MAX), target)
            .map_err(|error| error.into_error(context("get", path)))
    }

    /// Like [`Client::get`], for part of the file that `find` looks up.
    pub(super) fn get_range(
        &self,
        find: impl Fn() -> Result<Attributes, Status>,
        range: &Range<u64>,
        target: &mut impl Write,
    ) -> Result<u64, StreamError> {
        let mut found = Some(find()?);
        if let Some(read) = found.and_then(|file| SmallRead::plan(&file, range)) {
            match self.submit(read.call())?.wait().and_then(|reply| read.finish(reply)) {
                Ok(bytes) => {
                    target.write_all(&bytes).map_err(StreamError::Local)?;
                    return Ok(bytes.len() as u64);
                }
                Err(Status::Stale) => found = None,
                Err(status) => return Err(status.into()),
            }
        }
        let (handle, ino) = retry_if_stale(|| {
            let file = found.take().map_or_else(&find, Ok)?;
            let handle = self.connection.new_handle();
            handle.open_inode(&file).map(|()| (handle, file.ino))
        })?;
        self.read_stream(&handle, ino, range.clone(), target)
    }

    pub(super) fn read_stream(
        &self,
        handle: &FileHandle,
        ino: InodeId,
        mut rest: Range<u64>,
        target: &mut impl Write,
    ) -> Result<u64, StreamError> {
        let mut written = 0;
        let mut in_flight = VecDeque::new();
        loop {
            // Read the first piece alone, so that a small file costs only one read.
            let window = if written == 0 { 1 } else { WINDOW_PIECES };
            while in_flight.len() < window && !rest.is_empty() {
                let range = first_piece(&rest);
                rest.start = range.end();
                let read = FileUse::Needs(handle.id, ino).with(Call::Read { ino, range });
                in_flight.push_back(self.connection.submit(read, None)?);
            }
            let Some(oldest) = in_flight.pop_front() else { return Ok(written) };
            let Reply::Bytes(bytes) = oldest.wait()? else { return Err(Status::Malformed.into()) };
            target.write_all(&bytes).map_err(StreamError::Local)?;
            written += bytes.len() as u64;
            if bytes.len() < STREAM_PIECE_BYTES {
                return Ok(written);
            }
        }
    }
}
