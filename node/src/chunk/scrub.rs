//! Schedules background scrubbing. Bits in RAM can flip unnoticed, so even replicas that no client
//! reads must be verified while a good replica still exists. A corrupt replica is dropped, reported
//! and repaired.
//!
//! This module holds the schedule and statistics; the store does the hashing. Chunks are scanned in
//! hash order, one per event loop iteration, in at most four short bursts per second so that an
//! idle node can sleep. Scrubbing 24 MiB/s takes about 1% of the node's thread.

use std::time::Duration;

use dfs_proto::limits::{SCRUB_BYTES_PER_SECOND, SCRUB_CYCLE_MIN, SCRUB_INTERVAL};
use dfs_proto::time::Time;
use dfs_proto::types::ChunkHash;
use dfs_proto::wire::message::ScrubStats;

/// Fixed cost per chunk (one event loop iteration), expressed as the number of bytes that could be
/// hashed in the same time.
const CHUNK_COST_BYTES: u64 = 32 << 10;

/// The schedule of one store.
#[derive(Debug, Default)]
pub(super) struct Scrub {
    /// The last chunk hashed.
    pub(super) position: Option<ChunkHash>,
    /// When the next chunk is due. Equal to `burst_start` during a burst.
    due: Time,
    /// Start time of the current burst, and its cost so far.
    burst_start: Time,
    spent: u64,
    /// Chunks left to hash at full speed, at an operator's request.
    unpaced: u64,
    totals: ScrubStats,
}

/// Returns the cost of hashing `chunks` chunks with `bytes` bytes in total. Costs are measured in
/// bytes; see [`CHUNK_COST_BYTES`].
pub(super) fn cost(chunks: u64, bytes: u64) -> u64 {
    bytes.saturating_add(chunks.saturating_mul(CHUNK_COST_BYTES))
}

impl Scrub {
    /// Statistics since the node started.
    pub(super) fn totals(&self) -> ScrubStats {
        self.totals
    }

    /// When the next chunk is due; never in an empty store.
    pub(super) fn next(&self, chunks: u64) -> Time {
        if chunks == 0 {
            return Time::NEVER;
        }
        if self.unpaced > 0 { Time(0) } else { self.due }
    }

    /// Starts the next cycle after the last chunk.
    pub(super) fn wrap(&mut self) {
        self.position = None;
        self.totals.cycles += 1;
    }

    /// Records that a chunk was hashed, and schedules the next. `store_cost` is the [`cost`] of all
    /// chunks.
    pub(super) fn visited(&mut self, now: Time, hash: ChunkHash, length: u64, store_cost: u64) {
        self.position = Some(hash);
        self.totals.chunks += 1;
        self.totals.bytes += length;
        if self.unpaced > 0 {
            self.unpaced -= 1;
            return;
        }
        if self.due > self.burst_start {
            // The last burst has ended, so this is the first chunk of the next one. Work that was
            // due while the process was stopped is skipped.
            (self.burst_start, self.spent) = (now, 0);
        }
        self.spent += cost(1, length);
        let pause = pace(self.spent, store_cost);
        // The burst continues in the next iteration until it has done a whole interval's work.
        self.due = if pause < SCRUB_INTERVAL { self.burst_start } else { self.burst_start + pause };
    }

    /// Counts a corrupt replica found by the scrubber or by a reader.
    pub(super) fn found_corrupt(&mut self) {
        self.totals.corrupt += 1;
    }

    /// Suspends pacing for one pass over all chunks.
    pub(super) fn visit_all_now(&mut self, chunks: u64) {
        self.unpaced = chunks;
    }
}

