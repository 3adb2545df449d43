//! Computes the TTLs of the kernel's dentries and attributes, and tracks when dentries expire. A
//! TTL is capped by the session lease and by a fixed maximum. The `relaxed=` mount option sets a
//! minimum TTL that overrides both caps.
//!
//! Without FUSE_NOTIFY_INC_EPOCH, a recall may have to wait for dentries to expire. A directory in
//! which that happens is not cached for a while. Jobs often share one new directory after another,
//! so new directories then begin with a *slow start*: their TTL is their age, which keeps a wait
//! proportional to the time spent in them.
//!
//! Two cases need extra invalidations:
//!
//! - The kernel's TTL clock stops during a system suspend, but leases keep running. See
//!   [`super::KernelCache::on_wake`].
//! - A renamed dentry keeps its TTL. If this session has no delegation for the target directory, no
//!   recall covers the dentry, and it could stay visible for seconds after another mount removes
//!   it. Such a rename invalidates all dentries; see [`Ttls::on_rename`].

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, InodeId, Name};
use dfs_proto::wire::namespace::DirectoryEntry;

use super::dentries::{Affected, Dentries};
use crate::fs::requests::Listing;

// A recall waits `RECALL_WAIT_MAX` for the kernel to finish processing a READDIRPLUS reply, so that
// wait must be at least as long as the processing time.
const _: () =
    assert!(limits::REPLY_PROCESSING_MAX.as_nanos() <= limits::RECALL_WAIT_MAX.as_nanos());

