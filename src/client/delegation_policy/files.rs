//! The [`Price`] of each file that is written or locked without its write delegation.

use std::collections::BTreeMap;

use dfs_proto::internal::delegation_costs::{CHANGE, FILE_RECALL};
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::price::{Price, WINDOW};

/// Maximum number of files in the table.
const FILES_MAX: usize = 4096;

#[derive(Clone, Copy, Debug, Default)]
struct Account {
    /// It lapses after a pause of [`WINDOW`].
    price: Price,
    last_event: Time,
    /// What the current delegation has saved.
    savings: usize,
}

#[derive(Debug, Default)]
pub(super) struct FileAccounts(BTreeMap<InodeId, Account>);

impl FileAccounts {
    pub(super) fn price(&self, now: Time, file: InodeId) -> Price {
        let account = self.0.get(&file).filter(|it| now.since(it.last_event) <= WINDOW);
        account.map(|it| it.price).unwrap_or_default()
    }

    /// Returns whether to request the delegation now.
    pub(super) fn on_remote_change(&mut self, now: Time, file: InodeId) -> bool {
        let price = &mut self.renew(now, file).price;
        price.on_remote_change();
        price.is_earned()
    }

    pub(super) fn on_local_change(&mut self, file: InodeId) {
        self.0.entry(file).and_modify(|it| it.savings = it.savings.saturating_add(CHANGE));
    }

    pub(super) fn on_refused(&mut self, now: Time, file: InodeId) {
        self.renew(now, file).price.on_refused();
    }

    pub(super) fn on_recalled(&mut self, now: Time, file: InodeId) {
        let account = self.renew(now, file);
        account.price.settle(std::mem::take(&mut account.savings), FILE_RECALL);
    }

    pub(super) fn forget(&mut self, file: InodeId) {
        self.0.remove(&file);
    }

    fn renew(&mut self, now: Time, file: InodeId) -> &mut Account {
        let price = self.price(now, file);
        if self.0.len() >= FILES_MAX && !self.0.contains_key(&file) {
            self.0.clear();
        }

        let account = self.0.entry(file).or_default();
        (account.price, account.last_event) = (price, now);
        account
    }
}
