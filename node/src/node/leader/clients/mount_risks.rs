//! Lists the [mounts at risk](dfs_proto::wire::mount_risks), from the log's record and
//! this leader's leases.

use dfs_proto::types::SessionId;
use dfs_proto::wire::mount_risks::{MountAtRisk, MountState, Risk};

use crate::namespace::{Namespace, SessionState};
use crate::node::io::Io;
use crate::node::leader::coherence::leases::Leases;

pub(crate) fn list(io: &Io, namespace: &Namespace, leases: &Leases) -> Vec<MountAtRisk> {
    let risks = namespace.mount_risks();
    let mut buffering = namespace.writing_sessions();
    buffering.extend(namespace.store_claims().map(|(_, claimant)| claimant));

    let mut mounts = Vec::new();
    let mut add = |session: SessionId, process, state| {
        mounts.push(MountAtRisk { client: (session.0 >> 32) as u32, process, state })
    };
    for (session, record) in namespace.sessions() {
        let is_silent = record.state == SessionState::Expired || leases.is_expired(io.now, session);
        let may_buffer = buffering.contains(&session);
        let state = match risks.risk(session) {
            _ if may_buffer && is_silent => {
                let grace_left_ms = leases.grace_left(io, namespace, session).as_millis() as u64;
                MountState::Silent { grace_left_ms }
            }
            Risk::LostChanges => MountState::Lost,
            Risk::MappedStores => MountState::Mapping,
            _ if may_buffer => MountState::Buffering,
            _ => continue,
        };
        add(session, risks.process(session).cloned(), state);
    }
    for (session, process) in risks.lost() {
        add(*session, process.clone(), MountState::Lost);
    }
    mounts
}
