//! The record of [mounts at risk](dfs_proto::wire::internal::mount_risks). It is replicated,
//! because a mount often vanishes together with the leader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dfs_proto::level::Needs;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::SessionId;
use dfs_proto::wire::internal::mount_risks::{MOUNT_RISKS_SINCE, MountProcess, Risk, RiskReport};
use dfs_proto::wire::namespace::OpReply;
use serde::{Deserialize, Serialize};

use super::session::Ending;
use crate::namespace::command::Command;
use crate::namespace::state::Namespace;

/// The number of ended sessions that are remembered for their losses.
const LOST_MOUNTS_MAX: usize = 256;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MountRisks {
    /// What the mounts of existing sessions have said about themselves.
    described: BTreeMap<SessionId, (MountProcess, RiskReport)>,
    /// The suspended sessions that have lost a write delegation or a store claim.
    revoked: BTreeSet<SessionId>,
    /// The ended sessions that may have lost changes, oldest first.
    lost: VecDeque<(SessionId, Option<MountProcess>)>,
}

impl MountRisks {
    pub fn process(&self, session: SessionId) -> Option<&MountProcess> {
        self.described.get(&session).map(|(process, _)| process)
    }

    /// The mount's last report, together with what the cluster has taken from it since.
    pub fn risk(&self, session: SessionId) -> Risk {
        if self.revoked.contains(&session) {
            return Risk::LostChanges;
        }
        self.described.get(&session).map_or(Risk::None, |(_, report)| report.risk)
    }

    pub fn is_new(&self, session: SessionId, report: RiskReport) -> bool {
        self.described.get(&session).is_none_or(|(_, known)| known.revision < report.revision)
    }

    pub fn lost(&self) -> impl Iterator<Item = &(SessionId, Option<MountProcess>)> {
        self.lost.iter()
    }

    /// The sessions that must exist.
    pub fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.described.keys().chain(&self.revoked).copied()
    }

    fn remember_loss(&mut self, session: SessionId, process: Option<MountProcess>) {
        self.lost.retain(|(_, earlier)| earlier.is_none() || *earlier != process);
        self.lost.push_back((session, process));

        if self.lost.len() > LOST_MOUNTS_MAX {
            self.lost.pop_front();
            // This entry now stands for the dropped ones too, so no mount may vouch for it.
            self.lost[0].1 = None;
        }
    }
}

impl Namespace {
    pub(crate) fn mount_risks(&self) -> &MountRisks {
        &self.header.mount_risks.0
    }

    /// Whether the session has a write delegation or a store claim.
    pub(crate) fn may_buffer_any(&self, session: SessionId) -> bool {
        self.written_by(session).next().is_some()
            || self.store_claims().any(|(_, claimant)| claimant == session)
    }

    /// The command with which the leader ends a session, even if its client renews it.
    pub(crate) fn abort_command(&self, session: SessionId) -> Command {
        if self.level() >= MOUNT_RISKS_SINCE {
            Command::AbortSession(Needs(session))
        } else {
            Command::EndSession { session }
        }
    }

    pub(in crate::namespace) fn describe_mount(
        &mut self,
        session: SessionId,
        process: &MountProcess,
        report: RiskReport,
    ) -> Result<OpReply, Status> {
        self.store.session(session).ok_or(Status::SessionGone)?;
        if process.host_name.len() > limits::ACTIVITY_HOST_BYTES_MAX {
            return Err(Status::InvalidArgument);
        }

        if let Some(risks) = self.mount_risks_mut().filter(|it| it.is_new(session, report)) {
            risks.described.insert(session, (process.clone(), report));
        }
        Ok(OpReply::Done)
    }

    pub(super) fn record_revoked_writes(&mut self, session: SessionId) {
        if let Some(risks) = self.mount_risks_mut() {
            risks.revoked.insert(session);
        }
    }

    /// A client resumes its session only if it had buffered nothing under what was revoked.
    pub(super) fn record_resumption(&mut self, session: SessionId) {
        self.header.mount_risks.0.revoked.remove(&session);
    }

    /// Must be called while the session still has its delegations.
    pub(super) fn record_ending(&mut self, session: SessionId, ending: Ending) {
        let risk = self.mount_risks().risk(session);
        let may_have_lost = match ending {
            Ending::ByClient => risk == Risk::LostChanges,
            Ending::ByLeader => risk != Risk::None || self.may_buffer_any(session),
        };

        let Some(risks) = self.mount_risks_mut() else { return };
        risks.revoked.remove(&session);
        let process = risks.described.remove(&session).map(|(process, _)| process);
        if may_have_lost {
            risks.remember_loss(session, process);
        }
    }

    fn mount_risks_mut(&mut self) -> Option<&mut MountRisks> {
        (self.level() >= MOUNT_RISKS_SINCE).then_some(&mut self.header.mount_risks.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(pid: u32) -> Option<MountProcess> {
        Some(MountProcess { host_name: "a".into(), pid })
    }

    #[test]
    fn dropped_losses_leave_an_anonymous_entry() {
        let mut risks = MountRisks::default();
        for pid in (1..=LOST_MOUNTS_MAX as u32).chain([1]) {
            risks.remember_loss(SessionId(pid.into()), process(pid));
        }
        assert!(risks.lost().all(|(_, process)| process.is_some()));

        for pid in [1000, 1001] {
            risks.remember_loss(SessionId(pid.into()), process(pid));
            assert_eq!(risks.lost.len(), LOST_MOUNTS_MAX);
            assert_eq!(
                (&risks.lost[0].1, &risks.lost[LOST_MOUNTS_MAX - 1].1),
                (&None, &process(pid))
            );
        }
    }
}
