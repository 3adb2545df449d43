//! The virtual extended attributes through which `dfs` runs commands in a mount, without a key.
//! The two programs may be of different releases, so a value may only gain fields at its end.
//!
//! A thread *announces* an operation by setting its attribute on a directory, to the name of an
//! entry. The thread's next `mkdir` or `rmdir` of that entry then performs it. The *source* is the
//! directory that the thread opens in between.
//!
//! The mount refuses with `ENXIO` if it cannot identify the caller, and with `EDEADLK` if the
//! caller may have a mount point in the subtree.

/// Makes `mkdir` fork the source.
pub const FORK: &str = "system.dfs.fork";
/// Makes `mkdir .snap` in the source create its snapshot directory.
pub const SNAPDIR: &str = "system.dfs.snapdir";
/// Makes `mkdir` in the source's snapshot directory take a snapshot, and fail anywhere else.
pub const SNAPSHOT: &str = "system.dfs.snapshot";
/// Makes `rmdir` remove the whole subtree.
pub const REMOVE: &str = "system.dfs.remove";
/// `complete` or `partial` after the thread's announced operation. Missing if the call had its
/// ordinary effect, for example because the mount's process was replaced in between.
pub const OUTCOME: &str = "system.dfs.outcome";

/// `ENTRIES DIRECTORIES BYTES BLOCKS REMOVABLE` of a subtree that the caller owns entirely.
/// `REMOVABLE` is 1 if it is known that no mode in the subtree would stop the caller's `rm -r`.
pub const TOTALS: &str = "system.dfs.totals";
/// `INODE ENTRIES BLOCKS ENTRIES_MAX BYTES_MAX` of the quota that applies, with `-` for no limit.
pub const QUOTA: &str = "system.dfs.quota";
/// Three lines: the cluster's health, the code of its worst problem if any, and a sentence.
pub const HEALTH: &str = "system.dfs.health";
/// The addresses of the cluster's nodes, separated by commas.
pub const NODES: &str = "system.dfs.nodes";
/// The `number` of the inode's [`Origin`](crate::wire::namespace::Origin).
pub const ORIGIN: &str = "system.dfs.origin";
/// `VERSION IS_SNAPDIR IS_PARTIAL`: the attributes of an inode that stat(2) has no fields for.
pub const INODE: &str = "system.dfs.inode";
/// Empty. Reading it waits for the silent clients that may have buffered changes in the subtree.
pub const SETTLED: &str = "system.dfs.settled";
/// With an offset appended, `END DIGEST` of the file's extents from there to `END`. Equal values
/// from one mount mean equal data. The prefix `user` makes Linux require read permission.
pub const LAYOUT: &str = "user.dfs.layout.";
