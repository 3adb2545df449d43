//! Keeps `st_blocks` from hiding stores that are still in the kernel.
//!
//! Archivers take a file without blocks for one hole, and do not read it. With any other count,
//! they read it or use `SEEK_DATA`, which writes the stores back. So a nonempty file that may have
//! been stored into has at least one page of blocks.
//!
//! A store sends no request on which a cached count could be invalidated. The kernel therefore
//! never caches the attributes of a nonempty file without blocks.

use std::sync::Arc;
use std::time::Duration;

use dfs_proto::posix::pages::as_blocks;
use dfs_proto::types::{Attributes, FileKind};

use crate::fs::requests::{CachePolicy, Listing, Reply};

/// Corrects a reply that is about to be sent.
pub(crate) fn cover_stores(
    reply: &mut Reply,
    policy: &mut CachePolicy,
    may_have_stores: impl Fn(&Attributes) -> bool,
) {
    if let Some(found) = reply.attributes().filter(|found| is_one_hole(found)) {
        policy.attributes = Duration::ZERO;
        found.blocks = as_blocks(may_have_stores(found).into());
    }
    let Reply::Listing(listing @ Listing { plus: true, .. }) = reply else { return };
    for index in listing.start..listing.entries.len() {
        let found = &listing.entries[index].attributes;
        if is_one_hole(found) {
            if let Some(ttl) = policy.entries.get_mut(index - listing.start) {
                *ttl = Duration::ZERO;
            }
            if may_have_stores(found) {
                Arc::make_mut(&mut listing.entries)[index].attributes.blocks = as_blocks(1);
            }
        }
    }
}

fn is_one_hole(file: &Attributes) -> bool {
    file.kind == FileKind::File && file.size > 0 && file.blocks == 0
}
