//! Fuzz target: decodes every type that peers send from raw bytes, and round-trips generated
//! values.

use std::fmt::Debug;

use dfs_node::namespace::LogEntry;
use dfs_node::raft::Configuration;
use dfs_proto::chunk_tree;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::types::{ByteRange, ChunkHash, Lane};
use dfs_proto::wire::codec;
use dfs_proto::wire::handshake::Hello;
use dfs_proto::wire::message::Body;
use dfs_test_support::allocator::assert_bounded_memory;
use dfs_test_support::arbitrary::Source;
use serde::Serialize;
use serde::de::DeserializeOwned;

const LIMIT: usize = limits::CONTROL_BODY_BYTES_MAX;

/// The first byte chooses the type.
pub fn run(bytes: &[u8]) {
    let Some((choice, rest)) = bytes.split_first() else { return };
    let source = &mut Source::new(rest);
    Level::OWN.on_link(|| match choice % 9 {
        0 => raw::<Body>(rest),
        1 => raw::<LogEntry>(rest),
        2 => raw::<Hello>(rest),
        3 => raw::<Configuration>(rest),
        4 => _ = generate::<Body>(source),
        5 => _ = generate::<LogEntry>(source),
        6 => _ = generate::<Hello>(source),
        7 => _ = generate::<Configuration>(source),
        _ => proof(source),
    })
}

fn raw<T: DeserializeOwned + Serialize + PartialEq + Debug>(bytes: &[u8]) {
    let decoded = assert_bounded_memory(bytes.len(), || codec::decode::<T>(bytes, LIMIT));
    if let Ok(decoded) = decoded {
        let encoded = codec::encode(&decoded, LIMIT).expect("re-encoding fits");
        assert!(encoded.len() <= bytes.len(), "the re-encoded value is longer");
        assert_eq!(codec::decode::<T>(&encoded, LIMIT).as_ref(), Ok(&decoded));
    }
}

/// Returns a generated value that has survived the round trip.
pub fn generate<T: DeserializeOwned + Serialize + PartialEq + Debug>(
    source: &mut Source,
) -> Option<T> {
    let generated = source.value::<T>()?;
    let encoded = codec::encode(&generated, LIMIT).ok()?;
    assert_eq!(codec::decode::<T>(&encoded, LIMIT).as_ref(), Ok(&generated));

    // Validation may reject the body, but must not panic.
    let _ = codec::decode_body(&encoded, Lane::Control);
    Some(generated)
}

/// An arbitrary Merkle proof for a partial chunk must fail verification.
fn proof(source: &mut Source) {
    let Some((total, range, length)) = source.value::<(u32, ByteRange, u16)>() else { return };
    let Some(proof) = source.value::<Vec<[u8; 32]>>() else { return };
    let content = vec![source.byte(); usize::from(length)];
    let hash = ChunkHash([source.byte(); 32]);
    let verdict = chunk_tree::verify(&hash, u64::from(total), range, &content, &proof);
    assert!(verdict.is_err(), "accepted a forged proof");
}
