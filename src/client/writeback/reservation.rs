//! Reserves cluster space for buffered writes. A background commit cannot report `ENOSPC` to the
//! application, so the client buffers data only after reserving space for it, 1 to 64 MiB at a
//! time. Without a reservation, the write goes through to the cluster, which can return `ENOSPC`.
//!
//! Reservations are overestimates: a client reserves about a quarter more than its data will take.
//! The cluster reclaims the excess before it refuses a write, by asking clients to commit their
//! dirty data and release unused space. Those clients then reserve nothing more for two seconds, so
//! their writes are synchronous. Because unused reservations can be reclaimed, `df` counts reserved
//! space as free.
//!
//! Separately, the cluster sets aside 1/64 of its space (at most 16 MiB) for new directory entries,
//! and another 1/64 for overwrites.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::cluster::capacity::writeback_charge;
use dfs_proto::limits;
use dfs_proto::posix::pages::PAGE_BYTES;
use dfs_proto::time::Time;

use crate::ids::CallId;
use crate::shortage::Shortage;

/// Maximum space reserved beyond what the buffered writes need.
const SURPLUS_MAX: u64 = 64 << 20;
/// A client that has nothing to commit returns its reserved space after this time.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// Extra space kept reserved while memory mappings are written. A large commit is sent in parts,
/// and the space for each part is rounded up, so the total may exceed the estimate.
const ROUNDING_BYTES: u64 = 64 << 10;

/// Upper bound on the space needed for data stored through mappings. In the worst case, the kernel
/// writes back each page separately.
pub(super) fn mapped_charge(bytes: u64) -> u64 {
    bytes.div_ceil(PAGE_BYTES) * writeback_charge(PAGE_BYTES, 1)
}

/// Whether there is reserved space for a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReserveOutcome {
    Reserved,
    /// A request to reserve the space is in progress.
    Requested,
    /// The cluster has no space for it now.
    Refused,
}

/// The space that this client has reserved. If a method returns a number of bytes, the caller must
/// send a request to set the reservation to that number.
#[derive(Debug, Default)]
pub(super) struct Reservation {
    /// Lower bound on the reserved space, net of acknowledged commits.
    reserved_min: u64,
    /// Space beyond `reserved_min` that may still be reserved. The client cannot tell whether
    /// failed commits, or commits concurrent with the last request, have used it.
    uncertain: u64,
    /// Upper bound of the reserved space. Commits may use less than was reserved for them.
    reserved_max: u64,
    /// While a request is in progress: the requested reservation, and how much was committed since
    /// the request.
    requested: Option<(u64, u64)>,
    /// The surplus included in the last request.
    surplus: u64,
    /// When the reservation was last used.
    last_used: Time,
    /// Bytes of mapped data that the reservation covers.
    pub(super) mapped_bytes: u64,
    /// Whether mappings have been written since the session last had nothing to commit.
    pub(super) is_mapped: bool,
    /// Space that the next write may use without reserving it again. A writeback of mapped pages
    /// inherits the space reserved for those pages. A resumed write inherits its `set_aside` entry.
    pub(super) inherited: u64,
    /// Space set aside for each waiting write.
    pub(super) set_aside: BTreeMap<CallId, u64>,
}

impl Reservation {
    /// The space needed for data that has not reached the write buffer yet.
    pub(super) fn charge(&self) -> u64 {
        mapped_charge(self.mapped_bytes) + self.set_aside.values().sum::<u64>()
    }

