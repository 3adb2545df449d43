//! The send queue of a connection. Frames are encoded back to back into buffers, and large payloads
//! are queued without copying.
//!
//! In a cluster with a secret, frames are encrypted and authenticated. Large payloads are encrypted
//! just before they are written, so at most one or two encrypted copies exist at a time.

use std::collections::VecDeque;
use std::io::{self, IoSlice};

use bytes::Bytes;
use dfs_proto::link::{Frame, Hello, Lane};
use dfs_proto::status::Status;
use dfs_proto::types::ClusterId;
use dfs_proto::wire::codec;
use dfs_proto::wire::frame::{
    self, ENCRYPTED_PREFIX_BYTES, EncryptedPrefix, Endpoints, FrameKind, HEADER_BYTES, Header,
};

use crate::net::encryption::{RecordKey, RecordKeys, TAG_BYTES};
use crate::net::peer_user::Refusal;
use crate::net::stream::Stream;
use crate::secret::Encryption;

/// Frames are added to the same buffer until it has this length.
const GATHER_BYTES_MAX: usize = 32 << 10;
/// Payloads up to this size are copied after their header, which is cheaper than another iovec.
const COPIED_PAYLOAD_BYTES_MAX: usize = 2 << 10;
/// Maximum number of iovecs per write. Linux allows 1024.
const IOVECS_MAX: usize = 64;
/// Payloads are encrypted ahead until this many bytes are ready to write.
const READY_BYTES_MIN: usize = 128 << 10;

#[derive(Debug)]
enum Segment {
    Encoded(Vec<u8>),
    Payload(Bytes),
    /// A payload waiting to be encrypted with this key.
    Unencrypted(Bytes, RecordKey),
}

impl Segment {
    /// The bytes to write; `None` until they are encrypted.
    fn bytes(&self) -> Option<&[u8]> {
        match self {
            Segment::Encoded(bytes) => Some(bytes),
            Segment::Payload(bytes) => Some(bytes),
            Segment::Unencrypted(..) => None,
        }
    }
}

/// The send queue for one peer.
#[derive(Debug, Default)]
pub(crate) struct Sender {
    segments: VecDeque<Segment>,
    /// Bytes of the first segment that have been written.
    written: usize,
    /// Bytes that have not been written.
    queued: usize,
    /// Encryption keys, if the connection is encrypted.
    keys: Option<RecordKeys>,
}

impl Sender {
    pub(crate) fn queued_bytes(&self) -> usize {
        self.queued
    }

    /// Enables encryption for all further frames.
    pub(crate) fn enable_encryption(&mut self, keys: RecordKeys) {
        self.keys = Some(keys);
    }

    /// Queues a Hello. `receiver` is the peer's node or session ID, or 0 if unknown.
    pub(crate) fn push_hello(&mut self, hello: &Hello, receiver: u64) -> Result<(), Status> {
        self.append(0, false, |out| frame::append_hello(out, hello, receiver)).map(drop)
    }

    /// Queues a Noise handshake message.
    pub(crate) fn push_handshake(&mut self, message: &[u8]) {
        let out = last_buffer(&mut self.segments);
        let before = out.len();
        frame::append_handshake(out, message);
        self.queued += out.len() - before;
    }

    /// Queues a frame that rejects the dialer.
    pub(crate) fn push_refusal(&mut self, reason: Status) {
        let out = last_buffer(&mut self.segments);
        let before = out.len();
        frame::append_refusal(out, reason);
        self.queued += out.len() - before;
    }

    /// Queues a refusal for a peer that a node without a secret does not serve.
    pub(super) fn push_user_refusal(&mut self, refusal: Refusal) {
        let header = Header {
            kind: FrameKind::Refusal,
            body_bytes: 1,
            payload_bytes: 0,
            request: Status::SecretMissing.number().into(),
            names: Endpoints { cluster: ClusterId(0), sender: 0, receiver: 0 },
        };
        let out = last_buffer(&mut self.segments);
        out.extend(header.to_bytes());
        out.push(refusal as u8);
        self.queued += HEADER_BYTES + 1;
    }

    /// Queues a frame and returns its unencrypted length. On error, the queue is unchanged.
    pub(crate) fn push(
        &mut self,
        endpoints: Endpoints,
        lane: Lane,
        frame: Frame,
    ) -> Result<usize, Status> {
        let has_payload = !frame.payload.is_empty();
        // With `Encryption::Integrity`, chunk data is sent in plaintext and the receiver verifies
        // it against its hash.
        let clear_payload = has_payload
            && self.keys.as_ref().is_some_and(|keys| {
                keys.encryption == Encryption::Integrity && frame.body.payload_is_hashed()
            });
        let length = self.append(frame.payload.len(), clear_payload, |out| {
            frame::append_message(out, endpoints, lane, &frame)
        })?;
        let payload = frame.payload;
        let length = length + payload.len();
        let keys = self.keys.as_mut().filter(|_| has_payload && !clear_payload);
        let key = keys.map(RecordKeys::next);
        self.queued += payload.len() + key.as_ref().map_or(0, |_| TAG_BYTES);
        if payload.len() <= COPIED_PAYLOAD_BYTES_MAX {
            append_payload(last_buffer(&mut self.segments), &payload, key);
        } else {
            self.segments.push_back(match key {
                Some(key) => Segment::Unencrypted(payload, key),
                None => Segment::Payload(payload),
            });
        }
        Ok(length)
    }

