//! The namespace's storage layer: records, the in-memory tables that hold them, and their indexes.
//!
//! Callers are responsible for validating changes.

mod bulk_freeze;
mod capture;
mod chunk_map;
mod chunk_record;
mod digest;
mod entries;
mod index;
mod inode;
mod inode_map;
mod mount_risks;
mod packed;
mod packed_map;
mod quotas;
mod record;
mod scan;
mod sharing;
mod slot;
mod slot_table;
mod store;
mod undo;

pub(crate) use chunk_record::ChunkRecord;
pub(crate) use digest::{Digest, DigestKind};
pub(crate) use inode::{
    Backref, Body, Directory, File, Frozen, HardLinks, Inode, OwnQuota, PendingTruncation, Sharing,
    Sums, check_set_attributes, frozen_inode, is_frozen,
};
pub(crate) use mount_risks::MountRisks;
pub(crate) use packed::PACKED_AFTER;
pub(crate) use quotas::DIRECTORIES_MAX;
pub(crate) use record::{
    Entry, Key, NameBytes, Outcome, Record, Revocation, Writer, XATTR_RECORD_BYTES,
};
pub use record::{Session, SessionState, Usage};
pub(crate) use sharing::NamedEntry;
pub(crate) use slot::{Content, References, Reservations, Slot, SlotExtent};
pub(crate) use store::Store;
