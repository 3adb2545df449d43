//! The frame format: a fixed little-endian header, an encoded body and a raw payload.
//!
//! | bytes | field |
//! | --- | --- |
//! | 0..4 | magic |
//! | 4..6 | protocol version |
//! | 6 | kind |
//! | 7 | zero |
//! | 8..12 | body length |
//! | 12..16 | payload length |
//! | 16..24 | request ID |
//! | 24..40 | cluster |
//! | 40..48 | sender |
//! | 48..56 | receiver |
//!
//! In a cluster with a secret, the first frame in each direction carries a Noise handshake message,
//! with cluster, sender and receiver set to 0. Every later frame consists of a plaintext
//! [`EncryptedPrefix`], the encrypted header and body with their authentication tag, and the
//! payload, which is usually encrypted with its own tag.
//!
//! Because every message identifies its cluster, sender and receiver, a process detects misdirected
//! traffic, for example after port reuse or from a faulty proxy. Lengths are validated before any
//! memory is allocated.

use bytes::Bytes;

use crate::limits;
use crate::status::Status;
use crate::types::{ClusterId, Lane};
use crate::wire::codec;
use crate::wire::handshake::Hello;
use crate::wire::message::Body;

/// Length of the header.
pub const HEADER_BYTES: usize = 56;
/// Maximum size of a Hello body. This bounds what an unauthenticated peer can make us buffer.
pub const HELLO_BODY_BYTES_MAX: usize = 128;

/// Length of the plaintext prefix of an encrypted frame.
pub const ENCRYPTED_PREFIX_BYTES: usize = 8;

const MAGIC: [u8; 4] = *b"dfs\x1a";
/// Bit in the payload length field that marks an unencrypted payload.
const CLEAR_PAYLOAD: u32 = 1 << 31;

/// One message on a link.
#[derive(Clone, Debug)]
pub struct Frame {
    /// Request ID, which pairs a response with its request. Chosen by the requester and unique per
    /// link. 0 for a notice.
    pub request: u64,
    pub body: Body,
    /// Raw bytes that bypass serde: chunk data or a Raft snapshot slice. Usually empty.
    pub payload: Bytes,
}

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameKind {
    /// The first frame in each direction if there is no secret. With a secret, the dialer repeats
    /// its Hello after the Noise handshake, encrypted, to prove that it has the key.
    Hello,
    /// Any frame after the handshake.
    Message,
    /// The first frame each way if the sender has a secret. It carries a Hello, encrypted.
    Handshake,
    /// Tells the dialer why it is rejected, when the acceptor cannot or must not send a Hello. The
    /// request ID holds the status number. With `SecretMissing`, a body of one byte means that the
    /// acceptor has no secret, and does not serve the dialer's user.
    Refusal,
    /// Probes the acceptor's protocol version, which appears in the header of any response. Encoded
    /// as an empty Hello with the unused version 0.
    VersionQuestion,
}

/// The cluster, sender and receiver of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Endpoints {
    pub cluster: ClusterId,
    /// The sender's node ID or session ID.
    pub sender: u64,
    /// The receiver's node ID or session ID. 0 in the Hello of a dialer that accepts any node.
    pub receiver: u64,
}

/// A frame's header. `request` is the request ID, and `names` identifies the endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub kind: FrameKind,
    pub body_bytes: usize,
    pub payload_bytes: usize,
    pub request: u64,
    pub names: Endpoints,
}

/// Which frames a receiver accepts in the current phase of the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rules {
    /// Handshake frames from any sender.
    Hello,
    /// Messages with exactly this cluster, sender and receiver.
    Messages { lane: Lane, names: Endpoints },
}

impl Rules {
    /// Maximum body and payload sizes.
    fn bytes_max(&self) -> (usize, usize) {
        match self {
            Rules::Hello => (HELLO_BODY_BYTES_MAX, 0),
            Rules::Messages { lane, .. } => {
                (codec::body_bytes_max(*lane), limits::PAYLOAD_BYTES_MAX)
            }
        }
    }
}

/// The plaintext length prefix of an encrypted frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EncryptedPrefix {
    /// Length of header and body, without the tag.
    pub header_and_body_bytes: usize,
    /// Length of the payload, without the tag.
    pub payload_bytes: usize,
    /// Whether the payload is unencrypted and has no tag. `Encryption::Integrity` sends chunk data
    /// this way, and the receiver verifies it against the chunk hash.
    pub clear_payload: bool,
}

impl EncryptedPrefix {
    /// Encodes the prefix.
    pub fn to_bytes(&self) -> [u8; ENCRYPTED_PREFIX_BYTES] {
        let mut bytes = [0; ENCRYPTED_PREFIX_BYTES];
        bytes[0..4].copy_from_slice(&(self.header_and_body_bytes as u32).to_le_bytes());
        let clear = if self.clear_payload { CLEAR_PAYLOAD } else { 0 };
        bytes[4..8].copy_from_slice(&(self.payload_bytes as u32 | clear).to_le_bytes());
        bytes
    }

