//! Quota credit: the part of a quota that this session may use without asking the leader. A
//! background commit cannot report `EDQUOT` to the application, so the client acknowledges a change
//! under a quota only if it has credit for it. Otherwise the change goes to the leader, which
//! checks it against the quota.
//!
//! The client charges each change its worst-case cost, whereas the cluster deducts the actual cost.
//! Each credit request gives back the difference, so overwrites and deleted files do not use up the
//! quota.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, InodeId};
use dfs_proto::wire::message::Response;
use dfs_proto::wire::namespace::{Op, OpReply};
use dfs_proto::wire::quota::{AdjustCredit, QuotaUsage, SESSION_CREDITS_MAX};

use super::dirty::DirtyFiles;
use super::reservation::ReserveOutcome;
use crate::cluster::Cluster;
use crate::requests::RequestPurpose;

/// A request asks for about twice the previous grant, clamped to these bounds.
const REQUEST_MIN: QuotaUsage = QuotaUsage { names: 256, blocks: (4 << 20) / 512 };
const REQUEST_MAX: QuotaUsage = QuotaUsage {
    names: limits::JOURNAL_ENTRIES_MAX as u64,
    blocks: limits::WRITEBACK_BYTES_MAX as u64 / 512,
};
/// Delay before the next request, after a grant too small to be worth its round trip.
const BACKOFF: Duration = Duration::from_millis(200);
/// Credit is returned when none was spent for this long.
const IDLE_MAX: Duration = Duration::from_secs(3);

/// The session's credit in one quota.
#[derive(Debug, Default)]
struct Credit {
    unspent: QuotaUsage,
    /// The size of the latest grant, tracked separately for directory entries and blocks.
    granted: QuotaUsage,
    /// The cost of the latest change, which estimates that of the next.
    last_cost: QuotaUsage,
    /// What was spent on journal entries, by entry number.
    journaled: VecDeque<(u64, QuotaUsage)>,
    request: Option<AdjustCredit>,
    paused_until: Time,
    last_used: Time,
}

impl Credit {
    /// How much to request so that the reply arrives before the credit runs out.
    fn refill(&self, cost: QuotaUsage) -> QuotaUsage {
        let low = self.granted.combine(cost, |granted, cost| (granted / 2 + cost).max(1));
        let size = self.granted.saturating_add(self.granted).saturating_add(cost);
        let size = size.combine(REQUEST_MIN, u64::max).combine(REQUEST_MAX, u64::min);
        size.combine(
            low.saturating_sub(self.unspent),
            |size, short| if short > 0 { size } else { 0 },
        )
    }
}

/// The session's credit in all quotas.
#[derive(Debug, Default)]
pub(super) struct Credits {
    by_quota: BTreeMap<InodeId, Credit>,
    /// Whether the cluster knows that this session uses credit.
    is_announced: bool,
}

impl Credits {
    pub(super) fn is_requested(&self) -> bool {
        self.by_quota.values().any(|credit| credit.request.is_some())
    }

    /// Called before a change to the inode is sent to the leader. Sends the session's first credit
    /// request, which tells the cluster that the session uses credit. Until then, the cluster
    /// grants it no write delegation under a small quota.
    pub(super) fn announce(&mut self, cluster: &mut Cluster, dirty: &DirtyFiles, ino: InodeId) {
        if cluster.io.config.writeback
            && !self.is_announced
            && let Some(quota) =
                cluster.cache.delegations.cached_attributes(ino).and_then(Attributes::quota)
        {
            self.spend(cluster, dirty, quota, QuotaUsage::ZERO);
        }
    }

    /// Spends credit on a write that is about to be buffered.
    pub(super) fn spend_on_write(
        &mut self,
        cluster: &mut Cluster,
        dirty: &DirtyFiles,
        file: &Attributes,
        offset: u64,
        length: usize,
    ) -> ReserveOutcome {
        let Some(quota) = file.quota() else { return ReserveOutcome::Reserved };
        let blocks = dirty.new_blocks(file.ino, offset, length) * u64::from(file.links.max(1));
        self.spend(cluster, dirty, quota, QuotaUsage { names: 0, blocks })
    }

    /// Records that `cost` was spent on the journal entry with this number.
    pub(super) fn note_journaled(&mut self, quota: InodeId, number: u64, cost: QuotaUsage) {
        if let Some(credit) = self.by_quota.get_mut(&quota) {
            credit.journaled.push_back((number, cost));
        }
    }

