//! Keeps [`MountRisks`] up to date as mounts describe themselves and their sessions end.

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::SessionId;
use dfs_proto::wire::mount_risks::{MountOrigin, Risk, RiskReport};
use dfs_proto::wire::namespace::OpReply;

use super::session::Ending;
use crate::namespace::state::Namespace;
use crate::namespace::tables::MountRisks;

impl Namespace {
    pub(crate) fn mount_risks(&self) -> &MountRisks {
        &self.header.mount_risks
    }

    /// Whether the session has a write delegation or a store claim.
    pub(crate) fn may_buffer_any(&self, session: SessionId) -> bool {
        self.written_by(session).next().is_some()
            || self.store_claims().any(|(_, claimant)| claimant == session)
    }

    pub(in crate::namespace) fn describe_mount(
        &mut self,
        session: SessionId,
        origin: &MountOrigin,
        report: RiskReport,
    ) -> Result<OpReply, Status> {
        self.store.session(session).ok_or(Status::SessionGone)?;
        let longest = origin.process.host_name.len().max(origin.address.len());
        if longest > limits::ACTIVITY_HOST_BYTES_MAX {
            return Err(Status::InvalidArgument);
        }

        self.header.mount_risks.describe(session, origin, report);
        Ok(OpReply::Done)
    }

    /// Must be called while the session still has its delegations.
    pub(super) fn record_ending(&mut self, session: SessionId, ending: Ending) {
        let risk = self.mount_risks().risk(session);
        let may_have_lost = match ending {
            Ending::ByClient => risk == Risk::LostChanges,
            Ending::ByLeader => risk != Risk::None || self.may_buffer_any(session),
        };

        self.header.mount_risks.on_ended(session, may_have_lost);
    }
}
