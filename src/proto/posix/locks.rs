//! The per-inode file lock table, which splits, merges and converts ranges as POSIX requires.
//!
//! The namespace uses it for the locks of all sessions, and a client for its own granted locks.
//! Waiting, session expiry and limits are up to the caller.

use serde::{Deserialize, Serialize};

use crate::types::SessionId;

/// The two kinds of locks. A lock of one kind never conflicts with one of the other kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockKind {
    /// flock(2): belongs to an open file and covers all of the file.
    Flock,
    /// fcntl(2): covers a range of bytes, and belongs to a process or to an open file (OFD).
    Fcntl,
}

/// Whether other owners may lock the same bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum LockMode {
    Shared,
    Exclusive,
}

/// An inclusive byte range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockRange {
    pub first: u64,
    pub last: u64,
}

/// The owner key of a *lock delegation*: a shared lock on a whole file, under which the session
/// grants shared locks of that kind locally. `Notice::LockFree` with this key recalls it. The value
/// is arbitrary, but unlike any that an application would choose.
pub const LOCK_DELEGATION_KEY: u64 = 0xd1f5_9c3a_7e41_b86d;
/// Under a lock delegation, a session grants locks only while it has at most this many on the file.
/// The log accepts that many from it even if the file's table is full.
pub const DELEGATED_LOCKS_MAX: usize = 64;

/// A lock owner. `key` is the kernel's ID for the process or open file, and is unique only within
/// the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LockOwner {
    pub kind: LockKind,
    pub session: SessionId,
    pub key: u64,
}

impl LockOwner {
    /// Whether this stands for a [lock delegation](LOCK_DELEGATION_KEY).
    pub fn is_delegation(self) -> bool {
        self.key == LOCK_DELEGATION_KEY
    }
}

/// A granted lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    pub owner: LockOwner,
    pub range: LockRange,
    pub mode: LockMode,
    /// The process that took the lock, for F_GETLK.
    pub pid: u32,
}

/// The locks of one inode.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockTable {
    /// Sorted by owner, then by position. The locks of one owner do not overlap. If two of them are
    /// adjacent, their modes differ.
    locks: Vec<Lock>,
}

impl LockRange {
    /// The last byte that can be locked: the largest file offset.
    pub const LAST: u64 = i64::MAX as u64;
    /// The whole file, however large it grows.
    pub const WHOLE: LockRange = LockRange { first: 0, last: LockRange::LAST };

    /// Whether the range is non-empty and within the valid file offsets.
    pub fn is_well_formed(&self) -> bool {
        self.first <= self.last && self.last <= LockRange::LAST
    }

    /// Whether the two ranges have a byte in common.
    pub fn overlaps(&self, other: &LockRange) -> bool {
        self.first <= other.last && other.first <= self.last
    }
}

impl LockMode {
    /// Whether locks in these two modes conflict.
    pub fn excludes(self, other: LockMode) -> bool {
        self == LockMode::Exclusive || other == LockMode::Exclusive
    }
}

impl Lock {
    /// Whether this lock prevents `owner` from locking the range in that mode.
    pub fn blocks(&self, owner: LockOwner, range: &LockRange, mode: LockMode) -> bool {
        self.owner != owner
            && self.owner.kind == owner.kind
            && self.mode.excludes(mode)
            && self.range.overlaps(range)
    }
}

impl LockTable {
    /// Number of locks.
    pub fn len(&self) -> usize {
        self.locks.len()
    }

    /// Whether nothing is locked.
    pub fn is_empty(&self) -> bool {
        self.locks.is_empty()
    }

    /// All locks, sorted by owner, then by position.
    pub fn iter(&self) -> impl Iterator<Item = &Lock> {
        self.locks.iter()
    }

    /// Returns the locks that prevent `owner` from locking the range in that mode.
    pub fn blockers(
        &self,
        owner: LockOwner,
        range: LockRange,
        mode: LockMode,
    ) -> impl Iterator<Item = &Lock> {
        self.locks.iter().filter(move |lock| lock.blocks(owner, &range, mode))
    }

    /// The locks of one owner, sorted by position.
    pub fn of_owner(&self, owner: LockOwner) -> &[Lock] {
        let start = self.locks.partition_point(|lock| lock.owner < owner);
        let length = self.locks[start..].partition_point(|lock| lock.owner == owner);
        &self.locks[start..start + length]
    }

    /// Whether the owner has a lock that overlaps the range.
    pub fn holds_in(&self, owner: LockOwner, range: LockRange) -> bool {
        self.of_owner(owner).iter().any(|lock| lock.range.overlaps(&range))
    }

