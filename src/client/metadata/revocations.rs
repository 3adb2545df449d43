//! Tracks revocations: delegations being returned because the leader recalled them or the client
//! holds too many.
//!
//! The client stops using a delegation as soon as its revocation starts. It then invalidates the
//! kernel cache, reports open inodes, commits dirty data, and finally notifies the leader. This
//! table records what each revocation is still waiting for; it sends no messages.
//!
//! A duplicate of a recall in progress is ignored. A duplicate of a completed recall is executed
//! and acknowledged again.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::limits;
use dfs_proto::types::{Delegation, InodeId, Term};
use dfs_proto::wire::message::Request;

use crate::ids::{InvalidationId, RevocationId};
use crate::interface::Invalidation;

/// Why delegations are being returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// A recall, identified by its term and number.
    Recall(Term, u64),
    /// The client is over its limit and returns these delegations voluntarily. They are empty for
    /// a file that was only covered by its directory.
    Surplus(Vec<(InodeId, Delegation)>),
    /// The leader applied a journal batch without granting read delegations on some of the new
    /// inodes, so the kernel must drop them.
    NotGranted,
}

/// Why the data of a file may stay in an external cache despite its [`Invalidation::Inode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SurvivingData {
    /// A change to the data will cause another invalidation.
    Delegated,
    /// The data has this version. It may be used again if the file turns out to have kept it.
    AtVersion(u64),
}

/// The next step of a revocation.
#[derive(Debug, PartialEq)]
pub(crate) enum Next {
    /// Wait for work in progress.
    Wait,
    /// Commit the dirty data of these inodes and return their write delegations. The kernel has
    /// already written back its pages.
    ReturnWrite(Vec<InodeId>),
    /// Send this request, which tells the leader that the revocation is complete.
    Report(Request),
    /// The invalidations for [`Cause::NotGranted`] are complete. Process the deferred batch reply.
    ProcessBatchReply,
    /// The revocation is complete, and the leader need not know.
    End,
}

#[derive(Debug)]
struct Revocation {
    cause: Cause,
    /// Kernel cache invalidations that are not yet acknowledged.
    invalidations: BTreeSet<InvalidationId>,
    /// Inodes that this client is currently reporting to the leader as open.
    open_reports: BTreeSet<InodeId>,
    /// Write delegations to return once the kernel has written back its pages.
    write_returns: BTreeSet<InodeId>,
    /// Whether the revocation has reached the step [`Next::ReturnWrite`].
    returning: bool,
    /// Whether an invalidation has made progress since the last report.
    has_progress: bool,
}

/// The revocations in progress.
#[derive(Debug, Default)]
pub(crate) struct Revocations {
    in_progress: BTreeMap<RevocationId, Revocation>,
    /// Recalls in progress. Each stays here until the leader has replied to this client's
    /// `Request::Recalled`, or that request has failed.
    recalls: BTreeMap<(Term, u64), RevocationId>,
    /// Recently completed recalls. If the leader repeats one, it may be waiting for a write
    /// delegation that the session never learned of, because the reply that granted it was lost.
    completed: BTreeSet<(Term, u64)>,
    /// Recalls that failed to return this file's write delegation, until the leader repeats them.
    /// The file's commit is retried meanwhile, so renewals must keep reporting them.
    failed: BTreeMap<(Term, u64), InodeId>,
    /// For each unacknowledged invalidation: the revocation waiting for it, and the delegation
    /// under which the kernel cached the data. There is no revocation if the delegation was already
    /// void.
    invalidations: BTreeMap<InvalidationId, (Option<RevocationId>, (InodeId, Delegation))>,
    /// Index of `invalidations`: those that drop the entries of a directory.
    entry_invalidations: BTreeSet<(InodeId, InvalidationId)>,
    /// Those of `invalidations` that need not drop the file's data.
    pub(crate) surviving_data: BTreeMap<InvalidationId, SurvivingData>,
    /// The revocations whose open report asks for the delegation on the file's data.
    pub(crate) data_requests: BTreeMap<InodeId, Vec<RevocationId>>,
}

