//! The [`Price`] of each file that is written or locked without its write delegation.

use std::collections::BTreeMap;

use dfs_proto::delegation_costs::{CHANGE, FILE_RECALL, LIGHT_RECALL};
use dfs_proto::time::Time;
use dfs_proto::types::{Delegation, InodeId};

use super::price::Price;

/// Maximum number of files in the table.
const FILES_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct FileAccounts(BTreeMap<InodeId, Price>);

impl FileAccounts {
    pub(super) fn price(&self, now: Time, file: InodeId) -> Price {
        self.0.get(&file).copied().unwrap_or_default().renewed(now)
    }

    /// Returns whether to request the delegation now.
    pub(super) fn on_remote_change(&mut self, now: Time, file: InodeId) -> bool {
        let price = self.renew(now, file);
        price.on_remote_change();
        price.is_earned()
    }

    pub(super) fn on_local_change(&mut self, file: InodeId) {
        self.0.entry(file).and_modify(|price| price.on_saved(CHANGE));
    }

    pub(super) fn on_refused(&mut self, now: Time, file: InodeId) {
        self.renew(now, file).on_refused();
    }

    pub(super) fn on_recalled(&mut self, now: Time, file: InodeId, keep: Delegation) {
        let cost = if keep.contains(Delegation::READ) { LIGHT_RECALL } else { FILE_RECALL };
        self.renew(now, file).settle(cost);
    }

    fn renew(&mut self, now: Time, file: InodeId) -> &mut Price {
        let price = self.price(now, file);
        if self.0.len() >= FILES_MAX && !self.0.contains_key(&file) {
            self.0.clear();
        }
        self.0.entry(file).and_modify(|old| *old = price).or_insert(price)
    }
}
