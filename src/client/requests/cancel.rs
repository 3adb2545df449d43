//! Cancels slow operations, to avoid head-of-line blocking in the session's request window.
//!
//! The cluster deduplicates retries by caching the outcomes of the last `limits::SESSION_WINDOW`
//! request numbers. The window cannot advance past an operation that is blocked at the leader,
//! which may last minutes if another session does not answer a recall.
//!
//! When other operations need numbers, the session cancels the slow one by sending `Op::nothing`
//! under the same number. The cluster executes whichever reaches the log first, and the reply shows
//! which. If the operation won, the session fetches its outcome. If the no-op won, the operation
//! can never run under that number. The session then resends it under a new number, and it loses
//! its place in the leader's queue. Nothing is canceled while more than half of the window is
//! outstanding.
//!
//! Three other cases use cancellation:
//!
//! - A write gets `Busy` after an attempt that had no reply. The caller may defragment the file and
//!   retry only if the write was certainly not executed.
//! - An operation that opens a file times out, and could leak an open reference.
//! - An operation is abandoned before its deadline, while the leader may still have it queued.

use dfs_proto::types::RequestNumber;
use dfs_proto::wire::message::Response;
use dfs_proto::wire::namespace::Op;

use super::{Body, Pending, RequestPurpose, Requests, Target};
use crate::ids::RequestId;
use crate::io::Io;

impl Requests {
    /// Retires a request number whose outcome is known or no longer needed, and sends operations
    /// that were waiting for the window.
    pub(super) fn retire_number(&mut self, io: &mut Io, number: RequestNumber) {
        self.session.retire_number(number);
        while !self.session.is_window_full()
            && let Some(next) = self.window_queue.pop_front()
        {
            self.send(io, next);
        }
        if !self.window_queue.is_empty() {
            self.cancel_stragglers(io);
        }
    }

    /// Cancels the operations that keep the window full.
    pub(super) fn cancel_stragglers(&mut self, io: &mut Io) {
        let Some(numbers) = self.session.take_stragglers() else { return };
        let is_straggler =
            |pending: &Pending| pending.number.is_some_and(|number| numbers.contains(&number));
        let stragglers = self.pending.iter().filter(|(_, pending)| is_straggler(pending));
        let stragglers: Vec<RequestId> = stragglers.map(|(id, _)| *id).collect();
        for id in stragglers {
            let Some(pending) = self.pending.get_mut(&id) else { continue };
            pending.is_canceling = true;
            if let Some((ticket, ..)) = pending.sent.take() {
                pending.uncertain = true;
                io.cancel(ticket);
            }
            self.send(io, id);
        }
    }

    /// Handles the reply to a cancellation by resending the original operation. Returns false if
    /// the request was not being canceled.
    pub(super) fn resume_after_cancel(
        &mut self,
        io: &mut Io,
        id: RequestId,
        response: &Response,
    ) -> bool {
        let Some(pending) = self.pending.get_mut(&id).filter(|pending| pending.is_canceling) else {
            return false;
        };
        let was_executed =
            !matches!(response, Response::OpReply { replied, .. } if replied.is_noop());
        if was_executed {
            // The operation reached the log before the no-op. Resend the operation under the same
            // number to get its cached outcome. If the leader has changed, resending also tells the
            // new leader about any file that the operation opened.
            pending.is_canceling = false;
            pending.attempts += 1;
            self.send(io, id);
        } else if let Some(number) = pending.take_number() {
            self.window_queue.push_front(id);
            self.retire_number(io, number);
        }
        true
    }

    /// Cancels an abandoned operation that may have opened a file, or may still do so. The
    /// cancellation is retried in the background until a reply shows whether there is a file to
    /// close. The cluster remembers the outcome for as long as the number is in use.
    pub(super) fn cancel_abandoned(&mut self, io: &mut Io, number: RequestNumber) {
        let body = Body::Op(Op::nothing());
        let purpose = RequestPurpose::Cancel;
        let mut pending = Pending::new(body, Target::Leader, purpose, io.op_deadline());
        pending.number = Some(number);
        pending.uncertain = true;
        let id = io.next_id();
        self.pending.insert(id, pending);
        self.send(io, id);
    }
}

impl Pending {
    /// Detaches a request number under which the operation will never run. The next attempt gets a
    /// new one.
    pub(super) fn take_number(&mut self) -> Option<RequestNumber> {
        self.refused_below = RequestNumber(0);
        self.uncertain = false;
        self.is_canceling = false;
        self.number.take()
    }

    /// Whether abandoning this operation could leak an open reference on the leader.
    pub(super) fn may_leave_file_open(&self) -> bool {
        self.opens_file() || self.purpose == RequestPurpose::Cancel
    }
}