    /// Partitions `range` by the mode in which `owner` holds each part. `None` marks unlocked
    /// parts.
    pub fn pieces(&self, owner: LockOwner, range: LockRange) -> Vec<(LockRange, Option<LockMode>)> {
        let mut pieces = Vec::new();
        // The first byte not yet covered, if any.
        let mut next = Some(range.first);
        for lock in self.of_owner(owner).iter().filter(|lock| lock.range.overlaps(&range)) {
            let first = lock.range.first.max(range.first);
            if let Some(at) = next.filter(|&at| at < first) {
                pieces.push((LockRange { first: at, last: first - 1 }, None));
            }
            let last = lock.range.last.min(range.last);
            pieces.push((LockRange { first, last }, Some(lock.mode)));
            next = (last < range.last).then(|| last + 1);
        }
        if let Some(first) = next {
            pieces.push((LockRange { first, last: range.last }, None));
        }
        pieces
    }

    /// Locks `range` for `owner`, or unlocks it if `mode` is `None`, splitting and merging locks as
    /// needed. Does not check for conflicts with other owners.
    pub fn set(&mut self, owner: LockOwner, range: LockRange, mode: Option<LockMode>, pid: u32) {
        let own_start = self.locks.partition_point(|lock| lock.owner < owner);
        let own_end =
            own_start + self.locks[own_start..].partition_point(|lock| lock.owner == owner);
        // The owner's locks that overlap or touch the range. Its other locks stay as they are.
        let touched_start = own_start
            + self.locks[own_start..own_end]
                .partition_point(|lock| lock.range.last < range.first.saturating_sub(1));
        let touched_end = touched_start
            + self.locks[touched_start..own_end]
                .partition_point(|lock| lock.range.first <= range.last.saturating_add(1));
        let mut new = mode.map(|mode| Lock { owner, range, mode, pid });
        let mut before = None;
        let mut after = None;
        for lock in &self.locks[touched_start..touched_end] {
            if let Some(new) = new.as_mut().filter(|new| new.mode == lock.mode) {
                new.range.first = new.range.first.min(lock.range.first);
                new.range.last = new.range.last.max(lock.range.last);
                continue;
            }
            if lock.range.first < range.first {
                before = Some(Lock {
                    range: LockRange {
                        first: lock.range.first,
                        last: lock.range.last.min(range.first - 1),
                    },
                    ..*lock
                });
            }
            if lock.range.last > range.last {
                after = Some(Lock {
                    range: LockRange {
                        first: lock.range.first.max(range.last + 1),
                        last: lock.range.last,
                    },
                    ..*lock
                });
            }
        }
        self.locks.splice(touched_start..touched_end, [before, new, after].into_iter().flatten());
    }

    /// Removes all locks of the session.
    pub fn remove_session(&mut self, session: SessionId) {
        self.locks.retain(|lock| lock.owner.session != session);
    }

    /// Returns the number of locks of each session. A session with both kinds of locks appears
    /// twice.
    pub fn sessions(&self) -> impl Iterator<Item = (SessionId, u32)> {
        let runs = self
            .locks
            .chunk_by(|a, b| (a.owner.kind, a.owner.session) == (b.owner.kind, b.owner.session));
        runs.map(|run| (run[0].owner.session, run.len() as u32))
    }

