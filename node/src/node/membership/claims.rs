//! Decides which cluster a node belongs to, when a running cluster expects it to be a member.
//!
//! Nodes keep nothing on disk, so restarted nodes cannot know that their cluster is still running
//! elsewhere. The cluster must tell them: it *claims* each address at which it misses a member (see
//! [`super::claim_sender`]). One rule applies, however the receiver was started: **a node without
//! files yields to a cluster with files.** It forms no cluster, leaves an empty one, and joins the
//! claimant. A node with files never yields. If neither side does, both report a conflict.
//!
//! A retired member is not missed, and its address may now belong to another job. The cluster
//! claims it only while members still list it in `--peers` or `--join`, and only from a node whose
//! own list names no address that the cluster does not know. A returning node that lists a live
//! member needs no claim, because it finds the cluster there.
//!
//! A cluster remembers only 16 retired addresses, and claims a listed one again after that. Two
//! clusters without files merge too, unless both have clients.
//!
//! Each node decides from its own log and chunks, with no agreement protocol. This is safe while
//! the first file is being created: an acknowledged change is in the logs of a quorum, and those
//! nodes stay. Members relay claims through their leader, so that all of them yield or report the
//! conflict together.

use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::Epoch;
use dfs_proto::wire::membership::{AddressClaim, ClusterContents};

use crate::chunk::ChunkStore;
use crate::namespace::{Command, LogEntry};
use crate::node::io::Io;
use crate::node::replication::store::MetadataStore;

/// How long a claim stays in effect unless it is repeated.
pub(crate) const CLAIM_VALID: Duration = Duration::from_secs(5);

/// Describes this node's cluster. `leaderless` is the time since its last contact with a leader.
pub(crate) fn own_claim(
    io: &Io,
    metadata: &MetadataStore,
    chunks: &ChunkStore,
    leaderless: Duration,
) -> AddressClaim {
    let namespace = &metadata.namespace;
    let is_serving = leaderless < limits::LEADERLESS_MIN && !io.map.is_forming();
    let has_files = namespace.usage().inodes > 1
        || chunks.usage().chunks > 0
        // The operator has chosen to keep a recovered cluster, even an empty one.
        || namespace.lineage().next().is_some();
    // Files that are still in a save do not count.
    let has_files = has_files && !namespace.is_as_restored()
        || !namespace.saves().is_closed && has_unapplied_requests(io, metadata);
    AddressClaim {
        cluster: io.cluster,
        join_at: io.config.address.clone(),
        epoch: io.map.epoch,
        contents: contents(has_files, namespace.sessions().len() > 0),
        is_serving,
        can_yield: metadata.has_namespace(io) || !is_serving,
        unused: false,
    }
}

fn contents(has_files: bool, has_sessions: bool) -> ClusterContents {
    match (has_files, has_sessions) {
        (true, _) => ClusterContents::Files,
        (false, true) => ClusterContents::Sessions,
        (false, false) => ClusterContents::Nothing,
    }
}

/// Whether the log holds a client's change that the leader may already have acknowledged.
fn has_unapplied_requests(io: &Io, metadata: &MetadataStore) -> bool {
    let tail = metadata.group.iter().flat_map(|group| group.tail());
    tail.filter_map(|(_, _, data)| Some(LogEntry::decode(&data?, io.config.level).ok()))
        .any(|entry| entry.is_none_or(|entry| matches!(entry.command, Command::Request { .. })))
}

/// Whether the claim counts. An empty cluster that has lost its quorum is not worth waiting for.
pub(crate) fn is_binding(claim: &AddressClaim) -> bool {
    let is_worth_it = claim.is_serving || claim.contents == ClusterContents::Files;
    claim.cluster.0 != 0 && is_worth_it
}

/// Whether the node that made the claim `own` leaves its cluster for `other`.
pub(crate) fn yields(own: &AddressClaim, other: &AddressClaim) -> bool {
    // Two unused clusters merge too. The one with more membership changes is usually the older.
    let seniority = |claim: &AddressClaim| (claim.epoch, claim.cluster);
    let is_junior = own.contents == ClusterContents::Nothing && seniority(own) < seniority(other);
    own.can_yield
        && is_binding(other)
        && (!is_binding(own) || own.contents < other.contents || is_junior)
}

/// The most important recent claim of another cluster.
#[derive(Debug, Default)]
pub(crate) struct Rival {
    claim: Option<AddressClaim>,
    expires_at: Time,
    /// When the leader last relayed the claim, and to the members of which cluster map.
    relayed: (Time, Epoch),
}

impl Rival {
    /// The claim. Unless this node yields to it, it is a conflict for the operator to resolve.
    pub(crate) fn conflict(&self, now: Time) -> Option<&AddressClaim> {
        self.claim.as_ref().filter(|_| now < self.expires_at)
    }

    pub(crate) fn record(&mut self, now: Time, claim: AddressClaim) {
        if self.conflict(now).is_none_or(|known| known.contents <= claim.contents) {
            self.claim = Some(claim);
            self.expires_at = now + CLAIM_VALID;
        }
    }

    /// On the leader: returns whether it is time to relay a conflict. A new member must learn of it
    /// before it reports readiness, so each new map triggers a relay.
    pub(crate) fn begin_relay(&mut self, io: &Io) -> bool {
        let (at, epoch) = self.relayed;
        let is_due = self.conflict(io.now).is_some()
            && (epoch != io.map.epoch || io.now.since(at) >= limits::HEARTBEAT_INTERVAL);
        if is_due {
            self.relayed = (io.now, io.map.epoch);
        }
        is_due
    }

    pub(crate) fn on_pause(&mut self, pause: Duration) {
        self.expires_at = self.expires_at + pause;
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::Address;
    use dfs_proto::types::ClusterId;

    use super::*;

    fn all_claims(cluster: u128) -> impl Iterator<Item = AddressClaim> {
        (0..16).map(move |bits: u64| AddressClaim {
            cluster: ClusterId(cluster),
            join_at: Address::Tcp { host: "n".into(), port: 1 },
            epoch: Epoch(bits & 1),
            contents: contents(bits & 2 != 0, bits & 4 != 0),
            is_serving: bits & 8 != 0,
            can_yield: true,
            unused: false,
        })
    }

    #[test]
    fn files_win_and_at_most_one_side_yields() {
        for one in all_claims(1) {
            for other in all_claims(2) {
                assert!(!(yields(&one, &other) && yields(&other, &one)), "{one:?} {other:?}");
                if one.contents == ClusterContents::Files {
                    assert!(!yields(&one, &other));
                    assert_eq!(yields(&other, &one), other.contents != ClusterContents::Files);
                }
            }
        }
    }
}
