//! What nodes and the client library agree on: its share of the sessions, and its temporary files.

use crate::level::Level;
use crate::limits::{NAME_BYTES_MAX, SESSIONS_MAX};
use crate::status::Status;
use crate::types::Name;

/// First protocol level with `Request::OpenLibrarySession` and `Request::SetReconnecting`.
pub const LIBRARY_SESSIONS_SINCE: Level = Level::new(27);
/// Once there are this many sessions, only mounts and commands can open more.
pub const LIBRARY_SESSIONS_MAX: usize = SESSIONS_MAX - SESSIONS_MAX / 8;
/// The refusal at that limit. [`Status`] cannot grow, and the library takes no locks.
pub const TOO_MANY_SESSIONS: Status = Status::NoLocks;

/// The name under which an atomic write prepares the file `name`.
pub fn temporary_name(name: &Name, unique: u64) -> Name {
    let suffix = format!(".put-{unique:016x}");
    let mut bytes = [b".", name.as_bytes()].concat();
    bytes.truncate(NAME_BYTES_MAX - suffix.len());
    bytes.extend_from_slice(suffix.as_bytes());
    Name::new(bytes).expect("the parts are valid, and fit")
}

/// Whether this is a [`temporary_name`].
pub fn is_temporary_name(name: &[u8]) -> bool {
    name.split_last_chunk::<16>().is_some_and(|(start, unique)| {
        start.starts_with(b".")
            && start.ends_with(b".put-")
            && unique.iter().all(u8::is_ascii_hexdigit)
    })
}
