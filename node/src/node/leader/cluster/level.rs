//! Raises the cluster's protocol level, the version number that determines which features and
//! message formats are in use.
//!
//! Raising the level locks out nodes of older releases, so the leader normally waits until the
//! membership has been stable for a while. A new cluster skips this wait, so that its first client
//! gets the features of the newer level. Nodes of the previous release may
//! join until that client asks to open a session. The leader then holds the request until it has
//! corrected the cluster clock and raised the level to the highest that all members support.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::cluster::map::MemberState;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{NodeId, SessionId};
use dfs_proto::wire::message::Notice;

use super::members::Members;
use crate::namespace::{Command, Namespace, Raise};
use crate::node::config::RAISE_AFTER;
use crate::node::data::storage::Storage;
use crate::node::io::{Io, ReplyTo};
use crate::node::replication::store::MetadataStore;
use crate::node::replication::tasks::LeaderTask;

/// The first clients are served after this time, even if a member has not reported its level.
const HOLD_MAX: Duration = Duration::from_secs(5);

/// Holds the first clients' requests to open a session, until the protocol level is raised.
#[derive(Default)]
pub(crate) struct FirstClients {
    held: BTreeMap<SessionId, (ReplyTo, Command)>,
    held_since: Time,
    /// The levels that members have reported, including members that have died since.
    levels: BTreeMap<NodeId, Level>,
}

impl FirstClients {
    /// Proposes to open the session, or holds the request if the cluster is new.
    pub(crate) fn open_session(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        reply_to: ReplyTo,
        session: SessionId,
        is_caching: bool,
    ) {
        let command = Command::OpenSession { session, is_caching };
        if metadata.namespace.has_had_sessions() || self.held.len() >= limits::SESSIONS_MAX {
            metadata.propose_for(io, reply_to, command);
            return;
        }
        if self.held.is_empty() {
            self.held_since = io.now;
            metadata.tasks.run_round_at(io.now);
        }
        self.held.insert(session, (reply_to, command));
    }

    pub(crate) fn count(&self) -> usize {
        self.held.len()
    }

    /// Whether requests to open a session are being held. No node may join meanwhile: a steady
    /// stream of new members would delay the raise again and again.
    pub(crate) fn are_held(&self) -> bool {
        !self.held.is_empty()
    }

    /// Called periodically. Raises the level for the held clients, and then opens their sessions.
    pub(crate) fn advance(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        members: &Members,
        is_clock_changing: bool,
    ) {
        if !metadata.namespace.has_had_sessions() {
            let reports = members.namespace_reports(io.now, |_| true).into_iter();
            self.levels.extend(reports.filter_map(|(node, report)| Some((node, report?.level))));
            self.levels.retain(|node, _| io.map.member(*node).is_some());
            if self.are_held() && io.now.since(self.held_since) < HOLD_MAX {
                let Some(level) = self.common_level(io, &metadata.namespace) else { return };
                if level > metadata.namespace.level() || is_clock_changing {
                    return propose(io, metadata, level);
                }
            }
        }
        for (session, (reply_to, command)) in std::mem::take(&mut self.held) {
            // Send the cluster map first: it carries the protocol level, which the client needs
            // before its first call.
            io.notify_session(session, Notice::Map(io.map.clone()));
            metadata.propose_for(io, reply_to, command);
        }
    }

    /// The highest level that all members support, including dead ones. `None` until the live
    /// members have reported their levels. The same reports carry the members' wall clocks, so this
    /// also waits for the clocks.
    fn common_level(&self, io: &Io, namespace: &Namespace) -> Option<Level> {
        let map = namespace.map();
        if map.epoch != io.map.epoch || !map.is_live(io.id) {
            return None;
        }
        let mut others = map.members.iter().filter(|member| member.id != io.id);
        others.try_fold(io.config.level, |common, member| match self.levels.get(&member.id) {
            _ if io.has_injected_bug(InjectedBug::RaiseUnasked) => Some(common),
            Some(&level) => Some(common.min(level)),
            None if member.state != MemberState::Dead => None,
            // The member died without reporting its level. If it was the previous leader, its level
            // is known from the handshake. Otherwise assume the lowest level.
            None => match io.leader_level {
                Some((leader, level)) if leader == member.id => Some(common.min(level)),
                _ => Some(Level::OLDEST),
            },
        })
    }

    /// Extends the `HOLD_MAX` timeout by the time for which this process was paused.
    pub(crate) fn on_pause(&mut self, pause: Duration) {
        self.held_since = self.held_since + pause;
    }

    /// Removes and returns the held requests, at the end of the term.
    pub(crate) fn take_waiting(&mut self) -> impl Iterator<Item = ReplyTo> {
        std::mem::take(&mut self.held).into_values().map(|(reply_to, _)| reply_to)
    }
}

/// Called periodically. Raises the level if all live members support a higher level, and no dead
/// member is still needed as a voter or for its replicas.
pub(crate) fn raise_when_stable(
    io: &Io,
    metadata: &mut MetadataStore,
    members: &mut Members,
    storage: &Storage,
) {
    let map = metadata.namespace.map();
    if members.unchanged_since.0 != map.epoch {
        members.unchanged_since = (map.epoch, io.now);
    }
    let has_lost_members = metadata.namespace.has_lost_members();
    let raise_after = if has_lost_members { RAISE_AFTER } else { io.config.raise_after };
    let is_away = |node: &NodeId| *node != io.id && !map.is_live(*node);
    if map.is_forming()
        || map.epoch != io.map.epoch
        || map.voters.iter().any(is_away)
        || io.now.since(members.unchanged_since.1) < raise_after
        || members.may_return(io.now)
        || !storage.repair.is_complete()
        || needs_dead_members(&metadata.namespace, storage)
    {
        return;
    }
    let mut level = io.config.level;
    let reports = members.namespace_reports(io.now, |_| true);
    // An unresponsive member has no report, and blocks the raise until it is declared dead.
    for node in io.live_peers() {
        let Some(Some(report)) = reports.get(&node) else { return };
        if !io.has_injected_bug(InjectedBug::RaiseUnasked) {
            level = level.min(report.level);
        }
    }
    propose(io, metadata, level);
}

/// Whether a dead member may hold replicas that repair cannot restore. After a raise, that member
/// might need an upgrade to rejoin, and the restart would erase its replicas.
fn needs_dead_members(namespace: &Namespace, storage: &Storage) -> bool {
    let members = namespace.map().members.iter();
    let mut dead = members.filter(|member| member.state == MemberState::Dead);
    storage.repair.report().weak_chunks > 0 && dead.any(|member| namespace.chunks_on(member.id) > 0)
}

pub(super) fn propose(io: &Io, metadata: &mut MetadataStore, level: Level) {
    if level > metadata.namespace.level() {
        let command = Command::Raise(Raise { level, epoch: metadata.namespace.map().epoch });
        metadata.propose_task(io, LeaderTask::RaiseLevel, command);
    }
}