    /// Parses the prefix and validates its lengths. Fails with `Malformed` or `TooLong`.
    pub fn parse(
        bytes: &[u8; ENCRYPTED_PREFIX_BYTES],
        rules: &Rules,
    ) -> Result<EncryptedPrefix, Status> {
        let payload = u32::from_le_bytes(field(bytes, 4));
        let prefix = EncryptedPrefix {
            header_and_body_bytes: u32::from_le_bytes(field(bytes, 0)) as usize,
            payload_bytes: (payload & !CLEAR_PAYLOAD) as usize,
            clear_payload: payload & CLEAR_PAYLOAD != 0,
        };
        let (body_bytes_max, payload_bytes_max) = rules.bytes_max();
        if prefix.header_and_body_bytes < HEADER_BYTES {
            return Err(Status::Malformed);
        }
        if prefix.header_and_body_bytes > HEADER_BYTES + body_bytes_max
            || prefix.payload_bytes > payload_bytes_max
        {
            return Err(Status::TooLong);
        }
        Ok(prefix)
    }
}

impl Header {
    /// Encodes the header.
    pub fn to_bytes(&self) -> [u8; HEADER_BYTES] {
        let is_probe = self.kind == FrameKind::VersionQuestion;
        self.to_bytes_of_version(if is_probe { 0 } else { limits::PROTOCOL_VERSION })
    }

    /// Encodes the header with the given protocol version.
    pub fn to_bytes_of_version(&self, version: u16) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0..4].copy_from_slice(&MAGIC);
        bytes[4..6].copy_from_slice(&version.to_le_bytes());
        bytes[6] = match self.kind {
            FrameKind::Hello | FrameKind::VersionQuestion => 1,
            FrameKind::Message => 2,
            FrameKind::Handshake => 3,
            FrameKind::Refusal => 4,
        };
        bytes[8..12].copy_from_slice(&(self.body_bytes as u32).to_le_bytes());
        bytes[12..16].copy_from_slice(&(self.payload_bytes as u32).to_le_bytes());
        bytes[16..24].copy_from_slice(&self.request.to_le_bytes());
        bytes[24..40].copy_from_slice(&self.names.cluster.0.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.names.sender.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.names.receiver.to_le_bytes());
        bytes
    }

    /// Parses and validates a header. Fails with `Malformed`, `WrongVersion` or `TooLong`, or with
    /// `WrongNode` if the frame is misdirected.
    pub fn parse(bytes: &[u8; HEADER_BYTES], rules: &Rules) -> Result<Header, Status> {
        if bytes[0..4] != MAGIC || bytes[7] != 0 {
            return Err(Status::Malformed);
        }
        let kind = match (u16::from_le_bytes(field(bytes, 4)), bytes[6]) {
            (0, 1) => FrameKind::VersionQuestion,
            (version, _) if version != limits::PROTOCOL_VERSION => {
                return Err(Status::WrongVersion);
            }
            (_, 1) => FrameKind::Hello,
            (_, 2) => FrameKind::Message,
            (_, 3) => FrameKind::Handshake,
            (_, 4) => FrameKind::Refusal,
            _ => return Err(Status::Malformed),
        };
        let header = Header {
            kind,
            body_bytes: u32::from_le_bytes(field(bytes, 8)) as usize,
            payload_bytes: u32::from_le_bytes(field(bytes, 12)) as usize,
            request: u64::from_le_bytes(field(bytes, 16)),
            names: Endpoints {
                cluster: ClusterId(u128::from_le_bytes(field(bytes, 24))),
                sender: u64::from_le_bytes(field(bytes, 40)),
                receiver: u64::from_le_bytes(field(bytes, 48)),
            },
        };
        header.check(rules)?;
        Ok(header)
    }

    fn check(&self, rules: &Rules) -> Result<(), Status> {
        let (body_bytes_max, payload_bytes_max) = rules.bytes_max();
        if (self.kind == FrameKind::Message) != matches!(rules, Rules::Messages { .. }) {
            return Err(Status::Malformed);
        }
        if self.body_bytes > body_bytes_max || self.payload_bytes > payload_bytes_max {
            return Err(Status::TooLong);
        }
        match rules {
            Rules::Messages { names, .. } if self.names != *names => Err(Status::WrongNode),
            _ => Ok(()),
        }
    }
}

/// Appends a Hello frame. The request ID carries the sender's protocol level.
pub fn append_hello(out: &mut Vec<u8>, hello: &Hello, receiver: u64) -> Result<(), Status> {
    let names = Endpoints { cluster: hello.cluster, sender: hello.sender, receiver };
    let level = hello.level.number().into();
    append(out, FrameKind::Hello, names, level, hello, HELLO_BODY_BYTES_MAX, 0)
}

