//! Stops the leader from repeatedly proposing background work, such as freeing an inode, that
//! panics when it is applied.
//!
//! A log entry that panics halts the cluster until it is skipped (see `rollback.rs`). Skipping it
//! leaves the work undone, so the leader would propose the same command and halt the cluster again.
//! After the first such panic, the leader therefore dry-runs every background command before
//! proposing it. Work items that panic are quarantined, and the rest proceed. The quarantine is not
//! replicated. Its items are retried periodically, because the state that caused the panic may have
//! changed.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{ChunkHash, InodeId, NodeId, SessionId};

use super::command::{Command, LogEntry};

const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of items quarantined per interval. Beyond that, some are retried early.
const ITEMS_MAX: usize = 1 << 16;

/// The smallest part of a command that can be skipped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WorkItem {
    Reap(InodeId),
    Trim(InodeId),
    DropLocks(SessionId),
    Evict(SessionId),
    Replica(&'static str, NodeId, ChunkHash),
    Session(&'static str, SessionId),
    Member(&'static str, NodeId),
    Cluster(&'static str),
}

impl fmt::Display for WorkItem {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        match self {
            Self::Reap(ino) => write!(f, "freeing inode {ino}"),
            Self::Trim(ino) => write!(f, "trimming inode {ino}"),
            Self::DropLocks(session) => write!(f, "releasing the locks of session {session}"),
            Self::Evict(session) => write!(f, "evicting session {session}"),
            Self::Replica(action, node, hash) => write!(f, "{action} chunk {hash} on node {node}"),
            Self::Session(action, session) => write!(f, "{action} session {session}"),
            Self::Member(action, node) => write!(f, "{action} node {node}"),
            Self::Cluster(action) => f.write_str(action),
        }
    }
}

/// Splits a command into items. A client request has no items: it fails once and is not proposed
/// again.
fn items_of(command: &Command) -> Vec<WorkItem> {
    use WorkItem::*;
    match command {
        Command::Request { .. } => Vec::new(),
        Command::Reap { inos } => inos.iter().copied().map(Reap).collect(),
        Command::Trim { inos } => inos.iter().copied().map(Trim).collect(),
        Command::Copied { node, copies } => {
            copies.iter().map(|copy| Replica("recording", *node, copy.hash)).collect()
        }
        Command::Stored { node, copies } => {
            copies.iter().map(|copy| Replica("recording", *node, copy.hash)).collect()
        }
        Command::LostCopies { node, items } => {
            items.iter().map(|(hash, _)| Replica("recording the loss of", *node, *hash)).collect()
        }
        Command::DropLocks { session } => vec![DropLocks(*session)],
        Command::OpenSession { session, .. } => vec![Session("opening", *session)],
        Command::Progress { session, .. } => vec![Session("updating", *session)],
        Command::ExpireSession { session } => vec![Session("expiring", *session)],
        Command::EvictSession { session } => vec![Evict(*session)],
        Command::EndSession { session } => vec![Session("ending", *session)],
        Command::AbortSession(session) => vec![Session("ending", *session)],
        Command::DescribeMount { session, .. } => vec![Session("describing", *session)],
        Command::Revoke { session, .. } => vec![Session("suspending", *session)],
        Command::SetReconnecting(session) => vec![Session("configuring", *session)],
        Command::SetRevokeDelay { session, .. } => vec![Session("configuring", *session)],
        Command::Resume { session, .. } => vec![Session("resuming", *session)],
        Command::SetMember(member) => vec![Member("updating", member.id)],
        Command::MarkDead { node } => vec![Member("recording the death of", *node)],
        Command::SetPressure { node, .. } => {
            vec![Member("recording the memory pressure on", *node)]
        }
        Command::Retire(node) => vec![Member("retiring", *node)],
        Command::PauseDrain(node) => vec![Member("pausing the drain of", *node)],
        Command::Shutdown(_) => vec![Cluster("shutting down")],
        Command::CreateCluster { .. } => vec![Cluster("creating the cluster")],
        Command::SetLimits(_) => vec![Cluster("setting the metadata limits")],
        Command::Raise(_) => vec![Cluster("raising the protocol level")],
        Command::ChargeOrphans(_) => vec![Cluster("charging unlinked files to quotas")],
        Command::SetSaves(_) => vec![Cluster("recording the state of saves")],
        Command::Noop => vec![Cluster("setting the cluster time")],
    }
}

/// Returns a copy of the entry with only the selected items. `positions` are indexes into the
/// result of [`items_of`].
fn select(entry: &LogEntry, positions: &[usize]) -> LogEntry {
    fn pick<T: Clone>(all: &[T], positions: &[usize]) -> Vec<T> {
        positions.iter().map(|&index| all[index].clone()).collect()
    }
    let command = match &entry.command {
        Command::Reap { inos } => Command::Reap { inos: pick(inos, positions) },
        Command::Trim { inos } => Command::Trim { inos: pick(inos, positions) },
        Command::Copied { node, copies } => {
            Command::Copied { node: *node, copies: pick(copies, positions) }
        }
        Command::LostCopies { node, items } => {
            Command::LostCopies { node: *node, items: pick(items, positions) }
        }
        Command::Stored { node, copies } => {
            Command::Stored { node: *node, copies: pick(copies, positions) }
        }
        single => single.clone(),
    };
    LogEntry { command, ..*entry }
}

/// The work items that are withheld from the log because they panic.
#[derive(Debug, Default)]
pub(crate) struct Quarantine {
    /// Whether a background command has panicked on this node.
    is_active: bool,
    /// Items that panicked in the current interval.
    blocked: BTreeSet<WorkItem>,
    /// Items from the previous interval that have not been retried yet.
    due: BTreeSet<WorkItem>,
    interval_ends: Time,
}

impl Quarantine {
    /// Called when a committed command has panicked.
    pub(crate) fn on_panic(&mut self, command: &Command) {
        self.is_active |= !matches!(command, Command::Request { .. });
    }

    /// Called periodically on the leader. Releases the items for a retry when an interval ends.
    pub(crate) fn advance(&mut self, now: Time) {
        if now >= self.interval_ends {
            self.due = std::mem::take(&mut self.blocked);
            self.interval_ends = now + RETRY_INTERVAL;
        }
    }

    /// Whether the item is currently withheld.
    pub(crate) fn blocks(&self, item: WorkItem) -> bool {
        self.blocked.contains(&item)
    }

    /// The items whose last attempt panicked.
    pub(crate) fn items(&self) -> impl Iterator<Item = &WorkItem> {
        self.blocked.iter().chain(&self.due)
    }

    /// Returns the entry without the items that would panic. Callers propose a dropped item again
    /// for as long as the state requires it. Errors: `Internal` if no item is left.
    pub(crate) fn screen(
        &mut self,
        entry: LogEntry,
        mut would_panic: impl FnMut(&LogEntry) -> bool,
    ) -> Result<LogEntry, Status> {
        if !self.is_active || matches!(entry.command, Command::Request { .. }) {
            return Ok(entry);
        }
        let items = items_of(&entry.command);
        let mut positions: Vec<usize> =
            (0..items.len()).filter(|&index| !self.blocks(items[index])).collect();
        let any_panics = !positions.is_empty() && would_panic(&select(&entry, &positions));
        positions.retain(|&index| {
            let panics = any_panics && would_panic(&select(&entry, &[index]));
            self.record(items[index], panics);
            !panics
        });
        // Items may panic only in combination, such as two files that share a chunk with a wrong
        // reference count. Halve the selection until it stops panicking or one item is left.
        while any_panics && positions.len() > 1 && would_panic(&select(&entry, &positions)) {
            positions.truncate(positions.len() / 2);
        }
        if positions.is_empty() { Err(Status::Internal) } else { Ok(select(&entry, &positions)) }
    }

    fn record(&mut self, item: WorkItem, has_panicked: bool) {
        let is_new = !self.due.remove(&item);
        if !has_panicked {
            return;
        }
        if is_new {
            tracing::error!(%item, "quarantined work that panics; please report this log");
        }
        if self.blocked.len() >= ITEMS_MAX {
            self.blocked.pop_first();
        }
        self.blocked.insert(item);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_quarantine_still_blocks_newest_item() {
        let mut quarantine = Quarantine::default();
        for item in (0..=ITEMS_MAX as u64).map(|ino| WorkItem::Reap(InodeId(ino))) {
            quarantine.record(item, true);
            assert!(quarantine.blocks(item));
        }
        assert_eq!(quarantine.items().count(), ITEMS_MAX);
    }
}