impl Revocations {
    /// Starts a recall, and returns whether the same recall was completed before. Returns `None` if
    /// it is already in progress or too many recalls are.
    pub(crate) fn begin_recall(
        &mut self,
        id: RevocationId,
        term: Term,
        number: u64,
    ) -> Option<bool> {
        if self.recalls.contains_key(&(term, number))
            || self.recalls.len() >= limits::CLIENT_RECALLS_MAX
        {
            return None;
        }
        self.failed.remove(&(term, number));
        self.recalls.insert((term, number), id);
        self.begin(id, Cause::Recall(term, number));
        Some(self.completed.remove(&(term, number)))
    }

    pub(crate) fn begin(&mut self, id: RevocationId, cause: Cause) {
        let revocation = Revocation {
            cause,
            invalidations: BTreeSet::new(),
            open_reports: BTreeSet::new(),
            write_returns: BTreeSet::new(),
            returning: false,
            has_progress: false,
        };
        self.in_progress.insert(id, revocation);
    }

    /// Makes the revocation, if any, wait until this invalidation is acknowledged.
    pub(crate) fn await_invalidation(
        &mut self,
        id: Option<RevocationId>,
        invalidation: InvalidationId,
        what: &Invalidation,
    ) {
        self.invalidations.insert(invalidation, (id, covering_delegation(what)));
        if let Invalidation::Names { directory } = what {
            self.entry_invalidations.insert((*directory, invalidation));
        }
        if let Some(revocation) = self.get(id) {
            revocation.invalidations.insert(invalidation);
        }
    }

    /// Makes the revocation, if any, wait until the leader has recorded that the inode is open.
    pub(crate) fn await_open_report(&mut self, id: Option<RevocationId>, ino: InodeId) {
        if let Some(revocation) = self.get(id) {
            revocation.open_reports.insert(ino);
        }
    }

    /// Makes the revocation wait until the inode's write delegation is returned.
    pub(crate) fn await_write_return(&mut self, id: RevocationId, ino: InodeId) {
        if let Some(revocation) = self.get(Some(id)) {
            revocation.write_returns.insert(ino);
        }
    }

    /// Whether the inode's write delegation is being revoked.
    pub(crate) fn is_returning_write(&self, ino: InodeId) -> bool {
        self.in_progress.values().any(|revocation| revocation.write_returns.contains(&ino))
    }

    /// Handles an acknowledged invalidation. Returns the revocation that was waiting for it.
    pub(crate) fn on_invalidated(&mut self, invalidation: InvalidationId) -> Option<RevocationId> {
        let (id, (ino, _)) = self.invalidations.remove(&invalidation)?;
        self.entry_invalidations.remove(&(ino, invalidation));
        self.surviving_data.remove(&invalidation);
        let id = id?;
        self.in_progress.get_mut(&id)?.invalidations.remove(&invalidation);
        Some(id)
    }

    /// Revoked delegations whose data may still be in the kernel cache.
    pub(crate) fn awaiting_invalidation(&self) -> impl Iterator<Item = (InodeId, Delegation)> {
        let awaited = self.invalidations.values().filter(|(id, _)| id.is_some());
        awaited.map(|(_, delegation)| *delegation)
    }

    /// Whether a revocation is waiting for the kernel to drop the directory's entries.
    pub(crate) fn is_invalidating_entries(&self, directory: InodeId) -> bool {
        let all = (directory, InvalidationId(0))..=(directory, InvalidationId(u64::MAX));
        let mut owners =
            self.entry_invalidations.range(all).map(|(_, id)| self.invalidations[id].0);
        owners.any(|owner| owner.is_some_and(|id| self.in_progress.contains_key(&id)))
    }

    /// Handles a completed or abandoned open report. Returns the revocations that were waiting for
    /// it.
    pub(crate) fn on_open_reported(&mut self, ino: InodeId) -> Vec<RevocationId> {
        let all = self.in_progress.iter_mut();
        all.filter_map(|(id, revocation)| revocation.open_reports.remove(&ino).then_some(*id))
            .collect()
    }

    /// Called when the return of a write delegation finishes, even with an unknown outcome. Returns
    /// the revocations that were waiting for that delegation. If `reports_open` is set, those
    /// revocations go on to wait for an open report that was just sent.
    pub(crate) fn on_write_returned(
        &mut self,
        ino: InodeId,
        reports_open: bool,
    ) -> Vec<RevocationId> {
        let mut waited = Vec::new();
        for (id, revocation) in
            self.in_progress.iter_mut().filter(|(_, revocation)| revocation.returning)
        {
            if revocation.write_returns.remove(&ino) {
                revocation.open_reports.extend(reports_open.then_some(ino));
                waited.push(*id);
            }
        }
        waited
    }

