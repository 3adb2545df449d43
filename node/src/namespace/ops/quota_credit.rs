//! Quota credit lets several sessions buffer changes under one quota without exceeding it.
//!
//! Credit is a part of the quota that is reserved for one session. The session acknowledges a
//! change locally only if its credit covers the change. Each grant is a fraction of the remaining
//! quota, so grants shrink as usage nears the limit, until operations become synchronous. Credit is
//! replicated, and is deducted as the changes are applied.
//!
//! Credit can be spent only under a write delegation, so a quota keeps *headroom* (room for
//! buffered changes) only for delegation holders. The leader reclaims credit by recalling the
//! delegations, and grants a session no new delegation until its credit fits in the quota again.
//! The leader reclaims credit before it reports `EDQUOT`, and when the headroom runs out
//! (`Effect::Crowded`), for example after a limit was lowered.
//!
//! A session that has requested no credit gets a fixed, large headroom instead.

use dfs_proto::limits;
use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::namespace::OpReply;
use dfs_proto::wire::quota::{AdjustCredit, QuotaUsage, SESSION_CREDITS_MAX, SEVERAL_QUOTAS};

use crate::namespace::command::Effect;
use crate::namespace::state::Namespace;

/// A sentinel quota ID. A session has a credit record under this ID if it uses the credit protocol.
const USES_CREDIT: InodeId = InodeId(0);
/// Headroom for a session that does not use credit: the most that it can have buffered, and the
/// same amount again while replies and the recall are in flight.
const FIXED_HEADROOM: QuotaUsage = QuotaUsage {
    names: 2 * limits::JOURNAL_ENTRIES_MAX as u64,
    blocks: 2 * (limits::WRITEBACK_BYTES_MAX as u64 + limits::QUOTA_JOURNAL_BYTES_MAX) / 512,
};
/// A grant is at most the remaining quota divided by the number of writers or by this number,
/// whichever is larger.
const SHARES_MIN: u64 = 4;

impl Namespace {
    /// The quota whose credit a session needs to buffer changes to the inode. Returns
    /// `SEVERAL_QUOTAS` for a file that is hard-linked under more than one.
    pub(in crate::namespace) fn reported_quota(&self, ino: InodeId) -> Option<InodeId> {
        if !self.store.has_quotas() {
            return None;
        }
        if self.is_directory(ino) {
            return self.store.quota_of(ino);
        }
        let mut quotas = self.store.quotas_covering(ino);
        let first = quotas.next()?;
        Some(if quotas.all(|quota| quota == first) { first } else { SEVERAL_QUOTAS })
    }

    pub(super) fn uses_credit(&self, session: SessionId) -> bool {
        self.store.credit(session, USES_CREDIT).is_some()
    }

    /// The maximum usage that the buffered changes of the quota's delegation holders can add.
    pub(super) fn headroom(&self, quota: InodeId) -> QuotaUsage {
        self.sum_headroom(quota, self.store.quota_writers(quota), FIXED_HEADROOM)
    }

    /// The headroom needed to grant the session a delegation. The fixed headroom counts twice, so
    /// that the delegation is not recalled right away.
    pub(super) fn headroom_to_delegate(&self, quota: InodeId, session: SessionId) -> QuotaUsage {
        let fixed = FIXED_HEADROOM.saturating_add(FIXED_HEADROOM);
        self.sum_headroom(quota, self.other_writers(quota, session).chain([session]), fixed)
    }

    fn other_writers(&self, quota: InodeId, session: SessionId) -> impl Iterator<Item = SessionId> {
        self.store.quota_writers(quota).filter(move |other| *other != session)
    }

    fn sum_headroom(
        &self,
        quota: InodeId,
        sessions: impl Iterator<Item = SessionId>,
        fixed: QuotaUsage,
    ) -> QuotaUsage {
        let of = |session| match self.uses_credit(session) {
            true => self.store.credit(session, quota).unwrap_or_default(),
            false => fixed,
        };
        sessions.map(of).fold(QuotaUsage::ZERO, QuotaUsage::saturating_add)
    }

    /// Takes back the credit that the session does not need, and grants it more. A quota that was
    /// removed has no limits, so a session that has not noticed the removal is not slowed down.
    pub(in crate::namespace) fn adjust_credit(
        &mut self,
        session: SessionId,
        &AdjustCredit { quota, keep, more }: &AdjustCredit,
    ) -> OpReply {
        self.store.put_credit(session, USES_CREDIT, Some(QuotaUsage::ZERO));
        let old = self.store.credit(session, quota);
        let is_full = || self.store.credited_quotas(session).count() > SESSION_CREDITS_MAX;
        if matches!(quota, USES_CREDIT | SEVERAL_QUOTAS) || old.is_none() && is_full() {
            return OpReply::Credit(QuotaUsage::ZERO);
        }
        let kept = old.unwrap_or_default().combine(keep, u64::min);
        let others = self.sum_headroom(quota, self.other_writers(quota, session), FIXED_HEADROOM);
        let left = self.quota_left(quota, others.saturating_add(kept));
        let shares = SHARES_MIN.max(self.other_writers(quota, session).count() as u64 + 1);
        let granted = more.combine(left, |more, left| more.min(left / shares));
        let credit = Some(kept.saturating_add(granted));
        self.store.put_credit(session, quota, credit.filter(|credit| *credit != QuotaUsage::ZERO));
        OpReply::Credit(granted)
    }

    /// Runs `apply`, which applies buffered changes, and deducts them from the session's credit.
    pub(in crate::namespace) fn spend_credit<R>(
        &mut self,
        session: SessionId,
        apply: impl FnOnce(&mut Self) -> R,
    ) -> R {
        if !self.uses_credit(session) {
            return apply(self);
        }
        self.store.track_quota_growth();
        let result = apply(self);
        for (quota, growth) in self.store.take_quota_growth() {
            match self.store.credit(session, quota) {
                Some(credit) => {
                    self.store.put_credit(session, quota, Some(credit.saturating_sub(growth)))
                }
                // The session has no credit because it was unreachable when the quota was set. Have
                // the leader recall its delegations. The session learns of the quota when it
                // reacquires them.
                None => self.effects.push(Effect::Crowded(quota)),
            }
        }
        result
    }

    /// Called when the session ends.
    pub(super) fn release_credit(&mut self, session: SessionId) {
        let quotas: Vec<InodeId> = self.store.credited_quotas(session).collect();
        quotas.into_iter().for_each(|quota| self.store.put_credit(session, quota, None));
    }
}
