//! What nodes and the client library agree on: its share of the sessions, and atomic writes.

use serde::{Deserialize, Serialize};

use crate::limits::SESSIONS_MAX;
use crate::status::Status;
use crate::types::{InodeId, Name};

/// Once there are this many sessions, only mounts and commands can open more.
pub const LIBRARY_SESSIONS_MAX: usize = SESSIONS_MAX - SESSIONS_MAX / 8;
/// The refusal at that limit. It is unambiguous, because the library takes no locks.
pub const TOO_MANY_SESSIONS: Status = Status::NoLocks;

/// Describes a file that is to become `name` in `parent`. It gets the directory's quota and replica
/// count. If it is to replace a file, it takes that file's owner, permissions and ACL. Fails with
/// `Loop` if the name is a symbolic link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StageFile {
    pub parent: InodeId,
    pub name: Name,
    pub mode: u16,
    pub umask: u16,
    pub uid: u32,
    pub gid: u32,
}

/// Links a file that has no name. Fails with `Stale` if any of it has been freed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publish {
    pub ino: InodeId,
    pub parent: InodeId,
    pub name: Name,
    /// Whether the name may exist already.
    pub replaces: bool,
}

/// The subdirectory of a staged tree that accepts entries.
pub fn staged_tree_name() -> Name {
    Name::new("staged").expect("a valid name")
}

/// Whether releases before 0.5.0 could have prepared an atomic write under this name.
pub fn is_temporary_name(name: &[u8]) -> bool {
    name.split_last_chunk::<16>().is_some_and(|(start, unique)| {
        start.starts_with(b".")
            && start.ends_with(b".put-")
            && unique.iter().all(u8::is_ascii_hexdigit)
    })
}
