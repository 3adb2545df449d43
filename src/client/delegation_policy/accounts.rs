//! The account of what each directory's delegations cost and save, in the units of
//! [`delegation_costs`]. It decides when the session acquires a directory, or lists it on
//! speculation.
//!
//! A write delegation has a [`Price`]. If it is recalled after its local changes have paid for
//! that, the next create requests it again.
//!
//! A shared cache has hundreds of directories, and a session visits each one too rarely to learn
//! its price. What is unpaid of a listing or an acquisition at the directory's next recall
//! therefore becomes the whole session's *debt*. A session in debt lists or acquires a directory
//! only after many undisturbed requests there. Each request that it sends instead repays one unit,
//! so the waste stays in proportion to the demand.

use dfs_proto::delegation_costs::{self, CHANGE, WRITE_RECALL, WRITE_TRANSFER};
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::price::{Price, WINDOW};
use crate::lru::Lru;

/// This bounds how long past contention can slow down the session.
const DEBT_MAX: usize = 128 * CHANGE;
/// The requests in one directory, without a recall, that justify speculation despite a debt.
const UNDISTURBED_REQUESTS: usize = 32;
const DIRECTORIES_MAX: usize = 1024;

/// What a directory has cost or saved.
#[derive(Clone, Copy, Debug)]
pub(crate) enum DirectoryEvent {
    CachedLookup,
    RemoteLookup,
    CachedListing,
    /// This many entries were listed that no application has asked for.
    Prefetched(usize),
    LocalChange,
    RemoteChange,
    /// Another session changes the directory, or needs its write delegation returned.
    Disturbed,
    /// The rest concern its write delegation.
    Requested,
    Granted,
    Refused,
    /// This many entries were listed for it.
    Listed(usize),
    ListingFailed,
    Recalled,
    /// The session has returned it, so that the leader can make one of its changes.
    Returned,
}

#[derive(Debug, Default)]
struct Account {
    /// The part of the listings and acquisitions since the last recall that has not been saved yet.
    unpaid: usize,
    /// The requests since the last recall that went to the leader while the session was in debt.
    requests: usize,
    /// The write delegation's savings count only beyond `unpaid`.
    price: Price,
    /// When the write delegation was recalled, if it had paid off and no change has followed.
    paid_off_at: Option<Time>,
    /// Whether another session has ever recalled the write delegation.
    is_shared: bool,
}

#[derive(Debug, Default)]
pub(super) struct DirectoryAccounts {
    debt: usize,
    accounts: Lru<InodeId, Account>,
}

/// Decisions.
impl DirectoryAccounts {
    /// Whether the debt permits listing or acquiring the directory.
    pub(super) fn may_speculate(&self, directory: InodeId) -> bool {
        self.debt == 0
            || self.accounts.get(&directory).is_some_and(|it| it.requests >= UNDISTURBED_REQUESTS)
    }

    pub(super) fn price(&self, now: Time, directory: InodeId) -> Price {
        self.accounts.get(&directory).map(|it| it.price.renewed(now)).unwrap_or_default()
    }

    /// Whether the next create should wait to regain the write delegation.
    pub(super) fn has_paid_off(&self, now: Time, directory: InodeId) -> bool {
        let recalled = self.accounts.get(&directory).and_then(|account| account.paid_off_at);
        recalled.is_some_and(|at| now.since(at) <= WINDOW)
    }

    pub(super) fn is_shared(&self, directory: InodeId) -> bool {
        self.accounts.get(&directory).is_some_and(|account| account.is_shared)
    }
}

/// Costs and savings.
impl DirectoryAccounts {
    pub(super) fn record(&mut self, now: Time, directory: InodeId, event: DirectoryEvent) {
        match event {
            DirectoryEvent::CachedLookup => self.repay(directory, 1),
            DirectoryEvent::CachedListing => self.repay(directory, usize::MAX),
            DirectoryEvent::RemoteLookup => self.on_remote_request(directory),
            DirectoryEvent::Prefetched(entries) => {
                self.account(directory).unpaid += delegation_costs::prefetch(entries)
            }
            DirectoryEvent::Listed(entries) => {
                self.account(directory).unpaid += delegation_costs::listing(entries)
            }
            DirectoryEvent::LocalChange => {
                let account = self.account(directory);
                let repaid = account.unpaid.min(CHANGE);
                account.unpaid -= repaid;
                account.price.on_saved(CHANGE - repaid);
            }
            DirectoryEvent::RemoteChange => {
                self.on_remote_request(directory);
                self.renew(now, directory).on_remote_change();
            }
            DirectoryEvent::Disturbed => {
                if let Some(account) = self.accounts.get_mut(&directory) {
                    self.debt = DEBT_MAX.min(self.debt + std::mem::take(&mut account.unpaid));
                    account.requests = 0;
                }
            }
            DirectoryEvent::Requested => self.renew(now, directory).restart(),
            DirectoryEvent::Granted => self.account(directory).unpaid += WRITE_TRANSFER,
            DirectoryEvent::Refused => self.renew(now, directory).on_refused(),
            DirectoryEvent::ListingFailed => _ = self.renew(now, directory).settle(usize::MAX),
            DirectoryEvent::Recalled => {
                let has_paid_off = self.renew(now, directory).settle(WRITE_RECALL);
                let account = self.account(directory);
                (account.is_shared, account.paid_off_at) = (true, has_paid_off.then_some(now));
            }
            DirectoryEvent::Returned => _ = self.renew(now, directory).settle(WRITE_TRANSFER),
        }
    }