/// How long a directory's dentries stay uncached after [`Ttls::on_contention`].
const CONTENTION_PERIOD: Duration = Duration::from_secs(10);
/// How long [`Ttls::shorten`] lasts.
const SHORT_TTL_PERIOD: Duration = Duration::from_secs(60);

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
    /// Maximum dentry TTL.
    max_dentry_ttl: Duration,
    /// See [`Ttls::shorten`].
    short_until: Time,
    /// When the last dentry expires.
    last_expiry: Time,
    pub dentries: Dentries,
    /// When each directory's last reply was sent that a recall's fallback could miss. An epoch
    /// misses READDIRPLUS. Expiring a dentry misses a LOOKUP that renews it, which takes no lock.
    replied: BTreeMap<InodeId, Time>,
    can_invalidate_all_dentries: bool,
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
    pub fn new(relaxed: Duration) -> Self {
        Ttls { relaxed, max_dentry_ttl: limits::KERNEL_NAMES_TTL, ..Ttls::default() }
    }

    /// Injects a bug for tests: attribute TTLs are derived from leases that were already lost.
    pub fn inject_bug(&mut self) {
        self.lost_leases = Some(BTreeMap::new());
    }

    /// If the kernel cannot invalidate all dentries, a recall may have to wait for them to expire,
    /// so they get a shorter TTL.
    pub fn set_can_forget_all_names(&mut self, supported: bool) {
        self.can_invalidate_all_dentries = supported;
        self.max_dentry_ttl =
            if supported { limits::KERNEL_ATTRIBUTES_TTL } else { limits::KERNEL_NAMES_TTL };
    }

    /// Temporarily uses the shorter TTL on any kernel. Returns how long it takes until no dentry
    /// has more than that left.
    pub fn shorten(&mut self, now: Time) -> Duration {
        self.short_until = now + SHORT_TTL_PERIOD;
        let left = self.last_expiry.since(now).min(limits::SESSION_LEASE);
        left.saturating_sub(limits::KERNEL_NAMES_TTL + limits::REPLY_PROCESSING_MAX)
    }

    /// Temporarily disables dentry caching in a directory after a recall that cannot be handled by
    /// invalidating a single dentry. This applies only to mounts that cannot invalidate all
    /// dentries at once, where each such recall would have to wait for cached dentries to expire.
    pub fn on_contention(&mut self, now: Time, directory: InodeId) {
        let is_cached = self.dentries.expiry(directory, None).is_some_and(|until| now < until);
        let is_starting =
            self.slow_starts.get(&directory).is_some_and(|&at| now < at + self.max_dentry_ttl);
        if !self.can_invalidate_all_dentries
            && (is_cached || is_starting || self.is_contended(now, directory))
        {
            self.contended.insert(directory, now + CONTENTION_PERIOD);
            self.slow_starts_until = now + CONTENTION_PERIOD;
        }
    }

    fn is_contended(&self, now: Time, directory: InodeId) -> bool {
        self.contended.get(&directory).is_some_and(|&until| now < until)
    }

    /// Whether caching requires a lease.
    pub fn is_strict(&self) -> bool {
        self.relaxed.is_zero()
    }

    /// See [`Dentries::recall`]. The expiry ignores the `relaxed` TTL, which explicitly permits
    /// stale entries.
    pub fn recall(&mut self, now: Time, directory: InodeId, name: Option<&Name>) -> Affected {
        let latest = now + self.max_dentry_ttl + limits::REPLY_PROCESSING_MAX;
        let affected = self.dentries.recall(now, directory, name.map(Name::as_bytes));
        Affected { expiry: affected.expiry.map(|until| until.min(latest)), ..affected }
    }

    /// Whether the kernel may still be processing a reply in [`Ttls::replied`].
    pub fn has_just_replied(&self, now: Time, directory: InodeId) -> bool {
        self.replied.get(&directory).is_some_and(|&at| now < at + limits::REPLY_PROCESSING_MAX)
    }

    /// Records that a dentry is about to become `name` in the directory `to`, where it keeps its
    /// TTL. Returns `true` if a cached dentry may move into a directory on which this session
    /// has no lease. The caller must then invalidate all dentries. With a `relaxed` TTL, the result
    /// is always `false`.
    pub fn on_rename(
        &mut self,
        now: Time,
        from: InodeId,
        to: InodeId,
        name: &[u8],
        leases: &Leases,
    ) -> bool {
        // A lookup may renew the old dentry just before the rename, so assume a full TTL.
        let renewed = now + self.max_ttl(now, from) + limits::REPLY_PROCESSING_MAX;
        let Some(until) = self.dentries.expiry(from, None).filter(|&expiry| now < expiry) else {
            return false;
        };
        self.record(now, to, Some(name), false, until.max(renewed));
        from != to && (leases.names)(to).is_none() && self.is_strict()
    }

    /// After a system suspend, assumes that every dentry has its full TTL left.
    pub fn on_wake(&mut self, now: Time) {
        let until = now + self.max_dentry_ttl + limits::REPLY_PROCESSING_MAX;
        self.dentries.prolong(until);
    }

    /// Called when the kernel evicts an inode, and with it all child dentries.
    pub fn forget(&mut self, ino: InodeId) {
        self.dentries.forget(ino);
        self.replied.remove(&ino);
        self.contended.remove(&ino);
        self.slow_starts.remove(&ino);
    }

    /// The TTL for the attributes in a reply.
    pub fn attributes(&mut self, now: Time, attributes: &Attributes, leases: &Leases) -> Duration {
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
    pub fn name(
        &mut self,
        now: Time,
        directory: InodeId,
        name: Option<&Name>,
        ino: Option<InodeId>,
        leases: &Leases,
    ) -> Duration {
        let lease = name.and_then(|name| (leases.name)(directory, name, ino));
        self.dentry(now, directory, name, ino.is_none(), lease)
    }

    /// Records a LOOKUP reply that may renew a cached dentry.
    pub fn on_renewed(&mut self, now: Time, directory: InodeId) {
        if !self.can_invalidate_all_dentries {
            self.replied.insert(directory, now);
        }
    }

    fn dentry(
        &mut self,
        now: Time,
        directory: InodeId,
        name: Option<&Name>,
        is_negative: bool,
        lease: Option<Time>,
    ) -> Duration {
        if now < self.slow_starts_until && !self.dentries.has_used(directory) {
            self.slow_starts.entry(directory).or_insert(now);
        }
        let ttl = self.ttl(now, lease, self.max_ttl(now, directory));
        if !ttl.is_zero() {
            // Add a margin, because the kernel starts the TTL only when it processes the reply, and
            // rounds the TTL up to a clock tick.
            self.record(
                now,
                directory,
                name.map(Name::as_bytes),
                is_negative,
                now + ttl + limits::REPLY_PROCESSING_MAX,
            );
        }
        ttl
    }

    fn max_ttl(&self, now: Time, directory: InodeId) -> Duration {
        if self.is_contended(now, directory) {
            return Duration::ZERO;
        }
        let age = self.slow_starts.get(&directory).map_or(Duration::MAX, |&at| now.since(at));
        let max =
            if now < self.short_until { limits::KERNEL_NAMES_TTL } else { self.max_dentry_ttl };
        age.saturating_sub(limits::REPLY_PROCESSING_MAX).min(max)
    }

    fn record(
        &mut self,
        now: Time,
        directory: InodeId,
        name: Option<&[u8]>,
        is_negative: bool,
        until: Time,
    ) {
        self.last_expiry = self.last_expiry.max(until);
        match name.filter(|_| !self.can_invalidate_all_dentries) {
            Some(name) => self.dentries.add(now, directory, name, is_negative, until),
            None => self.dentries.add_unnamed(directory, until),
        }
    }

    /// The TTL for each entry of a READDIRPLUS reply. `may_cache` can forbid one.
    pub fn entries(
        &mut self,
        now: Time,
        directory: InodeId,
        listing: &Listing,
        leases: &Leases,
        mut may_cache: impl FnMut(InodeId) -> bool,
    ) -> Vec<Duration> {
        let is_short = Dentries::can_remember(listing.entries.len());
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
                let lease = (leases.name)(directory, &entry.name, Some(attributes.ino));
                self.dentry(now, directory, is_short.then_some(&entry.name), false, lease).min(ttl)
            }
        };
        let ttls: Vec<Duration> = listing.entries[listing.start..].iter().map(&mut ttl).collect();
        if self.can_invalidate_all_dentries && ttls.iter().any(|ttl| !ttl.is_zero()) {
            self.replied.insert(directory, now);
        }
        ttls
    }

    fn ttl(&self, now: Time, lease: Option<Time>, max: Duration) -> Duration {
        lease.map_or(Duration::ZERO, |until| until.since(now)).min(max).max(self.relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contention_suspends_caching_only_if_recalls_must_wait() {
        let leases = Leases { name: &|_, _, _| Some(Time::NEVER), ..Leases::NONE };
        let name = Name::new("a").unwrap();
        let [shared, other] = [InodeId(2), InodeId(3)];
        let caches = |ttls: &mut Ttls, now, directory| {
            !ttls.name(now, directory, Some(&name), None, &leases).is_zero()
        };
        for can_invalidate_all in [false, true] {
            let ttls = &mut Ttls::new(Duration::ZERO);
            ttls.set_can_forget_all_names(can_invalidate_all);
            let mut now = Time::default();
            assert!(caches(ttls, now, shared) && caches(ttls, now, other));
            for _ in 0..3 {
                ttls.on_contention(now, shared);
                now = now + CONTENTION_PERIOD / 2;
                assert_eq!(caches(ttls, now, shared), can_invalidate_all);
                assert!(caches(ttls, now, other));
            }
            assert!(caches(ttls, now + CONTENTION_PERIOD / 2, shared));
        }
    }
}
