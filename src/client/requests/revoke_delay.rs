//! Has the cluster record `Environment::revoke_after` for this session.

use dfs_proto::status::Status;
use dfs_proto::wire::message::{Request, Response};

use super::{RequestPurpose, Requests, Target};
use crate::io::Io;

impl Requests {
    /// Called when the session opens, and after each renewal in case the request has failed.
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
    }
}
