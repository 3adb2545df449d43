//! I/O scheduling for [`Net`]: serves ready connections round-robin, applies backpressure, and
//! rate-limits the bulk lane (the connections that carry chunks and Raft snapshots).

use dfs_proto::limits;
use dfs_proto::link::{Frame, Lane, LinkEvent};
use dfs_proto::status::Status;
use dfs_proto::wire::codec;
use dfs_proto::wire::message::{Body, Request, Response};
use mio::Token;

use super::Net;
use crate::net::connection::{Phase, ReadContext, stall_timeout};
use crate::net::rate_limit::TokenBucket;

/// Replies up to this size are never shed, because repeating them would save little.
const SMALL_REPLY_BYTES: usize = 2 << 10;

impl Net {
    /// Whether a client must repeat its query later, because its link is too slow for the replies.
    /// Behind a long queue, recalls and renewals would be late, and it would lose its session.
    pub(super) fn must_shed(&mut self, token: Token, body: &Body) -> bool {
        let has_backlog = |net: &Net| {
            let connection = net.connections.get(&token);
            connection.is_some_and(|it| it.reply_bytes > limits::CLIENT_ANSWERS_BYTES_MAX / 2)
        };
        if !matches!(body, Body::Response(Ok(Response::QueryReply { .. }))) || !has_backlog(self) {
            return false;
        }
        // A fast link takes the whole burst.
        self.write(token);
        has_backlog(self) && codec::length(body, SMALL_REPLY_BYTES) == Err(Status::TooLong)
    }

    /// Writes to every connection that has queued data and is not throttled.
    pub(super) fn write_unsent(&mut self) {
        for _ in 0..self.unsent.len() {
            let Some(token) = self.unsent.pop_front() else { break };
            let Some(connection) = self.connections.get_mut(&token) else { continue };
            connection.in_write_queue = false;
            // Queue behind the connections that are already waiting for the rate limiter.
            if connection.lane == Lane::Bulk && !self.throttled.is_empty() {
                self.throttle(token);
                continue;
            }
            self.write(token);
        }
    }

    /// Writes one connection's queue as far as the socket and the rate limit allow. Resumes paused
    /// reads once the queue has drained to half its limit.
    pub(super) fn write(&mut self, token: Token) {
        let Some(connection) = self.connections.get_mut(&token) else { return };
        let mut bucket = bucket_for(&mut self.rate, connection.lane);
        let allowance = bucket.as_mut().map_or(usize::MAX, |bucket| bucket.allowance(self.now));
        match connection.write_queued(allowance, self.now) {
            Ok(written) => bucket.into_iter().for_each(|bucket| bucket.take(written)),
            Err(fault) => return self.disconnect(token, fault),
        }
        connection.update_reply_bytes(&mut self.reply_bytes);
        let congested = self.is_congested();
        let Some(connection) = self.connections.get_mut(&token) else { return };
        let queued = connection.sender.queued_bytes();
        let is_rate_limited = connection.writable && queued > 0;
        let resumes = connection.paused && queued <= connection.queue_bytes_max(congested) / 2;
        connection.paused &= !resumes;
        if queued > 0 {
            self.sweep_after(stall_timeout(congested));
        }
        if resumes {
            self.mark_ready(token);
        }
        if is_rate_limited {
            self.throttle(token);
        }
    }

    /// Reads the ready connections round-robin, up to the budget for one event loop iteration.
    pub(super) fn serve_ready(&mut self) {
        let mut left = limits::READ_TURN_BYTES_MAX;
        for _ in 0..self.ready.len() {
            if left == 0 {
                break;
            }
            let Some(token) = self.ready.pop_front() else { break };
            let Some(connection) = self.connections.get_mut(&token) else { continue };
            connection.in_read_queue = false;
            if connection.lane == Lane::Bulk && !self.throttled.is_empty() {
                self.throttle(token);
                continue;
            }
            let limit = left.min(connection.read_bytes_max());
            let reported = self.reports.len();
            left -= self.read(token, limit);
            left = left.saturating_sub(self.reports[reported..].iter().map(decoded_bytes).sum());
        }
    }

    /// Serves throttled connections in FIFO order.
    pub(super) fn serve_throttled(&mut self) {
        for _ in 0..self.throttled.len() {
            if self.rate.as_mut().is_some_and(|bucket| bucket.allowance(self.now) == 0) {
                break;
            }
            let Some(token) = self.throttled.pop_front() else { break };
            let Some(connection) = self.connections.get_mut(&token) else { continue };
            connection.throttled = false;
            self.write(token);
            self.read(token, limits::CONNECTION_TURN_BYTES_MAX);
        }
    }

