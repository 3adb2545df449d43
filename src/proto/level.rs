//! Protocol levels, the versioning scheme that lets different releases share a cluster. Each
//! release supports all levels from the first up to its own. Peers exchange their levels in the
//! handshake, and the connection uses the lower one.
//!
//! All format changes between two releases share one level. To add level 32, raise [`Level::OWN`]
//! and describe the level there. Released encodings never change. Types are only extended at the
//! end, in one of these ways:
//!
//! - `field: Since<32, T>`, if an older peer can do without the field.
//! - `Variant(Needs<32, T>)` for anything else. On a connection with a lower level, such a request
//!   fails with `NotSupported`, so keep a fallback.
//! - A new [`Status`](crate::status::Status) or operation kind, paired with an older one that is
//!   sent to peers below level 32. The enum's `newer()` lists these pairs.
//!
//! At lower levels, an extended type encodes exactly as it did before.
//!
//! All nodes read the log and Raft snapshots, so these use the *cluster level* from the cluster
//! map. The leader raises it once every member supports the new level, and it never decreases. As
//! long as one older node remains, all nodes encode and compute exactly as that node does.
//!
//! Any change to the result of applying a log entry, even a bug fix, must therefore be gated on a
//! new level (`Namespace::level` in the node crate). Limits on stored data may only grow and space
//! charges may only shrink, because mounts have acknowledged writes based on them.

use std::cell::Cell;

use serde::de::Error as _;
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::limits;

/// Serde error message for a value that the current level cannot represent.
pub const NOT_AT_THIS_LEVEL: &str = "this needs a higher level";

thread_local! {
    /// The current encoding context. It is thread-local because serde cannot pass context to
    /// values.
    static CONTEXT: Cell<Context> = const { Cell::new(Context::Cluster(Level::FIRST)) };
}

/// The audience of the encoded data.
#[derive(Clone, Copy)]
enum Context {
    /// A peer on a connection of this level. Newer fields may be dropped.
    Peer(Level),
    /// All nodes of a cluster at this level, through the log or a Raft snapshot. Encoding must be
    /// lossless.
    Cluster(Level),
}

/// A protocol level, never below [`Level::FIRST`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(from = "u16", into = "u16")]
pub struct Level(u16);

impl Level {
    /// The oldest supported level. It never changes.
    pub const FIRST: Level = Level(limits::PROTOCOL_VERSION);

