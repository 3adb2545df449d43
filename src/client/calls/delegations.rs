//! Applies the [delegation policy](crate::delegation_policy) to calls. Requests the write
//! delegations that would let an operation run locally, lists newly delegated directories, and
//! returns related delegations on a recall.

use std::collections::BTreeSet;

use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::status::Status;
use dfs_proto::types::{FileKind, InodeId};
use dfs_proto::wire::message::Response;
use dfs_proto::wire::namespace::{Op, QueryReply};

use super::journal::local::may_change;
use super::journal::local_attributes::{
    can_journal_attributes, can_journal_xattr, changes_directory_permissions,
};
use crate::calls::Calls;
use crate::cluster::Cluster;
use crate::delegation_policy::DirectoryEvent;
use crate::ids::CallId;
use crate::metadata::acquisitions::{DirectoryAcquisitions, Listing, Page};
use crate::requests::RequestPurpose;

impl Calls {
    /// Called for an operation that would go to the leader. Requests the delegations to run it
    /// locally instead, in either of two cases:
    ///
    /// - Another operation recently went to the leader, so more are likely to follow.
    /// - `loses_directory` is set: the session would have to give up a directory delegation before
    ///   the leader could run the operation.
    ///
    /// Returns whether a request was sent, in which case the call waits for the reply.
    pub(crate) fn request_delegations(
        &self,
        cluster: &mut Cluster,
        id: CallId,
        op: &Op,
        loses_directory: bool,
    ) -> bool {
        let Some((directory, missing)) = self.missing_delegations(cluster, op) else {
            return false;
        };
        if waits_for_account(cluster, op, &missing, loses_directory) {
            return false;
        }
        let is_repeated = cluster.policy.on_missing_delegation(cluster.io.now);
        if !is_repeated && !loses_directory || !cluster.acquisitions.take_attempt(id) {
            return false;
        }
        cluster.acquire(missing, directory);
        true
    }

    /// Returns the operation's directory and the inodes that still need a write delegation for the
    /// operation to run locally. Returns `None` if no delegation is missing, if one cannot be
    /// requested now, or if only the leader can run the operation.
    fn missing_delegations(&self, cluster: &Cluster, op: &Op) -> Option<(InodeId, Vec<InodeId>)> {
        let cache = &cluster.cache;
        let mut missing = cache.inodes_changed(op).filter(|_| cluster.journals_changes())?;
        let parent_of = |ino| {
            op.footprint().directories().find(|parent| cache.delegated_dirs.has_file(*parent, ino))
        };
        let first = *missing.first()?;
        for ino in &missing {
            let Some(attrs) = cache.delegations.cached_attributes(*ino) else {
                // The attributes of a file in a large directory may have been evicted. They arrive
                // again with the delegation.
                parent_of(*ino)?;
                continue;
            };
            let is_directory = attrs.kind == FileKind::Directory;
            let is_suitable = match op {
                Op::SetAttributes { set, .. } => {
                    can_journal_attributes(attrs) && !changes_directory_permissions(attrs, set)
                }
                Op::SetXattr { .. } | Op::RemoveXattr { .. } if is_directory => false,
                Op::SetXattr { name, value, .. } => {
                    attrs.xattrs.is_plain()
                        && can_journal_xattr(cluster, attrs, name.as_bytes(), value)
                }
                // The rename of a directory waits for the leader anyway.
                Op::Rename { from_parent, to_parent, .. } if is_directory => {
                    [from_parent, to_parent].contains(&ino)
                }
                _ => true,
            };
            if !is_suitable {
                return None;
            }
        }
        missing.dedup();
        missing.retain(|ino| !may_change(cluster, *ino));
        let directory = parent_of(*missing.last()?).unwrap_or(first);
        let may_request = |&ino: &InodeId| cluster.may_acquire(ino, parent_of(ino));
        missing.iter().all(may_request).then_some((directory, missing))
    }

