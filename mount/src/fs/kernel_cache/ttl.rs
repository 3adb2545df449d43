//! Computes the TTLs of the kernel's dentries and attributes. A TTL is capped by the session lease
//! and by a fixed maximum. The `relaxed=` mount option sets a minimum TTL that overrides both caps.
//!
//! In a directory that several mounts change, a call may have to wait for a dentry to expire; see
//! `names`. After a conflict, its dentries are therefore not cached for a while. Jobs often share
//! one new directory after another, so new directories then begin with a *slow start*: their TTL is
//! their age, which keeps a wait proportional to the time spent in them.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::id_map::IdMap;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, InodeId, Name};
use dfs_proto::wire::namespace::DirectoryEntry;

use crate::fs::requests::Listing;

/// How long a directory's dentries stay uncached after [`Ttls::on_contention`].
const CONTENTION_PERIOD: Duration = Duration::from_secs(10);

/// The session's leases. Each function returns the time until which an item may be cached, or
/// `None` if no delegation covers it.
pub struct Leases<'a> {
    /// Lease on a file's data.
    pub content: &'a dyn Fn(InodeId) -> Option<Time>,
    /// Lease on an inode's attributes, if the given version is still current.
    pub attributes: &'a dyn Fn(InodeId, u64) -> Option<Time>,
    /// Lease on a directory listing.
    pub listing: &'a dyn Fn(InodeId) -> Option<Time>,
    /// Lease on a directory's entries: changing any of them triggers a recall.
    pub names: &'a dyn Fn(InodeId) -> Option<Time>,
    /// Lease on one entry, if it still refers to the given inode or is still absent (`None`).
    pub name: NameLease<'a>,
}

type NameLease<'a> = &'a dyn Fn(InodeId, &Name, Option<InodeId>) -> Option<Time>;

impl Leases<'static> {
    /// No leases at all.
    pub(super) const NONE: Self = Leases {
        content: &|_| None,
        attributes: &|_, _| None,
        listing: &|_| None,
        names: &|_| None,
        name: &|_, _, _| None,
    };
}

/// Assigns TTLs, and tracks when each directory's cached dentries expire.
#[derive(Debug, Default)]
pub(super) struct Ttls {
    /// Minimum TTL, which applies even without a lease.
    relaxed: Duration,
    /// When each directory's last dentry expires.
    expiries: IdMap<InodeId, Time>,
    /// When dentry caching resumes in each directory; see [`Ttls::on_contention`].
    contended: BTreeMap<InodeId, Time>,
    /// Until when new directories get a slow start, and when it began for each.
    slow_starts_until: Time,
    slow_starts: BTreeMap<InodeId, Time>,
    /// For the injected bug only: the latest lease on each inode, even if it was lost.
    lost_leases: Option<BTreeMap<InodeId, Time>>,
}

impl Ttls {
    /// `relaxed` is the minimum TTL, which applies even without a lease.
    pub(crate) fn new(relaxed: Duration) -> Self {
        Ttls { relaxed, ..Ttls::default() }
    }

    /// Injects a bug for tests: attribute TTLs are derived from leases that were already lost.
    pub(crate) fn inject_bug(&mut self) {
        self.lost_leases = Some(BTreeMap::new());
    }

    /// Temporarily disables dentry caching in a directory, if the kernel is using it.
    pub(crate) fn on_contention(&mut self, now: Time, directory: InodeId) {
        let is_cached = self.expiry(directory).is_some_and(|until| now < until);
        let is_starting =
            self.slow_starts.get(&directory).is_some_and(|&at| now < at + limits::KERNEL_NAMES_TTL);
        if is_cached || is_starting || self.is_contended(now, directory) {
            tracing::debug!(%directory, "not caching the dentries of a contended directory");
            self.contended.insert(directory, now + CONTENTION_PERIOD);
            self.slow_starts_until = now + CONTENTION_PERIOD;
        }
    }

    fn is_contended(&self, now: Time, directory: InodeId) -> bool {
        self.contended.get(&directory).is_some_and(|&until| now < until)
    }

    /// Whether caching requires a lease.
    pub(crate) fn is_strict(&self) -> bool {
        self.relaxed.is_zero()
    }

    /// When the directory's last dentry expires, or `None` if the kernel was never given one.
    pub(crate) fn expiry(&self, directory: InodeId) -> Option<Time> {
        self.expiries.get(&directory).copied()
    }