    /// The level of this release. Changes by level:
    ///
    /// - 12: the baseline, also used until peers have exchanged their levels.
    /// - 13: the cluster level. Nodes compare namespace checksums and survive a panic in `apply`.
    /// - 14: sessions allocate inode numbers in blocks, which keeps the numbers small. Write
    ///   delegations are granted on files that other sessions have open.
    /// - 15: members report their wall clocks, and voters the time since they last heard from a
    ///   leader. The leader renews session leases only under a leader lease, so its successor can
    ///   expire them sooner. Sessions request write delegations in bulk.
    /// - 16: forks, subtree removal, quotas and per-directory replica counts. Sessions opened at a
    ///   lower level also allocate inode numbers in blocks. Cluster time may be set back while the
    ///   namespace is empty. Sessions journal hard links and truncation to zero, and the journal
    ///   entry that names a new file carries its data or chunk. Data nodes: the leader tells them
    ///   which replicas to hold, and they check with it before deleting one.
    /// - 17: frozen files (the immutable copies that forks share) are charged at their compact
    ///   size.
    /// - 18: the leader serves reads only under a leader lease, so followers can replace it sooner.
    /// - 19: followers also replace an unresponsive leader sooner, and nodes announce the leader to
    ///   their clients. Journal entries that create and remove the same inodes are coalesced.
    ///   Quotas count files that grow after being unlinked.
    /// - 20: followers relay log entries to other members. Data nodes get heartbeats at half the
    ///   usual rate.
    /// - 21: a voter batches the relayed entries, and the recipients acknowledge them with a
    ///   heartbeat.
    /// - 22: large clusters have more placement groups.
    /// - 23: hosts are failure domains, the capacity includes absent members, and dead members are
    ///   retired. Nodes probe each other, and status reports carry the leader's findings.
    /// - 24: changes to forks, snapshots and quotas. Sessions hold quota credit, which they spend
    ///   without asking the leader. Quotas count extended attributes, users' snapshots and open
    ///   unlinked files. Forks and snapshots keep the quotas of their source, and the leader
    ///   reports snapshot sizes. A `.snap` directory may contain only snapshots, remains when
    ///   empty, and mirrors its parent's ACL. Inodes in a snapshot carry a flag in their
    ///   attributes.
    /// - 25: an unresponsive session loses single delegations and locks instead of being evicted.
    ///   Clusters exchange claims to addresses, and status reports name a conflicting cluster.
    ///   Any node, and not only a placement target, may give a chunk its second zone. A lookup
    ///   may return the file's layout, and a directory's delegation may cover its files. Chunks may
    ///   be stored compressed, and slots record whether they were preallocated.
    /// - 26: an open file's data stays delegated while its attributes or links change.
    ///   A shutdown is a log entry, the leader can pause a drain, and status reports list the
    ///   members that have left. Metadata nodes report memory pressure, and move chunks away to
    ///   relieve it. A claim to a retired address names the addresses that the cluster knows. The
    ///   cluster remembers its saver, and restores before it serves. Sessions grant shared locks
    ///   locally under a lock delegation. Pages of files carry their ACLs.
    ///   Small files are compacted in batches.
    ///   Clients describe themselves to the leader, which lists sessions and their locks.
    ///   Status reports count old mounts, and list the most contended paths.
    ///   A compressed chunk regains its saving once no preallocated slot refers to it.
    /// - 27: diagnostic queries revoke nothing, and a session can have its revocations delayed.
    ///   A chunk can keep a replica on its writer's machine, and rebalancing yields to clients.
    ///   A write can be conditional on the extents that it replaces. A full cluster refuses only
    ///   growth: clients rewrite slots and split chunks, with uploads that the leader grants.
    ///   Standby savers keep copies, saves give way to writers, and clients can request a save.
    ///   A save announces itself, and pins only the chunks that it has yet to write.
    ///   A restore into an empty cluster may exceed the space limits, and backdate snapshots.
    ///   Reads update access times. The leader reports what holds the space, and refused writes.
    /// - 28: atomic writes stage their data in files and trees that have no name.
    ///   Snapshots by root in a container count against quotas.
    ///   The progress of a recall extends the timeouts of the requests that wait for it.
    ///   Sessions journal extended attributes and the extension of files, and apply default ACLs.
    ///   The leader reports a backlog to the senders of inline data, and serves extended
    ///   attributes in bulk.
    /// - 29: silent sessions get a grace period, others are asked to wait for them, and operators
    ///   can evict them. The log records who has staged a file. A fragmented slot refuses changes
    ///   until it is compacted, and `fallocate` may stop within a slot. Cached totals include a
    ///   summary of what the modes allow their owners. Mounts claim the mapped stores that they
    ///   hold, and other sessions wait for them.
    /// - 30: the log records each mount's host and address, and which mounts may have lost changes.
    ///   The leader tells a save which directories are forks, and a client which inodes its rename
    ///   or removal has changed. A store claim can be exclusive.
    /// - 31: a busy directory has search delegations. A rename or `rmdir` can name the commit or
    ///   journal entry that it depends on. A write delegation records whether paths through its
    ///   directory stay open.
    pub const OWN: Level = Level(31);

    /// Returns the level with this number, or [`Level::FIRST`] if the number is lower.
    pub const fn new(number: u16) -> Level {
        if number < Level::FIRST.0 { Level::FIRST } else { Level(number) }
    }

    /// The number of the level.
    pub const fn number(self) -> u16 {
        self.0
    }

    /// Runs `work` with the codec set up for a connection of this level. The default context is a
    /// cluster at [`Level::FIRST`].
    pub fn on_link<R>(self, work: impl FnOnce() -> R) -> R {
        with_context(Context::Peer(self), work)
    }

    /// Runs `work` with the codec set up for the log and Raft snapshots of a cluster at this level.
    pub fn in_cluster<R>(self, work: impl FnOnce() -> R) -> R {
        with_context(Context::Cluster(self), work)
    }

    /// The level at which this thread currently encodes and decodes.
    pub fn present() -> Level {
        match CONTEXT.get() {
            Context::Peer(level) | Context::Cluster(level) => level,
        }
    }