    /// Handles the reply to a request for write delegations, or its timeout.
    pub(crate) fn on_acquired(&mut self, cluster: &mut Cluster, op: &Op) {
        let now = cluster.now();
        if matches!(op, Op::AcquireWrites(_)) {
            cluster.policy.on_batch_answered();
        }
        self.data.return_oldest_acquired(cluster);
        let mut waiting = BTreeSet::new();
        for &ino in op.footprint().acquired {
            if cluster.io.has_injected_bug(InjectedBug::RefusalsIgnored) {
                cluster.cache.delegations.grant_write(ino);
            }
            let is_granted = cluster.cache.delegations.holds_write(ino);
            let is_directory = cluster.acquisitions.contains(ino);
            cluster.policy.on_answer(now, ino, is_directory, is_granted);

            let skip_check = cluster.io.has_injected_bug(InjectedBug::NamesAssumed);
            if is_directory
                && cluster.has_write_delegation(ino)
                && !cluster.cache.activate_from_cached_listing(now, ino, skip_check)
            {
                cluster.query(
                    DirectoryAcquisitions::first_query(ino),
                    RequestPurpose::ListDelegated(ino),
                );
            } else {
                // Even a cached listing has to be copied.
                if let Some(entries) = cluster.cache.delegated_dirs.entry_count(ino) {
                    cluster.policy.on_directory(now, ino, DirectoryEvent::Listed(entries));
                }
                waiting.extend(self.end_acquisition(cluster, ino));
            }
        }
        waiting.into_iter().for_each(|call| self.resume(cluster, call));
    }

    /// Handles the reply to `Op::ReturnWrite`, or its timeout.
    pub(crate) fn on_write_returned(
        &mut self,
        cluster: &mut Cluster,
        ino: InodeId,
        was_returned: bool,
    ) {
        cluster.update_write_state(ino, |state| state.is_return_sent = false);
        self.data.writeback.on_write_returned(cluster, ino, was_returned);

        // The leader would refuse a request that preceded the recall's acknowledgment.
        for call in cluster.acquisitions.take_waiting() {
            self.resume(cluster, call);
        }
    }

    /// Gives up a recalled write delegation. First gives up other delegations that the session
    /// behind the recall is likely to need next, which saves further recalls.
    pub(crate) fn return_recalled(&mut self, cluster: &mut Cluster, ino: InodeId) {
        let is_directory =
            cluster.cache.delegated_dirs.contains(ino) || cluster.acquisitions.contains(ino);
        if is_directory && !cluster.write_state(ino).is_returning {
            cluster.policy.on_directory(cluster.now(), ino, DirectoryEvent::Recalled);
        }

        if cluster.cache.delegated_dirs.contains(ino) {
            let count = cluster.policy.on_tree_recalled(cluster.now());
            self.return_children(cluster, ino);
            for _ in 0..count {
                let Some(next) = cluster.policy.take_exposed_subdirectory() else { break };
                if next != ino && self.data.is_delegation_idle(cluster, next) {
                    self.return_children(cluster, next);
                    self.data.return_if_idle(cluster, next);
                }
            }
        }
        if self.data.writeback.is_new_and_closed(cluster, ino) {
            cluster.policy.on_new_file_recalled(cluster.now());
        }
        let is_acquired = cluster.cache.delegations.is_acquired(ino);
        if is_acquired {
            cluster.policy.on_acquired_recalled(cluster.io.now);
        }
        // Also give up the delegations on other idle files. `return_children` may have missed
        // them, because they need not be in a delegated directory.
        let is_file = |cluster: &Cluster, ino| !cluster.cache.delegated_dirs.contains(ino);
        if is_acquired || is_file(cluster, ino) && self.data.is_delegation_idle(cluster, ino) {
            for other in cluster.policy.held() {
                if other != ino && is_file(cluster, other) && !cluster.policy.was_locked(other) {
                    self.data.return_if_idle(cluster, other);
                }
            }
            let delegations = &cluster.cache.delegations;
            cluster.policy.retain_held(|other| other != ino && delegations.holds_write(other));
        }
        self.return_write_delegation(cluster, ino);
    }

