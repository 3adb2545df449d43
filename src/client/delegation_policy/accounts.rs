//! The account of what each directory's delegations cost and save, in the units of
//! [`delegation_costs`]. It decides when the session acquires a directory, or lists it on
//! speculation.
//!
//! A write delegation is requested once the changes through the leader have cost as much as its
//! *price*. If it is recalled after its local changes have paid for that, the next create requests
//! it again. If it is lost sooner or refused, the price doubles. Nothing depends on the network's
//! speed.
//!
//! A shared cache has hundreds of directories, and a session visits each one too rarely to learn
//! its price. What is unpaid of a listing or an acquisition at the directory's next recall
//! therefore becomes the whole session's *debt*. A session in debt lists or acquires a directory
//! only after many undisturbed requests there. Each request that it sends instead repays one unit,
//! so the waste stays in proportion to the demand.

use dfs_proto::internal::delegation_costs::{self, CHANGE, WRITE_RECALL, WRITE_TRANSFER};
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::speculation::WINDOW;
use crate::lru::Lru;

/// Even an undisturbed write delegation must be requested and returned.
const PRICE_MIN: usize = 2 * WRITE_TRANSFER;
/// These bound how long past contention can slow down the session.
const PRICE_MAX: usize = 128 * CHANGE;
const DEBT_MAX: usize = 128 * CHANGE;
/// The requests in one directory, without a recall, that justify speculation despite a debt.
const UNDISTURBED_REQUESTS: usize = 32;
const DIRECTORIES_MAX: usize = 1024;

/// The case for requesting a write delegation. It lapses after a pause of [`WINDOW`].
#[derive(Clone, Copy, Debug, Default)]
struct Demand {
    /// The cost of the changes through the leader since the last request.
    spent: usize,
    /// 0 unless the last request was in vain.
    price: usize,
    /// The delegation was recalled after it had paid off, and no change has followed yet.
    has_paid_off: bool,
    expires: Time,
}

#[derive(Debug, Default)]
struct Account {
    /// The part of the listings and acquisitions since the last recall that has not been saved yet.
    unpaid: usize,
    /// What the current write delegation has saved beyond that.
    savings: usize,
    /// The requests since the last recall that went to the leader while the session was in debt.
    requests: usize,
    demand: Demand,
    /// Whether another session has ever recalled the write delegation.
    is_shared: bool,
}

#[derive(Debug, Default)]
pub(crate) struct DirectoryAccounts {
    debt: usize,
    accounts: Lru<InodeId, Account>,
}

/// Decisions.
impl DirectoryAccounts {
    /// Whether the debt permits listing or acquiring the directory.
    pub(crate) fn may_speculate(&self, directory: InodeId) -> bool {
        self.debt == 0
            || self.accounts.get(&directory).is_some_and(|it| it.requests >= UNDISTURBED_REQUESTS)
    }

    /// Whether the price of an earlier, vain request has been paid.
    pub(crate) fn may_request(&self, now: Time, directory: InodeId) -> bool {
        let demand = self.demand(now, directory);
        demand.spent >= demand.price
    }

    /// Whether the changes in this directory alone justify a request.
    pub(crate) fn is_worth_requesting(&self, now: Time, directory: InodeId) -> bool {
        let demand = self.demand(now, directory);
        demand.spent >= demand.price.max(PRICE_MIN)
    }

    /// Whether the next create should wait to regain the write delegation.
    pub(crate) fn has_paid_off(&self, now: Time, directory: InodeId) -> bool {
        self.demand(now, directory).has_paid_off
    }

    pub(crate) fn is_shared(&self, directory: InodeId) -> bool {
        self.accounts.get(&directory).is_some_and(|account| account.is_shared)
    }

    fn demand(&self, now: Time, directory: InodeId) -> Demand {
        let demand = self.accounts.get(&directory).map(|account| account.demand);
        demand.filter(|demand| now <= demand.expires).unwrap_or_default()
    }
}

/// Costs and savings.
impl DirectoryAccounts {
    /// Records a page of a listing that no application has asked for.
    pub(crate) fn on_prefetched(&mut self, directory: InodeId, entries: usize) {
        self.account(directory).unpaid += delegation_costs::prefetch(entries);
    }

    /// Records entries that a new write delegation needs.
    pub(crate) fn on_listed(&mut self, directory: InodeId, entries: usize) {
        self.account(directory).unpaid += delegation_costs::listing(entries);
    }

    pub(crate) fn on_remote_lookup(&mut self, directory: InodeId) {
        if self.debt > 0 {
            self.debt -= 1;
            self.account(directory).requests += 1;
        }
    }

    pub(crate) fn on_remote_change(&mut self, now: Time, directory: InodeId) {
        self.on_remote_lookup(directory);

        let demand = self.renew_demand(now, directory);
        demand.spent += CHANGE;
        demand.has_paid_off = false;
    }

    pub(crate) fn on_cached_lookup(&mut self, directory: InodeId) {
        if let Some(account) = self.accounts.get_mut(&directory) {
            account.unpaid = account.unpaid.saturating_sub(1);
        }
    }

    pub(crate) fn on_cached_listing(&mut self, directory: InodeId) {
        if let Some(account) = self.accounts.get_mut(&directory) {
            account.unpaid = 0;
        }
    }

    pub(crate) fn on_local_change(&mut self, directory: InodeId) {
        let account = self.account(directory);
        let repaid = account.unpaid.min(CHANGE);
        account.unpaid -= repaid;
        account.savings += CHANGE - repaid;
    }

