//! Fuzz target: feeds an arbitrarily fragmented byte stream to the frame reader and the body
//! decoder.

use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::types::{ClusterId, Lane};
use dfs_proto::wire::codec;
use dfs_proto::wire::frame::{Endpoints, FrameKind, HEADER_BYTES, Header, Rules};
use dfs_proto::wire::handshake::Hello;
use dfs_runtime::net::Receiver;
use dfs_test_support::allocator::assert_bounded_memory;

const NAMES: Endpoints = Endpoints { cluster: ClusterId(1), sender: 2, receiver: 3 };

/// The first byte selects the lane (control or bulk connection), whether a handshake or regular
/// messages are expected, and whether valid headers are inserted. The second byte selects the
/// fragment size.
pub fn run(bytes: &[u8]) {
    let [mode, cut, rest @ ..] = bytes else { return };
    let lane = if mode & 1 == 0 { Lane::Control } else { Lane::Bulk };
    let rules = if mode & 2 == 0 { Rules::Messages { lane, names: NAMES } } else { Rules::Hello };
    let stream = if mode & 4 == 0 { framed(rest, &rules) } else { rest.to_vec() };
    let piece_bytes = 1 + usize::from(*cut) * 7;
    assert_bounded_memory(stream.len(), || read(&stream, piece_bytes, lane, &rules));
}

fn read(stream: &[u8], piece_bytes: usize, lane: Lane, rules: &Rules) {
    let mut receiver = Receiver::default();
    let mut at = 0;
    for mut piece in stream.chunks(piece_bytes) {
        loop {
            let before = piece.len();
            match receiver.next(&mut piece, rules) {
                Err(_) => return,
                Ok(None) => break,
                Ok(Some(frame)) => {
                    let (_, body) = stream[at..].split_at(HEADER_BYTES);
                    let (body, payload) = body.split_at(frame.header.body_bytes);
                    let payload = &payload[..frame.header.payload_bytes];
                    assert!(frame.payload == payload, "payload mismatch");
                    assert!(payload.len() <= limits::PAYLOAD_BYTES_MAX);
                    assert!(piece.len() < before, "returned a frame without consuming input");
                    at += HEADER_BYTES + body.len() + payload.len();
                    Level::OWN.on_link(|| decode(body, lane, rules));
                }
            }
        }
        assert!(piece.is_empty(), "bytes are left over");
    }
}

fn decode(body: &[u8], lane: Lane, rules: &Rules) {
    if *rules == Rules::Hello {
        let _: Result<Hello, _> = codec::decode(body, body.len());
    } else if let Ok(decoded) = codec::decode_body(body, lane) {
        let again = codec::encode(&decoded, codec::body_bytes_max(lane)).expect("re-encoding fits");
        assert!(codec::decode_body(&again, lane).is_ok(), "round trip failed");
    }
}

/// Wraps the input in valid frame headers, so that it gets past header validation.
fn framed(mut rest: &[u8], rules: &Rules) -> Vec<u8> {
    let mut stream = Vec::new();
    while let [kind, length, more @ ..] = rest {
        let length = usize::from(*length) * usize::from(1 + kind % 16);
        let (body, after) = more.split_at(length.min(more.len()));
        let payload_bytes = if *rules == Rules::Hello { 0 } else { usize::from(kind / 16) * 999 };
        let header = Header {
            kind: if *rules == Rules::Hello { FrameKind::Hello } else { FrameKind::Message },
            body_bytes: body.len(),
            payload_bytes: payload_bytes.min(after.len()),
            request: 1,
            names: NAMES,
        };
        stream.extend_from_slice(&header.to_bytes());
        stream.extend_from_slice(body);
        stream.extend_from_slice(&after[..header.payload_bytes]);
        rest = &after[header.payload_bytes..];
    }
    stream
}
