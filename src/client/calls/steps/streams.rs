//! Keeps a file that is written sequentially a prefix of its data, for clients that do not buffer
//! writes. The pieces of a *stream* are uploaded in parallel, but committed in order, and none
//! after a failure. Requests can be reordered, so a stream has one commit in flight. As in
//! [`super::held_commits`], that waits for running uploads in order to include more pieces.

use std::collections::VecDeque;

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::wire::namespace::WriteAt;

use super::held_commits::merge;
use crate::calls::Calls;
use crate::calls::data_path::DataPath;
use crate::calls::table::{Changed, Resume, Work};
use crate::calls::write::machine::Write;
use crate::calls::write::stream_queue::{Queued, Stage};
use crate::cluster::Cluster;
use crate::ids::{CallId, Caller};
use crate::interface::Call;
use crate::io::Timer;
use crate::write_stream::StreamPiece;

/// Limits the uploaded data of all streams that waits for earlier pieces. If it could reach a
/// node's limit for the session, the node would refuse the very pieces that it waits for.
const AHEAD_BYTES_MAX: usize = 2 * limits::WRITE_CHUNKS_MAX * limits::CHUNK_BYTES_MAX;
const _: () = assert!((AHEAD_BYTES_MAX as u64) < limits::UNCOMMITTED_BYTES_MIN);

impl Calls {
    pub(crate) fn add_piece(&mut self, cluster: &mut Cluster, caller: Caller, piece: StreamPiece) {
        let StreamPiece { position, ino, offset, bytes } = piece;
        let id = caller.id;
        let queued = Queued { call: id, position, bytes: bytes.len(), stage: Stage::Waiting };
        let write = Call::Write { ino, at: WriteAt::Offset(offset), bytes, kill_privileges: false };
        let work = Work::Deferred(Box::new(write), Resume::WriteThrough);
        self.data.register_change(cluster, caller, Changed::Inode(ino), work);
        if let Err(status) = self.data.streams.add(queued) {
            self.finish(cluster, id, Err(status));
        }
    }

    /// Takes the next step of any stream. Returns whether there was one.
    pub(crate) fn advance_streams(&mut self, cluster: &mut Cluster) -> bool {
        if self.data.streams.queues.is_empty() {
            return false;
        } else if let Some(id) = self.data.take_next_upload() {
            self.resume(cluster, id);
        } else if let Some(queue) = self.data.due_stream(cluster) {
            let first = &self.data.streams.queues[queue][0];
            match first.position.is_canceled() {
                true => self.finish(cluster, first.call, Err(Status::Interrupted)),
                false => self.data.commit_pieces(cluster, queue),
            }
        } else {
            return false;
        }
        true
    }
}

impl DataPath {
    /// The oldest piece that may begin. The first of a queue always may.
    fn take_next_upload(&mut self) -> Option<CallId> {
        let queues = &mut self.streams.queues;
        let ahead = queues.iter().flat_map(|queue| queue.iter().skip(1));
        let ahead: usize = ahead.filter(|it| it.stage != Stage::Waiting).map(|it| it.bytes).sum();
        let candidates = queues.iter_mut().filter_map(|queue| {
            let place = queue.iter().position(|it| it.stage == Stage::Waiting)?;
            queue.get_mut(place).filter(|_| place == 0 || ahead < AHEAD_BYTES_MAX)
        });
        let next = candidates.min_by_key(|it| it.call)?;
        next.stage = Stage::Running;
        Some(next.call)
    }

    /// The number of pieces at the start of the queue that can share a commit now.
    fn shareable(&self, queue: &VecDeque<Queued>) -> usize {
        let can_share = |piece: &&Queued| {
            matches!(piece.stage, Stage::Ready(_))
                && self.table.write(piece.call).is_some_and(Write::can_share_commit)
        };
        queue.iter().take_while(can_share).count()
    }

    /// A queue whose first piece is ready, and has no reason to wait for others.
    fn due_stream(&self, cluster: &mut Cluster) -> Option<usize> {
        let queues = &self.streams.queues;
        let held: usize = queues.iter().map(|queue| self.shareable(queue)).sum();
        let mut next = Time::NEVER;
        for (index, queue) in queues.iter().enumerate() {
            let Stage::Ready(since) = queue[0].stage else { continue };
            let until = since + limits::WRITEBACK_AGE;
            let grows =
                queue.get(self.shareable(queue)).is_some_and(|it| it.stage == Stage::Running);
            if !grows || held >= limits::WRITE_CHUNKS_MAX || cluster.now() >= until {
                return Some(index);
            }
            next = next.min(until);
        }
        cluster.io.set_timer((next != Time::NEVER).then_some(next), Timer::Streams);
        None
    }

    /// Commits the first piece of the queue, and as many of the next as fit.
    fn commit_pieces(&mut self, cluster: &mut Cluster, queue: usize) {
        let count = self.shareable(&self.streams.queues[queue]).max(1);
        let (mut commit, mut members) = (None, Vec::new());
        for piece in self.streams.queues[queue].iter_mut().take(count) {
            let write = self.table.write_mut(piece.call).expect("a ready piece is a write");
            let fits = match (&mut commit, write.peek_commit(false)) {
                (Some(commit), Some(mut op)) => merge(commit, &mut op),
                (Some(_), None) => false,
                (None, op) => {
                    commit = op;
                    true
                }
            };
            if !fits {
                break;
            }
            piece.stage = Stage::Running;
            write.next_commit(false);
            members.push(piece.call);
        }
        if let Some(op) = commit {
            self.send_shared(cluster, op, members);
        }
    }
}