    /// Called before a revocation ends without having returned the file's write delegation.
    pub(crate) fn on_return_failed(&mut self, id: RevocationId, ino: InodeId) {
        if let Some(Revocation { cause: Cause::Recall(term, number), .. }) =
            self.in_progress.get(&id)
        {
            self.failed.insert((*term, *number), ino);
            if self.failed.len() > limits::CLIENT_RECALLS_MAX {
                self.failed.pop_first();
            }
        }
    }

    /// Called when the file's write delegation is gone, so that no recall of it will be repeated.
    pub(crate) fn forget_failed(&mut self, ino: InodeId) {
        self.failed.retain(|_, file| *file != ino);
    }

    /// Returns the next step of a revocation. Tests set `skip_invalidations` to inject a bug: the
    /// revocation then does not wait for kernel cache invalidations.
    pub(crate) fn next(&mut self, id: RevocationId, skip_invalidations: bool) -> Next {
        let Some(revocation) = self.in_progress.get_mut(&id) else { return Next::Wait };
        if !revocation.invalidations.is_empty() && !skip_invalidations {
            return Next::Wait;
        }
        // The kernel has written back its dirty mapped pages by this point.
        if !std::mem::replace(&mut revocation.returning, true)
            && !revocation.write_returns.is_empty()
        {
            return Next::ReturnWrite(revocation.write_returns.iter().copied().collect());
        }
        if !revocation.open_reports.is_empty() || !revocation.write_returns.is_empty() {
            return Next::Wait;
        }
        Next::Report(match &revocation.cause {
            Cause::Recall(term, number) => Request::Recalled { term: *term, number: *number },
            Cause::Surplus(delegations) => {
                let mut delegations = delegations.clone();
                delegations.retain(|(_, held)| !held.is_empty());
                if delegations.is_empty() {
                    return Next::End;
                }
                Request::ReturnDelegations { delegations }
            }
            Cause::NotGranted => return Next::ProcessBatchReply,
        })
    }

    /// Removes a revocation that the leader confirmed or whose request failed. A leader that is
    /// still waiting repeats its recall. Returns the delegations that were given up voluntarily.
    pub(crate) fn end(&mut self, id: RevocationId) -> Vec<(InodeId, Delegation)> {
        match self.in_progress.remove(&id).map(|revocation| revocation.cause) {
            Some(Cause::Recall(term, number)) => {
                self.recalls.remove(&(term, number));
                self.completed.insert((term, number));
                if self.completed.len() > limits::CLIENT_RECALLS_MAX {
                    // Forget the oldest recall. If the leader repeats it, the first repetition
                    // looks like a new recall and the second is recognized. That only delays the
                    // return of the delegation.
                    self.completed.pop_first();
                }
                Vec::new()
            }
            Some(Cause::Surplus(delegations)) => delegations,
            Some(Cause::NotGranted) | None => Vec::new(),
        }
    }

    /// The numbers of the recalls in `term` that have yet to return a write delegation, for which
    /// the leader should allow more time. They may wait for the kernel, for commits or for a
    /// request number. The leader limits that time, because any of those can hang.
    pub(crate) fn committing(&self, term: Term) -> Vec<u64> {
        let returns_write = |id: &RevocationId| {
            self.in_progress.get(id).is_some_and(|revocation| !revocation.write_returns.is_empty())
        };
        let all = (term, 0)..=(term, u64::MAX);
        let running = self.recalls.range(all.clone()).filter(|(_, id)| returns_write(id));
        let failed = self.failed.range(all).map(|(recall, _)| recall);
        let recalls = running.map(|(recall, _)| recall).chain(failed);
        recalls.map(|(_, number)| *number).take(limits::CLIENT_RECALLS_MAX).collect()
    }

    pub(crate) fn on_progress(&mut self, invalidation: InvalidationId) {
        let id = self.invalidations.get(&invalidation).and_then(|(id, _)| *id);
        if let Some(revocation) = self.get(id) {
            revocation.has_progress = true;
        }
    }

