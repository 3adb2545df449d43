//! Decides when to request write delegations on the other files in a changed file's directory.
//!
//! An application that renames or removes files from its own list does not follow listing order, so
//! its next file cannot be predicted. Each change is then a *miss*: it waits a Raft round for its
//! delegation. After a few misses, each request for a file's delegation therefore includes its
//! siblings.
//!
//! An unused delegation invalidates other sessions' cached copies of the file, so a token bucket
//! limits the waste: requesting a sibling takes one token, and a *hit* (a change to a requested
//! sibling) earns several. A recall empties the bucket if any requested sibling is still unused.

use std::collections::BTreeSet;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::price::WINDOW;

/// Number of misses in a burst of changes before siblings are requested.
const MISSES_MIN: usize = 8;
/// The size of the bucket. Each burst starts with a full one, except soon after a recall.
const TOKENS_MAX: usize = 2048;
const REFILL_AFTER_RECALL: Duration = Duration::from_secs(10);
/// One Raft round costs more than acquiring and returning this many delegations in batches.
const TOKENS_PER_HIT: usize = 8;

/// The token bucket, and the siblings requested with its tokens.
#[derive(Debug, Default)]
pub(super) struct Siblings {
    /// Requested or granted, but not changed yet.
    pub(super) unused: BTreeSet<InodeId>,
    tokens: usize,
    misses: usize,
    /// The current burst ends at this time, unless another hit or miss extends it.
    burst_until: Time,
    no_refill_until: Time,
}

impl Siblings {
    /// Records a change that has to wait for a delegation. Returns how many siblings to request.
    pub(super) fn on_miss(&mut self, now: Time) -> usize {
        if now >= self.burst_until {
            self.misses = 0;
            self.tokens = if now >= self.no_refill_until { TOKENS_MAX } else { 0 };
        }
        self.misses += 1;
        // A miss earns one token. Otherwise an empty bucket would stay empty for the whole burst:
        // no sibling would be requested, so there would be no hits.
        self.earn(now, 1);
        if self.misses >= MISSES_MIN { self.tokens } else { 0 }
    }

    pub(super) fn on_requested(&mut self, siblings: &[InodeId]) {
        self.tokens -= siblings.len();
        self.unused.extend(siblings);
    }

    /// Records a local change to the inode.
    pub(super) fn on_changed(&mut self, now: Time, ino: InodeId) {
        if self.unused.remove(&ino) {
            self.earn(now, TOKENS_PER_HIT);
        }
    }

    /// Called when another session needs an inode that this one had acquired.
    pub(super) fn on_recalled(&mut self, now: Time) {
        if !self.unused.is_empty() {
            *self = Siblings { no_refill_until: now + REFILL_AFTER_RECALL, ..Siblings::default() };
        }
    }

    fn earn(&mut self, now: Time, tokens: usize) {
        self.tokens = TOKENS_MAX.min(self.tokens + tokens);
        self.burst_until = now + WINDOW;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Time = Time(1 << 40);

    /// Returns the number of siblings requested for a burst without hits.
    fn wasted(siblings: &mut Siblings, now: Time, misses: usize) -> usize {
        let miss = |_| {
            let count = siblings.on_miss(now).min(60);
            siblings.on_requested(&vec![InodeId(5); count]);
            count
        };
        (0..misses).map(miss).sum()
    }

    #[test]
    fn waste_is_bounded() {
        let mut siblings = Siblings::default();
        assert_eq!(wasted(&mut siblings, START, MISSES_MIN - 1), 0);
        assert_eq!(wasted(&mut siblings, START, 1000), TOKENS_MAX + 999);
        siblings.on_changed(START, InodeId(5));
        assert_eq!(siblings.on_miss(START), TOKENS_PER_HIT + 1);
    }

    #[test]
    fn recall_suspends_refills_only_if_siblings_are_unused() {
        let mut siblings = Siblings::default();
        siblings.on_recalled(START);
        assert!(wasted(&mut siblings, START, 100) > TOKENS_MAX);
        siblings.on_recalled(START);
        assert_eq!(wasted(&mut siblings, START + WINDOW, 100), 100);
        assert!(wasted(&mut siblings, START + REFILL_AFTER_RECALL, 100) > TOKENS_MAX);
    }
}
