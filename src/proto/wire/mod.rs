//! The wire protocol: messages, their encoding, and the frames around them.

pub mod access;
pub mod activity;
pub(crate) mod backlog;
pub mod batch;
pub mod check;
pub mod codec;
pub(crate) mod conditional_write;
pub mod extension;
#[doc(hidden)]
pub mod file_page;
pub mod footprint;
pub mod frame;
pub mod fsck;
pub mod handshake;
pub mod inode;
#[doc(hidden)]
pub mod internal;
pub mod listing;
pub mod message;
pub mod names;
pub mod namespace;
mod pipelining;
pub mod quota;
pub mod snapshots;
