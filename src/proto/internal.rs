//! For this project's other crates and tests. Not offered to users: it may change in any release.

use std::time::Duration;

use bytes::Bytes;

pub use crate::cluster::locality::{displaced_target, order_with_local, split_receipts};
pub use crate::fsck::paths::temporary_files;
pub use crate::id_map::{IdHasher, IdMap};
pub use crate::machine::MachineKey;
pub use crate::peers::channel::Channel;
use crate::peers::{Peer, Peers, Ticket};
pub use crate::posix::xattr_rules::{
    Inherited, XATTR_RECORD_BYTES, XattrOutcome, XattrRequest, acl_with_mode, record_bytes,
    replace_presence,
};
pub use crate::sharing_bug::SharingBug;
pub use crate::sparse_maps::{decrement, remove_member};
use crate::time::Time;
pub use crate::wire::backlog::{avoidable_bytes, avoidable_bytes_in};
pub use crate::wire::conditional_write::{extents_digest, replaced_range, scattered_digest};
use crate::wire::handshake::SessionToken;
use crate::wire::message::Request;
pub use crate::wire::namespace::{ChunkExtents, WriteCondition};

pub mod acl {
    pub use crate::posix::acl::{Acl, Entry, Tag, UNDEFINED_ID};
}

pub mod delegation_costs {
    pub use crate::delegation_costs::*;
}

pub mod mount_commands {
    pub use crate::mount_commands::*;
}

/// The inverse of [`SessionToken::new`].
pub fn token_bits(token: SessionToken) -> u128 {
    token.0
}

/// Like [`Peers::request`], which uses [`Channel::Main`].
pub fn request_on(
    peers: &mut Peers,
    channel: Channel,
    now: Time,
    to: &Peer,
    request: Request,
    payload: Bytes,
    timeout: Duration,
) -> Ticket {
    peers.request_on(channel, now, to, request, payload, timeout)
}
