//! Lets a save release its snapshot before it copies the data.
//!
//! A snapshot keeps all data that is replaced while it exists, including what is on disk already.
//! The walk therefore only notes the chunks that the repository lacks. They become the extents of
//! the session's unlinked *pin file*, which takes the snapshot's place, and are punched out of it
//! as they are written.

use std::collections::BTreeSet;

use bytes::Bytes;
use dfs_client::{Call, Client, Reply};
use dfs_proto::limits::{SLOT_BYTES, WRITE_PATCHES_MAX};
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{Op, Patch, SetAttributes, Source, Space, WriteAt};

use super::fit::INODE_BYTES;
use super::format::ObjectName;
use crate::failure::Failure;
use crate::pipelined::{CtrlC, pipelined};
use crate::store::Store;
use crate::tree::write;

/// Further chunks are copied during the walk.
const PINS_MAX: u64 = 1 << 20;
/// Pins may take this part of the free metadata, counted as an inode each.
const METADATA_DIVISOR: u64 = 4;
/// Written chunks are released once they amount to this part of the free space.
const RELEASE_DIVISOR: u64 = 32;

/// Announces a save, and returns its pin file if it gets one. The file stays open until the
/// session ends.
pub(crate) fn begin_save(store: &Store) -> Result<Option<InodeId>, Failure> {
    let client = store.client();
    let opened = write::created(client.call(Call::Op(Op::BeginSave)))
        .and_then(|ino| client.call(Call::Open { ino }).map(|_| ino));
    match opened {
        Err(status @ Status::Interrupted) => Err(Failure::status("cannot save", status)),
        opened => Ok(opened.inspect_err(|status| tracing::debug!(%status, "no pin file")).ok()),
    }
}

pub(crate) struct Pins<'a> {
    client: &'a Client,
    ino: InodeId,
    space: Space,
    /// The chunk for each slot of the pin file, and its length.
    chunks: Vec<(ObjectName, u32)>,
}

impl<'a> Pins<'a> {
    pub(crate) fn new(client: &'a Client, ino: InodeId, space: Space) -> Self {
        Pins { client, ino, space, chunks: Vec::new() }
    }

    /// Notes a chunk for later. Returns false if the caller must copy it now.
    pub(crate) fn defer(&mut self, chunk: ObjectName, length: u32) -> bool {
        let inodes = self.space.inodes_available.min(self.space.available / INODE_BYTES);
        let has_room = (self.chunks.len() as u64) < PINS_MAX.min(inodes / METADATA_DIVISOR);
        // Small files are packed into one chunk.
        if has_room && self.chunks.last() != Some(&(chunk, length)) {
            self.chunks.push((chunk, length));
        }
        has_room
    }

    /// Pins the chunks. The snapshot must still exist.
    pub(crate) fn pin(&mut self) -> Result<(), Status> {
        let mut seen = BTreeSet::new();
        self.chunks.retain(|(chunk, _)| seen.insert(*chunk));
        let calls = (0..self.chunks.len()).step_by(WRITE_PATCHES_MAX).map(|first| {
            let slots = (first..self.chunks.len()).take(WRITE_PATCHES_MAX);
            let source = |ObjectName(hash)| Source::Chunk { hash, offset: 0 };
            ((), SLOT_BYTES as usize, self.write(slots, source))
        });
        pipelined(self.client, CtrlC::Cancels, calls).try_for_each(|((), reply)| reply.map(drop))
    }

    /// Reads and releases the pinned chunks. The caller must check their hashes.
    pub(crate) fn take(&self) -> impl Iterator<Item = Result<(ObjectName, Bytes), Status>> {
        let reads = self.chunks.iter().enumerate().map(|(slot, (_, length))| {
            let offset = slot as u64 * SLOT_BYTES;
            (slot, *length as usize, Call::ReadChunk { ino: self.ino, offset })
        });
        let (mut first, mut held) = (0, 0);
        pipelined(self.client, CtrlC::Cancels, reads).map(move |(slot, read)| {
            let Reply::Bytes(bytes) = read? else { return Err(Status::Malformed) };
            held += bytes.len() as u64;
            let end = slot + 1;
            if held >= self.space.available / RELEASE_DIVISOR
                || end == self.chunks.len().min(first + WRITE_PATCHES_MAX)
            {
                self.client.submit(self.write(first..end, |_| Source::Hole))?.wait()?;
                (first, held) = (end, 0);
            }
            Ok((self.chunks[slot].0, bytes))
        })
    }

    fn write(
        &self,
        slots: impl Iterator<Item = usize>,
        source: impl Fn(ObjectName) -> Source,
    ) -> Call {
        let patches = slots.map(|slot| {
            let (chunk, length) = self.chunks[slot];
            let at = WriteAt::Offset(slot as u64 * SLOT_BYTES);
            Patch { at, length: length.into(), source: source(chunk) }
        });
        Call::WriteExtents { ino: self.ino, patches: patches.collect(), chunk: None }
    }
}

impl Drop for Pins<'_> {
    /// Releases what a failed attempt has left.
    fn drop(&mut self) {
        if self.chunks.is_empty() {
            return;
        }
        let set = SetAttributes { size: Some(0), ..SetAttributes::default() };
        let truncate = Op::SetAttributes { ino: self.ino, set, required_owner: None };
        let _ = self.client.call(Call::Op(truncate));
    }
}
