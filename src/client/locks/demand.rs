//! Decides when a file's shared locks are worth a lock delegation, by its [`Price`].

use dfs_proto::delegation_costs::{CHANGE, FILE_RECALL, LIGHT_RECALL};
use dfs_proto::time::Time;

use crate::delegation_policy::price::Price;

/// The recent use of one kind of shared locks on a file.
#[derive(Debug, Default)]
pub(super) struct Demand {
    is_active: bool,
    price: Price,
    last_used: Time,
}

impl Demand {
    /// Whether the delegation is requested or held, and is not being returned.
    pub(super) fn is_active(&self) -> bool {
        self.is_active
    }

    pub(super) fn is_unused_since(&self, time: Time) -> bool {
        self.is_active && self.last_used <= time
    }

    /// Counts an unlock through the cluster. Returns whether to request the delegation now.
    pub(super) fn earns_delegation(&mut self, now: Time) -> bool {
        (self.last_used, self.price) = (now, self.price.renewed(now));
        self.price.on_remote_change();
        self.is_active = self.price.is_earned();
        self.is_active
    }

    pub(super) fn on_granted_locally(&mut self, now: Time) {
        self.last_used = now;
        self.price.on_saved(if self.is_active { CHANGE } else { 0 });
    }

    /// Stops using the delegation. Returns whether it was active.
    pub(super) fn deactivate(&mut self) -> bool {
        if self.is_active {
            // Most unused delegations were refused, because a writer still had its lock.
            self.price.settle(if self.price.has_saved() { FILE_RECALL } else { LIGHT_RECALL });
        }
        self.price.restart();
        std::mem::take(&mut self.is_active)
    }

    /// Stops using an idle delegation. Nobody has had to recall it, so its price stays.
    pub(super) fn expire(&mut self) {
        self.is_active = false;
        self.price.restart();
    }
}
