//! Records who is behind each session, and lists sessions with their locks for operators.
//!
//! The log has only a mount's host, address, process and risk report. A new leader learns the rest
//! again from each client's first renewal, so it knows little about a client that has been
//! unreachable since before the election.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use dfs_proto::limits;
use dfs_proto::link::LinkId;
use dfs_proto::status::Status;
use dfs_proto::types::{Address, InodeId, SessionId};
use dfs_proto::wire::mount_risks::{MountOrigin, MountProcess};
use dfs_proto::wire::patience::AwaitedClient;
use dfs_proto::wire::sessions::{
    ClientDescription, ClientOrigin, HeldLock, RemovedFiles, SessionReport,
};

use crate::namespace::{Command, Namespace, SessionState};
use crate::node::io::Io;
use crate::node::leader::coherence::leases::Leases;
use crate::node::replication::store::MetadataStore;
use crate::node::replication::tasks::LeaderTask;

/// Maximum number of locks per session in a list of all sessions.
const LISTED_LOCKS_MAX: usize = 16;
/// A status report names this many awaited clients.
const AWAITED_REPORTED: usize = 16;
/// Maximum number of locks that one list visits, and of directory entries for their paths.
const VISITS_MAX: usize = 1 << 16;

/// The origins of the sessions that were renewed in this term.
#[derive(Debug, Default)]
pub(crate) struct Roster {
    origins: BTreeMap<SessionId, ClientOrigin>,
}

impl Roster {
    /// Called when an existing session is renewed over `link`.
    pub(crate) fn on_renewed(&mut self, io: &Io, link: LinkId, session: SessionId) {
        let Some(address) = io.host_of(link) else { return };
        let origin = self.origins.entry(session).or_default();
        address.clone_into(&mut origin.address);
        origin.level = io.level_of(link);
    }

    /// Errors: `Conflict` if the description has overtaken the session's first renewal at this
    /// leader. The client repeats it after the next one.
    pub(crate) fn on_described(
        &mut self,
        io: &Io,
        metadata: &mut MetadataStore,
        session: SessionId,
        description: ClientDescription,
    ) -> Result<(), Status> {
        let origin = self.origins.get_mut(&session).ok_or(Status::Conflict)?;

        let revision = |it: &ClientDescription| it.risk_report.revision;
        if origin.description.as_ref().map(revision) <= Some(revision(&description)) {
            origin.description = Some(description);
        }
        self.log_description(io, metadata, session);
        Ok(())
    }

    /// Brings the log's record of a mount up to date with its description. Any other client gets a
    /// record once it holds a lock, because others may then have to wait for it.
    pub(crate) fn log_description(
        &self,
        io: &Io,
        metadata: &mut MetadataStore,
        session: SessionId,
    ) {
        let Some(origin) = self.origins.get(&session) else { return };
        let Some(description) = &origin.description else { return };
        let (namespace, report) = (&metadata.namespace, description.risk_report);
        let address = machine_address(&origin.address, io.map.member(io.id).map(|it| &it.address));
        let may_block_others = namespace.session(session).is_some_and(|record| record.is_caching)
            || namespace.lock_count(session) > 0;

        if may_block_others && namespace.mount_risks().is_new(session, address, report) {
            let host_name = description.host_name.clone();
            let process = MountProcess { host_name, pid: description.pid };
            let origin = MountOrigin { process, address: address.into() };
            let command = Command::DescribeMount { session, origin, report };
            metadata.propose_task(io, LeaderTask::DescribeMount(session), command);
        }
    }

    pub(crate) fn end(&mut self, session: SessionId) {
        self.origins.remove(&session);
    }

    /// Lists the sessions other than `requester`: all of them, or those that may have locks on
    /// `ino`. An unresponsive session may have granted any under its write delegations.
    pub(crate) fn list(
        &self,
        io: &Io,
        namespace: &Namespace,
        leases: &Leases,
        removed: Option<BTreeMap<SessionId, RemovedFiles>>,
        requester: SessionId,
        ino: Option<InodeId>,
    ) -> Vec<SessionReport> {
        let mut locks = match ino {
            Some(ino) => locks_on(namespace, BTreeSet::from([ino]), usize::MAX),
            None => first_locks(namespace),
        };
        let others = namespace.sessions().filter(|(session, _)| *session != requester);
        let reports = others.filter_map(|(session, _)| {
            let is_silent_writer = leases.is_expired(io.now, session)
                && namespace.written_by(session).next().is_some();
            let is_listed = ino.is_none() || is_silent_writer;
            let locks = locks.remove(&session).or_else(|| is_listed.then(Vec::new))?;
            let removed =
                removed.as_ref().map(|all| all.get(&session).copied().unwrap_or_default());
            let report = self.report(io, namespace, leases, session)?;
            Some(SessionReport { locks, removed, ..report })
        });
        reports.collect()
    }