    /// Reads up to `limit` bytes from one connection, unless it is paused or throttled. Returns the
    /// number of bytes read.
    pub(super) fn read(&mut self, token: Token, limit: usize) -> usize {
        let congested = self.is_congested();
        let Some(connection) = self.connections.get_mut(&token) else { return 0 };
        if !connection.readable
            || connection.throttled
            || connection.paused
            || matches!(connection.phase, Phase::Connecting { .. })
        {
            return 0;
        }
        if connection.is_up()
            && connection.sender.queued_bytes() > connection.queue_bytes_max(congested)
        {
            connection.paused = true;
            return 0;
        }
        let mut bucket = bucket_for(&mut self.rate, connection.lane);
        let allowance = bucket.as_mut().map_or(usize::MAX, |bucket| bucket.allowance(self.now));
        if allowance == 0 {
            self.throttle(token);
            return 0;
        }
        let scratch_bytes = connection.scratch_bytes_max(self.ready.len()).min(self.scratch.len());
        let was_up = connection.is_up();
        let mut context = ReadContext {
            now: self.now,
            scratch: &mut self.scratch[..scratch_bytes],
            identity: self.identity.as_ref(),
            secret: self.secret.as_ref().map(|watch| watch.secret().as_ref()),
            is_private: self.is_private,
            counters: &mut self.counters,
            events: &mut self.reports,
        };
        let result = connection.read_frames(limit.min(allowance), &mut context);
        connection.update_partial_bytes(&mut self.partial_bytes);
        if connection.is_up() && !was_up {
            self.unauthenticated.remove(&token);
            self.links.insert(connection.link, token);
        }
        match result {
            Ok(count) => {
                bucket.into_iter().for_each(|bucket| bucket.take(count));
                let is_readable = connection.readable;
                if connection.receiver.is_amid_frame() {
                    self.sweep_after(limits::FRAME_TIMEOUT);
                }
                if is_readable {
                    self.mark_ready(token);
                }
                self.mark_unsent(token);
                count
            }
            Err(fault) => {
                self.disconnect(token, fault);
                0
            }
        }
    }

    /// Bounds the memory used by clients' partially received frames. While the total exceeds the
    /// limit, disconnects the client with the oldest partial frame. A frame normally gets
    /// `CONGESTED_STALL_TIMEOUT` to complete first. Above twice the limit, there is no such grace
    /// period.
    pub(super) fn limit_partial_frames(&mut self) {
        while self.partial_bytes > self.partial_bytes_max {
            let slow = self.connections.iter().filter(|(_, conn)| conn.partial_bytes > 0);
            let slowest = slow.min_by_key(|(_, conn)| conn.frame_since);
            let Some((&token, connection)) = slowest else { return };
            let is_late = self.now >= connection.frame_since + limits::CONGESTED_STALL_TIMEOUT;
            if !is_late && self.partial_bytes <= 2 * self.partial_bytes_max {
                return;
            }
            self.disconnect(token, Status::Busy.into());
        }
    }

    /// Queues the connection for reading. Throttled connections are left to `serve_throttled`.
    pub(super) fn mark_ready(&mut self, token: Token) {
        if let Some(connection) = self.connections.get_mut(&token)
            && !connection.in_read_queue
            && !connection.throttled
        {
            connection.in_read_queue = true;
            self.ready.push_back(token);
        }
    }

    /// Queues the connection for writing, unless it would block or is throttled.
    pub(super) fn mark_unsent(&mut self, token: Token) {
        if let Some(connection) = self.connections.get_mut(&token)
            && connection.writable
            && !connection.in_write_queue
            && !connection.throttled
        {
            connection.in_write_queue = true;
            self.unsent.push_back(token);
        }
    }

    /// Parks the connection until the rate limiter allows more traffic.
    pub(super) fn throttle(&mut self, token: Token) {
        if let Some(connection) = self.connections.get_mut(&token)
            && !connection.throttled
        {
            connection.throttled = true;
            self.throttled.push_back(token);
        }
    }
}

/// The bytes that the node has to decode and hash for a compressed upload.
fn decoded_bytes(event: &LinkEvent) -> usize {
    let LinkEvent::Received { frame: Frame { body: Body::Request(request), .. }, .. } = event
    else {
        return 0;
    };
    match request {
        Request::PutCompressed(upload) | Request::PutGranted(upload) => upload.length as usize,
        _ => 0,
    }
}