    /// Gives up the delegations on the files in a directory whose own delegation is about to be
    /// returned. A session that lists the directory would otherwise cause one recall per file.
    fn return_children(&mut self, cluster: &mut Cluster, directory: InodeId) {
        for child in cluster.cache.delegated_dirs.children(directory).into_iter().rev() {
            if cluster.cache.delegated_dirs.contains(child) {
                cluster.policy.on_subdirectory_exposed(child);
            } else if !self.data.return_if_idle(cluster, child)
                && !cluster.open_inodes.is_open(child)
            {
                // The file is closed but not idle. Commit its dirty data soon, because the last
                // commit also returns the delegation.
                self.data.writeback.dirty.commit_soon(cluster.now(), child);
            }
        }
    }

    /// Handles a page of the listing of a newly delegated directory.
    pub(crate) fn on_listed(
        &mut self,
        cluster: &mut Cluster,
        directory: InodeId,
        result: Result<Response, Status>,
    ) {
        if let Ok(Response::QueryReply { answer: QueryReply::Directory { entries, .. }, .. }) =
            &result
        {
            cluster.policy.on_directory(
                cluster.now(),
                directory,
                DirectoryEvent::Listed(entries.len()),
            );
        }
        match result {
            // The delegation has already been recalled.
            _ if !cluster.has_write_delegation(directory) => {}
            Ok(Response::QueryReply {
                answer: QueryReply::Directory { entries, newest_cookie, end, attributes },
                ..
            }) => {
                let page =
                    Page { entries: &entries, parent: attributes.parent, newest_cookie, end };
                let bytes_max = cluster.cache.delegated_dirs.bytes_max();
                match cluster.acquisitions.on_listed(cluster.io.now, directory, &page, bytes_max) {
                    Listing::Next(query) => {
                        return cluster.query(query, RequestPurpose::ListDelegated(directory));
                    }
                    Listing::Complete(contents) => {
                        cluster.cache.dentries.on_child_listed(contents.parent);
                        cluster.cache.delegated_dirs.add(directory, contents)
                    }
                    Listing::TooLong => {}
                }
            }
            _ => {
                cluster.policy.on_directory(cluster.now(), directory, DirectoryEvent::ListingFailed)
            }
        }
        self.end_acquisition(cluster, directory)
            .into_iter()
            .for_each(|call| self.resume(cluster, call));
    }

    /// Finishes an acquisition, successful or not. Returns the calls to resume.
    fn end_acquisition(&mut self, cluster: &mut Cluster, ino: InodeId) -> BTreeSet<CallId> {
        // A directory delegation is unusable without a complete listing. This session's changes to
        // the directory would go through the leader, which would end the delegation without a
        // recall. Return the delegation before that happens. Do so even if the lease has expired,
        // because a renewal may make the delegation valid again.
        let is_unlisted =
            cluster.acquisitions.contains(ino) && !cluster.cache.delegated_dirs.contains(ino);
        if is_unlisted && cluster.cache.delegations.holds_write(ino) {
            self.return_write_delegation(cluster, ino);
        }
        cluster.update_write_state(ino, |state| state.is_requested = false);
        cluster.acquisitions.end(ino)
    }
}

/// Whether this is a rename whose `missing` directories have yet to be paid for, as for a create.
fn waits_for_account(
    cluster: &Cluster,
    op: &Op,
    missing: &[InodeId],
    loses_directory: bool,
) -> bool {
    let &Op::Rename { from_parent, to_parent, .. } = op else { return false };
    let is_parent = |ino: &InodeId| [from_parent, to_parent].contains(ino);
    let needs_more = loses_directory || !missing.iter().all(is_parent);

    let is_wanted =
        |ino: &InodeId| cluster.policy.wants_for_rename(cluster.now(), *ino, needs_more);
    !missing.iter().filter(|ino| is_parent(ino)).all(is_wanted)
}
