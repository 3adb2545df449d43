//! Fuzz target: loads corrupt Raft snapshots. The loader may reject them, but must not panic or
//! allocate much more memory than it received.

use dfs_node::namespace::SnapshotLoader;
use dfs_proto::level::Level;
use dfs_test_support::allocator::assert_bounded_memory;
use dfs_test_support::arbitrary::Source;

use crate::apply::State;

/// If the first byte is odd, the input is the snapshot stream. Otherwise it generates a namespace
/// whose snapshot is then corrupted. The second byte selects the slice size.
pub fn run(bytes: &[u8]) {
    let [mode, cut, rest @ ..] = bytes else { return };
    let stream = if mode & 1 == 1 { rest.to_vec() } else { corrupt_snapshot(rest) };
    assert_bounded_memory(stream.len(), || {
        let mut loader = SnapshotLoader::new(Level::OWN);
        for slice in stream.chunks(1 + usize::from(*cut) * 16) {
            if loader.push(slice).is_err() {
                return;
            }
        }
        let _ = loader.finish();
    });
}

fn corrupt_snapshot(bytes: &[u8]) -> Vec<u8> {
    let mut source = Source::new(bytes);
    let corruptions: Vec<(u16, u8)> = source.value().unwrap_or_default();
    let mut state = State::new();
    for _ in 0..30 {
        if source.is_empty() {
            break;
        }
        state.step(&mut source);
    }
    state.namespace.begin_snapshot();
    let mut stream = Vec::new();
    while let Some((slice, _)) = state.namespace.next_snapshot_slice(1 << 20) {
        stream.extend_from_slice(&slice);
    }
    for (at, byte) in corruptions {
        let at = usize::from(at) % stream.len();
        stream[at] ^= byte;
    }
    stream
}
