//! Stops a session from listing and acquiring directories that other sessions keep changing.
//!
//! A shared cache has hundreds of directories, and a session visits each one too rarely for a
//! backoff per directory to learn anything. The account is therefore kept for the whole session. A
//! speculative listing or a write delegation has a cost, which the lookups and changes that it
//! serves pay off. What is unpaid at the directory's next recall becomes the session's *debt*.
//!
//! A session in debt lists or acquires a directory only after many undisturbed requests there. Each
//! request that it sends instead repays one unit, so the waste stays in proportion to the demand.
//! The unit is the cost of one lookup at the leader.

use dfs_proto::types::InodeId;

use crate::lru::Lru;

/// Listing this many entries costs one unit.
const ENTRIES_PER_UNIT: usize = 2;
/// The cost of a log entry: what a local change saves, and what an acquisition costs.
const LOG_ENTRY_UNITS: usize = 8;
/// The requests in one directory, without a recall, that justify speculation despite a debt.
const UNDISTURBED_REQUESTS: usize = 32;
/// Bounds how long one application's waste can slow down the next.
const DEBT_MAX: usize = 1024;
const DIRECTORIES_MAX: usize = 1024;

/// A directory's account since its last recall.
#[derive(Debug, Default)]
struct Account {
    unpaid: usize,
    /// The requests that went to the leader while the session was in debt.
    requests: usize,
}

#[derive(Debug, Default)]
pub(crate) struct DirectoryWaste {
    debt: usize,
    accounts: Lru<InodeId, Account>,
}

impl DirectoryWaste {
    /// Whether the directory may be listed or acquired on speculation.
    pub(crate) fn allows(&self, directory: InodeId) -> bool {
        self.debt == 0
            || self.accounts.get(&directory).is_some_and(|it| it.requests >= UNDISTURBED_REQUESTS)
    }

    /// Records a page of a listing that no application has asked for.
    pub(crate) fn on_listed(&mut self, directory: InodeId, entries: usize) {
        self.account(directory).unpaid += entries / ENTRIES_PER_UNIT;
    }

    pub(crate) fn on_acquired(&mut self, directory: InodeId) {
        self.account(directory).unpaid += LOG_ENTRY_UNITS;
    }

    /// Records a lookup or a change that went to the leader.
    pub(crate) fn on_request(&mut self, directory: InodeId) {
        if self.debt > 0 {
            self.debt -= 1;
            self.account(directory).requests += 1;
        }
    }

    pub(crate) fn on_cached_lookup(&mut self, directory: InodeId) {
        self.pay(directory, 1);
    }

    pub(crate) fn on_cached_listing(&mut self, directory: InodeId) {
        self.pay(directory, usize::MAX);
    }

    pub(crate) fn on_local_change(&mut self, directory: InodeId) {
        self.pay(directory, LOG_ENTRY_UNITS);
    }

    /// Called when another session changes the directory, or needs its write delegation returned.
    pub(crate) fn on_recall(&mut self, directory: InodeId) {
        if let Some(account) = self.accounts.remove(&directory) {
            self.debt = DEBT_MAX.min(self.debt + account.unpaid);
        }
    }

    fn pay(&mut self, directory: InodeId, units: usize) {
        if let Some(account) = self.accounts.get_mut(&directory) {
            account.unpaid = account.unpaid.saturating_sub(units);
        }
    }

    fn account(&mut self, directory: InodeId) -> &mut Account {
        if self.accounts.len() >= DIRECTORIES_MAX && self.accounts.get(&directory).is_none() {
            self.accounts.pop_oldest();
        }
        self.accounts.use_or_insert(directory, Account::default)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARED: InodeId = InodeId(2);
    const QUIET: InodeId = InodeId(3);

    #[test]
    fn used_listing_leaves_no_debt() {
        let mut waste = DirectoryWaste::default();
        waste.on_listed(SHARED, 10 * ENTRIES_PER_UNIT);
        (0..10).for_each(|_| waste.on_cached_lookup(SHARED));
        waste.on_recall(SHARED);
        assert!(waste.allows(SHARED));
    }

    #[test]
    fn debt_spares_undisturbed_directories_and_is_repaid() {
        let mut waste = DirectoryWaste::default();
        waste.on_listed(SHARED, 1 << 20);
        waste.on_recall(SHARED);
        for _ in 0..UNDISTURBED_REQUESTS {
            assert!(!waste.allows(QUIET));
            waste.on_request(QUIET);
        }
        assert!(waste.allows(QUIET));
        for _ in UNDISTURBED_REQUESTS..DEBT_MAX {
            assert!(!waste.allows(SHARED));
            waste.on_request(SHARED);
            waste.on_recall(SHARED);
        }
        assert!(waste.allows(SHARED));
    }
}