    /// Called when the kernel evicts an inode, and with it all child dentries.
    pub(crate) fn forget(&mut self, ino: InodeId) {
        self.expiries.remove(&ino);
        self.contended.remove(&ino);
        self.slow_starts.remove(&ino);
    }

    /// The TTL for the attributes in a reply.
    pub(crate) fn attributes(
        &mut self,
        now: Time,
        attributes: &Attributes,
        leases: &Leases,
    ) -> Duration {
        let ino = attributes.ino;
        let mut lease = (leases.attributes)(ino, attributes.version);
        if let Some(lost_leases) = &mut self.lost_leases {
            match lease {
                Some(until) => _ = lost_leases.insert(ino, until),
                None => lease = lost_leases.get(&ino).copied(),
            }
        }
        self.ttl(now, lease, limits::KERNEL_ATTRIBUTES_TTL)
    }

    /// The TTL for the dentry in a reply. `ino` is `None` for a negative dentry.
    pub(crate) fn name(
        &mut self,
        now: Time,
        directory: InodeId,
        name: Option<&Name>,
        ino: Option<InodeId>,
        leases: &Leases,
    ) -> Duration {
        let lease = name.and_then(|name| (leases.name)(directory, name, ino));
        if now < self.slow_starts_until && self.expiry(directory).is_none() {
            self.slow_starts.entry(directory).or_insert(now);
        }
        let ttl = self.ttl(now, lease, self.max_ttl(now, directory));
        if !ttl.is_zero() {
            let last = self.expiries.entry(directory).or_default();
            *last = (now + ttl + limits::REPLY_PROCESSING_MAX).max(*last);
        }
        ttl
    }

    fn max_ttl(&self, now: Time, directory: InodeId) -> Duration {
        if self.is_contended(now, directory) {
            return Duration::ZERO;
        }
        let age = self.slow_starts.get(&directory).map_or(Duration::MAX, |&at| now.since(at));
        age.saturating_sub(limits::REPLY_PROCESSING_MAX).min(limits::KERNEL_NAMES_TTL)
    }

    /// The TTL for each entry of a READDIRPLUS reply. `may_cache` can forbid one.
    pub(crate) fn entries(
        &mut self,
        now: Time,
        directory: InodeId,
        listing: &Listing,
        leases: &Leases,
        mut may_cache: impl FnMut(InodeId) -> bool,
    ) -> Vec<Duration> {
        let mut ttl = |entry: &DirectoryEntry| {
            let attributes = &entry.attributes;
            if !entry.attributes_valid || !may_cache(attributes.ino) {
                return Duration::ZERO;
            }
            let ttl = self.ttl(
                now,
                (leases.attributes)(attributes.ino, attributes.version),
                limits::KERNEL_ATTRIBUTES_TTL,
            );
            // fuser uses one TTL for both the dentry and the attributes, so take the shorter of the
            // two.
            if ttl.is_zero() {
                ttl
            } else {
                self.name(now, directory, Some(&entry.name), Some(attributes.ino), leases).min(ttl)
            }
        };
        listing.entries[listing.start..].iter().map(&mut ttl).collect()
    }

    fn ttl(&self, now: Time, lease: Option<Time>, max: Duration) -> Duration {
        lease.map_or(Duration::ZERO, |until| until.since(now)).min(max).max(self.relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contention_suspends_caching_in_its_directory() {
        let leases = Leases { name: &|_, _, _| Some(Time::NEVER), ..Leases::NONE };
        let name = Name::new("a").unwrap();
        let [shared, other] = [InodeId(2), InodeId(3)];
        let caches = |ttls: &mut Ttls, now, directory| {
            !ttls.name(now, directory, Some(&name), None, &leases).is_zero()
        };
        let ttls = &mut Ttls::new(Duration::ZERO);
        let mut now = Time::default();
        assert!(caches(ttls, now, shared) && caches(ttls, now, other));
        for _ in 0..3 {
            ttls.on_contention(now, shared);
            now = now + CONTENTION_PERIOD / 2;
            assert!(!caches(ttls, now, shared));
            assert!(caches(ttls, now, other));
        }
        assert!(caches(ttls, now + CONTENTION_PERIOD / 2, shared));
    }
}