/// The rate limiter for this lane, if any.
fn bucket_for(rate: &mut Option<TokenBucket>, lane: Lane) -> Option<&mut TokenBucket> {
    rate.as_mut().filter(|_| lane == Lane::Bulk)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{Read, Seek, Write};
    use std::os::fd::OwnedFd;

    use mio::net::UnixStream;

    use super::*;
    use crate::net::connection::Connection;
    use crate::net::stream::Stream;
    use dfs_proto::link::LinkId;
    use dfs_proto::types::ClusterId;
    use dfs_proto::wire::frame::{Endpoints, FrameKind, HEADER_BYTES, Header};

    const NAMES: Endpoints = Endpoints { cluster: ClusterId(1), sender: 2, receiver: 3 };
    const LONG_FRAME: Header = Header {
        kind: FrameKind::Message,
        body_bytes: limits::CONTROL_BODY_BYTES_MAX,
        payload_bytes: 0,
        request: 1,
        names: NAMES,
    };

    /// Adds a readable connection that has completed its handshake. Tokens count from 0.
    fn add(net: &mut Net, stream: UnixStream, client: bool, lane: Lane) {
        let token = Token(net.connections.len());
        let stream = Stream::Unix(stream);
        let phase = Phase::Up { outgoing: NAMES, incoming: NAMES };
        let mut connection = Connection::new(LinkId(1), String::new(), stream, phase, net.now);
        connection.is_client = client;
        connection.lane = lane;
        connection.readable = true;
        net.connections.insert(token, connection);
        net.mark_ready(token);
    }

    /// Returns the total bytes read from each peer after one and after two iterations. Files stand
    /// in for the sockets, so the result does not depend on kernel buffer sizes.
    fn read_twice(peers: usize, client: bool) -> [Vec<usize>; 2] {
        let mut source = tempfile::NamedTempFile::new().unwrap();
        source.write_all(&LONG_FRAME.to_bytes()).unwrap();
        source.as_file().set_len(LONG_FRAME.body_bytes as u64).unwrap();
        let mut files: Vec<File> = (0..peers).map(|_| source.reopen().unwrap()).collect();
        let mut net = Net::new().unwrap();
        // A full scratch buffer would end the first iteration early.
        net.scratch = vec![0; LONG_FRAME.body_bytes];
        for file in &files {
            let fd = OwnedFd::from(file.try_clone().unwrap());
            add(&mut net, UnixStream::from_std(fd.into()), client, Lane::Control);
        }
        [(); 2].map(|()| {
            net.serve_ready();
            files.iter_mut().map(|file| file.stream_position().unwrap() as usize).collect()
        })
    }

    #[test]
    fn reads_are_bounded_and_round_robin() {
        let share = limits::CLIENT_TURN_BYTES_MAX;
        assert_eq!(read_twice(1, true), [[share], [2 * share]]);
        let share = limits::CONNECTION_TURN_BYTES_MAX;
        let served = limits::READ_TURN_BYTES_MAX / share;
        let [first, second] = read_twice(served + 1, false);
        assert_eq!(first, [vec![share; served], vec![0]].concat());
        assert_eq!(second, [vec![2 * share; served - 1], vec![share; 2]].concat());
    }

    #[test]
    fn full_send_queue_pauses_reading() {
        for (lane, max) in [
            (Lane::Control, limits::CLIENT_ANSWERS_BYTES_MAX),
            (Lane::Bulk, limits::CLIENT_CHUNKS_BYTES_MAX),
        ] {
            let mut net = Net::new().unwrap();
            let (stream, mut peer) = UnixStream::pair().unwrap();
            peer.write_all(&LONG_FRAME.to_bytes()).unwrap();
            add(&mut net, stream, true, lane);
            for (queued, read) in [(max - HEADER_BYTES, 1), (max, 0)] {
                let sender = &mut net.connections.get_mut(&Token(0)).unwrap().sender;
                while sender.queued_bytes() <= queued {
                    sender.push_refusal(Status::Busy);
                }
                assert_eq!(net.read(Token(0), 1), read, "{lane:?}");
            }
            while net.connections[&Token(0)].sender.queued_bytes() > max / 2 {
                assert_eq!(net.read(Token(0), 1), 0, "{lane:?}");
                net.connections.get_mut(&Token(0)).unwrap().writable = true;
                net.write(Token(0));
                assert!(peer.read(&mut [0; 64 << 10]).unwrap() > 0);
            }
            assert_eq!(net.read(Token(0), 1), 1, "{lane:?}");
        }
    }
}