    /// Spends credit if there is enough, and requests more before it runs out.
    pub(super) fn spend(
        &mut self,
        cluster: &mut Cluster,
        dirty: &DirtyFiles,
        quota: InodeId,
        cost: QuotaUsage,
    ) -> ReserveOutcome {
        let now = cluster.now();
        let all = &mut self.by_quota;
        if !REQUEST_MAX.covers(cost)
            || all.len() >= SESSION_CREDITS_MAX && !all.contains_key(&quota)
        {
            return ReserveOutcome::Refused;
        }
        let credit = all.entry(quota).or_default();
        credit.last_cost = cost;
        credit.last_used = now;
        let more = credit.refill(cost);
        if more != QuotaUsage::ZERO && credit.request.is_none() && now >= credit.paused_until {
            self.request(cluster, dirty, quota, more);
        }
        let credit = self.by_quota.entry(quota).or_default();
        if credit.unspent.covers(cost) {
            credit.unspent = credit.unspent.saturating_sub(cost);
            ReserveOutcome::Reserved
        } else if credit.request.is_some() {
            ReserveOutcome::Requested
        } else {
            ReserveOutcome::Refused
        }
    }

    fn request(
        &mut self,
        cluster: &mut Cluster,
        dirty: &DirtyFiles,
        quota: InodeId,
        more: QuotaUsage,
    ) {
        let data = QuotaUsage { names: 0, blocks: Self::dirty_blocks(cluster, dirty, quota) };
        let credit = self.by_quota.entry(quota).or_default();
        credit.journaled.retain(|(number, _)| !cluster.requests.journal.is_applied(*number));
        let unflushed =
            credit.journaled.iter().fold(data, |sum, (_, cost)| sum.saturating_add(*cost));
        let request = AdjustCredit { quota, keep: credit.unspent.saturating_add(unflushed), more };
        credit.request = Some(request);
        cluster.send_op(Op::AdjustCredit(request), RequestPurpose::Credit(quota));
    }

    /// Upper bound on the blocks that dirty data adds to the quota.
    fn dirty_blocks(cluster: &Cluster, dirty: &DirtyFiles, quota: InodeId) -> u64 {
        let links = |ino| match cluster.cache.delegations.cached_attributes(ino) {
            Some(file) if file.quota() == Some(quota) => u64::from(file.links.max(1)),
            Some(_) => 0,
            None => 1,
        };
        dirty.blocks().map(|(ino, blocks)| blocks * links(ino)).sum()
    }

    /// Repeats a request that got no reply.
    pub(super) fn retry(&mut self, cluster: &mut Cluster, dirty: &DirtyFiles, quota: InodeId) {
        if let Some(request) = self.by_quota.get(&quota).and_then(|credit| credit.request) {
            self.request(cluster, dirty, quota, request.more);
        }
    }

    /// Handles the reply to a credit request.
    pub(super) fn on_reply(
        &mut self,
        cluster: &mut Cluster,
        dirty: &mut DirtyFiles,
        quota: InodeId,
        result: Result<Response, Status>,
    ) {
        let now = cluster.now();
        let credit = self.by_quota.entry(quota).or_default();
        let Some(AdjustCredit { keep, more, .. }) = credit.request.take() else {
            return;
        };
        match result {
            Ok(Response::OpReply { replied: OpReply::Credit(granted), .. }) => {
                self.is_announced = true;
                credit.unspent = credit.unspent.saturating_add(granted);
                let unchanged =
                    credit.granted.combine(more, |old, more| if more == 0 { old } else { 0 });
                credit.granted = unchanged.saturating_add(granted);
                if !granted
                    .covers(more.combine(credit.last_cost, |more, cost| more.min(cost / 2 + 1)))
                {
                    credit.paused_until = now + BACKOFF;
                }
                // A grant this small means that the quota is nearly used up. Unflushed changes are
                // charged at their worst-case cost, so flush them to free the excess.
                if !granted.covers(more.combine(keep, |more, keep| more.min(keep / 4))) {
                    dirty.commit_all_soon(now);
                    cluster.requests.journal.flush_now(now);
                }
                if keep.saturating_add(more) == QuotaUsage::ZERO {
                    self.by_quota.remove(&quota);
                }
            }
            _ => credit.paused_until = now + BACKOFF,
        }
    }

    /// Returns credit that has been idle for `IDLE_MAX`, or since a sync. Called after renewals.
    pub(super) fn return_idle(&mut self, cluster: &mut Cluster, dirty: &DirtyFiles) {
        let mut idle = Vec::new();
        for (quota, credit) in &mut self.by_quota {
            let is_idle = cluster.now().since(credit.last_used) > IDLE_MAX
                || credit.last_used < cluster.policy.synced_at();
            if credit.request.is_none() && is_idle {
                credit.unspent = QuotaUsage::ZERO;
                idle.push(*quota);
            }
        }
        idle.into_iter().for_each(|quota| self.request(cluster, dirty, quota, QuotaUsage::ZERO));
    }
}
