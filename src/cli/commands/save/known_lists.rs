//! Recognizes the parts of a large directory that this save has stored already, for an earlier
//! snapshot. Their entries are then only listed, and not parsed and serialized again.
//!
//! Compaction gives a file new chunks under the same fingerprint, and healing needs each version's
//! own. So only lists of compact files are reused, and only for later snapshots of one directory.

use std::collections::HashMap;

use dfs_proto::types::{ChunkHash, Timestamp};
use dfs_proto::wire::namespace::DirectoryEntry;

use super::format::{Entry, Fingerprint, ObjectName};
use super::incremental::{EntryKey, is_compact};
use super::packs::Packs;

/// An entry as the cluster lists it.
pub(crate) type Listed = (DirectoryEntry, EntryKey);

/// Identifies consecutive entries of a snapshot.
#[derive(Default)]
pub(crate) struct Signature {
    first: Option<Fingerprint>,
    bytes: Vec<u8>,
    /// Whether an entry cannot be recognized by its fingerprint.
    is_void: bool,
}

impl Signature {
    pub(crate) fn add_saved(&mut self, name: &[u8], entry: &Entry, packs: &Packs) {
        self.add(name, entry.seen.filter(|_| is_compact(entry, packs)), entry.link, entry.ctime.0);
    }

    fn add_listed(&mut self, (entry, key): &Listed) {
        let DirectoryEntry { name, attributes, .. } = entry;
        let seen = key.fingerprint(attributes).filter(|_| entry.attributes_valid);
        self.add(name.as_bytes(), seen, key.link(attributes), attributes.ctime);
    }

    /// Forking keeps fingerprints, but breaks hard links and gives the fork's root a new ctime.
    fn add(&mut self, name: &[u8], seen: Option<Fingerprint>, link: Option<u64>, ctime: Timestamp) {
        let Some(Fingerprint::Snapshot { origin: Some(origin), versions: [a, b] }) = seen else {
            self.is_void = true;
            return;
        };
        self.first = self.first.or(seen);
        let (seconds, nanos) = (ctime.seconds as u64, ctime.nanos.into());
        let numbers = [origin.get(), a, b, link.unwrap_or(0), seconds, nanos, name.len() as u64];
        self.bytes.extend_from_slice(numbers.map(u64::to_le_bytes).as_flattened());
        self.bytes.extend_from_slice(name);
    }

    fn hash(&self) -> Option<ChunkHash> {
        (!self.is_void).then(|| ChunkHash::of(&self.bytes))
    }
}

/// A list object, with what it adds to its directory.
#[derive(Clone, Copy)]
pub(crate) struct StoredList {
    pub object: ObjectName,
    pub entries: usize,
    pub files: u64,
    pub bytes: u64,
}

/// The latest list that starts with each fingerprint, and the hash of its signature.
#[derive(Default)]
pub(crate) struct KnownLists(HashMap<Fingerprint, (StoredList, ChunkHash)>);

pub(crate) enum Match {
    None,
    /// The next page will tell.
    NeedsMore,
    List(StoredList),
}

impl KnownLists {
    pub(crate) fn insert(&mut self, list: StoredList, signature: &Signature) {
        if let Some((first, hash)) = signature.first.zip(signature.hash()) {
            self.0.insert(first, (list, hash));
        }
    }

    /// Looks for a list that has exactly the first few of `entries`.
    pub(crate) fn find(&self, entries: &[Listed]) -> Match {
        let first = entries.first().and_then(|(entry, key)| key.fingerprint(&entry.attributes));
        let Some(&(list, hash)) = first.and_then(|it| self.0.get(&it)) else { return Match::None };
        let Some(entries) = entries.get(..list.entries) else { return Match::NeedsMore };
        let mut signature = Signature::default();
        entries.iter().for_each(|entry| signature.add_listed(entry));
        if signature.hash() == Some(hash) { Match::List(list) } else { Match::None }
    }
}
