//! Protocol levels, which let two successive releases share a cluster. A release speaks its own
//! level and its predecessor's, as etcd does. A connection uses the lower level of its two ends.
//!
//! All nodes read the log and Raft snapshots, so these use the *cluster level* from the cluster
//! map. The leader raises it once every member supports the new level, and it never decreases. As
//! long as one older node remains, all nodes encode and compute exactly as that node does.
//!
//! All changes between two releases share one level. They take one of these forms:
//!
//! - A `Since` field at the end of a type, if an older peer can do without it.
//! - A variant with a `Needs` payload at the end of an enum, and a fallback for older peers. Both
//!   are in [`crate::wire::extension`].
//! - A [`Level::gate`] for anything else, such as a new `Status`. Any change to the result of
//!   applying a log entry needs one, even a bug fix. Limits on stored data may only grow and space
//!   charges may only shrink, because mounts have acknowledged writes based on them.
//!
//! Each of them stops compiling once [`Level::OLDEST`] reaches its level.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A protocol level. A peer or an old cluster may have one that this release does not support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(from = "u16", into = "u16")]
pub struct Level(u16);

impl Level {
    /// The level of the previous release, [`OLDEST_RELEASE`].
    pub const OLDEST: Level = Level(31);

    /// The level of this release. Its changes:
    ///
    /// - The log refuses a store claim beside another session's exclusive one.
    pub const OWN: Level = Level(32);

    pub const fn new(number: u16) -> Level {
        Level(number)
    }

    /// The level from which a new rule applies. Use it to define a constant.
    ///
    /// ```compile_fail,E0080
    /// # use dfs_proto::level::Level;
    /// const EXPIRED_SINCE: Level = Level::gate(Level::OLDEST.number());
    /// ```
    pub const fn gate(number: u16) -> Level {
        assert!(number > Level::OLDEST.0, "all peers have this level: delete the gate");
        assert!(number <= Level::OWN.0, "this level is not open yet");
        Level(number)
    }

    pub const fn number(self) -> u16 {
        self.0
    }
}

/// Stands for a level that is not known yet, because it enables nothing that a peer may lack.
impl Default for Level {
    fn default() -> Self {
        Level::OLDEST
    }
}

impl From<u16> for Level {
    fn from(number: u16) -> Level {
        Level(number)
    }
}

impl From<Level> for u16 {
    fn from(level: Level) -> u16 {
        level.0
    }
}

/// The release through which older clusters and mounts must be upgraded.
pub const OLDEST_RELEASE: &str = "0.8.0";

/// Explains that a peer or cluster has this unsupported level. The text follows its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unsupported(pub Level);

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [found, oldest, own] = [self.0, Level::OLDEST, Level::OWN].map(Level::number);
        write!(f, "has protocol level {found}, but this release supports {oldest} to {own}; ")?;
        match found < oldest {
            true => write!(f, "upgrade it to {OLDEST_RELEASE} first (see Upgrading in the manual)"),
            false => write!(f, "install a newer release here"),
        }
    }
}
