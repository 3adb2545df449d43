//! Sessions that their client replaces if they are lost, and that the leader therefore evicts soon.
//!
//! A call in such a session fails with `SessionGone` only if it is safe to repeat.

use dfs_proto::status::Status;
use dfs_proto::wire::message::{Request, Response};

use super::{RequestPurpose, Requests, Target};
use crate::environment::SessionKind;
use crate::ids::CallId;
use crate::io::Io;

impl Requests {
    /// Tells the leader, once, that this client reconnects.
    pub(crate) fn set_reconnecting(&mut self, io: &mut Io) {
        let is_due = io.is_ready() && io.environment.kind == SessionKind::Reconnecting;
        if is_due && !std::mem::replace(&mut self.is_reconnecting_sent, true) {
            let request = Request::SetReconnecting;
            self.send_request(io, request, Target::Leader, RequestPurpose::SetReconnecting);
        }
    }

    pub(crate) fn on_reconnecting_set(&mut self, result: Result<Response, Status>) {
        self.is_reconnecting_sent = result.is_ok();
    }

    /// The calls with an operation that the cluster may have executed.
    pub(crate) fn calls_in_doubt(&self) -> Vec<CallId> {
        let operations = self.pending.values().filter(|pending| pending.number.is_some());
        let unanswered = operations.filter(|pending| pending.uncertain || pending.sent.is_some());
        unanswered.flat_map(|pending| pending.purpose.calls()).copied().collect()
    }
}
