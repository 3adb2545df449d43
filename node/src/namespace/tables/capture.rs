//! A copy-on-write view of the tables as of the start of a Raft snapshot.

use std::collections::BTreeMap;

use super::record::{Key, Record};

/// What an old record takes beyond its charge: it is unpacked, and has an entry in a `BTreeMap`.
const RECORD_OVERHEAD_BYTES: u64 = 256;

#[derive(Debug, Default)]
pub(crate) struct Capture {
    /// Records up to this key have been sent.
    pub(super) sent: Option<Key>,
    /// The old state of later records that have changed since the snapshot began. `None` for a
    /// record that did not exist then.
    before: BTreeMap<Key, Option<Record>>,
    /// The memory of `before`.
    pub(super) bytes: u64,
}

impl Capture {
    /// Whether the record under `key` is still to be sent and its old state is not kept yet.
    pub(super) fn needs_old(&self, key: &Key) -> bool {
        self.sent.as_ref().is_none_or(|sent| sent < key) && !self.before.contains_key(key)
    }

    /// Keeps the old state of a record for which [`Self::needs_old`] holds.
    pub(super) fn keep(&mut self, key: Key, old: Option<Record>) {
        self.bytes += memory_bytes(&key, &old);
        self.before.insert(key, old);
    }

    /// Called when a record was set or removed. `exists`: whether the key has a record after the
    /// change.
    pub(super) fn on_put(&mut self, key: Key, old: Option<Record>, exists: bool) {
        if self.needs_old(&key) {
            // Removing a record that does not exist changes nothing.
            if exists || old.is_some() {
                self.keep(key, old);
            }
        } else if !exists && self.before.get(&key).is_some_and(Option::is_none) {
            // The record was created and removed during the snapshot. Keeping such keys would grow
            // memory with every request until the transfer ends.
            self.before.remove(&key);
            self.bytes -= memory_bytes(&key, &None);
        }
    }

    /// Advances to the next key, and returns its captured record. `current` is the first record
    /// after [`Self::sent`] in the tables.
    pub(super) fn advance(
        &mut self,
        current: Option<(Key, Record)>,
    ) -> Option<(Key, Option<Record>)> {
        let changed = self.before.first_key_value().map(|(key, _)| key);
        let (key, record) = match current {
            Some((key, record)) if changed.is_none_or(|changed| key < *changed) => {
                (key, Some(record))
            }
            // The next record has changed since the capture began. This is its old state.
            _ => {
                let (key, old) = self.before.pop_first()?;
                self.bytes -= memory_bytes(&key, &old);
                (key, old)
            }
        };
        self.sent = Some(key.clone());
        Some((key, record))
    }
}

fn memory_bytes(key: &Key, old: &Option<Record>) -> u64 {
    RECORD_OVERHEAD_BYTES + old.as_ref().map_or(0, |record| record.usage(key).namespace_bytes)
}
