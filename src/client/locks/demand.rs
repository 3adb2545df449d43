//! Decides when a file's shared locks are worth a lock delegation. Releasing a few through the
//! cluster earns one. The number doubles whenever one is refused, or recalled before it pays off.

use dfs_proto::time::Time;

/// The range of the number of unlocks that earn a delegation.
const PRICE_MIN: u32 = 4;
const PRICE_MAX: u32 = 4096;
/// A delegation has paid for its recall after this many local grants.
const PAYOFF: u32 = 64;

/// The recent use of one kind of shared locks on a file.
#[derive(Debug)]
pub(super) struct Demand {
    is_active: bool,
    /// Local grants if `is_active`. Otherwise, unlocks since the last exclusive request.
    count: u32,
    price: u32,
    last_used: Time,
}

impl Demand {
    pub(super) fn new() -> Self {
        Demand { is_active: false, count: 0, price: PRICE_MIN, last_used: Time(0) }
    }

    /// Whether the delegation is requested or held, and is not being returned.
    pub(super) fn is_active(&self) -> bool {
        self.is_active
    }

    pub(super) fn is_unused_since(&self, time: Time) -> bool {
        self.is_active && self.last_used <= time
    }

    /// Counts an unlock through the cluster. Returns whether to request the delegation now.
    pub(super) fn earns_delegation(&mut self, now: Time) -> bool {
        self.last_used = now;
        self.count = self.count.saturating_add(1);
        let is_earned = self.count >= self.price;
        if is_earned {
            (self.is_active, self.count) = (true, 0);
        }
        is_earned
    }

    pub(super) fn on_granted_locally(&mut self, now: Time) {
        self.last_used = now;
        self.count = self.count.saturating_add(u32::from(self.is_active));
    }

    /// Stops using the delegation. Returns whether it was active.
    pub(super) fn deactivate(&mut self) -> bool {
        if self.is_active {
            let price = if self.count < PAYOFF { 2 * self.price } else { self.price / 2 };
            self.price = price.clamp(PRICE_MIN, PRICE_MAX);
        }
        self.count = 0;
        std::mem::take(&mut self.is_active)
    }

    /// Stops using an idle delegation. Nobody has had to recall it, so its price stays.
    pub(super) fn expire(&mut self) {
        (self.is_active, self.count) = (false, 0);
    }
}
