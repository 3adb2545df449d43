//! Opens and evicts sessions. Applications cannot take those that are reserved for mounts and
//! commands.

use dfs_proto::status::Status;
use dfs_proto::types::SessionId;
use dfs_proto::wire::library::{LIBRARY_SESSIONS_MAX, TOO_MANY_SESSIONS};
use dfs_proto::wire::message::Request;

use crate::namespace::Command;
use crate::node::core::Node;
use crate::node::io::ReplyTo;

impl Node {
    pub(super) fn on_open_session(&mut self, reply_to: ReplyTo, id: SessionId, request: Request) {
        if !matches!(request, Request::OpenEarlySession) && self.refuses_session(id) {
            return self.fail(reply_to, Status::Restoring);
        }
        // A session would keep the new cluster from being closed.
        if self.is_recording_savers() {
            return self.fail(reply_to, Status::Busy);
        }
        let Node { io, metadata, leading: Some(leader), .. } = self else {
            return self.fail(reply_to, Status::NotLeader);
        };
        if matches!(request, Request::OpenLibrarySession(_))
            && metadata.namespace.session(id).is_none()
            && metadata.session_count() + leader.first_clients.count() >= LIBRARY_SESSIONS_MAX
        {
            return self.fail(reply_to, TOO_MANY_SESSIONS);
        }
        let is_caching = request == Request::OpenSession { is_caching: true };
        leader.first_clients.open_session(io, metadata, reply_to, id, is_caching);
        if request == Request::OpenLibrarySession(true) {
            // The client asks for this too, but may exit first.
            _ = metadata.propose(io, Command::SetReconnecting(id));
        }
    }

    /// The operator repeats the request until the session is gone, so a new leader resumes it.
    pub(super) fn on_evict(&mut self, reply_to: ReplyTo, client: u32) {
        let Some(leader) = &mut self.leading else { return self.fail(reply_to, Status::NotLeader) };
        let caching = leader.caching();
        let is_named = |session: &SessionId| (session.0 >> 32) as u32 == client;
        let named = self.metadata.namespace.sessions().map(|(session, _)| session).find(is_named);

        match named {
            Some(session) => caching.leases.cancel(session),
            None if caching.is_log_applied => return self.io.reply_done(reply_to),
            None => {}
        }
        self.fail(reply_to, Status::Busy);
    }

    pub(super) fn on_set_reconnecting(&mut self, reply_to: ReplyTo, id: SessionId) {
        if self.leading.is_some() && self.metadata.namespace.is_reconnecting(id) {
            return self.io.reply_done(reply_to);
        }
        self.propose_for(reply_to, Command::SetReconnecting(id));
    }
}
