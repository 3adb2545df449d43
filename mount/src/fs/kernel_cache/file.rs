//! What the kernel has cached of one regular file, and whether that is out of date.
//!
//! The mount observes the file's data version in every reply. A new version makes all cached pages
//! stale, unless a lease shows that this mount made the change. The file is then *due* for a
//! refresh; see [`super::refresh`].
//!
//! Request tokens increase, so they serve as a logical clock.
//!
//! A file that grows loses all its pages. With `EXPLICIT_INVAL_DATA` they would stay, but `read`
//! would use them after the lease has expired. With `AUTO_INVAL_DATA`, only a `SETATTR` reply
//! changes the mtime without dropping them; that needs a writable mount and the inode lock, which
//! waiting writes and `lseek` hold. Rereading 64 MiB thus takes 257 requests and about 55 ms
//! instead of 15 ms, or 140 ms if the chunks have left the cache. Reading only the new part takes
//! one read and two `GETATTR`s at any size.

use dfs_proto::posix::pages::blocks_of;
use dfs_proto::time::Time;
use dfs_proto::types::Attributes;

use super::span::Span;
use crate::fs::requests::Token;

/// How far observed attributes can be trusted to be the latest.
#[derive(Clone, Copy, Debug)]
pub(super) enum Source {
    /// They are current, and no other mount can change the file before this time without a recall.
    Leased(Time),
    /// They were current at some time during this request.
    Request(Token),
}

#[derive(Debug, Default)]
pub(super) struct File {
    /// The latest data version and size, and when they were first seen.
    version: u64,
    size: u64,
    observed: Token,
    /// Until when all changes are this mount's own.
    leased_until: Time,
    /// The pages that the kernel may have, including those that requests are filling.
    pages: Span,
    /// How many pages were filled since there were none.
    fills: u32,
    /// Those of `pages` that may be out of date.
    stale: Span,
    /// The last request that added pages.
    filled: Token,
    /// The size that the kernel probably has. It does not say which replies it ignored, so this is
    /// relied on only if `is_resized` is not set.
    kernel_size: u64,
    /// Whether this process has given the kernel a size.
    has_set_size: bool,
    is_resized: bool,
    /// Whether the kernel's size may be too large.
    is_oversized: bool,
    /// Requests up to this one are certainly superseded.
    superseded: Token,
    /// A thread that may have yet to apply a reply that cannot be superseded, and that sets the
    /// size. It holds the inode lock until then. It is 0 if it is unknown, or one of several.
    resizing_thread: Option<u32>,
    /// Whether such a reply has become outdated, and can undo a refresh.
    may_revert: bool,
    /// The largest size that it can restore after a truncation, or 0.
    may_regrow_to: u64,
    /// Whether such a reply, unlike that to a write, can also lower the size.
    may_shrink: bool,
    /// Set until the next attributes arrive if an earlier process gave the kernel its size, or a
    /// visit was refused.
    must_check_size: bool,
    /// Whether a visit has been failed because the file's writer is silent.
    pub is_visit_refused: bool,
    pub is_under_quota: bool,
    pub is_sparse: bool,
}

impl File {
    /// A file that is new to the kernel, which will take its size from these attributes.
    pub(crate) fn new(attributes: &Attributes, clock: Token) -> Self {
        let Attributes { data_version: version, size, .. } = *attributes;
        let (kernel_size, has_set_size) = (size, true);
        File { version, size, kernel_size, has_set_size, observed: clock, ..File::default() }
    }

    /// A file of which the kernel may have any pages and any size.
    pub(crate) fn inherited() -> Self {
        File { pages: Span::ALL, stale: Span::ALL, must_check_size: true, ..File::default() }
    }

    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    pub(crate) fn kernel_size(&self) -> u64 {
        self.kernel_size
    }

    /// The kernel's size, with what is known about the replies that it has ignored: it follows this
    /// mount's own changes.
    pub(crate) fn known_kernel_size(&self, now: Time, is_refreshing: bool) -> Option<u64> {
        let is_current = self.is_leased(now) && !self.is_resized && !is_refreshing;
        self.has_set_size.then_some(self.kernel_size.max(if is_current { self.size } else { 0 }))
    }

    pub(crate) fn stale(&self) -> Span {
        self.stale
    }

    pub(crate) fn pages(&self) -> Span {
        self.pages
    }

    /// An upper bound on the number of cached pages.
    pub(crate) fn page_count(&self) -> u64 {
        self.pages.length().min(self.fills.into())
    }

    pub(crate) fn last_fill(&self) -> Token {
        self.filled
    }

    pub(crate) fn is_leased(&self, now: Time) -> bool {
        now < self.leased_until
    }

    /// Whether a lease has ended without a recall.
    pub(crate) fn has_expired_lease(&self, now: Time) -> bool {
        self.leased_until != Time::default() && !self.is_leased(now)
    }

