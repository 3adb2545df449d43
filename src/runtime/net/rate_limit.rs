//! A token bucket that limits bulk traffic. It emulates a slow network, so that the aggregate
//! throughput of many nodes can be measured on one machine.

use std::time::Duration;

use dfs_proto::time::Time;

/// The smallest allowance. A system call for fewer bytes is not worthwhile.
const QUANTUM_BYTES: u64 = 64 << 10;

/// Limits the traffic of both directions together.
#[derive(Clone, Debug)]
pub(crate) struct TokenBucket {
    /// Bytes per second, at least 1.
    rate: u64,
    /// Bucket size: 20 ms worth of traffic, and at least one quantum.
    burst: u64,
    /// Bytes currently available.
    tokens: u64,
    /// The time up to which `tokens` is calculated.
    refilled: Time,
}

impl TokenBucket {
    /// Creates a full bucket.
    pub(crate) fn new(bytes_per_second: u64, now: Time) -> Self {
        let rate = bytes_per_second.max(1);
        let burst = (rate / 50).max(QUANTUM_BYTES);
        TokenBucket { rate, burst, tokens: burst, refilled: now }
    }

    /// Refills the bucket and returns the available bytes, or 0 if that is less than a quantum.
    pub(crate) fn allowance(&mut self, now: Time) -> usize {
        let nanos = now.since(self.refilled).as_nanos();
        let added = nanos * u128::from(self.rate) / 1_000_000_000;
        if added >= u128::from(self.burst - self.tokens) {
            self.tokens = self.burst;
            self.refilled = now;
        } else if added > 0 {
            self.tokens += added as u64;
            // Advance only by the time that was converted into whole bytes, so that no fraction is
            // lost.
            self.refilled = self.refilled
                + Duration::from_nanos((added * 1_000_000_000 / u128::from(self.rate)) as u64);
        }
        if self.tokens < QUANTUM_BYTES { 0 } else { self.tokens as usize }
    }

    /// Consumes tokens for transferred bytes.
    pub(crate) fn take(&mut self, bytes: usize) {
        self.tokens = self.tokens.saturating_sub(bytes as u64);
    }

    /// The time at which [`Self::allowance`] will return more than 0.
    pub(crate) fn ready_at(&self) -> Time {
        let missing = QUANTUM_BYTES.saturating_sub(self.tokens);
        let nanos = (u128::from(missing) * 1_000_000_000).div_ceil(u128::from(self.rate));
        self.refilled + Duration::from_nanos(nanos.min(u128::from(u64::MAX)) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn enforces_rate() {
        let start = Time(5_000_000_000);
        let mut now = start;
        let mut bucket = TokenBucket::new(20 << 20, now);
        let mut passed = 0u64;
        while now.since(start) < Duration::from_secs(2) {
            let allowed = bucket.allowance(now);
            if allowed == 0 {
                let ready = bucket.ready_at();
                assert!(ready > now);
                now = ready;
                continue;
            }
            bucket.take(allowed.min(50_000));
            passed += allowed.min(50_000) as u64;
        }
        let expected = 2 * (20u64 << 20);
        assert!(passed > expected - expected / 50, "{passed}");
        assert!(passed < expected + expected / 20, "{passed}");
    }
}
