//! Reads and writes that preserve chunks as they are, so that files which shared a chunk when they
//! were saved share it again after a restore. Only for clients that do not buffer writes.

use bytes::Bytes;
use dfs_proto::status::Status;
use dfs_proto::wire::namespace::{Patch, Source};

use super::Calls;
use super::read::machine::Read;
use super::write::machine::{Reorganize, WritePurpose};
use super::write::patches::{Content, Piece};
use crate::cluster::Cluster;
use crate::ids::{Caller, Token};
use crate::interface::Call;

impl Calls {
    /// Starts a call that mounts never make. The caller bounds the number of these in flight.
    pub(super) fn begin_transfer(&mut self, cluster: &mut Cluster, token: Token, call: Call) {
        let caller = Caller::application(cluster.io.next_id(), token);
        match call {
            Call::WritePiece(piece) => self.add_piece(cluster, caller, piece),
            Call::ReadLinked { ino, range } => {
                let finished = self.data.read(cluster, caller.id, token, ino, range);
                if let Some(read) = self.data.table.read_mut(caller.id) {
                    read.requires_link = true;
                }
                self.finish_if_done(cluster, finished);
            }
            Call::ReadChunk { ino, offset } => {
                self.data.read_current(cluster, caller, Read::whole_chunk(ino, offset));
            }
            Call::WriteExtents { ino, patches, chunk } => {
                let pieces = patches.into_iter().map(|it| piece(it, chunk.clone())).collect();
                let purpose = WritePurpose::WriteThrough { kill_privileges: false };
                let id = caller.id;
                let finished = self.data.write(cluster, caller, ino, purpose, pieces);
                if let Some(write) = self.data.table.write_mut(id) {
                    write.reorganize = Reorganize::Never;
                }
                self.finish_if_done(cluster, finished);
            }
            _ => cluster.complete_call(token, Err(Status::Internal)),
        }
    }
}

fn piece(Patch { at, length, source }: Patch, chunk: Option<Bytes>) -> Piece {
    let content = match (source, chunk) {
        (Source::Hole, _) => Content::Hole,
        (Source::Inline(bytes), _) => Content::Inline(bytes),
        (Source::Chunk { hash, offset }, Some(chunk)) => Content::Part(hash, chunk, offset),
        (Source::Chunk { hash, offset }, None) => Content::Kept(hash, offset),
    };
    Piece { at, length, content }
}
