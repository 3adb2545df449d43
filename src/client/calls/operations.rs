//! Routes a change of the namespace: to the journal if the session's delegations allow it, and
//! otherwise to the leader.
//!
//! Any step may make the call wait. It then starts again at the first step, because delegations and
//! the cache can have changed meanwhile.

use std::collections::BTreeMap;

use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{NewKind, Op, OpReply};

use super::Calls;
use super::journal::local::{WaitReason, directories_to_return};
use super::table::{LocalChange, Resume, Submitted};
use crate::cluster::Cluster;
use crate::delegation_policy::DirectoryEvent;
use crate::ids::CallId;
use crate::interface::{Call, Reply};
use crate::writeback::{JOURNAL, WaitPurpose};

/// What happens to an operation next.
enum Route {
    /// It has run locally. The second field is the inode whose change was predicted.
    Done(Result<OpReply, Status>, Option<InodeId>),
    /// Like `Done`, for a rename or link that must wait until the cluster has it too.
    Flush(LocalChange, Option<InodeId>),
    Leader,
    /// It waits for a delegation to be granted or returned.
    AwaitDelegation,
    /// It waits for these files and journal entries below the directory that it renames.
    AwaitTree(BTreeMap<InodeId, u64>),
    AwaitSpace,
    AwaitJournal,
    AwaitCommit(InodeId),
    AwaitChunk(InodeId),
    AwaitDefaultAcl(InodeId),
}

impl Calls {
    pub(super) fn begin_operation(&mut self, cluster: &mut Cluster, mut new: Submitted) {
        let (id, Call::Op(op)) = (new.id, &mut new.call) else { return };
        prepare(cluster, op);

        let route = self
            .wait_for_earlier_work(cluster, id, op)
            .or_else(|| self.try_locally(cluster, id, op))
            .or_else(|| self.acquire_or_give_up_directories(cluster, id, op))
            .unwrap_or(Route::Leader);
        self.follow(cluster, new, route);
    }

    fn wait_for_earlier_work(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        op: &Op,
    ) -> Option<Route> {
        if cluster.blocks_op(op) {
            cluster.acquisitions.add_waiting(id, op);
            return Some(Route::AwaitDelegation);
        }
        if cluster.uncover_for(id, op) {
            return Some(Route::AwaitDelegation);
        }
        self.changes_before_rename(cluster, id, op).map(Route::AwaitTree)
    }

    /// Returns `None` if the session's delegations do not suffice.
    fn try_locally(&mut self, cluster: &mut Cluster, id: CallId, op: &Op) -> Option<Route> {
        let predicted = cluster.predicted_change(op);
        let newest = cluster.requests.journal.newest();
        Some(match self.data.run_locally(cluster, op) {
            Ok(replied) if cluster.io.publishes(op) || self.directory_renames.contains_key(&id) => {
                let inos =
                    cluster.requests.journal.changes_after(newest).flatten().copied().collect();
                Route::Flush(LocalChange { op: op.clone(), replied, inos }, predicted)
            }
            Ok(replied) => Route::Done(Ok(replied), predicted),
            Err(WaitReason::Refused(status)) => {
                self.directory_renames.remove(&id);
                Route::Done(Err(status), predicted)
            }
            Err(WaitReason::Space) => Route::AwaitSpace,
            Err(WaitReason::Journal) => Route::AwaitJournal,
            Err(WaitReason::Commit(ino)) => Route::AwaitCommit(ino),
            Err(WaitReason::Chunk(ino)) => Route::AwaitChunk(ino),
            // Ask only once, because a large ACL is not cached.
            Err(WaitReason::DefaultAcl(ino)) if cluster.acquisitions.take_attempt(id) => {
                Route::AwaitDefaultAcl(ino)
            }
            Err(WaitReason::Leader | WaitReason::DefaultAcl(_)) => return None,
        })
    }

    /// Requests the missing delegations if the policy finds that worthwhile. Otherwise returns the
    /// directories that the leader is going to change.
    fn acquire_or_give_up_directories(
        &mut self,
        cluster: &mut Cluster,
        id: CallId,
        op: &Op,
    ) -> Option<Route> {
        if let Some(directory) = op.footprint().directories().next() {
            self.data.writeback.announce_credit(cluster, directory);
        }

        let directories = directories_to_return(cluster, op);
        // A call that waits for the cluster anyway gains only if it can keep a directory.
        let may_gain = !cluster.io.publishes(op) || !directories.is_empty();
        if cluster.regain_directory(op)
            || may_gain && self.request_delegations(cluster, id, op, !directories.is_empty())
        {
            cluster.acquisitions.add_waiting(id, op);
            return Some(Route::AwaitDelegation);
        }

        for directory in directories {
            cluster.policy.on_directory(cluster.now(), directory, DirectoryEvent::Returned);
            self.return_write_delegation(cluster, directory);
        }
        // The cache may have lost the source's entry with those directories.
        self.changes_before_rename(cluster, id, op).map(Route::AwaitTree)
    }

    fn follow(&mut self, cluster: &mut Cluster, new: Submitted, route: Route) {
        match route {
            Route::Done(result, predicted) => {
                cluster.complete_call(new.token, result.map(Reply::Op));
                predicted.into_iter().for_each(|ino| cluster.on_changed_as_predicted(ino));
            }
            Route::Flush(change, predicted) => {
                self.flush_entry(cluster, new.id, new.token, change);
                predicted.into_iter().for_each(|ino| cluster.on_changed_as_predicted(ino));
            }
            Route::Leader => self.begin_remote(cluster, new),
            Route::AwaitDelegation => self.postpone(cluster, new),
            Route::AwaitTree(files) => {
                self.defer_for(cluster, new, files, Resume::Begin, WaitPurpose::Rename)
            }
            Route::AwaitSpace => self.await_space(cluster, new),
            Route::AwaitJournal => {
                let last = cluster.requests.journal.last_entry().map(|last| (JOURNAL, last));
                self.defer(cluster, new, last.into_iter().collect(), Resume::Begin)
            }
            Route::AwaitCommit(ino) => self.await_commit(cluster, new, ino),
            Route::AwaitChunk(ino) => self.await_chunk(cluster, new, ino),
            Route::AwaitDefaultAcl(ino) => self.await_default_acl(cluster, new, ino),
        }
    }
}

fn prepare(cluster: &mut Cluster, op: &mut Op) {
    cluster.cancel_read(op);
    // A write delegation on the new directory is useless without the journal.
    if let Op::Create { kind: NewKind::Directory, acquire_write, .. } = op {
        *acquire_write &= cluster.journals_changes();
    }
}