    fn repay(&mut self, directory: InodeId, saved: usize) {
        if let Some(account) = self.accounts.get_mut(&directory) {
            account.unpaid = account.unpaid.saturating_sub(saved);
        }
    }

    fn on_remote_request(&mut self, directory: InodeId) {
        if self.debt > 0 {
            self.debt -= 1;
            self.account(directory).requests += 1;
        }
    }

    fn account(&mut self, directory: InodeId) -> &mut Account {
        if self.accounts.get(&directory).is_none() && self.accounts.len() >= DIRECTORIES_MAX {
            self.accounts.pop_oldest();
        }
        self.accounts.use_or_insert(directory, Account::default)
    }

    fn renew(&mut self, now: Time, directory: InodeId) -> &mut Price {
        let account = self.account(directory);
        (account.price, account.paid_off_at) = (account.price.renewed(now), None);
        &mut account.price
    }
}

#[cfg(test)]
mod tests {
    use super::DirectoryEvent::*;
    use super::*;

    const SHARED: InodeId = InodeId(2);
    const QUIET: InodeId = InodeId(3);
    const NOW: Time = Time(1 << 40);

    /// Changes the directory through the leader until a request is due, and makes that request.
    fn changes_until_request(accounts: &mut DirectoryAccounts) -> usize {
        let mut changes = 0;
        while !accounts.price(NOW, SHARED).is_earned() {
            accounts.record(NOW, SHARED, RemoteChange);
            changes += 1;
        }
        accounts.record(NOW, SHARED, Requested);
        changes
    }

    fn hold_until_recalled(accounts: &mut DirectoryAccounts, changes: usize) {
        accounts.record(NOW, SHARED, Granted);
        (0..changes).for_each(|_| accounts.record(NOW, SHARED, LocalChange));
        accounts.record(NOW, SHARED, Disturbed);
        accounts.record(NOW, SHARED, Recalled);
    }

    #[test]
    fn eight_changes_pay_for_a_recall() {
        for (changes, has_paid_off) in [(7, false), (8, true)] {
            let mut accounts = DirectoryAccounts::default();
            assert_eq!(changes_until_request(&mut accounts), 2);
            hold_until_recalled(&mut accounts, changes);
            assert_eq!(accounts.has_paid_off(NOW, SHARED), has_paid_off);
        }
    }

    #[test]
    fn price_doubles_until_a_delegation_pays_off() {
        let mut accounts = DirectoryAccounts::default();
        for changes in [2, 7, 14, 28, 56, 112, 128, 128] {
            assert_eq!(changes_until_request(&mut accounts), changes);
            hold_until_recalled(&mut accounts, 0);
            assert!(!accounts.price(NOW, SHARED).is_paid());
        }
        assert!(accounts.price(NOW + 2 * WINDOW, SHARED).is_paid(), "a later job starts afresh");

        hold_until_recalled(&mut accounts, 100);
        assert!(accounts.price(NOW, SHARED).is_paid());
    }

    #[test]
    fn used_listing_leaves_no_debt() {
        let mut accounts = DirectoryAccounts::default();
        accounts.record(NOW, SHARED, Prefetched(20));
        (0..delegation_costs::prefetch(20))
            .for_each(|_| accounts.record(NOW, SHARED, CachedLookup));
        accounts.record(NOW, SHARED, Disturbed);
        assert!(accounts.may_speculate(SHARED));
    }

    #[test]
    fn debt_spares_undisturbed_directories_and_is_repaid() {
        let mut accounts = DirectoryAccounts::default();
        accounts.record(NOW, SHARED, Prefetched(1 << 20));
        accounts.record(NOW, SHARED, Disturbed);
        for _ in 0..UNDISTURBED_REQUESTS {
            assert!(!accounts.may_speculate(QUIET));
            accounts.record(NOW, QUIET, RemoteLookup);
        }
        assert!(accounts.may_speculate(QUIET));

        for _ in UNDISTURBED_REQUESTS..DEBT_MAX {
            assert!(!accounts.may_speculate(SHARED));
            accounts.record(NOW, SHARED, RemoteLookup);
            accounts.record(NOW, SHARED, Disturbed);
        }
        assert!(accounts.may_speculate(SHARED));
    }
}
