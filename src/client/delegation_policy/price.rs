//! The one rule for when a delegation is worth requesting, on a directory, a file or its locks. It
//! is in the units of [`dfs_proto::internal::delegation_costs`], so nothing depends on the
//! network's speed.
//!
//! A delegation is requested once the changes through the leader have cost as much as its *price*.
//! If it is refused, or ends before it has saved what its end costs, the price doubles.

use std::time::Duration;

use dfs_proto::internal::delegation_costs::{CHANGE, WRITE_TRANSFER};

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
}

impl Price {
    /// Whether the price of an earlier, vain request has been paid.
    pub(crate) fn is_paid(self) -> bool {
        self.spent >= self.asked
    }

    /// Whether the changes alone justify a request.
    pub(crate) fn is_earned(self) -> bool {
        self.spent >= self.asked.max(PRICE_MIN)
    }

    pub(crate) fn on_remote_change(&mut self) {
        self.spent = self.spent.saturating_add(CHANGE);
    }

    /// Starts paying again, as after a request.
    pub(crate) fn restart(&mut self) {
        self.spent = 0;
    }

    pub(crate) fn on_refused(&mut self) {
        self.settle(0, PRICE_MIN);
    }

    /// Called when a delegation ends at this `cost`. Returns whether it has paid off.
    pub(crate) fn settle(&mut self, savings: usize, cost: usize) -> bool {
        let has_paid_off = savings >= cost;
        let doubled = (2 * self.asked).max(cost.saturating_sub(savings)).min(PRICE_MAX);
        *self = Price { spent: 0, asked: if has_paid_off { 0 } else { doubled } };
        has_paid_off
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
        assert!(!price.settle(10 * CHANGE, 64 * CHANGE));
        assert_eq!(changes_until_earned(&mut price), 54);

        assert!(price.settle(64 * CHANGE, 64 * CHANGE));
        assert!(price.is_paid());
        assert_eq!(changes_until_earned(&mut price), 2);
    }
}