    /// Checks whether `needed` bytes in total are reserved. Also returns the reservation to
    /// request, if any.
    pub(super) fn reserve(
        &mut self,
        now: Time,
        shortage: &Shortage,
        needed: u64,
    ) -> (ReserveOutcome, Option<u64>) {
        let short = needed + self.surplus / 2 > self.reserved_min;
        let mut request = None;
        if short && self.requested.is_none() && !shortage.limits_reservations(now) {
            // Less than half of the last surplus is left: ask for twice as much.
            self.surplus = (self.surplus * 2).clamp(limits::RESERVE_SURPLUS_MIN, SURPLUS_MAX);
            request = self.request(needed + self.surplus);
        } else if self.is_mapped
            && needed > self.reserved_min
            && needed <= self.reserved_min + self.uncertain
        {
            // The space may in fact be reserved, and refusing could lose data written through a
            // mapping. Ask the cluster to confirm the reservation.
            request = self.request(needed);
        }
        let outcome = match self.requested {
            _ if needed <= self.reserved_min => ReserveOutcome::Reserved,
            Some(_) => ReserveOutcome::Requested,
            None => ReserveOutcome::Refused,
        };
        if outcome == ReserveOutcome::Reserved {
            self.last_used = now;
        }
        (outcome, request)
    }

    fn request(&mut self, bytes: u64) -> Option<u64> {
        self.requested = Some((bytes, 0));
        self.uncertain = 0;
        Some(bytes)
    }

    /// Called when the request has finished. `granted` is the reservation, or `None` if the request
    /// failed.
    pub(super) fn on_reply(&mut self, now: Time, shortage: &mut Shortage, granted: Option<u64>) {
        let Some((requested, committed)) = self.requested.take() else { return };
        // The cluster may have applied concurrent commits before or after the request. Assume the
        // worse case: they came after it and used part of the new reservation.
        self.uncertain = granted.map_or(0, |bytes| bytes.min(committed));
        self.reserved_min = match granted {
            Some(bytes) => bytes.saturating_sub(committed),
            None => self.reserved_min.min(requested),
        };
        self.reserved_max = granted.unwrap_or(self.reserved_max.max(requested));
        if granted.is_none_or(|bytes| bytes < requested) {
            self.pause(now, shortage);
        }
    }

    fn pause(&mut self, now: Time, shortage: &mut Shortage) {
        shortage.on_reservation_cut(now);
        self.surplus = 0;
    }

    /// Called when a commit has used this much of the reservation.
    pub(super) fn on_committed(&mut self, bytes: u64) {
        self.reserved_min = self.reserved_min.saturating_sub(bytes);
        if let Some((_, committed)) = &mut self.requested {
            *committed += bytes;
        }
    }

    /// Called when a commit failed but may still have consumed `bytes` of the reservation.
    pub(super) fn on_failed(&mut self, bytes: u64) {
        self.uncertain += bytes.min(self.reserved_min);
        self.reserved_min = self.reserved_min.saturating_sub(bytes);
    }

    /// Called when another client is about to get `NoSpace`. Returns whether this client has
    /// reserved space that it could return.
    pub(super) fn on_short(&mut self, now: Time, shortage: &mut Shortage) -> bool {
        if self.reserved_max > 0 {
            self.pause(now, shortage);
        }
        self.reserved_max > 0
    }

    /// Shrinks the reservation to `needed` if the cluster is short of space.
    pub(super) fn shrink(&mut self, now: Time, shortage: &Shortage, needed: u64) -> Option<u64> {
        let needed = needed + if self.is_mapped { ROUNDING_BYTES } else { 0 };
        if !shortage.limits_reservations(now)
            || self.requested.is_some()
            || self.reserved_max <= needed
        {
            return None;
        }
        // Never raise the lower bound here. Commits may have left less than `needed` reserved, and
        // a full cluster will not grant the difference.
        self.reserved_min = self.reserved_min.min(needed);
        self.request(needed)
    }

    /// Called when there are no dirty bytes. Ends the reservation if it has not been used for a
    /// while, or since the session was `synced`.
    pub(super) fn on_idle(&mut self, now: Time, synced: Time) -> Option<u64> {
        let idle = now.since(self.last_used) > IDLE_MAX || self.last_used < synced;
        if !idle || self.reserved_max == 0 || self.requested.is_some() {
            return None;
        }
        self.reserved_min = 0;
        self.surplus = 0;
        self.request(0)
    }

