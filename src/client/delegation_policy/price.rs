//! The one rule for when a delegation is worth requesting, on a directory, a file or its locks. It
//! is in the units of [`dfs_proto::delegation_costs`], so nothing depends on the
//! network's speed.
//!
//! A delegation is requested once the changes through the leader have cost as much as its *price*.
//! If it is refused, or ends before it has saved what its end costs, the price doubles.

use std::time::Duration;

use dfs_proto::delegation_costs::{CHANGE, WRITE_TRANSFER};
use dfs_proto::time::Time;

/// Changes belong together while their gaps are at most this long.
pub(super) const WINDOW: Duration = Duration::from_secs(2);
/// Even an undisturbed delegation must be requested and returned.
const PRICE_MIN: usize = 2 * WRITE_TRANSFER;
/// This bounds how long past contention can slow down the session.
const PRICE_MAX: usize = 128 * CHANGE;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Price {
    /// The cost of the changes through the leader since the last request.
    spent: usize,
    /// 0 unless the last request was in vain.
    asked: usize,
    /// What the current delegation has saved.
    savings: usize,
    renewed: Time,
}

impl Price {
    /// The price after an event at `now`. It lapses in a pause of [`WINDOW`].
    pub(crate) fn renewed(self, now: Time) -> Price {
        let has_lapsed = now.since(self.renewed) > WINDOW;
        let (spent, asked) = if has_lapsed { (0, 0) } else { (self.spent, self.asked) };
        Price { spent, asked, renewed: now, ..self }
    }

    /// Whether the price of an earlier, vain request has been paid.
    pub(crate) fn is_paid(self) -> bool {
        self.spent >= self.asked
    }

    /// Whether the changes alone justify a request.
    pub(crate) fn is_earned(self) -> bool {
        self.spent >= self.asked.max(PRICE_MIN)
    }

    pub(crate) fn has_saved(self) -> bool {
        self.savings > 0
    }

    pub(crate) fn on_remote_change(&mut self) {
        self.spent = self.spent.saturating_add(CHANGE);
    }

    /// Starts counting again, as after a request.
    pub(crate) fn restart(&mut self) {
        (self.spent, self.savings) = (0, 0);
    }

    pub(crate) fn on_saved(&mut self, cost: usize) {
        self.savings = self.savings.saturating_add(cost);
    }

    pub(crate) fn on_refused(&mut self) {
        self.restart();
        self.settle(PRICE_MIN);
    }

    /// Called when a delegation ends at this `cost`. Returns whether it has paid off.
    pub(crate) fn settle(&mut self, cost: usize) -> bool {
        let loss = cost.saturating_sub(self.savings);
        self.asked = if loss == 0 { 0 } else { (2 * self.asked).max(loss).min(PRICE_MAX) };
        self.restart();
        loss == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes_until_earned(price: &mut Price) -> usize {
        let mut changes = 0;
        while !price.is_earned() {
            price.on_remote_change();
            changes += 1;
        }
        changes
    }

    #[test]
    fn refusals_double_the_price_up_to_a_limit() {
        let mut price = Price::default();
        for changes in [2, 2, 4, 8, 16, 32, 64, 128, 128] {
            assert_eq!(changes_until_earned(&mut price), changes);
            price.on_refused();
            assert!(!price.is_paid());
        }
    }

    #[test]
    fn a_loss_is_paid_back_before_the_next_request() {
        let mut price = Price::default();
        price.on_saved(10 * CHANGE);
        assert!(!price.settle(64 * CHANGE));
        assert_eq!(changes_until_earned(&mut price), 54);

        price.on_saved(64 * CHANGE);
        assert!(price.settle(64 * CHANGE));
        assert!(price.is_paid());
        assert_eq!(changes_until_earned(&mut price), 2);
    }
}