/// Appends a frame with a handshake message.
pub fn append_handshake(out: &mut Vec<u8>, message: &[u8]) {
    append_anonymous(out, FrameKind::Handshake, 0, message);
}

/// Appends a frame that rejects a dialer.
pub fn append_refusal(out: &mut Vec<u8>, reason: Status) {
    append_anonymous(out, FrameKind::Refusal, reason.number().into(), &[]);
}

fn append_anonymous(out: &mut Vec<u8>, kind: FrameKind, request: u64, body: &[u8]) {
    let names = Endpoints { cluster: ClusterId(0), sender: 0, receiver: 0 };
    let header = Header { kind, body_bytes: body.len(), payload_bytes: 0, request, names };
    out.extend_from_slice(&header.to_bytes());
    out.extend_from_slice(body);
}

/// Appends header and body of a message. The caller must send the payload after them. `out` is
/// unchanged on an error.
pub fn append_message(
    out: &mut Vec<u8>,
    names: Endpoints,
    lane: Lane,
    frame: &Frame,
) -> Result<(), Status> {
    if frame.payload.len() > limits::PAYLOAD_BYTES_MAX {
        return Err(Status::TooLong);
    }
    append(
        out,
        FrameKind::Message,
        names,
        frame.request,
        &frame.body,
        codec::body_bytes_max(lane),
        frame.payload.len(),
    )
}

fn append<T: serde::Serialize>(
    out: &mut Vec<u8>,
    kind: FrameKind,
    names: Endpoints,
    request: u64,
    body: &T,
    limit: usize,
    payload_bytes: usize,
) -> Result<(), Status> {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_BYTES]);
    match codec::append(out, body, limit) {
        Ok(body_bytes) => {
            let header = Header { kind, body_bytes, payload_bytes, request, names };
            out[start..start + HEADER_BYTES].copy_from_slice(&header.to_bytes());
            Ok(())
        }
        Err(status) => {
            out.truncate(start);
            Err(status)
        }
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    let mut value = [0; N];
    value.copy_from_slice(&bytes[offset..offset + N]);
    value
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trip_and_validation() {
        let names = Endpoints { cluster: ClusterId(1), sender: 2, receiver: 3 };
        let header =
            Header { kind: FrameKind::Message, body_bytes: 4, payload_bytes: 5, request: 6, names };
        let rules = Rules::Messages { lane: Lane::Control, names };
        assert_eq!(Header::parse(&header.to_bytes(), &rules), Ok(header));
        assert_eq!(Header::parse(&header.to_bytes(), &Rules::Hello), Err(Status::Malformed));
        assert_eq!(
            Header::parse(&header.to_bytes_of_version(99), &rules),
            Err(Status::WrongVersion)
        );
        let other =
            Rules::Messages { lane: Lane::Control, names: Endpoints { receiver: 4, ..names } };
        assert_eq!(Header::parse(&header.to_bytes(), &other), Err(Status::WrongNode));
        let long = Header { payload_bytes: limits::PAYLOAD_BYTES_MAX + 1, ..header };
        assert_eq!(Header::parse(&long.to_bytes(), &rules), Err(Status::TooLong));
        for flip in [0, 3, 6, 7] {
            let mut bytes = header.to_bytes();
            bytes[flip] ^= 0x80;
            assert_eq!(Header::parse(&bytes, &rules), Err(Status::Malformed));
        }
    }

    #[test]
    fn encrypted_prefix_round_trip_and_validation() {
        let names = Endpoints { cluster: ClusterId(1), sender: 2, receiver: 3 };
        let rules = Rules::Messages { lane: Lane::Bulk, names };
        let prefix =
            EncryptedPrefix { header_and_body_bytes: 100, payload_bytes: 5, clear_payload: true };
        assert_eq!(EncryptedPrefix::parse(&prefix.to_bytes(), &rules), Ok(prefix));
        assert_eq!(EncryptedPrefix::parse(&prefix.to_bytes(), &Rules::Hello), Err(Status::TooLong));
        for (header_and_body_bytes, payload_bytes, error) in [
            (HEADER_BYTES - 1, 0, Status::Malformed),
            (HEADER_BYTES + limits::BULK_BODY_BYTES_MAX + 1, 0, Status::TooLong),
            (HEADER_BYTES, limits::PAYLOAD_BYTES_MAX + 1, Status::TooLong),
        ] {
            let prefix = EncryptedPrefix { header_and_body_bytes, payload_bytes, ..prefix };
            assert_eq!(EncryptedPrefix::parse(&prefix.to_bytes(), &rules), Err(error));
        }
    }
}