    /// Requests the current reservation again, unless a request is in flight. Used to get inode
    /// numbers, which come with the reply.
    pub(super) fn repeat(&mut self) -> Option<u64> {
        if self.requested.is_some() { None } else { self.request(self.reserved_max) }
    }

    /// The requested reservation, while a request is in progress.
    pub(super) fn requested(&self) -> Option<u64> {
        self.requested.map(|(bytes, _)| bytes)
    }

    pub(super) fn is_requested(&self) -> bool {
        self.requested.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Time = Time(1 << 40);

    /// The client cannot tell whether a concurrent commit was deducted before or after the grant.
    #[test]
    fn uncertain_space_is_confirmed_before_refusing() {
        let shortage = &mut Shortage::default();
        let mut reservation = Reservation { is_mapped: true, ..Reservation::default() };
        reservation.reserve(NOW, shortage, 100);
        reservation.on_committed(20);
        reservation.on_reply(NOW, shortage, Some(90));
        assert_eq!(reservation.reserve(NOW, shortage, 80), (ReserveOutcome::Requested, Some(80)));
        reservation.on_reply(NOW, shortage, Some(80));
        assert_eq!(reservation.reserve(NOW, shortage, 80), (ReserveOutcome::Reserved, None));
        assert_eq!(reservation.reserve(NOW, shortage, 81), (ReserveOutcome::Refused, None));
        reservation.on_failed(50);
        assert_eq!(reservation.reserve(NOW, shortage, 80), (ReserveOutcome::Requested, Some(80)));
    }

    /// Commits have used most of the reservation, and a full cluster will not top it up.
    #[test]
    fn shrink_request_does_not_count_as_granted() {
        let shortage = &mut Shortage::default();
        let mut reservation = Reservation { is_mapped: true, ..Reservation::default() };
        reservation.reserve(NOW, shortage, 500_000);
        reservation.on_reply(NOW, shortage, Some(500_000));
        reservation.on_committed(499_000);
        assert!(reservation.shrink(NOW, shortage, 2000).is_some());
        assert_eq!(reservation.reserve(NOW, shortage, 1001).0, ReserveOutcome::Requested);
    }

    #[test]
    fn reservation_grows_and_is_released() {
        let shortage = &mut Shortage::default();
        let mut reservation = Reservation::default();
        let first = limits::RESERVE_SURPLUS_MIN;
        assert_eq!(
            reservation.reserve(NOW, shortage, 10),
            (ReserveOutcome::Requested, Some(first + 10))
        );
        assert_eq!(
            reservation.reserve(NOW, shortage, 20),
            (ReserveOutcome::Requested, None),
            "one request at a time"
        );
        reservation.on_committed(5);
        reservation.on_reply(NOW, shortage, Some(first + 10));
        assert_eq!(reservation.reserve(NOW, shortage, first / 2), (ReserveOutcome::Reserved, None));
        assert_eq!(
            reservation.reserve(NOW, shortage, first),
            (ReserveOutcome::Reserved, Some(first + 2 * first))
        );
        reservation.on_reply(NOW, shortage, Some(first));
        assert_eq!(
            reservation.reserve(NOW, shortage, first + 1),
            (ReserveOutcome::Refused, None),
            "a partial grant pauses further requests"
        );
        let later = NOW + limits::RESERVE_PAUSE;
        assert_eq!(
            reservation.reserve(later, shortage, first + 1),
            (ReserveOutcome::Requested, Some(2 * first + 1))
        );
        reservation.on_reply(later, shortage, None);
        assert_eq!(reservation.shrink(later, shortage, 7), Some(7));
        reservation.on_reply(later, shortage, Some(7));
        assert_eq!(
            (reservation.shrink(later, shortage, 7), reservation.on_idle(later, Time(0))),
            (None, None)
        );
        assert_eq!(reservation.on_idle(later + IDLE_MAX, Time(0)), Some(0));
    }
}