    pub(crate) fn has_stale_pages(&self) -> bool {
        !self.stale.is_empty()
    }

    pub(crate) fn is_due(&self) -> bool {
        self.has_stale_pages() || self.has_other_size()
    }

    pub(crate) fn has_other_size(&self) -> bool {
        self.is_resized || self.is_oversized || self.size > self.kernel_size
    }

    /// Whether the kernel's size may be too small. It is not if a refresh has raised it, and only
    /// the visit to lower it was refused.
    pub(crate) fn must_extend(&self) -> bool {
        let is_unknown = self.is_oversized && !self.has_set_size;
        self.is_resized || is_unknown || self.size > self.kernel_size
    }

    pub(crate) fn observe(
        &mut self,
        now: Time,
        clock: Token,
        attributes: &Attributes,
        source: Source,
    ) {
        let Attributes { data_version: version, size, .. } = *attributes;
        self.is_under_quota = attributes.quota().is_some();
        self.is_sparse = attributes.blocks < blocks_of(size);
        // Replies can overtake each other. The version alone cannot tell, because it goes back when
        // buffered changes are lost.
        if matches!(source, Source::Request(token) if token <= self.observed)
            && version < self.version
        {
            return;
        }
        self.is_oversized |= std::mem::take(&mut self.must_check_size);
        if (version, size) != (self.version, self.size) {
            if !self.is_leased(now) {
                self.mark_stale(Span::ALL);
                if size != self.size || size != self.kernel_size {
                    self.on_foreign_size(size);
                }
            }
            (self.version, self.size, self.observed) = (version, size, clock);
        }
        if let Source::Leased(until) = source {
            self.leased_until = until;
        }
    }

    fn on_foreign_size(&mut self, size: u64) {
        self.is_resized = true;
        self.may_revert |= self.resizing_thread.is_some();

        let old_size = self.size.max(self.kernel_size);
        if size < old_size {
            self.is_oversized = true;
            if self.resizing_thread.is_some() {
                self.may_regrow_to = self.may_regrow_to.max(old_size);
            }
        }
    }

    /// Extends an unbroken lease.
    pub(crate) fn renew(&mut self, now: Time, lease: Option<Time>) {
        if let Some(until) = lease.filter(|_| self.is_leased(now)) {
            self.leased_until = until;
        }
    }

    /// Called when the file may change without the mount's knowledge.
    pub(crate) fn on_lease_lost(&mut self) {
        self.leased_until = Time::default();
        self.mark_stale(Span::ALL);
    }

    /// Ends the lease but keeps the pages, which become stale if another version is observed.
    /// Returns whether they are known to have the current `version`.
    pub(crate) fn end_lease_at(&mut self, version: u64) -> bool {
        self.leased_until = Time::default();
        self.version == version && !self.is_due()
    }

    pub(crate) fn mark_stale(&mut self, span: Span) {
        self.stale.add(span.intersection(self.pages));
    }

    pub(crate) fn mark_resized(&mut self) {
        self.is_resized = true;
    }

    /// Makes the next refresh raise the kernel's size, and then lower it.
    pub(crate) fn doubt_size(&mut self) {
        (self.is_resized, self.is_oversized) = (true, true);
    }

    pub(crate) fn on_fill(&mut self, token: Token, span: Span) {
        let earlier = if self.pages.is_empty() { 0 } else { self.fills };
        self.fills = earlier.saturating_add(span.length().try_into().unwrap_or(u32::MAX));
        self.pages.add(span);
        self.filled = token;
    }

    /// Called for a request that `thread` can send only after it has applied its previous reply.
    pub(crate) fn on_thread_seen(&mut self, thread: u32) {
        // All threads outside the mount's PID namespace have ID 0.
        self.resizing_thread.take_if(|other| *other == thread && thread != 0);
    }

    /// Called when a reply with `size` is ready, which the kernel applies unless it is superseded.
    pub(crate) fn on_size_found(&mut self, token: Token, size: u64) {
        self.is_resized |= size != self.size && token > self.superseded;
    }

    /// Called when that reply is sent.
    pub(crate) fn on_size_sent(&mut self, token: Token, size: u64) {
        if token > self.superseded {
            self.kernel_size = size;
        }
    }

    /// Returns the size for a reply that the kernel always applies. It can become outdated while
    /// the reply is held.
    pub(crate) fn size_to_set(&mut self, thread: u32) -> u64 {
        self.resizing_thread = Some(thread);
        self.size
    }

    /// Called when `thread` is sent a reply whose size the kernel always applies.
    pub(crate) fn on_size_set(&mut self, thread: u32, size: u64, truncates: bool) {
        (self.kernel_size, self.has_set_size) = (size, true);
        // A truncation holds the inode lock, so all earlier replies have been applied.
        if truncates {
            (self.is_oversized, self.may_regrow_to) = (false, 0);
        }
        self.may_shrink = true;
        self.resizing_thread = Some(thread);
        if size != self.size {
            self.on_foreign_size(self.size);
        }
    }

