//! Puts chunks that the cluster has lost back from the saves.
//!
//! Chunks are content-addressed, so writing the same bytes to any file gives a lost chunk a holder
//! again, in all files and snapshots that refer to it. Repair then makes the other replicas.

use std::path::Path;

use bytes::Bytes;
use dfs_client::{Call, Client};
use dfs_proto::limits::CHUNK_BYTES_MAX;
use dfs_proto::status::Status;
use dfs_proto::types::{ChunkHash, Name, Replicas};
use dfs_proto::wire::fsck::{Check, Checked, Position};
use dfs_proto::wire::namespace::{NewKind, Patch, Source, WriteAt};
use dfs_proto::wire::saves::HEALING_DIRECTORY;

use super::format::ObjectName;
use super::packs::Packs;
use super::repository::Repository;
use crate::failure::Failure;
use crate::pipelined::{CtrlC, pipelined};
use crate::store::Store;
use crate::tree::staging::{self, PUT_PREFIX, StagingDir};
use crate::tree::write;

/// The scratch file's slots are reused, so that it needs little metadata.
const SCRATCH_SLOTS: u64 = 256;

/// Uploads the lost chunks that any save in `directory` has.
pub(crate) fn run(store: &Store, directory: &Path) -> Result<(), Failure> {
    let report = store.report().map_err(|error| Failure::status("status", error.status))?;
    if report.repair.known && report.repair.lost_chunks == 0 {
        return Ok(());
    }
    let client = store.client();
    let mut lost = lost_chunks(client).map_err(|status| Failure::status("fsck", status))?;
    if lost.is_empty() || Repository::is_unused(directory)? {
        return Ok(());
    }
    let mut packs = Packs::new(Repository::open(directory)?.packs_path());
    packs.load_all().map_err(|error| Failure::local(directory.display(), &error))?;
    lost.retain(|&hash| packs.length(ObjectName(hash)).is_some());
    if lost.is_empty() {
        return Ok(());
    }
    let mut result = Ok(());
    let read = |hash| packs.read(ObjectName(hash)).map_err(|why| result = Err(why)).ok();
    let saved = lost.into_iter().filter_map(read).map(Bytes::from);
    client.set_compression(report.findings.compression_saving > 0);
    upload(client, saved).map_err(|status| Failure::status("upload", status))?;
    result.map_err(Failure::new)
}

fn lost_chunks(client: &Client) -> Result<Vec<ChunkHash>, Status> {
    let mut lost = Vec::new();
    let mut after = Some(Position::Chunk(ChunkHash([0; 32])));
    while matches!(after, Some(Position::Chunk(_))) {
        let Checked::Tables(slice) = client.check(None, Check::Tables { after })? else {
            return Err(Status::Malformed);
        };
        lost.extend(slice.unreadable);
        after = slice.next;
    }
    Ok(lost)
}

fn upload(client: &Client, chunks: impl Iterator<Item = Bytes>) -> Result<(), Status> {
    staging::remove_abandoned(client, PUT_PREFIX.as_bytes())?;
    // Nodes know this name, and admit the writes even if the cluster is full.
    let mut staging = StagingDir::create(client, Name::new(HEALING_DIRECTORY)?)?;
    // A chunk keeps the highest replica count of any file that has referred to it.
    let written = staging.directory_for(Replicas::parse(b"1")?).and_then(|parent| {
        let create = write::create(parent, Name::new("chunks")?, NewKind::File, 0o600, (0, 0));
        let ino = write::created(client.call(create))?;
        let writes = chunks.zip((0..SCRATCH_SLOTS).cycle()).map(|(bytes, slot)| {
            let at = WriteAt::Offset(slot * CHUNK_BYTES_MAX as u64);
            let source = Source::Chunk { hash: ChunkHash::of(&bytes), offset: 0 };
            let patches = vec![Patch { at, length: bytes.len() as u64, source }];
            ((), bytes.len(), Call::WriteExtents { ino, patches, chunk: Some(bytes) })
        });
        pipelined(client, CtrlC::Cancels, writes).try_for_each(|((), reply)| reply.map(drop))
    });
    written.and(staging.clean_up())
}
