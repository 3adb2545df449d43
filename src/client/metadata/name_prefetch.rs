//! Decides when a reader of a busy directory lists a page of it, to save lookups of its files.
//!
//! The listing brings the delegation on the directory's entries, unless a change is pending. Then
//! the [dentry cache](super::dentries) cannot tell where to continue, and only the
//! [names are kept](super::kept_names). New and recalled files can be anywhere, so the pages are
//! fetched in a cycle, more slowly with each round.

use dfs_proto::types::{Cookie, InodeId};
use dfs_proto::wire::namespace::DirectoryEntry;

use super::dentries::MISSES_PER_PAGE_MAX;
use crate::lru::Lru;

const DIRECTORIES_MAX: usize = 64;
/// The misses that trigger a page double at most this often.
const SLOWDOWN_MAX: u32 = 3;

#[derive(Debug, Default)]
struct Cursor {
    after: Cookie,
    misses: u32,
    rounds: u32,
}

#[derive(Debug, Default)]
pub(crate) struct NamePrefetch(Lru<InodeId, Cursor>);

impl NamePrefetch {
    /// Called when the leader has answered a lookup. Returns the page to fetch, if any.
    pub(crate) fn on_miss(&mut self, directory: InodeId) -> Option<Cookie> {
        if self.0.len() > DIRECTORIES_MAX {
            self.0.pop_oldest();
        }
        let cursor = self.0.use_or_insert(directory, Cursor::default);
        cursor.misses += 1;
        if cursor.misses < MISSES_PER_PAGE_MAX << cursor.rounds.min(SLOWDOWN_MAX) {
            return None;
        }

        cursor.misses = 0;
        Some(cursor.after)
    }

    /// Called with a prefetched page.
    pub(crate) fn on_listed(
        &mut self,
        directory: InodeId,
        after: Cookie,
        entries: &[DirectoryEntry],
        is_last: bool,
    ) {
        let Some(cursor) = self.0.get_mut(&directory).filter(|it| it.after == after) else {
            return;
        };
        match entries.last().filter(|_| !is_last) {
            Some(last) => cursor.after = last.cookie,
            None => (cursor.after, cursor.rounds) = (Cookie(0), cursor.rounds.saturating_add(1)),
        }
    }
}