    /// Called when `thread` is sent a reply that raises the kernel's size to at least `end`.
    pub(crate) fn on_size_raised(&mut self, thread: u32, end: u64) {
        self.kernel_size = self.kernel_size.max(end);
        self.resizing_thread = Some(thread);
    }

    /// Like [`File::on_size_raised`]. Direct writes may share the inode lock, so this one does not
    /// prove that an earlier one has returned.
    pub(crate) fn on_direct_write(&mut self, thread: u32, end: u64) {
        let is_alone = self.resizing_thread.is_none_or(|other| other == thread);
        self.on_size_raised(if is_alone { thread } else { 0 }, end);
    }

    /// Records a short read, which the kernel takes as the end of the file.
    pub(crate) fn on_short_read(&mut self, clock: Token, token: Token, end: u64) {
        self.on_size_sent(token, end.min(self.kernel_size));
        if token > self.observed && end < self.size {
            self.infer_size(clock, end);
        }
    }

    /// Records a new size that a reply without attributes has revealed.
    pub(crate) fn infer_size(&mut self, clock: Token, size: u64) {
        self.on_foreign_size(size);
        self.mark_stale(Span::ALL);
        (self.version, self.size, self.observed) = (self.version + 1, size, clock);
    }

    pub(crate) fn is_oversized(&self) -> bool {
        self.is_oversized
    }

    /// Whether a visit should lower the kernel's size. An inherited file needs an extension first,
    /// or [`File::lower`] would take its unknown size for zero.
    pub(crate) fn must_lower(&self) -> bool {
        self.is_oversized && (self.has_set_size || self.size == 0)
    }

    /// Returns the size for the reply to a visit. Growth is left to the next refresh, which drops
    /// the last page first.
    pub(crate) fn lower(&mut self) -> u64 {
        self.is_oversized = false;
        self.kernel_size = self.size.min(self.kernel_size);
        self.kernel_size
    }

    /// Records that the kernel has had at least this size.
    pub(crate) fn on_size_reached(&mut self, size: u64) {
        (self.kernel_size, self.has_set_size) = (self.kernel_size.max(size), true);
        self.is_oversized |= size > self.size;
    }

    /// Leaves it to the next reply or short read to lower the size, unless a later visit can.
    pub(crate) fn on_visit_failed(&mut self) {
        self.must_check_size |= std::mem::take(&mut self.is_visit_refused);
        self.is_oversized = false;
    }

    /// Like [`File::take_may_revert`], if the outdated reply can hide data from a read.
    pub(crate) fn take_may_shrink(&mut self) -> bool {
        self.may_shrink && self.take_may_revert()
    }

    /// If this returns `true`, the caller must wait for the inode lock.
    pub(crate) fn take_may_revert(&mut self) -> bool {
        self.may_shrink &= !self.may_revert;
        std::mem::take(&mut self.may_revert)
    }

    /// Called once outdated replies have been applied.
    pub(crate) fn on_reverted(&mut self) {
        self.is_resized = true;
        self.is_oversized |= std::mem::take(&mut self.may_regrow_to) > self.size;
    }

    /// Completes an invalidation that was sent at `sent`.
    pub(crate) fn on_invalidated(&mut self, sent: Token, dropped: Span) {
        self.superseded = self.superseded.max(sent);
        // An invalidation waits for the pages that earlier requests have locked.
        if self.filled <= sent {
            self.pages = self.pages.without(dropped);
            self.stale = self.stale.intersection(self.pages);
        }
    }

    /// Starts a refresh, and returns the pages to drop. Later changes make the file due again.
    pub(crate) fn take_stale(&mut self) -> Span {
        if self.has_other_size() {
            // The old last page is padded with zeros, which the new size would expose as data.
            self.mark_stale(Span::from_byte(self.size.min(self.kernel_size)));
        }
        self.is_resized = false;
        std::mem::take(&mut self.stale)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::translate::test_attributes;

    /// Lowering the size takes the root directory's lock, for which a `link` may be waiting.
    #[test]
    fn a_truncation_leaves_no_size_to_lower() {
        let mut file = File::new(&Attributes { size: 100, ..test_attributes() }, Token(1));
        file.on_size_raised(1, 100);
        file.infer_size(Token(2), 10);

        file.on_size_set(2, 10, true);
        file.on_reverted();

        assert!(!file.must_lower());
    }

    #[test]
    fn a_parallel_write_may_still_undo_a_truncation() {
        for (writers, may_revert) in [([2, 2], false), ([1, 2], true)] {
            let mut file = File::new(&Attributes { size: 100, ..test_attributes() }, Token(1));
            writers.into_iter().for_each(|thread| file.on_direct_write(thread, 100));
            file.on_thread_seen(2);

            file.infer_size(Token(2), 10);
            assert_eq!(file.take_may_revert(), may_revert, "{writers:?}");
        }
    }
}
