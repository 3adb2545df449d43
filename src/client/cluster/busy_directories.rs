//! Uses the search delegations on directories that other sessions keep changing.

use dfs_proto::types::{Attributes, Delegation};
use dfs_proto::wire::message::{Request, Response};
use dfs_proto::wire::namespace::{Query, QueryReply};

use super::Cluster;
use crate::metadata::dentries::Entry;
use crate::requests::{Body, Completed, RequestPurpose};

impl Cluster {
    /// Answers a lookup or a query for attributes, if only a search delegation makes that possible.
    /// The times and the link count are the last ones known, so no application may see them.
    pub(crate) fn searched_attributes(&mut self, query: &Query) -> Option<Attributes> {
        let now = self.io.now;
        let ino = match query {
            Query::Attributes { ino } => *ino,
            Query::Lookup { parent, name } => match self.cache.entry(now, *parent, name) {
                Entry::Present(ino) => ino,
                Entry::Absent | Entry::Unknown => return None,
            },
            _ => return None,
        };
        let known = self.cache.permissions(now, ino)?.attributes;
        if known.links == 0 || self.cache.attributes(now, ino).is_some() || !self.io.is_ready() {
            return None;
        }

        // No current attributes have this version, so the kernel never gets a TTL for these.
        Some(Attributes { version: 0, ..known })
    }

    /// Called after a reply has been cached.
    pub(super) fn note_changed_directories(&mut self, response: &Response) {
        let Response::OpReply { directories, .. } = response else { return };
        for directory in directories {
            self.cache.delegations.search.on_changed(directory.ino);
        }
    }

    /// Observes the replies to a reader of a busy directory, and lists a page after many lookups. A
    /// writer does not, because every unlink and rename would then have to recall the file from all
    /// the others.
    pub(super) fn follow_reader(&mut self, Completed { purpose, body, result, .. }: &Completed) {
        let (Body::Plain(Request::Query(query)), Ok(Response::QueryReply { answer, .. })) =
            (body, result)
        else {
            return;
        };
        let cache = &mut self.cache;
        match (query, answer) {
            (&Query::Lookup { parent, .. }, _)
                if cache.delegations.search.is_reader_of(parent)
                    && !cache.delegations.held(parent).contains(Delegation::NAMES)
                    && cache.delegations.allows_prefetch()
                    && self.policy.may_prefetch_listing(parent) =>
            {
                if let Some(after) = cache.name_prefetch.on_miss(parent) {
                    self.prefetch_listing(parent, after);
                }
            }
            (
                Query::ReadDirectory { ino, after, .. },
                QueryReply::Directory { entries, end, .. },
            ) if *purpose == RequestPurpose::PrefetchListing => {
                cache.name_prefetch.on_listed(*ino, *after, entries, *end)
            }
            _ => {}
        }
    }

    /// Called before a reclaim. A new leader does not know which directories were busy, so it would
    /// never recall these. The kernel caches nothing under them.
    pub(super) fn drop_search_delegations(&mut self) {
        let delegations = &mut self.cache.delegations;
        for directory in Vec::from_iter(delegations.search.directories()) {
            delegations.revoke(directory, Delegation(!Delegation::SEARCH.0));
        }
    }
}
