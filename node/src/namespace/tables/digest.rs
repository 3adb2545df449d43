//! A fast, portable 64-bit hash, from which the namespace's state hash is computed.
//!
//! It detects divergence and corruption, and is not cryptographic.

use dfs_proto::cluster::replicas::Replicas;

const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// Domain separation tag, so that values of different kinds get different digests.
#[derive(Clone, Copy)]
pub(crate) enum DigestKind {
    Inode = 1,
    Entry = 2,
    Slot = 3,
    Chunk = 4,
    Session = 5,
    Outcome = 6,
    /// An extent of a slot.
    Extent = 7,
    /// The whole namespace.
    State = 8,
    Writer = 9,
    Xattr = 10,
    Locks = 11,
    Credit = 12,
    Revocation = 13,
}

/// Folds words into 64 bits.
pub(crate) struct Digest(u64);

fn mix(a: u64, b: u64) -> u64 {
    let product = u128::from(a ^ 0x2d35_8dcc_aa6c_78a5) * u128::from(b ^ MULTIPLIER);
    (product as u64) ^ (product >> 64) as u64
}

impl Digest {
    pub(crate) fn new(kind: DigestKind) -> Self {
        Digest(mix(kind as u64, 1))
    }

    pub(crate) fn word(self, word: u64) -> Self {
        Digest(mix(self.0, word.wrapping_add(self.0.rotate_left(32))))
    }

    pub(crate) fn bytes(self, bytes: &[u8]) -> Self {
        let mut state = self.word(bytes.len() as u64).0;
        let (pairs, rest) = bytes.as_chunks::<16>();
        for pair in pairs {
            let (low, high) = pair.split_at(8);
            state = mix(state ^ word_of(low), word_of(high)).wrapping_add(state.rotate_left(23));
        }
        let (low, high) = rest.split_at(rest.len().min(8));
        Digest(mix(state ^ word_of(low), word_of(high)))
    }

    /// Adds a replication factor. Skips the default, so that digests match those of older releases.
    pub(crate) fn replicas(self, replicas: Replicas) -> Self {
        match replicas.chosen() {
            Some(count) => self.word(count.into()),
            None => self,
        }
    }

    /// Returns the digest of everything added so far.
    pub(crate) fn end(self) -> u64 {
        mix(self.0, 1)
    }
}

/// Up to eight bytes, little-endian.
fn word_of(bytes: &[u8]) -> u64 {
    let mut word = [0; 8];
    word[..bytes.len()].copy_from_slice(bytes);
    u64::from_le_bytes(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_depends_on_every_byte_and_length() {
        let mut seen = std::collections::BTreeSet::new();
        for length in 0..40 {
            let mut bytes = vec![7u8; length];
            assert!(seen.insert(Digest::new(DigestKind::State).bytes(&bytes).end()));
            for position in 0..length {
                bytes[position] ^= 1;
                assert!(seen.insert(Digest::new(DigestKind::State).bytes(&bytes).end()));
                bytes[position] ^= 1;
            }
        }
    }
}
