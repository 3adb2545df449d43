//! The connection of this session to its cluster: links, requests under way, and cached metadata.
//! [`super::Core`] lends it to the modules that write and lock files.

use crate::level::{Level, Since};
use crate::replicas::{REPLICAS_ATTRIBUTE, REPLICAS_SINCE};
use crate::status::Status;
use crate::time::Time;
use crate::types::InodeId;
use crate::wire::message::{Request, Response};
use crate::wire::namespace::{Op, Query};

use super::interface::{Call, Output, Reply};
use super::io::Io;
use super::metadata::Metadata;
use super::requests::{Completed, RequestPurpose, Requests, Target};

/// The cluster, as the modules above use it.
pub(crate) struct Cluster {
    pub(crate) io: Io,
    pub(crate) requests: Requests,
    pub(crate) metadata: Metadata,
}

impl Cluster {
    pub(crate) fn now(&self) -> Time {
        self.io.now
    }

    /// The level of the cluster, as far as this session knows.
    pub(crate) fn level(&self) -> Level {
        self.io.map.as_ref().map_or(Level::FIRST, |map| map.level.0)
    }

    /// Whether the nodes are too old for this call, and would still answer that they have done it.
    pub(crate) fn would_ignore(&self, call: &Call) -> bool {
        matches!(call, Call::Op(Op::SetXattr { name, .. }) if name.as_bytes() == REPLICAS_ATTRIBUTE)
            && self.level() < REPLICAS_SINCE
    }

    /// Answers a call.
    pub(crate) fn answer(&mut self, token: u64, result: Result<Reply, Status>) {
        self.io.output(Output::Done { token, result });
    }

    /// Sends a query to the leader.
    pub(crate) fn query(&mut self, query: Query, purpose: RequestPurpose) {
        self.requests.ask(&mut self.io, Request::Query(query), Target::Leader, purpose);
    }

    /// Sends a request to the leader, or to a certain node.
    pub(crate) fn ask(&mut self, request: Request, target: Target, purpose: RequestPurpose) {
        self.requests.ask(&mut self.io, request, target, purpose);
    }

    /// Sends an operation that changes the tree.
    pub(crate) fn change(&mut self, op: Op, purpose: RequestPurpose) {
        self.metadata.change(&mut self.io, &mut self.requests, op, purpose);
    }

    /// Asks the cluster to change the reservation of this session to `bytes` in total, and for more
    /// inode numbers if it needs them. Does nothing if that is `None`.
    pub(crate) fn reserve(&mut self, bytes: Option<u64>) {
        if let Some(bytes) = bytes {
            let numbers = Since(self.numbers_wanted());
            self.requests.journal.prepare_numbers(self.level());
            self.change(Op::SetReservation { bytes, numbers }, RequestPurpose::Reservation);
        }
    }

    /// For how many new inodes this session should ask for numbers now.
    pub(crate) fn numbers_wanted(&self) -> u32 {
        self.requests.journal.numbers_wanted(self.level())
    }

    /// Sends an operation of a call; see [`Metadata::change_for_call`].
    pub(crate) fn change_for_call(&mut self, op: Op, call: u64) {
        self.metadata.change_for_call(&mut self.io, &mut self.requests, op, call);
    }

    /// Called when a request has ended. Returns the inodes that lost a name through the request.
    pub(crate) fn on_completed(&mut self, completed: &mut Completed) -> Vec<InodeId> {
        self.metadata.on_completed(&mut self.io, &mut self.requests, completed)
    }

    /// Called when the leader has answered the report of an open inode, or could not be reached.
    /// Returns the calls that fail because of that.
    pub(crate) fn on_open_reported(
        &mut self,
        open: (InodeId, u64),
        result: Result<Response, Status>,
    ) -> Vec<(u64, Status)> {
        self.metadata.on_open_reported(&mut self.io, &mut self.requests, open, result)
    }

    /// Called when a program has changed an inode for which the session has asked in advance. Asks
    /// for the next ones if it is time.
    pub(crate) fn on_changed_as_predicted(&mut self, ino: InodeId) {
        if self.metadata.cache.next_changes.on_used(ino) {
            self.metadata.acquire(&mut self.io, &mut self.requests, Vec::new(), (ino, ino));
        }
    }

    /// Called when the cluster, not the local writeback, has executed a write.
    pub(crate) fn on_written_through(&mut self, ino: InodeId) {
        self.metadata.on_written_through(&mut self.io, &mut self.requests, ino);
    }
}
