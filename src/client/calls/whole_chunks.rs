//! Reads and writes that preserve chunks as they are, so that files which shared a chunk when they
//! were saved share it again after a restore. Only for clients that do not buffer writes.

use bytes::Bytes;
use dfs_proto::types::{ByteRange, InodeId};
use dfs_proto::wire::message::Request;
use dfs_proto::wire::namespace::{Patch, Source};

use super::Calls;
use super::read::machine::Read;
use super::table::Work;
use super::write::machine::{Reorganize, WritePurpose};
use super::write::patches::{Content, Piece};
use super::write::stream_queue::StreamPiece;
use crate::cluster::Cluster;
use crate::ids::{Caller, Token};
use crate::interface::Call;
use crate::io::Phase;
use crate::requests::{RequestPurpose, Target};

/// A [`Call`], or one that mounts never make. The caller bounds the calls in flight.
#[derive(Clone, Debug)]
pub enum DataCall {
    Plain(Call),
    /// See `Request::Evict`.
    Evict(u32),
    /// Writes a piece of a stream. The offset in the reply may be that of an earlier piece.
    WritePiece(StreamPiece),
    /// Reads a file that is not open. Fails with `Stale` if it is unlinked, because parts of it may
    /// then have been freed, and would read as zeros.
    ReadLinked {
        ino: InodeId,
        range: ByteRange,
    },
    /// Reads all of the chunk that holds the file's byte at `offset`. The caller must check the
    /// hash of the result, because the file may have changed.
    ReadChunk {
        ino: InodeId,
        offset: u64,
    },
    /// Writes exactly these extents, and does not compact them. They refer either to `chunk`, which
    /// is uploaded, or to chunks that the cluster has.
    WriteExtents {
        ino: InodeId,
        patches: Vec<Patch>,
        chunk: Option<Bytes>,
    },
}

impl From<Call> for DataCall {
    fn from(call: Call) -> Self {
        DataCall::Plain(call)
    }
}

impl Calls {
    pub(crate) fn submit_data(&mut self, cluster: &mut Cluster, token: Token, call: DataCall) {
        if let Phase::Terminated(status) = cluster.io.phase {
            return cluster.complete_call(token, Err(status));
        }
        let caller = Caller::application(cluster.io.next_id(), token);
        match call {
            DataCall::Plain(call) => self.submit(cluster, token, call),
            DataCall::Evict(client) => {
                self.data.register_call(cluster, caller, Work::Request);
                let request = Request::Evict(client);
                cluster.send_request(request, Target::Leader, RequestPurpose::Call(caller.id));
            }
            DataCall::WritePiece(piece) => self.add_piece(cluster, caller, piece),
            DataCall::ReadLinked { ino, range } => {
                let finished = self.data.read(cluster, caller.id, token, ino, range);
                if let Some(read) = self.data.table.read_mut(caller.id) {
                    read.requires_link = true;
                }
                self.finish_if_done(cluster, finished);
            }
            DataCall::ReadChunk { ino, offset } => {
                self.data.read_current(cluster, caller, Read::whole_chunk(ino, offset));
            }
            DataCall::WriteExtents { ino, patches, chunk } => {
                let pieces = patches.into_iter().map(|it| piece(it, chunk.clone())).collect();
                let purpose = WritePurpose::WriteThrough { kill_privileges: false };
                let id = caller.id;
                let finished = self.data.write(cluster, caller, ino, purpose, pieces);
                if let Some(write) = self.data.table.write_mut(id) {
                    write.reorganize = Reorganize::Never;
                }
                self.finish_if_done(cluster, finished);
            }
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
