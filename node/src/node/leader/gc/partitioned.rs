//! Protects the files that a partitioned session may have open.
//!
//! A session opens files locally under its delegations, and reports that when they are recalled. If
//! they are voided instead, it reports its open files only when it reconnects. Orphans wait for
//! that for a limited time, because the session's client may as well be dead.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::patience::REVOKE_AFTER;

use crate::namespace::{LastInodes, Namespace};
use crate::node::io::Io;
use crate::node::leader::coherence::caching::Caching;
use crate::node::leader::coherence::delegations::DelegationTable;

/// Even a mount that has exited gets this long, because its successor inherits its open files.
const GRACE: Duration = Duration::from_secs(60);

#[derive(Debug)]
struct Grace {
    until: Time,
    /// The session cannot have opened later inodes.
    last_inodes: Arc<LastInodes>,
}

/// The sessions whose delegations were voided, and that have not reclaimed since.
#[derive(Debug, Default)]
pub(crate) struct PartitionedSessions {
    /// `None` once the grace period is over.
    sessions: BTreeMap<SessionId, Option<Grace>>,
    /// No orphan waits while space is short.
    has_space: bool,
}

impl PartitionedSessions {
    /// Starts and ends grace periods. Must be called before any orphan is freed.
    pub(crate) fn update(
        &mut self,
        io: &Io,
        namespace: &Namespace,
        Caching { delegations, leases, .. }: &Caching,
        has_space: bool,
    ) {
        let now = io.now;
        let mut last_inodes = None;
        let mut begin = || {
            let last_inodes = last_inodes.get_or_insert_with(|| Arc::new(namespace.last_inodes()));
            Some(Grace { until: now + GRACE, last_inodes: last_inodes.clone() })
        };
        let mut before = std::mem::take(&mut self.sessions);
        for session in delegations.voided_sessions() {
            let grace = before.remove(&session).unwrap_or_else(&mut begin);
            let may_return = !leases.may_revoke(io, namespace, session);
            let is_running = |grace: &Grace| {
                let extension = if may_return { REVOKE_AFTER - GRACE } else { Duration::ZERO };
                now < grace.until + extension
            };
            self.sessions.insert(session, grace.filter(is_running));
        }
        self.has_space = has_space;
    }

    /// Whether such a session may have the orphan open, or a file that is freed with it.
    pub(crate) fn may_have_open(
        &self,
        namespace: &Namespace,
        delegations: &DelegationTable,
        ino: InodeId,
    ) -> bool {
        self.has_space
            && self.sessions.iter().any(|(session, grace)| {
                let inos = || namespace.shared_inode_range(ino).unwrap_or(ino..=ino);
                grace.as_ref().is_some_and(|grace| {
                    !grace.last_inodes.precede(ino) && delegations.may_be_open(*session, inos())
                })
            })
    }

    pub(crate) fn on_pause(&mut self, pause: Duration) {
        self.sessions.values_mut().flatten().for_each(|grace| grace.until = grace.until + pause);
    }
}
