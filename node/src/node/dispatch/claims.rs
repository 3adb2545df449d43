//! Acts on the claims of other clusters: joins the claimant, or reports a conflict. The rule is in
//! [`crate::node::membership::claims`].

use bytes::Bytes;
use dfs_proto::limits;
use dfs_proto::types::{Address, ClusterId, NodeId};
use dfs_proto::wire::membership::{AddressClaim, ClusterContents};
use dfs_proto::wire::message::{Request, Response};

use crate::node::core::Node;
use crate::node::io::{Purpose, ReplyTo};
use crate::node::membership::claims::{is_binding, own_claim, yields};

impl Node {
    pub(crate) fn own_claim(&self) -> AddressClaim {
        own_claim(&self.io, &self.metadata, &self.storage.chunks, self.leaderless())
    }

    /// Handles another cluster's claim to this node's address.
    pub(crate) fn on_claim(&mut self, reply_to: ReplyTo, claim: AddressClaim) {
        if self.has_ephemeral_port {
            return self.io.reply_done(reply_to);
        }
        let response = match self.io.cluster {
            ClusterId(0) => Response::Done,
            _ => Response::Counterclaim(self.own_claim()),
        };
        self.io.reply(reply_to, Ok(response), Bytes::new());
        self.on_rival(claim);
    }

    /// Handles a claim by a cluster that has retired its member at this address, but still lists
    /// it. If this node lists an address that is not `known` there, it is not that member.
    pub(crate) fn on_former_claim(
        &mut self,
        reply_to: ReplyTo,
        claim: AddressClaim,
        known: &[Address],
    ) {
        if self.io.config.seeds().all(|seed| known.contains(seed)) {
            return self.on_claim(reply_to, claim);
        }
        // Neither cluster may yield. But a node of the claimant could end up here after a restart,
        // so the claimant should report a conflict.
        let own = self.own_claim();
        let response = match (own.contents, claim.contents) {
            (ClusterContents::Files, ClusterContents::Files) => Response::Counterclaim(own),
            _ => Response::Done,
        };
        self.io.reply(reply_to, Ok(response), Bytes::new());
    }

    /// Handles a claim or counterclaim.
    pub(crate) fn on_rival(&mut self, claim: AddressClaim) {
        if claim.cluster == self.io.cluster || !is_binding(&claim) {
            return;
        }
        if self.io.cluster.0 == 0 {
            // An empty cluster is better than forming another, but does not override `--join`.
            if claim.contents == ClusterContents::Files || self.formation.forms_clusters() {
                self.join_claimant(claim.join_at);
            }
            return;
        }
        let own = self.own_claim();
        let awaits_recovery = !claim.is_serving && self.was_recovered_from(claim.cluster);
        if awaits_recovery || yields(&claim, &own) {
            return;
        }
        if let Some(leader) = self.metadata.leader().filter(|&leader| leader != self.io.id) {
            self.relay(leader, &claim);
        }
        // Without a namespace, leave the judgment to the leader.
        if own.can_yield {
            self.record_rival(claim);
        }
    }

    /// Handles a claim that another member has relayed.
    pub(crate) fn on_relayed_claim(&mut self, from: NodeId, claim: AddressClaim) {
        if self.leading.is_some() {
            self.on_rival(claim);
        } else if self.io.map.voters.contains(&from) && claim.cluster != self.io.cluster {
            self.record_rival(claim);
        }
    }

    fn record_rival(&mut self, claim: AddressClaim) {
        let is_new = self.rival.conflict(self.io.now).is_none();
        if is_new && !yields(&self.own_claim(), &claim) {
            tracing::error!(own = %self.io.cluster, other = %claim.cluster, at = %claim.join_at,
                "another cluster claims the same addresses; see `dfs status` before you restart \
                any node");
        }
        self.rival.record(self.io.now, claim);
    }

    /// Yields to the other cluster if this node must. The leader also informs its members.
    pub(crate) fn advance_rival(&mut self) {
        let Some(claim) = self.rival.conflict(self.io.now).cloned() else { return };
        let must_yield = !self.leaving.is_leaving() && yields(&self.own_claim(), &claim);
        if self.leading.is_some() && (must_yield || self.rival.begin_relay(&self.io)) {
            self.io.live_peers().into_iter().for_each(|member| self.relay(member, &claim));
        }
        if must_yield {
            tracing::warn!(own = %self.io.cluster, other = %claim.cluster, "leaving an empty \
                cluster for another one that claims its addresses");
            self.abandon_cluster();
            self.formation.forget();
            self.joining.on_yield(self.io.now);
            self.join_claimant(claim.join_at);
        }
    }

    fn join_claimant(&mut self, at: Address) {
        self.formation.on_claim(self.io.now, &at);
        self.joining.on_claim(&self.io, at);
    }

    fn relay(&mut self, to: NodeId, claim: &AddressClaim) {
        let request = Request::Rival(claim.clone());
        self.io.request(to, request, Purpose::Ignored, limits::ATTEMPT_TIMEOUT);
    }

    /// Whether a node that asks to join from `address` may be a restarted member of a conflicting
    /// cluster. Admitting such nodes would wear that cluster down until it lost its data.
    pub(crate) fn may_belong_to_rival(&self, address: &Address) -> bool {
        self.rival.conflict(self.io.now).is_some_and(|rival| {
            rival.is_serving
                && rival.contents >= self.own_claim().contents
                && !self.was_recovered_from(rival.cluster)
                && self.io.map.members.iter().all(|member| member.address != *address)
        })
    }

    pub(crate) fn was_recovered_from(&self, cluster: ClusterId) -> bool {
        self.metadata.namespace.lineage().any(|earlier| earlier == cluster)
    }
}
