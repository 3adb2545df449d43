//! For this project's other crates and tests. Not offered to users: it may change in any release.

pub use crate::fsck::paths::temporary_files;
pub use crate::id_map::{IdHasher, IdMap};
pub use crate::wire::conditional_write::{WRITE_IF_SINCE, extents_digest, replaced_range};
use crate::wire::handshake::SessionToken;

/// The inverse of [`SessionToken::new`].
pub fn token_bits(token: SessionToken) -> u128 {
    token.0
}
