//! Ensures that a paged directory listing terminates.
//!
//! An application may add or rename entries while it reads a directory. A listing that included
//! them might never end, so it covers only the entries that existed when the first page was read.
//! Entries are ordered by cookie (readdir position), and new entries get higher cookies. A rename
//! within the directory assigns no new cookie: the entry keeps its own, or takes that of the entry
//! it replaces. Remembering the highest cookie at the time of the first page is therefore enough.

use crate::types::Cookie;
use crate::wire::namespace::DirectoryEntry;

/// The highest cookie that a listing includes. It is set by the first page.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ListingBound(Option<Cookie>);

impl ListingBound {
    /// Drops the entries that were added after the listing began, and returns whether this is the
    /// last page. `newest_cookie` is the highest cookie that the directory has assigned, and `end`
    /// is true if the leader has no more entries.
    pub fn cut(
        &mut self,
        entries: &mut Vec<DirectoryEntry>,
        newest_cookie: Cookie,
        end: bool,
    ) -> bool {
        let bound = *self.0.get_or_insert(newest_cookie);
        let included_count = entries.partition_point(|entry| entry.cookie <= bound);
        let is_truncated = included_count < entries.len();
        entries.truncate(included_count);
        end || is_truncated || entries.last().is_none_or(|last| last.cookie >= bound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Attributes, FileKind, InodeId, Name, Timestamp};

    fn page(cookies: &[u64]) -> Vec<DirectoryEntry> {
        let zero = Timestamp::default();
        let attributes = Attributes {
            ino: InodeId(2),
            kind: FileKind::File,
            mode: 0o644,
            uid: 0,
            gid: 0,
            links: 1,
            size: 0,
            blocks: 0,
            atime: zero,
            mtime: zero,
            ctime: zero,
            rdev: 0,
            version: 1,
            data_version: 0,
            parent: InodeId(1),
            xattrs: Default::default(),
            replicas: Default::default(),
        };
        let entry = |&cookie: &u64| DirectoryEntry {
            name: Name::new(cookie.to_string()).unwrap(),
            cookie: Cookie(cookie),
            attributes,
            attributes_valid: true,
        };
        cookies.iter().map(entry).collect()
    }

    #[test]
    fn omits_entries_created_after_first_page() {
        let mut bound = ListingBound::default();
        let mut entries = page(&[1, 4]);
        assert!(!bound.cut(&mut entries, Cookie(7), false));
        assert_eq!(entries.len(), 2);
        // Two entries were added meanwhile, and they fill the page.
        let mut entries = page(&[6, 8, 9]);
        assert!(bound.cut(&mut entries, Cookie(9), false));
        assert_eq!(entries, page(&[6]));
        assert!(bound.cut(&mut page(&[8, 9]), Cookie(9), false));
    }

    #[test]
    fn ends_at_bound() {
        let mut bound = ListingBound::default();
        assert!(!bound.cut(&mut page(&[1, 2]), Cookie(3), false));
        assert!(bound.cut(&mut page(&[3]), Cookie(5), false), "no further page is needed");
        assert!(ListingBound::default().cut(&mut Vec::new(), Cookie(0), true));
        assert!(ListingBound::default().cut(&mut page(&[2]), Cookie(3), true));
    }
}