    /// Called when another session changes the directory, or needs its write delegation returned.
    pub(crate) fn on_recall(&mut self, directory: InodeId) {
        if let Some(account) = self.accounts.get_mut(&directory) {
            self.debt = DEBT_MAX.min(self.debt + std::mem::take(&mut account.unpaid));
            account.requests = 0;
        }
    }

    fn account(&mut self, directory: InodeId) -> &mut Account {
        if self.accounts.get(&directory).is_none() {
            if self.accounts.len() >= DIRECTORIES_MAX {
                self.accounts.pop_oldest();
            }
            return self.accounts.use_or_insert(directory, Account::default);
        }
        self.accounts.use_mut(&directory).expect("the account exists")
    }

    fn renew_demand(&mut self, now: Time, directory: InodeId) -> &mut Demand {
        let demand = Demand { expires: now + WINDOW, ..self.demand(now, directory) };
        let account = self.account(directory);
        account.demand = demand;
        &mut account.demand
    }
}

/// The life of a write delegation.
impl DirectoryAccounts {
    pub(crate) fn on_requested(&mut self, now: Time, directory: InodeId) {
        let demand = self.renew_demand(now, directory);
        (demand.spent, demand.has_paid_off) = (0, false);
    }

    pub(crate) fn on_granted(&mut self, directory: InodeId) {
        let account = self.account(directory);
        account.unpaid += WRITE_TRANSFER;
        account.savings = 0;
    }

    pub(crate) fn on_refused(&mut self, now: Time, directory: InodeId) {
        self.raise_price(now, directory, PRICE_MIN);
    }

    pub(crate) fn on_listing_failed(&mut self, now: Time, directory: InodeId) {
        self.raise_price(now, directory, PRICE_MAX);
    }

    pub(crate) fn on_write_recalled(&mut self, now: Time, directory: InodeId) {
        self.account(directory).is_shared = true;
        let has_paid_off = self.settle(now, directory, WRITE_RECALL);
        self.renew_demand(now, directory).has_paid_off = has_paid_off;
    }

    /// Called when the session returns the delegation, so that the leader can make one of its
    /// changes.
    pub(crate) fn on_write_returned(&mut self, now: Time, directory: InodeId) {
        self.settle(now, directory, WRITE_TRANSFER);
    }

    /// Returns whether the delegation has saved its `cost`.
    fn settle(&mut self, now: Time, directory: InodeId, cost: usize) -> bool {
        let savings = std::mem::take(&mut self.account(directory).savings);
        tracing::debug!(%directory, savings, cost, "a directory's write delegation ends");

        if savings < cost {
            self.raise_price(now, directory, cost - savings);
            return false;
        }
        *self.renew_demand(now, directory) = Demand { expires: now + WINDOW, ..Demand::default() };
        true
    }

    fn raise_price(&mut self, now: Time, directory: InodeId, loss: usize) {
        let demand = self.renew_demand(now, directory);
        demand.price = (2 * demand.price).clamp(loss, PRICE_MAX);
        (demand.spent, demand.has_paid_off) = (0, false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARED: InodeId = InodeId(2);
    const QUIET: InodeId = InodeId(3);
    const NOW: Time = Time(1 << 40);

    /// Changes the directory through the leader until a request is due, and makes that request.
    fn changes_until_request(accounts: &mut DirectoryAccounts) -> usize {
        let mut changes = 0;
        while !accounts.is_worth_requesting(NOW, SHARED) {
            accounts.on_remote_change(NOW, SHARED);
            changes += 1;
        }
        accounts.on_requested(NOW, SHARED);
        changes
    }

    fn hold_until_recalled(accounts: &mut DirectoryAccounts, changes: usize) {
        accounts.on_granted(SHARED);
        (0..changes).for_each(|_| accounts.on_local_change(SHARED));
        accounts.on_recall(SHARED);
        accounts.on_write_recalled(NOW, SHARED);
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
            assert!(!accounts.may_request(NOW, SHARED));
        }
        assert!(accounts.may_request(NOW + 2 * WINDOW, SHARED), "a later job starts afresh");

        hold_until_recalled(&mut accounts, 100);
        assert!(accounts.may_request(NOW, SHARED));
    }

    #[test]
    fn used_listing_leaves_no_debt() {
        let mut accounts = DirectoryAccounts::default();
        accounts.on_prefetched(SHARED, 20);
        (0..delegation_costs::prefetch(20)).for_each(|_| accounts.on_cached_lookup(SHARED));
        accounts.on_recall(SHARED);
        assert!(accounts.may_speculate(SHARED));
    }

    #[test]
    fn debt_spares_undisturbed_directories_and_is_repaid() {
        let mut accounts = DirectoryAccounts::default();
        accounts.on_prefetched(SHARED, 1 << 20);
        accounts.on_recall(SHARED);
        for _ in 0..UNDISTURBED_REQUESTS {
            assert!(!accounts.may_speculate(QUIET));
            accounts.on_remote_lookup(QUIET);
        }
        assert!(accounts.may_speculate(QUIET));

        for _ in UNDISTURBED_REQUESTS..DEBT_MAX {
            assert!(!accounts.may_speculate(SHARED));
            accounts.on_remote_lookup(SHARED);
            accounts.on_recall(SHARED);
        }
        assert!(accounts.may_speculate(SHARED));
    }
}
