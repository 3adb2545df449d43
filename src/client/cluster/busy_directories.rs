//! Answers a kernel's requests for the attributes of a directory that other sessions keep changing.
//!
//! Linux sends the same request for a permission check as for `stat`, and a search delegation does
//! not cover the times or the link count. The answer therefore has the present as its times, as
//! NFSv4 has for a file that a client is changing, and a link count of 1, as on btrfs. With the
//! last known values instead, Python's imports, `make` and Perl's `File::Find` would miss entries.
//!
//! The leader grants a read delegation with any query, unless a change is pending. So the session
//! asks again in three cases:
//!
//! - The directory was opened. Programs such as `tar` compare its times before and after they read.
//! - The session only reads, and has found a new file. That may be the marker that it has been
//!   waiting for, before it copies the finished directory.
//! - The session only reads, and has not asked for a while. Snakemake fails a job whose input seems
//!   newer than its output. Writers do not ask, because the others would have to recall them.

use std::ops::RangeInclusive;
use std::time::Duration;

use dfs_proto::internal::SharingBug;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, Delegation, InodeId, Timestamp};
use dfs_proto::wire::internal::search::SEARCH_DELEGATION;
use dfs_proto::wire::message::{Request, Response};
use dfs_proto::wire::namespace::{Query, QueryReply};

use super::Cluster;
use crate::metadata::dentries::Entry;
use crate::requests::{Body, Completed, RequestPurpose};

/// A reader asks again after this time, or after so many round trips if that is longer.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
const REFRESH_ROUND_TRIPS: u32 = 50;

impl Cluster {
    /// Answers a lookup or a query for attributes, if only a search delegation makes that possible.
    pub(crate) fn approximate_attributes(&mut self, query: &Query) -> Option<Attributes> {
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
        let interval = REFRESH_INTERVAL.max(REFRESH_ROUND_TRIPS * self.requests.renewal_latency());
        let needs_exact =
            self.cache.delegations.search.needs_refresh(ino, now - interval) || known.links == 0;
        if needs_exact || self.cache.attributes(now, ino).is_some() || !self.io.is_ready() {
            return None;
        }
        // No exact attributes have this version, so the kernel never gets a TTL for these.
        let known = Attributes { version: 0, links: 1, ..known };
        if self.io.environment.injected_bug == Some(SharingBug::OldTimesReported) {
            return Some(known);
        }

        let wall_clock = self.io.environment.wall_clock.map(|read| read());
        let present = present(self.requests.cluster_time_bounds(now)?, wall_clock);
        // Pollers must see a difference after every change.
        self.last_reported = present.max(self.last_reported.after(Duration::from_nanos(1)));
        let time = self.last_reported;
        // A time that was set into the future lasts until an entry changes, which may have failed.
        (known.mtime.max(known.ctime) <= time).then_some(Attributes {
            mtime: time,
            ctime: time,
            ..known
        })
    }

    pub(crate) fn on_directory_opened(&mut self, now: Time, ino: InodeId) {
        let is_ignored = self.io.environment.injected_bug == Some(SharingBug::OpenIgnored);
        let is_exact = self.cache.lifetime(ino).is_some_and(|until| now < until)
            && self.cache.delegations.cached_attributes(ino).is_some();
        if !is_exact && !is_ignored {
            self.cache.delegations.search.on_opened(now, ino);
        }
    }

    /// Called after the reply to a request that was `sent` at this time has been cached.
    pub(super) fn on_search_granted(&mut self, sent: Time, response: &Response) {
        let (Response::QueryReply { grants, .. } | Response::OpReply { grants, .. }) = response
        else {
            return;
        };
        let changed = if let Response::OpReply { directories, .. } = response {
            &directories[..]
        } else {
            &[]
        };
        for grant in grants.iter().filter(|grant| grant.rights.contains(SEARCH_DELEGATION)) {
            let is_change = changed.iter().any(|directory| directory.ino == grant.ino);
            self.cache.delegations.search.on_answered(sent, grant.ino, is_change);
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
        if let (Query::Lookup { parent, .. }, QueryReply::Attributes(found)) = (query, answer) {
            cache.delegations.search.on_found(self.io.now, *parent, found.ctime);
        }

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
        if self.io.environment.injected_bug == Some(SharingBug::SearchReclaimed) {
            return;
        }
        let delegations = &mut self.cache.delegations;
        for directory in Vec::from_iter(delegations.search.directories()) {
            delegations.revoke(directory, Delegation(!SEARCH_DELEGATION.0));
        }
    }
}

/// A time that no completed change is newer than. The upper bound of cluster time is slightly in
/// the future, which makes `make` warn. So a wall clock is trusted if it is within the bounds.
fn present(cluster_time: RangeInclusive<Timestamp>, wall_clock: Option<Timestamp>) -> Timestamp {
    wall_clock.filter(|time| cluster_time.contains(time)).unwrap_or(*cluster_time.end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wall_clock_counts_only_if_it_agrees_with_cluster_time() {
        let at = |seconds| Timestamp { seconds, nanos: 0 };
        for (wall_clock, reported) in [(None, 20), (Some(9), 20), (Some(15), 15), (Some(21), 20)] {
            assert_eq!(present(at(10)..=at(20), wall_clock.map(at)), at(reported));
        }
    }
}
