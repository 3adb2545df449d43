//! Sends the queries that prefetch metadata, and charges their replies to the
//! [allowance](crate::metadata::allowance).

use dfs_proto::limits;
use dfs_proto::types::{Cookie, InodeId};
use dfs_proto::wire::message::{Request, Response};
use dfs_proto::wire::namespace::{Extent, Query, QueryReply, Source};

use super::Cluster;
use crate::metadata::allowance::{ITEM_BYTES, LISTING_DEPOSIT, QUERY_BYTES};
use crate::requests::{Body, Completed, RequestPurpose, Target};

impl Cluster {
    /// Sends a prefetch query with a single attempt's timeout. A late reply means that the leader
    /// or the network is busy, and application requests take priority.
    pub(crate) fn send_prefetch(&mut self, query: Query, purpose: RequestPurpose) {
        self.send_briefly(Request::Query(query), Target::Leader, purpose);
    }

    /// Prefetches the page of a listing that follows `after`. Returns false, and sends nothing, if
    /// the allowance is exhausted.
    pub(crate) fn prefetch_listing(&mut self, ino: InodeId, after: Cookie) -> bool {
        if !self.cache.allowance.is_available() {
            return false;
        }
        self.cache.allowance.spend(LISTING_DEPOSIT);
        self.cache.directory_prefetch.requests_in_flight += 1;
        let query = Query::ReadDirectory { ino, after, limit: limits::READDIR_ENTRIES_MAX as u32 };
        self.send_prefetch(query, RequestPurpose::PrefetchListing);
        true
    }

    /// Makes a lookup return the file's layout too, if the file is likely to be read next.
    pub(super) fn with_layout(&mut self, query: Query) -> Query {
        match query {
            Query::Lookup { parent, name }
                if self.io.config.caches && self.cache.shuffle_prefetch.on_lookup_miss() =>
            {
                Query::LookupFile { parent, name }
            }
            query => query,
        }
    }

    /// Undoes [`Self::with_layout`]: caches the layout, and leaves an ordinary lookup.
    pub(super) fn take_layout(&mut self, Completed { body, result, .. }: &mut Completed) {
        let Body::Plain(Request::Query(query)) = body else { return };
        let Query::LookupFile { parent, name } = query else { return };
        *query = Query::Lookup { parent: *parent, name: name.clone() };
        if let Ok(Response::QueryReply { answer, .. }) = result {
            *answer = match std::mem::replace(answer, QueryReply::Done) {
                QueryReply::File { attributes, layout } => {
                    self.layouts.store_file(layout);
                    self.covering.on_read_miss(self.io.now);
                    QueryReply::Attributes(attributes)
                }
                other => other,
            };
        }
    }

    /// Charges the reply to a prefetch, or credits the reply to an application's query.
    pub(super) fn settle_allowance(&mut self, Completed { purpose, result, .. }: &Completed) {
        let allowance = &mut self.cache.allowance;
        let answer = match result {
            Ok(Response::QueryReply { answer, .. }) => Some(answer),
            _ => None,
        };
        let items = match answer {
            Some(QueryReply::Directory { entries, .. }) => entries.len() as u64 * ITEM_BYTES,
            Some(QueryReply::Layouts(files)) => {
                files.iter().map(|file| bytes_of(&file.extents)).sum()
            }
            _ => 0,
        };
        match purpose {
            RequestPurpose::Call(_) if answer.is_some() => allowance.on_miss(QUERY_BYTES + items),
            RequestPurpose::PrefetchListing => {
                allowance.spend(QUERY_BYTES + items);
                allowance.earn(LISTING_DEPOSIT);
            }
            RequestPurpose::PrefetchLayouts | RequestPurpose::PrefetchShuffled => {
                allowance.spend(QUERY_BYTES + items);
                // Inline data is file data, although the leader sends it.
                if let Some(QueryReply::Layouts(files)) = answer {
                    let inline = files.iter().map(|file| inline_bytes(&file.extents));
                    self.data_allowance.spend(inline.sum());
                }
            }
            _ => {}
        }
    }

    /// Charges the extents of a file's newest layout that the read did not need.
    pub(crate) fn charge_extents(&mut self, ino: InodeId, extents: &[Extent]) {
        self.cache.allowance.spend(bytes_of(extents));
        self.data_allowance.spend(inline_bytes(extents));
        self.layouts.note_prefetched(ino, extents.len());
    }

    /// Called when a read finds its layout in the cache.
    pub(crate) fn on_layout_hit(&mut self, ino: InodeId) {
        if self.layouts.take_prefetched(ino) {
            self.cache.allowance.on_hit(QUERY_BYTES);
        }
    }

    /// Whether both allowances permit prefetching layouts, which may contain inline data.
    pub(crate) fn may_prefetch_layouts(&self) -> bool {
        self.cache.allowance.is_available() && self.data_allowance.is_available()
    }
}

fn bytes_of(extents: &[Extent]) -> u64 {
    extents.len() as u64 * ITEM_BYTES
}

pub(super) fn inline_bytes(extents: &[Extent]) -> u64 {
    let inline = extents.iter().filter(|extent| matches!(extent.source, Source::Inline(_)));
    inline.map(|extent| extent.length).sum()
}
