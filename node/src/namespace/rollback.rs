//! Rolls back a log entry that panics while it is being applied.
//!
//! All metadata nodes apply the same entries, so a poison entry would crash each of them in turn
//! and lose the whole file system. Instead, the node restores the state from before the entry, and
//! the leader decides how to proceed. The leader may have all nodes apply the entry without the
//! parts that panic. The other parts are kept, because one entry may batch changes that a client
//! has already acknowledged to many applications.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use dfs_proto::cluster::placement::PlacementTable;
use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Name, SessionId, Timestamp};
use dfs_proto::wire::namespace::{Op, OpReply};

use super::command::{Command, LogEntry};
use super::state::{Header, Namespace};

/// Creating a file with this name panics on a node that has fault injection enabled.
const PANIC_NAME: &[u8] = b"dfs-test-panic";

/// Whether to keep the changes of an entry that does not panic, or undo them (a dry run).
#[derive(PartialEq)]
enum OnSuccess {
    Keep,
    Undo,
}

/// Saved header state for a rollback. The tables have their own undo log.
enum OldHeader {
    /// Most commands change only these fields, which are cheap to save.
    Counters {
        applied: u64,
        time: Timestamp,
        last_inode: u64,
        last_range: u32,
        last_frozen: u64,
        replicas_max: Replicas,
        last_change: u64,
        last_access_update: u64,
        save_snapshots: BTreeSet<(SessionId, InodeId)>,
        partly_freed: BTreeSet<InodeId>,
        /// Only the entries that the command may remove.
        staged: Vec<(InodeId, SessionId)>,
    },
    Whole(Box<Header>),
}

impl OldHeader {
    /// Saves the fields that `command` may change.
    fn of(header: &Header, command: &Command) -> OldHeader {
        match command {
            Command::Request { op: Op::ClaimStores(_) | Op::ReleaseStores(_), .. } => {
                OldHeader::Whole(Box::new(header.clone()))
            }
            Command::Request { .. }
            | Command::Progress { .. }
            | Command::Reap { .. }
            | Command::Trim { .. }
            | Command::ChargeOrphans(_)
            | Command::LostCopies { .. }
            | Command::Copied { .. }
            | Command::Stored { .. }
            | Command::DropLocks { .. }
            | Command::Noop => OldHeader::Counters {
                applied: header.applied,
                time: header.time,
                last_inode: header.last_inode,
                last_range: header.last_range,
                last_frozen: header.last_frozen,
                replicas_max: header.replicas_max,
                last_change: header.last_change,
                last_access_update: header.last_access_update,
                save_snapshots: header.save_snapshots.clone(),
                partly_freed: header.partly_freed.clone(),
                staged: Self::staged_entries(header, command),
            },
            _ => OldHeader::Whole(Box::new(header.clone())),
        }
    }

    fn staged_entries(header: &Header, command: &Command) -> Vec<(InodeId, SessionId)> {
        let inos = match command {
            Command::Request { op: Op::Publish(file), .. } => std::slice::from_ref(&file.ino),
            Command::Reap { inos } => inos,
            _ => &[],
        };
        inos.iter().filter_map(|ino| Some((*ino, *header.staged.get(ino)?))).collect()
    }
}

impl Namespace {
    /// Starts the next independently skippable part of the log entry: one change of a journal
    /// batch, one file of a commit, or otherwise the whole command. Errors: `Internal` if that part
    /// panicked in an earlier attempt and must be skipped.
    pub(super) fn begin_part(&mut self) -> Result<(), Status> {
        self.parts.begun += 1;
        if self.parts.failing.contains(&self.parts.begun) { Err(Status::Internal) } else { Ok(()) }
    }

    /// Fault injection hook, called after a file is created.
    pub(super) fn maybe_inject_panic(&self, name: &Name) {
        assert!(!self.parts.permits_faults || name.as_bytes() != PANIC_NAME, "injected panic");
    }