    /// Downgrades an enum variant to one that peers of this level understand.
    pub fn downgrade<T: Copy + PartialEq>(self, word: T, newer: &[VariantFallback<T>]) -> T {
        // Go from newest to oldest, because a fallback may have a fallback of its own.
        newer.iter().rev().fold(word, |word, newer| {
            if word == newer.word && self < newer.since { newer.older } else { word }
        })
    }

    /// Encodes the level for the handshake. The first level is sent as 0, which is also what
    /// releases that predate levels send.
    pub fn to_greeting(self) -> u16 {
        if self == Level::FIRST { 0 } else { self.0 }
    }

    /// Decodes a level from the handshake. Any number is valid, since the connection uses the lower
    /// of the two levels.
    pub fn from_greeting(number: u128) -> Level {
        Level::new(u16::try_from(number).unwrap_or(u16::MAX))
    }
}

impl Default for Level {
    fn default() -> Self {
        Level::FIRST
    }
}

fn with_context<R>(context: Context, work: impl FnOnce() -> R) -> R {
    /// Restores the previous context, even if `work` panics.
    struct Restore(Context);
    impl Drop for Restore {
        fn drop(&mut self) {
            CONTEXT.set(self.0);
        }
    }
    let _restore = Restore(CONTEXT.replace(context));
    work()
}

impl From<u16> for Level {
    fn from(number: u16) -> Level {
        Level::new(number)
    }
}

impl From<Level> for u16 {
    fn from(level: Level) -> u16 {
        level.0
    }
}

/// An enum variant (`word`) that was added at protocol level `since`, with its fallback.
#[derive(Clone, Copy, Debug)]
pub struct VariantFallback<T> {
    pub word: T,
    pub since: Level,
    /// The variant sent to peers below `since`.
    pub older: T,
}

/// A field added at level `N`. At lower levels it is omitted and decodes as the default, so the
/// peer must be able to do without it. The log and Raft snapshots must be lossless, so there it is
/// an error to encode a non-default value below level `N`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Since<const N: u16, T>(pub T);

impl<const N: u16, T: Serialize + Default + PartialEq> Serialize for Since<N, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if Level::present().0 >= N {
            self.0.serialize(serializer)
        } else if matches!(CONTEXT.get(), Context::Peer(_)) || self.0 == T::default() {
            serializer.serialize_unit()
        } else {
            Err(S::Error::custom(NOT_AT_THIS_LEVEL))
        }
    }
}

impl<'de, const N: u16, T: Deserialize<'de> + Default> Deserialize<'de> for Since<N, T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if Level::present().0 >= N {
            T::deserialize(deserializer).map(Since)
        } else {
            <()>::deserialize(deserializer).map(|()| Since::default())
        }
    }
}

/// The payload of an enum variant added at level `N`. It cannot be encoded or decoded at lower
/// levels, where a request that contains it fails with `NotSupported`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Needs<const N: u16, T>(pub T);

impl<const N: u16, T: Serialize> Serialize for Needs<N, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if Level::present().0 < N {
            return Err(S::Error::custom(NOT_AT_THIS_LEVEL));
        }
        self.0.serialize(serializer)
    }
}

impl<'de, const N: u16, T: Deserialize<'de>> Deserialize<'de> for Needs<N, T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if Level::present().0 < N {
            return Err(D::Error::custom(NOT_AT_THIS_LEVEL));
        }
        T::deserialize(deserializer).map(Needs)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshake_encoding_round_trips() {
        assert_eq!(Level::FIRST.to_greeting(), 0);
        for level in [Level::FIRST, Level::OWN, Level::new(13), Level::new(u16::MAX)] {
            assert_eq!(Level::from_greeting(level.to_greeting().into()), level);
        }
        assert_eq!(Level::from_greeting(3), Level::FIRST);
        assert_eq!(Level::from_greeting(u128::MAX), Level::new(u16::MAX));
    }

    #[test]
    fn variants_downgrade_by_level() {
        let newer = [(13, 'b', 'a'), (14, 'c', 'b')].map(|(since, word, older)| VariantFallback {
            word,
            since: Level::new(since),
            older,
        });
        for (level, known) in [(12, "aaa"), (13, "abb"), (14, "abc")] {
            let words = "abc".chars().map(|word| Level::new(level).downgrade(word, &newer));
            assert_eq!(words.collect::<String>(), known);
        }
    }
}
