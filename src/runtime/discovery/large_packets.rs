//! Finds MTU black holes: paths on which a connection opens, but stalls at its first full packet.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::link::{Frame, LinkAction, LinkEvent, LinkId};
use dfs_proto::types::Address;
use dfs_proto::wire::frame::HEADER_BYTES;
use dfs_proto::wire::message::{Body, Request};

use super::probe::client_hello;
use crate::net::Net;
use crate::secret::SecretFile;
use crate::timeout::Timeout;

/// Both sides batch their frames, so this many fill even jumbo packets in both directions. Unlike
/// a single large request, that works with any key and any release.
const REQUESTS: u64 = (64 << 10) / HEADER_BYTES as u64;
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether the node completes a handshake, but not an exchange of 64 KiB.
pub fn drops_large_packets(address: &Address, secret: Option<SecretFile>) -> io::Result<bool> {
    let (mut net, link) = (Net::new()?, LinkId(1));
    net.set_secret(secret);
    net.act(LinkAction::Connect { link, address: address.clone(), hello: client_hello()? });
    let mut timeout = Timeout::new(STALL_TIMEOUT);
    let (mut is_up, mut responses) = (false, 0);
    while responses < REQUESTS && !timeout.is_over() {
        let mut events = Vec::new();
        net.poll(Some(timeout.next_wait()), &mut events)?;
        for event in events {
            timeout = Timeout::new(STALL_TIMEOUT);
            match event {
                LinkEvent::Up { .. } => {
                    is_up = true;
                    for request in 1..=REQUESTS {
                        let body = Body::Request(Request::Identify);
                        let frame = Frame { request, body, payload: Bytes::new() };
                        net.act(LinkAction::Send { link, frame });
                    }
                }
                LinkEvent::Received { frame, .. } => responses += u64::from(frame.request > 0),
                LinkEvent::Down { .. } => return Ok(is_up),
            }
        }
    }
    Ok(is_up && responses < REQUESTS)
}
