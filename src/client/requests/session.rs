//! Sequence numbers of a session. Request numbers let the cluster deduplicate retries, and upload
//! counters let it garbage-collect chunks that were never committed.

use std::collections::BTreeSet;
use std::ops::Range;

use dfs_proto::limits;
use dfs_proto::types::{RequestNumber, SessionId, Term, UploadId};
use dfs_proto::wire::access_times::RenewAfter;
use dfs_proto::wire::message::Request;

/// The counters of a session. The cluster relies on them being exact.
#[derive(Debug, Default)]
pub(crate) struct Session {
    pub(crate) id: SessionId,
    next_number: u64,
    /// Numbers in use whose outcome is not known yet. The cluster may forget the outcomes of all
    /// numbers below the lowest one.
    outstanding: BTreeSet<u64>,
    /// [`Session::take_stragglers`] has returned all stragglers below this number.
    stragglers_below: u64,
    next_upload: u64,
    /// Uploads that an operation may still reference. The cluster may delete unreferenced uploads
    /// below the lowest one.
    uploads: BTreeSet<u64>,
    /// Highest term seen.
    pub(crate) term: Term,
    /// See [`RenewAfter::known_updates`].
    pub(crate) known_updates: u64,
}

impl Session {
    pub(crate) fn new(id: SessionId) -> Self {
        Session { id, next_number: 1, next_upload: 1, ..Session::default() }
    }

    /// Whether the cluster's reply cache for this session has no space for another request.
    pub(crate) fn is_window_full(&self) -> bool {
        self.next_number - self.answered_below().0 >= limits::SESSION_WINDOW
    }

    /// Returns the next number, or `None` if the window is full.
    pub(crate) fn allocate_number(&mut self) -> Option<RequestNumber> {
        if self.is_window_full() {
            return None;
        }
        let number = self.next_number;
        self.next_number += 1;
        self.outstanding.insert(number);
        Some(RequestNumber(number))
    }

    /// Called when the number's outcome is known, or no longer needed.
    pub(crate) fn retire_number(&mut self, number: RequestNumber) {
        assert!(self.outstanding.remove(&number.0), "request {number} was closed twice");
    }

    /// Returns the range that contains the *stragglers*: old operations that keep the window full
    /// although most later ones have completed. Each is returned only once.
    ///
    /// Returns `None` if more than half of the window is outstanding. The whole cluster is slow
    /// then, and cancellations would only add load.
    pub(crate) fn take_stragglers(&mut self) -> Option<Range<RequestNumber>> {
        let half = limits::SESSION_WINDOW / 2;
        if !self.is_window_full() || self.outstanding.len() as u64 > half {
            return None;
        }
        let end = self.answered_below().0 + half;
        self.outstanding.range(self.stragglers_below..end).next()?;
        let begin = std::mem::replace(&mut self.stragglers_below, end);
        Some(RequestNumber(begin)..RequestNumber(end))
    }

    /// The client no longer needs the outcomes of operations below this number.
    pub(crate) fn answered_below(&self) -> RequestNumber {
        RequestNumber(self.outstanding.first().copied().unwrap_or(self.next_number))
    }

    /// Allocates an upload ID, which operations may reference until [`Session::close_upload`].
    pub(crate) fn open_upload(&mut self) -> UploadId {
        let counter = self.next_upload;
        self.next_upload += 1;
        self.uploads.insert(counter);
        UploadId { session: self.id, counter }
    }

    /// Called when no pending or future operation references the upload.
    pub(crate) fn close_upload(&mut self, upload_id: UploadId) {
        self.uploads.remove(&upload_id.counter);
    }

    /// Counter of the oldest upload that an operation may still reference.
    pub(crate) fn oldest_open_upload(&self) -> u64 {
        self.uploads.first().copied().unwrap_or(self.next_upload)
    }

    /// Builds a renewal request. `committing_recalls` lists this term's recalls that have yet to
    /// return a write delegation.
    pub(crate) fn renewal(&self, committing_recalls: Vec<u64>) -> Request {
        let Session { term, known_updates, .. } = *self;
        let answered_below = self.answered_below();
        let oldest_open_upload = self.oldest_open_upload();
        if known_updates == 0 {
            return Request::Renew { answered_below, oldest_open_upload, term, committing_recalls };
        }
        Request::RenewAfter(RenewAfter {
            answered_below,
            oldest_open_upload,
            term,
            committing_recalls,
            known_updates,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_limits_outstanding_requests() {
        let mut session = Session::new(SessionId(1));
        let numbers: Vec<_> = std::iter::from_fn(|| session.allocate_number()).collect();
        assert_eq!(numbers.len() as u64, limits::SESSION_WINDOW);
        session.retire_number(numbers[5]);
        assert_eq!(session.allocate_number(), None, "the oldest request is still outstanding");
        assert_eq!(session.answered_below(), RequestNumber(1));
        session.retire_number(numbers[0]);
        assert_eq!(session.answered_below(), RequestNumber(2));
        assert_eq!(session.allocate_number(), Some(RequestNumber(limits::SESSION_WINDOW + 1)));
        assert_eq!(session.allocate_number(), None);
    }

    #[test]
    fn only_overtaken_operations_are_stragglers() {
        let mut session = Session::new(SessionId(1));
        let numbers: Vec<_> = std::iter::from_fn(|| session.allocate_number()).collect();
        assert_eq!(
            session.take_stragglers(),
            None,
            "there are no stragglers while every request is outstanding"
        );
        let half = numbers.len() / 2;
        let waiting = [numbers[0], numbers[5], numbers[half + 1]];
        let answered = numbers.iter().filter(|number| !waiting.contains(number));
        answered.for_each(|number| session.retire_number(*number));
        let stragglers = session.take_stragglers().unwrap();
        assert_eq!(waiting.map(|number| stragglers.contains(&number)), [true, true, false]);
        assert_eq!(session.take_stragglers(), None, "each straggler is returned only once");
        session.retire_number(waiting[0]);
        assert_eq!(session.take_stragglers(), None, "the window is no longer full");
    }

    #[test]
    fn oldest_open_upload_tracks_lowest_counter() {
        let mut session = Session::new(SessionId(1));
        let first = session.open_upload();
        let second = session.open_upload();
        session.close_upload(second);
        assert_eq!(session.oldest_open_upload(), 1);
        session.close_upload(first);
        assert_eq!(session.oldest_open_upload(), 3);
    }
}
