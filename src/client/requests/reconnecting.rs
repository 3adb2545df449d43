//! Sessions that their client replaces if they are lost, and that the leader therefore evicts soon.
//!
//! A call in such a session fails with `SessionGone` only if it is safe to repeat.

use dfs_proto::status::Status;
use dfs_proto::wire::internal::library::LIBRARY_SESSIONS_SINCE;
use dfs_proto::wire::message::{Request, Response};

use super::{RequestPurpose, Requests, Target};
use crate::environment::SessionKind;
use crate::ids::CallId;
use crate::io::Io;

impl Requests {
    /// The kind of the session, as far as the cluster's protocol level can express it.
    pub(super) fn negotiated_kind(io: &Io) -> SessionKind {
        let is_known = io.map.as_ref().is_some_and(|map| map.level >= LIBRARY_SESSIONS_SINCE);
        if is_known { io.environment.kind } else { SessionKind::System }
    }

    /// Tells the leader, once, that this client reconnects.
    pub(crate) fn set_reconnecting(&mut self, io: &mut Io) {
        let is_due = io.is_ready() && Self::negotiated_kind(io) == SessionKind::Reconnecting;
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
