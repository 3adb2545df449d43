//! The record of [mounts at risk](dfs_proto::wire::mount_risks). It is replicated,
//! because a mount often vanishes together with the leader.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dfs_proto::types::SessionId;
use dfs_proto::wire::mount_risks::{MountOrigin, MountProcess, Risk, RiskReport};
use serde::{Deserialize, Serialize};

/// The number of ended sessions that are remembered for their losses.
const LOST_MOUNTS_MAX: usize = 256;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MountRisks {
    /// What the mounts of existing sessions have said about themselves.
    described: BTreeMap<SessionId, (MountOrigin, RiskReport)>,
    /// The suspended sessions that have lost a write delegation or a store claim.
    revoked: BTreeSet<SessionId>,
    /// The ended sessions that may have lost changes, oldest first.
    lost: VecDeque<(SessionId, Option<MountProcess>)>,
}

impl MountRisks {
    pub(crate) fn process(&self, session: SessionId) -> Option<&MountProcess> {
        self.origin(session).map(|origin| &origin.process)
    }

    pub(crate) fn origin(&self, session: SessionId) -> Option<&MountOrigin> {
        self.described.get(&session).map(|(origin, _)| origin)
    }

    /// The mount's last report, together with what the cluster has taken from it since.
    pub(crate) fn risk(&self, session: SessionId) -> Risk {
        if self.revoked.contains(&session) {
            return Risk::LostChanges;
        }
        self.described.get(&session).map_or(Risk::None, |(_, report)| report.risk)
    }

    pub(crate) fn is_new(&self, session: SessionId, address: &str, report: RiskReport) -> bool {
        self.described.get(&session).is_none_or(|(origin, known)| {
            let has_moved = known.revision == report.revision && origin.address != address;
            known.revision < report.revision || has_moved
        })
    }

    pub(crate) fn lost(&self) -> impl Iterator<Item = &(SessionId, Option<MountProcess>)> {
        self.lost.iter()
    }

    /// The sessions that must exist.
    pub(crate) fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.described.keys().chain(&self.revoked).copied()
    }

    pub(crate) fn describe(
        &mut self,
        session: SessionId,
        origin: &MountOrigin,
        report: RiskReport,
    ) {
        if self.is_new(session, &origin.address, report) {
            self.described.insert(session, (origin.clone(), report));
        }
    }

    pub(crate) fn on_writes_revoked(&mut self, session: SessionId) {
        self.revoked.insert(session);
    }

    /// A client resumes its session only if it had buffered nothing under what was revoked.
    pub(crate) fn on_resumed(&mut self, session: SessionId) {
        self.revoked.remove(&session);
    }

    pub(crate) fn on_ended(&mut self, session: SessionId, may_have_lost: bool) {
        self.revoked.remove(&session);
        let process = self.described.remove(&session).map(|(origin, _)| origin.process);
        if may_have_lost {
            self.remember_loss(session, process);
        }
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
