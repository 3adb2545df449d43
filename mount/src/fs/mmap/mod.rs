//! Support for writable shared mappings.
//!
//! FUSE reports a store into a mapping only later, as the writeback of a whole page. That causes
//! these problems:
//!
//! - [`shadow_pages`]: the page may overwrite bytes that another mount has changed.
//! - [`reservations`]: the cluster may be full by the time of the writeback.
//! - `barriers`: the lock or session that protected the store may be gone by then.
//! - `block_counts`: until then, the file may seem to have no data.
//! - `writeback_queue`: the kernel does not repeat a writeback that fails.
//! - `claims`: a program may exit while the mount still holds its stores.

pub(super) mod barriers;
pub(super) mod block_counts;
pub(super) mod claims;
pub(crate) mod diff;
mod exclusive_locks;
mod page_bitmap;
pub mod reservations;
pub mod shadow_pages;
mod shadow_table;
pub(super) mod writeback_queue;
