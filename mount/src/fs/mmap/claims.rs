//! The state of this mount's [store claims](dfs_proto::wire::store_claims).
//!
//! A claim makes other mounts wait for the stores that this one holds. Claimants pass each other,
//! unless one took its claim under the write delegation, which makes it *exclusive*.
//!
//! A claim is requested, held until its writebacks are written, and released. Each request is
//! repeated until its outcome is known. `stores.rs` decides when a file needs one.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::Op;
use dfs_proto::wire::store_claims::StoreClaim;

/// For this long, new writebacks join a claim. Later ones wait for its release, so that a program
/// that keeps storing into its cached pages cannot starve the file's other users.
const JOIN_TIME: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    Requested,
    Held,
    /// The cluster takes no claim, and no writes either: the file is gone, for example.
    Refused,
    Releasing,
}

#[derive(Debug)]
struct Claim {
    number: u64,
    stage: Stage,
    /// When to send the request of this stage. `None` if it is in flight, or there is none.
    send_at: Option<Time>,
    joinable_until: Time,
    /// The first writeback that must wait for the release.
    first_excluded: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Claims {
    by_file: BTreeMap<InodeId, Claim>,
    last_number: u64,
}

impl Claims {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_file.is_empty()
    }

    pub(crate) fn stage(&self, ino: InodeId) -> Option<Stage> {
        self.by_file.get(&ino).map(|claim| claim.stage)
    }

    pub(crate) fn files(&self) -> Vec<(InodeId, Stage)> {
        self.by_file.iter().map(|(ino, claim)| (*ino, claim.stage)).collect()
    }

    pub(crate) fn file_of(&self, number: u64) -> Option<InodeId> {
        self.by_file.iter().find(|(_, claim)| claim.number == number).map(|(ino, _)| *ino)
    }

    /// The token from which on the file's writebacks wait, unless they are detached.
    pub(crate) fn first_excluded(&self, ino: InodeId) -> u64 {
        self.by_file.get(&ino).map_or(u64::MAX, |claim| claim.first_excluded)
    }

    pub(crate) fn request(&mut self, now: Time, ino: InodeId) {
        self.last_number += 1;
        let claim = Claim {
            number: self.last_number,
            stage: Stage::Requested,
            send_at: Some(now),
            joinable_until: now + JOIN_TIME,
            first_excluded: u64::MAX,
        };
        self.by_file.insert(ino, claim);
    }

    pub(crate) fn on_writeback(&mut self, now: Time, ino: InodeId, token: u64) {
        if let Some(claim) = self.by_file.get_mut(&ino).filter(|it| it.joinable_until <= now) {
            claim.first_excluded = claim.first_excluded.min(token);
        }
    }

    pub(crate) fn release(&mut self, now: Time, ino: InodeId) {
        let claim = self.claim(ino);
        (claim.stage, claim.send_at, claim.first_excluded) = (Stage::Releasing, Some(now), 0);
    }

    /// Returns an operation to send, and the number of its claim.
    pub(crate) fn poll(&mut self, now: Time) -> Option<(u64, Op)> {
        self.by_file.iter_mut().find_map(|(&ino, claim)| {
            claim.send_at.take_if(|at| *at <= now)?;
            let body = StoreClaim { ino, number: claim.number };
            let op = match claim.stage {
                Stage::Releasing => Op::ReleaseStores(body),
                _ => Op::ClaimStores(body),
            };
            Some((claim.number, op))
        })
    }

    pub(crate) fn retry(&mut self, ino: InodeId, at: Time) {
        self.claim(ino).send_at = Some(at);
    }

    /// Handles the final answer to a request or a release.
    pub(crate) fn on_answer(&mut self, ino: InodeId, is_success: bool) {
        let claim = self.claim(ino);
        match claim.stage {
            Stage::Releasing => _ = self.by_file.remove(&ino),
            _ if is_success => claim.stage = Stage::Held,
            _ => claim.stage = Stage::Refused,
        }
    }

    pub(crate) fn on_session_lost(&mut self) {
        self.by_file.clear();
    }

    pub(crate) fn next_deadline(&self) -> Time {
        self.by_file.values().filter_map(|claim| claim.send_at).min().unwrap_or(Time::NEVER)
    }

    fn claim(&mut self, ino: InodeId) -> &mut Claim {
        self.by_file.get_mut(&ino).expect("the file has a claim")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continual_writebacks_do_not_prolong_a_claim() {
        let (mut claims, ino) = (Claims::default(), InodeId(5));
        claims.request(Time(1), ino);

        for (token, at) in [(7, Time(0)), (8, Time(1)), (9, Time(2))] {
            claims.on_writeback(at + JOIN_TIME, ino, token);
        }
        assert_eq!(claims.first_excluded(ino), 8);

        claims.release(Time(3) + JOIN_TIME, ino);
        claims.on_answer(ino, true);
        assert_eq!(claims.first_excluded(ino), u64::MAX);
    }
}