    /// The silent clients that others are waiting for.
    pub(crate) fn awaited(
        &self,
        io: &Io,
        namespace: &Namespace,
        leases: &Leases,
    ) -> Vec<AwaitedClient> {
        let clients = leases.awaited(io.now).filter_map(|(session, left)| {
            let session = self.report(io, namespace, leases, session)?;
            Some(AwaitedClient { session, left_ms: left.as_millis() as u64 })
        });
        clients.take(AWAITED_REPORTED).collect()
    }

    /// Describes a session, without its locks and removed files.
    fn report(
        &self,
        io: &Io,
        namespace: &Namespace,
        leases: &Leases,
        session: SessionId,
    ) -> Option<SessionReport> {
        let record = namespace.session(session)?;
        let origin = self.origins.get(&session);
        let is_described = origin.is_some_and(|it| it.description.is_some());
        let logged_origin = namespace.mount_risks().origin(session).filter(|_| !is_described);

        Some(SessionReport {
            client: (session.0 >> 32) as u32,
            is_mount: record.is_caching,
            // A new leader grants every session a lease, before it has heard from any.
            is_reachable: record.state == SessionState::Open
                && origin.is_some()
                && !leases.is_expired(io.now, session),
            silent_ms: leases.total_silence(io, session).as_millis() as u64,
            origin: origin.cloned(),
            lock_count: namespace.lock_count(session),
            locks: Vec::new(),
            removed: None,
            logged_origin: logged_origin.cloned(),
        })
    }
}

/// Replaces an address that means "this machine", which it would not mean to the next leader.
fn machine_address<'a>(peer: &'a str, own: Option<&'a Address>) -> &'a str {
    let is_local =
        peer == "local" || peer.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback());
    if is_local
        && let Some(Address::Tcp { host, .. }) = own
        && host.len() <= limits::ACTIVITY_HOST_BYTES_MAX
    {
        return host;
    }
    peer
}

/// Some locks of each session. In total, there are no more than one inode can have.
fn first_locks(namespace: &Namespace) -> BTreeMap<SessionId, Vec<HeldLock>> {
    let sessions = namespace.sessions().map(|(session, _)| session);
    let holders = Vec::from_iter(sessions.filter(|session| namespace.lock_count(*session) > 0));
    let share = LISTED_LOCKS_MAX.min(limits::LOCKS_PER_INODE_MAX / holders.len().max(1));
    let inos = holders.iter().flat_map(|session| namespace.locked_by(*session).take(share));
    locks_on(namespace, inos.collect(), share)
}

/// The locks on these inodes, up to `share` per session.
fn locks_on(
    namespace: &Namespace,
    inos: BTreeSet<InodeId>,
    share: usize,
) -> BTreeMap<SessionId, Vec<HeldLock>> {
    let mut listed: BTreeMap<SessionId, Vec<HeldLock>> = BTreeMap::new();
    let mut paths = BTreeMap::new();
    // Divide the budget, so that one file in a huge directory does not hide the other paths.
    let path_visits = VISITS_MAX / inos.len().max(1);
    let locks = inos.iter().flat_map(|&ino| namespace.locks_on(ino).map(move |lock| (ino, lock)));
    for (ino, lock) in locks.take(VISITS_MAX) {
        let held = listed.entry(lock.owner.session).or_default();
        if held.len() < share {
            let path = paths.entry(ino).or_insert_with(|| {
                let mut visits = path_visits;
                namespace.path_of(ino, &mut visits, limits::BUSY_PATH_BYTES_MAX)
            });
            held.push(HeldLock {
                ino,
                path: path.clone(),
                kind: lock.owner.kind,
                mode: lock.mode,
                range: lock.range,
                pid: (!lock.owner.is_delegation()).then_some(lock.pid),
            });
        }
    }
    listed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_clients_are_logged_with_the_address_of_the_node() {
        let own = "192.0.2.1:7400".parse().unwrap();
        for peer in ["local", "127.0.0.1", "::1", "::ffff:127.0.0.1"] {
            assert_eq!(machine_address(peer, Some(&own)), "192.0.2.1");
        }
        assert_eq!(machine_address("192.0.2.2", Some(&own)), "192.0.2.2");
    }
}
