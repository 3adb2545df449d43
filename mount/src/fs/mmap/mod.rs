//! Support for writable shared mappings.
//!
//! FUSE reports a store into a mapping only later, as the writeback of a whole page. That causes
//! three problems, with one module for each:
//!
//! - [`shadow_pages`]: the page may overwrite bytes that another mount has changed.
//! - [`reservations`]: the cluster may be full by the time of the writeback.
//! - `barriers`: the lock or session that protected the store may be gone by then.

pub(super) mod barriers;
mod lock_edges;
pub mod reservations;
pub mod shadow_pages;
