//! A compact index of a directory's entries, for delegated directories whose names do not fit in
//! memory. Like a chunk, a name is identified by its BLAKE3 hash, here truncated to 132 bits. The
//! index therefore answers positive and negative lookups, but cannot list the directory.

use std::collections::BTreeMap;

use dfs_proto::types::{ChunkHash, FileKind, InodeId, Name};

/// With a million entries, an insertion moves about 3 KiB within its bucket.
const BUCKETS: u16 = 1 << 12;
/// Memory per bucket, excluding its slots.
const BUCKET_BYTES: usize = 64;
/// Buckets grow by this many slots, because doubling would waste a third of their memory.
const GROWTH: usize = 8;

type Fingerprint = [u8; 15];

#[derive(Debug)]
struct Slot {
    fingerprint: Fingerprint,
    kind: FileKind,
    ino: InodeId,
}

/// Maps names to inodes in about 25 bytes per entry, whatever the length of the name.
#[derive(Debug, Default)]
pub(super) struct HashedNames {
    /// Each bucket is sorted by fingerprint.
    buckets: BTreeMap<u16, Vec<Slot>>,
    /// The total capacity of the buckets.
    slots: usize,
}

impl HashedNames {
    pub(super) fn bytes(&self) -> usize {
        self.slots * size_of::<Slot>() + self.buckets.len() * BUCKET_BYTES
    }

    pub(super) fn get(&self, name: &Name) -> Option<(InodeId, FileKind)> {
        let (key, fingerprint) = hash(name);
        let bucket = self.buckets.get(&key)?;
        let slot = &bucket[search(bucket, &fingerprint).ok()?];
        Some((slot.ino, slot.kind))
    }

    /// Adds a name that is not in the index.
    pub(super) fn insert(&mut self, name: &Name, ino: InodeId, kind: FileKind) {
        let (key, fingerprint) = hash(name);
        let bucket = self.buckets.entry(key).or_default();
        if bucket.len() == bucket.capacity() {
            bucket.reserve_exact(GROWTH.min(bucket.len() + 1));
            self.slots += bucket.capacity() - bucket.len();
        }
        let (Ok(at) | Err(at)) = search(bucket, &fingerprint);
        bucket.insert(at, Slot { fingerprint, kind, ino });
    }

    pub(super) fn remove(&mut self, name: &Name) -> Option<(InodeId, FileKind)> {
        let (key, fingerprint) = hash(name);
        let bucket = self.buckets.get_mut(&key)?;
        let slot = bucket.remove(search(bucket, &fingerprint).ok()?);
        let capacity = bucket.capacity();
        if bucket.is_empty() {
            self.buckets.remove(&key);
            self.slots -= capacity;
        } else if capacity - bucket.len() > 2 * GROWTH {
            bucket.shrink_to_fit();
            self.slots -= capacity - bucket.capacity();
        }
        Some((slot.ino, slot.kind))
    }

    /// The inode of each entry, in no particular order.
    pub(super) fn inodes(&self) -> impl Iterator<Item = InodeId> {
        self.buckets.values().flatten().map(|slot| slot.ino)
    }
}

/// Returns the name's bucket and fingerprint.
fn hash(name: &Name) -> (u16, Fingerprint) {
    let [low, high, rest @ ..] = ChunkHash::of(name.as_bytes()).0;
    (u16::from_le_bytes([low, high]) % BUCKETS, std::array::from_fn(|index| rest[index]))
}

fn search(bucket: &[Slot], fingerprint: &Fingerprint) -> Result<usize, usize> {
    bucket.binary_search_by(|slot| slot.fingerprint.cmp(fingerprint))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_follows_the_number_of_entries() {
        const COUNT: u64 = 80_000;
        let name = |number: u64| Name::new(format!("{number:040}")).unwrap();
        let mut names = HashedNames::default();
        (0..COUNT).for_each(|n| names.insert(&name(n), InodeId(n), FileKind::File));
        assert!(names.bytes() < 33 * COUNT as usize, "{}", names.bytes());
        assert_eq!(names.get(&name(COUNT)), None);
        for n in 0..COUNT {
            assert_eq!(names.remove(&name(n)), Some((InodeId(n), FileKind::File)));
        }
        assert_eq!(names.bytes(), 0);
    }
}
