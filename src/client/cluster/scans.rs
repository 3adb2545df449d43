//! Prefetches listing pages for the scans that [`crate::metadata::scans`] detects.

use dfs_proto::types::Delegation;
use dfs_proto::wire::message::{Request, Response};
use dfs_proto::wire::namespace::{Query, QueryReply};

use super::Cluster;
use crate::requests::{Body, Completed};

impl Cluster {
    /// Observes a reply, and fetches the page that a scan is about to need.
    pub(super) fn follow_scan(&mut self, Completed { body, result, .. }: &Completed) {
        let (Body::Plain(Request::Query(query)), Ok(Response::QueryReply { answer, .. })) =
            (body, result)
        else {
            return;
        };
        match (query, answer) {
            (
                Query::ReadDirectory { ino, .. },
                QueryReply::Directory { entries, end: false, .. },
            ) => {
                if let Some(last) = entries.last() {
                    self.scans.on_page(*ino, last.attributes.ino, last.cookie);
                }
            }
            (&Query::Lookup { parent, .. }, QueryReply::Attributes(found)) => {
                let delegations = &self.cache.delegations;
                // Skip directories that other sessions are changing, which recalls `READ`. But
                // under a search delegation, a mere reader keeps the names that it has prefetched.
                let is_stable = delegations.is_valid(self.io.now, parent, Delegation::READ)
                    || delegations.search.is_reader_of(parent);
                if is_stable
                    && delegations.allows_prefetch()
                    && !self.covering.wanted.contains(&parent)
                    && let Some(after) = self.scans.on_miss(parent, found.ino)
                {
                    self.prefetch_listing(parent, after);
                }
            }
            _ => {}
        }
    }
}