/// Returns how long scrubbing `spent` bytes (see [`cost`]) should take at the target rate. The rate
/// is [`SCRUB_BYTES_PER_SECOND`], or lower if a complete cycle would otherwise take less than
/// [`SCRUB_CYCLE_MIN`].
fn pace(spent: u64, store_cost: u64) -> Duration {
    let by_rate = u128::from(spent) * 1_000_000_000 / u128::from(SCRUB_BYTES_PER_SECOND);
    let by_cycle = u128::from(spent) * SCRUB_CYCLE_MIN.as_nanos() / u128::from(store_cost.max(1));
    Duration::from_nanos(by_rate.max(by_cycle).min(u128::from(u64::MAX)) as u64)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Scrubs a store of `count` chunks until `until`. Returns the visited chunks, the number of
    /// wake-ups, and the bytes hashed.
    fn scan(
        scrub: &mut Scrub,
        from: Time,
        until: Time,
        count: u8,
        length: u64,
    ) -> (BTreeSet<ChunkHash>, u64, u64) {
        let mut seen = BTreeSet::new();
        let mut wakes = 0;
        let mut bytes = 0;
        let mut now = from;
        let store_cost = cost(u64::from(count), u64::from(count) * length);
        loop {
            let due = scrub.next(u64::from(count));
            if due > now {
                wakes += 1;
                now = due;
            }
            if now > until {
                return (seen, wakes, bytes);
            }
            let next = scrub.position.map_or(0, |ChunkHash(hash)| hash[0] + 1);
            if next == count {
                scrub.wrap();
                continue;
            }
            let hash = ChunkHash([next; 32]);
            seen.insert(hash);
            bytes += length;
            scrub.visited(now, hash, length, store_cost);
            now = now + Duration::from_micros(400);
        }
    }

    #[test]
    fn empty_store_is_never_scrubbed() {
        assert_eq!(Scrub::default().next(0), Time::NEVER);
    }

    #[test]
    fn large_store_is_scrubbed_at_rate_limit_in_bursts() {
        // A store so large that a cycle takes much longer than `SCRUB_CYCLE_MIN`.
        let mut scrub = Scrub::default();
        let start = Time(0) + Duration::from_secs(5);
        let store_cost = u64::MAX / 2;
        let mut now = start;
        let mut bytes = 0u64;
        let mut wakes = 0u64;
        while now < start + Duration::from_secs(10) {
            if scrub.next(1) > now {
                now = scrub.next(1);
                wakes += 1;
            }
            scrub.visited(now, ChunkHash([1; 32]), 1 << 20, store_cost);
            bytes += 1 << 20;
        }
        let max = 10 * SCRUB_BYTES_PER_SECOND;
        assert!(bytes <= max + (8 << 20) && bytes > max * 8 / 10, "{bytes} bytes in ten seconds");
        assert!(
            wakes <= 10 * 1_000 / SCRUB_INTERVAL.as_millis() as u64 + 1,
            "{wakes} wake-ups in ten seconds"
        );
    }

    #[test]
    fn cycle_visits_every_chunk_on_time() {
        for count in [1, 7, 250] {
            let mut scrub = Scrub::default();
            let start = Time(0) + Duration::from_secs(100);
            let slack = Duration::from_secs(1);
            let (seen, wakes, _) =
                scan(&mut scrub, start, start + SCRUB_CYCLE_MIN + slack, count, 3000);
            assert_eq!(seen.len(), usize::from(count));
            assert!((1..=2).contains(&scrub.totals().cycles) || count == 1, "{:?}", scrub.totals());
            assert!(wakes <= u64::from(count) + 3, "{wakes} wake-ups for {count} chunks");
        }
    }

    #[test]
    fn no_catch_up_after_process_pause() {
        let mut scrub = Scrub::default();
        let start = Time(0) + Duration::from_secs(100);
        scan(&mut scrub, start, start + Duration::from_secs(10), 100, 1000);
        let before = scrub.totals().chunks;
        let later = start + Duration::from_secs(5000);
        scan(&mut scrub, later, later + Duration::from_secs(1), 100, 1000);
        let burst = scrub.totals().chunks - before;
        assert!(burst < 10, "{burst} chunks in one burst");
    }

    #[test]
    fn requested_scrub_is_unpaced() {
        let mut scrub = Scrub::default();
        let start = Time(0) + Duration::from_secs(100);
        scan(&mut scrub, start, start + Duration::from_secs(10), 100, 1000);
        scrub.visit_all_now(100);
        let now = start + Duration::from_secs(11);
        let (seen, ..) = scan(&mut scrub, now, now + Duration::from_millis(100), 100, 1000);
        assert_eq!(seen.len(), 100);
    }
}