    /// Appends a frame's header and body, encrypted if enabled. Returns their unencrypted length.
    fn append(
        &mut self,
        payload_bytes: usize,
        clear_payload: bool,
        encode: impl FnOnce(&mut Vec<u8>) -> Result<(), Status>,
    ) -> Result<usize, Status> {
        let out = last_buffer(&mut self.segments);
        if out.capacity() == 0 {
            // A frame with a payload has a short body, so a small buffer is enough.
            out.reserve(if payload_bytes == 0 { codec::BUFFER_BYTES } else { 256 });
        }
        let start = out.len();
        let Some(keys) = &mut self.keys else {
            encode(out)?;
            self.queued += out.len() - start;
            return Ok(out.len() - start);
        };
        out.extend_from_slice(&[0; ENCRYPTED_PREFIX_BYTES]);
        let from = out.len();
        if let Err(status) = encode(out) {
            out.truncate(start);
            return Err(status);
        }
        let header_and_body_bytes = out.len() - from;
        let prefix =
            EncryptedPrefix { header_and_body_bytes, payload_bytes, clear_payload }.to_bytes();
        out[start..from].copy_from_slice(&prefix);
        let tag = keys.next().encrypt(&prefix, &mut out[from..]);
        out.extend_from_slice(&tag);
        self.queued += out.len() - start;
        Ok(header_and_body_bytes)
    }

    /// Encrypts the next payloads, until enough bytes are ready to be written.
    fn encrypt_ahead(&mut self) {
        let mut ready = 0;
        for segment in self.segments.iter_mut().take(IOVECS_MAX) {
            if ready >= self.written + READY_BYTES_MIN {
                break;
            }
            if matches!(segment, Segment::Unencrypted(..))
                && let Segment::Unencrypted(payload, key) =
                    std::mem::replace(segment, Segment::Encoded(Vec::new()))
            {
                let mut bytes = Vec::with_capacity(payload.len() + TAG_BYTES);
                append_payload(&mut bytes, &payload, Some(key));
                *segment = Segment::Encoded(bytes);
            }
            ready += segment.bytes().map_or(0, <[u8]>::len);
        }
    }

    /// Performs one write of at most `limit` bytes. Returns the number written, or 0 if the queue
    /// is empty.
    pub(crate) fn write(&mut self, stream: &Stream, limit: usize) -> io::Result<usize> {
        if self.keys.is_some() {
            self.encrypt_ahead();
        }
        let mut parts = [IoSlice::new(&[]); IOVECS_MAX];
        let mut count = 0;
        let mut left = limit;
        let ready = self.segments.iter().take(IOVECS_MAX).map_while(Segment::bytes);
        for (index, bytes) in ready.enumerate() {
            let bytes = if index == 0 { &bytes[self.written..] } else { bytes };
            let taken = bytes.len().min(left);
            parts[count] = IoSlice::new(&bytes[..taken]);
            count += 1;
            left -= taken;
            if left == 0 {
                break;
            }
        }
        if limit - left == 0 {
            return Ok(0);
        }
        let written = stream.write(&parts[..count])?;
        self.advance(written);
        Ok(written)
    }

    fn advance(&mut self, written: usize) {
        assert!(written <= self.queued, "wrote more bytes than were queued");
        self.queued -= written;
        let mut left = self.written + written;
        while let Some(length) = self.segments.front().and_then(Segment::bytes).map(<[u8]>::len) {
            if left < length {
                break;
            }
            left -= length;
            self.segments.pop_front();
        }
        self.written = left;
    }
}

/// The buffer to which the next frame is appended.
fn last_buffer(segments: &mut VecDeque<Segment>) -> &mut Vec<u8> {
    let last = segments.back().and_then(|segment| match segment {
        Segment::Encoded(bytes) => Some(bytes.len()),
        _ => None,
    });
    if last.is_none_or(|length| length >= GATHER_BYTES_MAX) {
        segments.push_back(Segment::Encoded(Vec::new()));
    }
    match segments.back_mut() {
        Some(Segment::Encoded(bytes)) => bytes,
        _ => unreachable!("the code above ensures that the last segment is a buffer"),
    }
}

/// Appends a payload, encrypted if there is a key.
fn append_payload(out: &mut Vec<u8>, payload: &[u8], key: Option<RecordKey>) {
    let start = out.len();
    out.extend_from_slice(payload);
    if let Some(key) = key {
        let tag = key.encrypt(&[], &mut out[start..]);
        out.extend_from_slice(&tag);
    }
}
