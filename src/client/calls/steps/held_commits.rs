//! Holds back commits that are ready, so that they fill a request. Each request is a log entry, and
//! their number limits how fast the whole cluster can write. Uploads are never delayed.
//!
//! - The writeback of a sequential writer waits until it has [`limits::WRITE_CHUNKS_MAX`] chunks or
//!   its data is due, unless something needs the file clean or memory or space is short.
//! - Concurrent write-throughs of whole slots form a [`Group`]. Its members wait only for each
//!   other's uploads, so a lone write is sent at once. So do the compactions of
//!   [small files](super::small_files).
//! - Small write-throughs form a group if they are submitted together, like the modified parts of
//!   a mapped page.
//!
//! Two other queues hold ready commits, for other reasons. [`super::group_commit`] waits for the
//! previous reply, and sends a request in which each file fails on its own. [`super::streams`] also
//! orders pieces that are not ready yet, keeps that order across retries, and fails them together,
//! whereas a write leaves its group after one attempt. A common queue would need all three rules.

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::wire::message::Response;
use dfs_proto::wire::namespace::{Op, Source, WriteCondition};

use crate::calls::Calls;
use crate::calls::data_path::DataPath;
use crate::calls::write::held_queue::Group;
use crate::calls::write::machine::{Write, with_condition};
use crate::cluster::Cluster;
use crate::ids::CallId;
use crate::io::Timer;
use crate::requests::RequestPurpose;

impl DataPath {
    /// Until when a writeback's next commit waits for more slots. `None` if it does not.
    pub(super) fn hold_deadline(&self, cluster: &Cluster, id: CallId) -> Option<Time> {
        let write = self.table.write(id).filter(|write| write.has_room())?;
        self.writeback.hold_deadline(cluster, write.ino)
    }

    /// Releases held commits that have no reason to wait any longer. Returns whether there were
    /// any.
    pub(crate) fn release_held_commits(&mut self, cluster: &mut Cluster) -> bool {
        let mut next = Time::NEVER;
        let released = self.held.sequential.iter().copied().find(|id| {
            self.hold_deadline(cluster, *id).inspect(|until| next = next.min(*until)).is_none()
        });
        if let Some(id) = released {
            self.held.sequential.remove(&id);
            self.note_ready(cluster, id);
            return true;
        }
        if let Some(group) = self.due_group(cluster.now()) {
            let members = self.held.grouped.iter().filter(|(other, _)| *other == group);
            let calls = members.map(|(_, call)| *call).collect();
            self.held.grouped.retain(|(other, _)| *other != group);
            match group {
                Group::Slots(_) | Group::Inline(_) => self.send_writes(cluster, calls),
                Group::SmallFiles => self.send_small_files(cluster, calls),
            }
            return true;
        }
        if !self.held.grouped.is_empty() {
            next = next.min(self.held.grouped_until);
        }
        cluster.io.set_timer((next != Time::NEVER).then_some(next), Timer::HeldCommits);
        false
    }

    fn due_group(&self, now: Time) -> Option<Group> {
        let is_over = self.held.is_full() || now >= self.held.grouped_until;
        let mut previous = None;
        let groups = self.held.grouped.iter().map(|(group, _)| *group);
        groups
            .filter(|group| previous.replace(*group) != Some(*group))
            .find(|group| is_over || !self.table.is_uploading(*group))
    }

    /// Takes the write out of its group, and builds its commit.
    pub(crate) fn leave_group(&mut self, id: CallId) -> Option<Op> {
        let write = self.table.write_mut(id)?;
        write.group = None;
        write.next_commit(false)
    }

    /// Commits the writes in as few requests as possible. They are concurrent, so any order is
    /// valid.
    fn send_writes(&mut self, cluster: &mut Cluster, members: Vec<CallId>) {
        let mut requests: Vec<(Op, Vec<CallId>)> = Vec::new();
        for id in members {
            let Some(mut op) = self.leave_group(id) else { continue };
            match requests.iter_mut().find_map(|(into, ids)| merge(into, &mut op).then_some(ids)) {
                Some(ids) => ids.push(id),
                None => requests.push((op, vec![id])),
            }
        }
        requests.into_iter().for_each(|(op, ids)| self.send_shared(cluster, op, ids));
    }

    /// Sends the merged commit of these write-throughs.
    pub(super) fn send_shared(&self, cluster: &mut Cluster, op: Op, ids: Vec<CallId>) {
        let can_rewrite =
            ids.iter().all(|id| self.table.write(*id).is_some_and(Write::can_rewrite));
        let op = with_condition(op, WriteCondition::None, can_rewrite);
        let purpose = match ids[..] {
            [id] => RequestPurpose::Call(id),
            _ => RequestPurpose::Writes(ids),
        };
        cluster.send_op(op, purpose);
    }
}

/// Moves the contents of the write `op` into another, if they fit.
pub(crate) fn merge(into: &mut Op, op: &mut Op) -> bool {
    let (
        Op::Write { patches, chunks, kill_privileges, .. },
        Op::Write { patches: more, chunks: new, kill_privileges: kills, .. },
    ) = (into, op)
    else {
        return false;
    };
    let inline = patches.iter().chain(&*more).filter(|it| matches!(it.source, Source::Inline(_)));
    let fits = inline.map(|it| it.length).sum::<u64>() <= limits::INLINE_WRITE_BYTES_MAX as u64
        && patches.len() + more.len() <= limits::WRITE_PATCHES_MAX
        && chunks.len() + new.len() <= limits::WRITE_CHUNKS_MAX;
    if fits {
        // A commit can claim a chunk only once.
        new.retain(|new| chunks.iter().all(|old| old.hash != new.hash));
        patches.append(more);
        chunks.append(new);
        *kill_privileges |= *kills;
    }
    fits
}

impl Calls {
    /// Handles the result of a commit that several write-throughs shared.
    pub(crate) fn on_writes_reply(
        &mut self,
        cluster: &mut Cluster,
        calls: Vec<CallId>,
        result: Result<Response, Status>,
    ) {
        // These refusals may not apply to all of the writes, so each tries again alone.
        let is_split = matches!(
            result,
            Err(Status::NoSpace | Status::FreeingSpace | Status::QuotaExceeded | Status::Busy)
        );
        for id in calls {
            let finished = match self.data.table.write_mut(id) {
                Some(write) if is_split || self.data.streams.is_behind(id) => {
                    write.withdraw_commit();
                    self.data.store(cluster, id, Vec::new())
                }
                _ => self.data.on_write_reply(cluster, id, result.clone()),
            };
            self.finish_if_done(cluster, finished);
        }
    }
}
