//! Keeps a client's abandoned connections open until their replacements work.
//!
//! A node takes the end of a client's connection as the exit of its process, and then skips the
//! grace period. On a lossy network, a close can arrive long before the next connection does.

use std::collections::VecDeque;

use dfs_proto::status::Status;
use dfs_proto::wire::message::{Body, Failure, Response};

use super::stream::Stream;

/// Beyond this, the oldest is closed. It leads to a node that has left, or has been superseded.
const PARKED_MAX: usize = 32;

/// Whether the message proves that its node has moved the session to this connection. Only requests
/// for the leader move it, and not those for the map, for example.
pub(super) fn has_moved_session(body: &Body) -> bool {
    let Body::Response(result) = body else { return false };
    matches!(result, Ok(Response::Renewed { .. }) | Err(Failure { status: Status::NotLeader, .. }))
}

/// Sockets that are neither read nor written, with the addresses of their nodes.
#[derive(Debug, Default)]
pub(super) struct Parked(VecDeque<(String, Stream)>);

impl Parked {
    pub(crate) fn add(&mut self, peer: String, stream: Stream) {
        self.0.truncate(PARKED_MAX - 1);
        self.0.push_front((peer, stream));
    }

    /// Closes the connections to a node that has responded on a newer one.
    pub(crate) fn release(&mut self, peer: &str) {
        self.0.retain(|(other, _)| other != peer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::stream::Target;

    #[test]
    fn only_the_newest_connections_stay_open() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let target = Target::Tcp(listener.local_addr().unwrap());
        let mut parked = Parked::default();

        for number in 0..=PARKED_MAX {
            parked.add(number.to_string(), Stream::connect(&target).unwrap());
        }
        assert_eq!(parked.0.len(), PARKED_MAX);

        (1..=PARKED_MAX).for_each(|number| parked.release(&number.to_string()));
        assert!(parked.0.is_empty());
    }
}
