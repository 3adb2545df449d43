//! Counts the operations that clients send right behind a change that they depend on.

use std::collections::BTreeSet;

use dfs_proto::status::Status;
use dfs_proto::wire::message::{Body, Request};
use dfs_proto::wire::namespace::Op;

use super::network::ConnectionId;

#[derive(Default)]
pub struct Pipelined {
    unanswered: BTreeSet<(ConnectionId, u64)>,
    pub sent: u64,
    /// How many were refused with `TooEarly`.
    pub refused: u64,
}

impl Pipelined {
    pub(super) fn on_sent(&mut self, connection: ConnectionId, request: u64, body: &Body) {
        match body {
            Body::Request(Request::Namespace { op: Op::Pipelined(_), .. }) => {
                self.unanswered.insert((connection, request));
                self.sent += 1;
            }
            Body::Response(result) => {
                let is_pipelined = self.unanswered.remove(&(connection, request));
                let is_early = result.as_ref().is_err_and(|it| it.status == Status::TooEarly);
                self.refused += u64::from(is_pipelined && is_early);
            }
            _ => {}
        }
    }
}
