//! Has the cluster record `Environment::revoke_after` for this session.

use dfs_proto::status::Status;
use dfs_proto::wire::message::{Request, Response};

use super::{RequestPurpose, Requests, Target};
use crate::io::Io;

impl Requests {
    /// Called when the session opens, and after each renewal in case the cluster was too old.
    pub(crate) fn set_revoke_delay(&mut self, io: &mut Io) {
        if let Some(delay) = io.environment.revoke_after
            && !self.is_revoke_delay_sent
        {
            self.is_revoke_delay_sent = true;
            let request = Request::SetRevokeDelay(delay.as_millis() as u32);
            self.send_request(io, request, Target::Leader, RequestPurpose::SetRevokeDelay);
        }
    }

    pub(crate) fn on_revoke_delay_set(&mut self, result: Result<Response, Status>) {
        self.is_revoke_delay_sent = result.is_ok();
        if result == Err(Status::NotSupported) && !self.was_revoke_delay_refused {
            self.was_revoke_delay_refused = true;
            tracing::warn!("revoke_after has no effect until the cluster has protocol level 27");
        }
    }
}