    /// Like [`Namespace::apply`], but catches a panic, rolls the state back and returns the panic
    /// message as the error. `permits_faults` enables fault injection.
    pub fn try_apply(
        &mut self,
        index: u64,
        entry: &LogEntry,
        permits_faults: bool,
    ) -> Result<Result<OpReply, Status>, String> {
        self.parts.permits_faults = permits_faults;
        self.attempt(index, entry, OnSuccess::Keep)
    }

    /// Dry-runs the entry and returns it without the items that panic (see `quarantine.rs`).
    /// Errors: `Internal` if no item is left.
    pub(crate) fn without_panics(&mut self, entry: LogEntry) -> Result<LogEntry, Status> {
        let mut quarantine = std::mem::take(&mut self.quarantine);
        let next = self.header.applied + 1;
        let rest =
            quarantine.screen(entry, |part| self.attempt(next, part, OnSuccess::Undo).is_err());
        self.quarantine = quarantine;
        rest
    }

    /// For tests: makes matching commands panic after they have changed the state.
    pub(crate) fn inject_panic(&mut self, matches: Option<fn(&Command) -> bool>) {
        self.parts.injected = matches;
    }

    fn attempt(
        &mut self,
        index: u64,
        entry: &LogEntry,
        on_success: OnSuccess,
    ) -> Result<Result<OpReply, Status>, String> {
        self.parts.begun = 0;
        let header = OldHeader::of(&self.header, &entry.command);
        let effects = self.effects.len();
        let copied_bytes = self.copied_bytes;
        self.store.begin_entry();
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            let result = self.apply(index, entry);
            let is_injected = self.parts.injected.is_some_and(|matches| matches(&entry.command));
            assert!(!is_injected || !self.parts.failing.is_empty(), "injected panic");
            result
        }));
        if on_success == OnSuccess::Keep
            && let Ok(result) = outcome
        {
            self.store.end_entry();
            return Ok(result);
        }
        if !self.store.undo_entry() {
            // The tables are inconsistent. Crash, and fetch the namespace from another node after
            // the restart.
            resume_unwind(outcome.expect_err("a rollback can fail only after a panic"));
        }
        match header {
            OldHeader::Counters {
                applied,
                time,
                last_inode,
                last_range,
                last_frozen,
                replicas_max,
                last_change,
                last_access_update,
                save_snapshots,
                partly_freed,
                staged,
            } => {
                let header = &mut self.header;
                (header.applied, header.time) = (applied, time);
                (header.last_inode, header.last_range) = (last_inode, last_range);
                (header.last_frozen, header.replicas_max) = (last_frozen, replicas_max);
                (header.last_change, header.save_snapshots) = (last_change, save_snapshots);
                header.last_access_update = last_access_update;
                header.partly_freed = partly_freed;
                header.staged.extend(staged);
                header.staged.retain(|ino, _| self.store.inode(*ino).is_some());
                self.access_updates.truncate(last_access_update);
            }
            OldHeader::Whole(header) => {
                if self.header.map != header.map {
                    self.placement = PlacementTable::new();
                }
                self.header = *header;
                self.update_capacity();
            }
        }
        self.effects.truncate(effects);
        self.is_healing = false;
        self.copied_bytes = copied_bytes;
        outcome.map_err(|panic| {
            let text = panic.downcast_ref::<&str>().map(|text| text.to_string());
            text.or(panic.downcast_ref().cloned()).unwrap_or_else(|| "no message".into())
        })
    }

    /// Applies an entry that is known to panic, skipping the parts that panic. Those parts fail
    /// with `Internal`.
    pub fn apply_rest(
        &mut self,
        index: u64,
        entry: &LogEntry,
        permits_faults: bool,
    ) -> Result<OpReply, Status> {
        let result = loop {
            if let Ok(result) = self.try_apply(index, entry, permits_faults) {
                break result;
            }
            let part = self.parts.begun;
            if part == 0 || self.parts.failing.contains(&part) {
                // The panic is not tied to one part, so skip the whole entry.
                let nothing =
                    LogEntry { command: Command::Noop, time: entry.time, level: entry.level };
                break self.apply(index, &nothing).and(Err(Status::Internal));
            }
            self.parts.failing.push(part);
        };
        self.parts.failing.clear();
        result
    }
}