    /// The numbers of the recalls in `term` that have made progress since the last call.
    pub(crate) fn take_progress(
        &mut self,
        term: Term,
        is_advancing: impl Fn(InodeId) -> bool,
    ) -> Vec<u64> {
        let mut numbers = Vec::new();
        for (&(_, number), id) in self.recalls.range((term, 0)..=(term, u64::MAX)) {
            let Some(recall) = self.in_progress.get_mut(id) else { continue };
            if std::mem::take(&mut recall.has_progress)
                || recall.write_returns.iter().any(|ino| is_advancing(*ino))
            {
                numbers.push(number);
            }
        }
        numbers
    }

    fn get(&mut self, id: Option<RevocationId>) -> Option<&mut Revocation> {
        self.in_progress.get_mut(&id?)
    }

    pub(crate) fn check_invariants(&self) {
        assert!(self.recalls.len() <= limits::CLIENT_RECALLS_MAX);
        assert!(self.completed.len() <= limits::CLIENT_RECALLS_MAX);
        assert!(self.entry_invalidations.iter().all(|(_, id)| self.invalidations.contains_key(id)));
        for (id, revocation) in &self.in_progress {
            let is_indexed = |invalidation| {
                self.invalidations.get(invalidation).is_some_and(|(owner, _)| *owner == Some(*id))
            };
            assert!(revocation.invalidations.iter().all(is_indexed));
        }
    }
}

/// The delegation under which the invalidated data was cached.
fn covering_delegation(what: &Invalidation) -> (InodeId, Delegation) {
    match what {
        // Invalidating an entry also drops the directory's attributes.
        Invalidation::Inode { ino } | Invalidation::Name { directory: ino, .. } => {
            (*ino, Delegation::READ)
        }
        Invalidation::Names { directory } => (*directory, Delegation::NAMES),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: RevocationId = RevocationId(1);
    const FILE: InodeId = InodeId(7);
    const CONTENT: Invalidation = Invalidation::Inode { ino: FILE };
    const RECALL: (Term, u64) = (Term(3), 5);

    #[test]
    fn recall_waits_for_invalidation_open_report_and_commit() {
        let mut revocations = Revocations::default();
        assert_eq!(revocations.begin_recall(ID, RECALL.0, RECALL.1), Some(false));
        assert_eq!(
            revocations.begin_recall(RevocationId(2), RECALL.0, RECALL.1),
            None,
            "already in progress"
        );
        revocations.await_invalidation(Some(ID), InvalidationId(10), &CONTENT);
        revocations.await_open_report(Some(ID), FILE);
        revocations.await_write_return(ID, FILE);
        assert_eq!(revocations.next(ID, false), Next::Wait);
        assert_eq!(revocations.committing(RECALL.0), [RECALL.1]);
        assert_eq!(revocations.on_invalidated(InvalidationId(10)), Some(ID));
        revocations.check_invariants();
        assert_eq!(revocations.next(ID, false), Next::ReturnWrite(vec![FILE]));
        assert_eq!(revocations.next(ID, false), Next::Wait, "`ReturnWrite` is issued only once");
        assert_eq!(revocations.committing(RECALL.0), [RECALL.1]);
        assert_eq!(revocations.on_open_reported(FILE), [ID]);
        assert_eq!(revocations.on_write_returned(FILE, false), [ID]);
        assert_eq!(revocations.committing(RECALL.0), [0; 0]);
        let (term, number) = RECALL;
        assert_eq!(revocations.next(ID, false), Next::Report(Request::Recalled { term, number }));
        revocations.end(ID);
        assert_eq!(
            revocations.begin_recall(RevocationId(3), term, number),
            Some(true),
            "the repeat of a completed recall is recognized"
        );
    }

    #[test]
    fn surplus_return_lists_delegations() {
        let mut revocations = Revocations::default();
        let delegations = vec![(FILE, Delegation::READ)];
        revocations.begin(ID, Cause::Surplus(delegations.clone()));
        revocations.await_invalidation(Some(ID), InvalidationId(10), &CONTENT);
        revocations.await_invalidation(None, InvalidationId(11), &CONTENT);
        assert_eq!(
            (
                revocations.on_invalidated(InvalidationId(11)),
                revocations.on_invalidated(InvalidationId(12))
            ),
            (None, None)
        );
        assert_eq!(
            (revocations.next(ID, false), revocations.on_invalidated(InvalidationId(10))),
            (Next::Wait, Some(ID))
        );
        assert_eq!(
            revocations.next(ID, false),
            Next::Report(Request::ReturnDelegations { delegations: delegations.clone() })
        );
        assert_eq!(revocations.end(ID), delegations);
    }
}