    /// Whether all ranges are valid and each owner's locks are sorted, disjoint and merged. Used in
    /// tests and to validate decoded tables.
    pub fn is_well_formed(&self) -> bool {
        let ordered = |pair: &[Lock]| {
            let [a, b] = pair else { return false };
            let apart = a.range.last < b.range.first
                && (a.mode != b.mode || a.range.last + 1 < b.range.first);
            a.owner < b.owner || (a.owner == b.owner && apart)
        };
        self.locks.iter().all(|lock| lock.range.is_well_formed())
            && self.locks.windows(2).all(ordered)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    const BYTES: usize = 24;

    /// A reference model of range locks: for each byte, its owners and the modes of their locks.
    #[derive(Default)]
    struct Model {
        bytes: [Vec<(LockOwner, LockMode)>; BYTES],
    }

    impl Model {
        fn is_free(&self, owner: LockOwner, range: LockRange, mode: LockMode) -> bool {
            let held = |byte: &Vec<(LockOwner, LockMode)>| {
                byte.iter().any(|(other, has)| {
                    *other != owner && other.kind == owner.kind && has.excludes(mode)
                })
            };
            !self.bytes[range.first as usize..=range.last as usize].iter().any(held)
        }

        fn set(&mut self, owner: LockOwner, range: LockRange, mode: Option<LockMode>) {
            for byte in &mut self.bytes[range.first as usize..=range.last as usize] {
                byte.retain(|(other, _)| *other != owner);
                byte.extend(mode.map(|mode| (owner, mode)));
            }
        }

        fn of(&self, owner: LockOwner, byte: usize) -> Option<LockMode> {
            self.bytes[byte].iter().find(|(other, _)| *other == owner).map(|(_, mode)| *mode)
        }
    }

    fn owner(kind: LockKind, session: u64, key: u64) -> LockOwner {
        LockOwner { kind, session: SessionId(session), key }
    }

    fn check(table: &LockTable, model: &Model, owners: &[LockOwner]) {
        assert!(table.is_well_formed(), "{table:?}");
        for &owner in owners {
            for byte in 0..BYTES {
                let at = LockRange { first: byte as u64, last: byte as u64 };
                let has = table
                    .of_owner(owner)
                    .iter()
                    .find(|lock| lock.range.overlaps(&at))
                    .map(|lock| lock.mode);
                assert_eq!(has, model.of(owner, byte), "{owner:?} at {byte}");
                assert_eq!(table.pieces(owner, at), vec![(at, has)]);
            }
            let whole = LockRange { first: 0, last: BYTES as u64 - 1 };
            let pieces = table.pieces(owner, whole);
            assert_eq!(
                (pieces[0].0.first, pieces[pieces.len() - 1].0.last),
                (whole.first, whole.last)
            );
            assert!(
                pieces
                    .windows(2)
                    .all(|pair| pair[0].0.last + 1 == pair[1].0.first && pair[0].1 != pair[1].1),
                "{pieces:?}"
            );
        }
    }

    #[test]
    fn matches_per_byte_model() {
        for seed in dfs_test_support::seeds(0..300) {
            let mut random = Random::new(seed);
            let owners: Vec<LockOwner> = [
                (LockKind::Fcntl, 1, 1),
                (LockKind::Fcntl, 1, 2),
                (LockKind::Fcntl, 2, 1),
                (LockKind::Flock, 1, 1),
            ]
            .map(|(kind, session, key)| owner(kind, session, key))
            .to_vec();
            let mut table = LockTable::default();
            let mut model = Model::default();
            for _ in 0..200 {
                let owner = owners[random.below(owners.len() as u64) as usize];
                let first = random.below(BYTES as u64);
                let range = LockRange { first, last: first + random.below(BYTES as u64 - first) };
                let mode = [None, Some(LockMode::Shared), Some(LockMode::Exclusive)]
                    [random.below(3) as usize];
                if let Some(mode) = mode {
                    let free = table.blockers(owner, range, mode).next().is_none();
                    assert_eq!(free, model.is_free(owner, range, mode), "seed {seed}");
                    if !free {
                        continue;
                    }
                }
                table.set(owner, range, mode, 7);
                model.set(owner, range, mode);
                check(&table, &model, &owners);
            }
            table.remove_session(SessionId(1));
            assert!(table.iter().all(|lock| lock.owner.session == SessionId(2)));
            let counted: u32 = table.sessions().map(|(_, count)| count).sum();
            assert_eq!(counted as usize, table.len());
        }
    }

    #[test]
    fn the_first_and_the_last_byte_can_be_locked() {
        let me = owner(LockKind::Fcntl, 1, 1);
        let mut table = LockTable::default();
        table.set(me, LockRange::WHOLE, Some(LockMode::Shared), 1);
        table.set(
            me,
            LockRange { first: LockRange::LAST, last: LockRange::LAST },
            Some(LockMode::Exclusive),
            1,
        );
        table.set(me, LockRange { first: 0, last: 0 }, None, 1);
        let ranges: Vec<_> =
            table.iter().map(|lock| (lock.range.first, lock.range.last, lock.mode)).collect();
        let last = LockRange::LAST;
        assert_eq!(
            ranges,
            vec![(1, last - 1, LockMode::Shared), (last, last, LockMode::Exclusive)]
        );
        table.set(me, LockRange { first: last, last }, Some(LockMode::Shared), 1);
        assert_eq!(table.len(), 1, "adjacent locks of the same mode are merged");
        table.set(me, LockRange::WHOLE, None, 1);
        assert!(table.is_empty() && table.is_well_formed());
    }
}
