//! Decides what counts as a read for access times.
//!
//! The kernel serves cached pages and mappings without a request. A file therefore counts as read
//! when it is opened for reading, at each sign of a read, and periodically while it stays open.

use std::collections::BTreeSet;
use std::time::Duration;

use dfs_client::Core;
use dfs_proto::id_map::IdMap;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use crate::fs::requests::{Handle, Reply, Request};

const SWEEP_INTERVAL: Duration = Duration::from_hours(1);

#[derive(Default)]
pub(crate) struct Readers {
    /// Tells whether the mount's flags allow updates now. Without it, they never do.
    pub allows_updates: Option<Box<dyn FnMut() -> bool + Send + Sync>>,
    /// Whether the next request, if it opens a file, does not make its caller a reader.
    pub ignores_next: bool,
    /// The requests whose replies matter, by token. A create has no inode yet.
    awaited: IdMap<u64, Option<InodeId>>,
    files: IdMap<Handle, InodeId>,
    /// Index of `files`.
    handles: BTreeSet<(InodeId, Handle)>,
    next_sweep: Time,
}

impl Readers {
    pub(crate) fn on_request(&mut self, token: u64, request: &Request) {
        let counts = !std::mem::take(&mut self.ignores_next);
        match *request {
            Request::Open { ino, mode } if mode.read && counts => {
                self.awaited.insert(token, Some(ino));
            }
            Request::Create { mode, .. } if mode.read && counts => {
                self.awaited.insert(token, None);
            }
            // Only the reply shows a time that another mount has set.
            Request::Read { ino, handle, .. } | Request::Copy { from: (ino, handle), .. }
                if self.files.contains_key(&handle) =>
            {
                self.awaited.insert(token, Some(ino));
            }
            Request::Revalidate { ino } if self.has_reader(ino) => {
                self.awaited.insert(token, Some(ino));
            }
            Request::Release { handle } if let Some(ino) = self.files.remove(&handle) => {
                self.handles.remove(&(ino, handle));
            }
            _ => {}
        }
    }

    pub(crate) fn on_reply(&mut self, core: &mut Core, now: Time, token: u64, reply: &Reply) {
        match (self.awaited.remove(&token), reply) {
            (Some(Some(ino)), Reply::Opened(handle)) => {
                self.add(ino, *handle);
                self.note(core, now, ino);
            }
            (Some(_), Reply::Created(handle, file)) => self.add(file.ino, *handle),
            (Some(Some(ino)), Reply::Attributes(_) | Reply::Bytes(_) | Reply::Written(_)) => {
                self.note(core, now, ino)
            }
            _ => {}
        }
    }

    pub(crate) fn add(&mut self, ino: InodeId, handle: Handle) {
        self.files.insert(handle, ino);
        self.handles.insert((ino, handle));
    }

    /// Needs no deadline of its own, because the session is renewed every second.
    pub(crate) fn sweep_if_due(&mut self, core: &mut Core, now: Time) {
        if now >= self.next_sweep {
            self.next_sweep = now + SWEEP_INTERVAL;
            self.handles.clone().into_iter().for_each(|(ino, _)| self.note(core, now, ino));
        }
    }

    fn has_reader(&self, ino: InodeId) -> bool {
        self.handles.range((ino, Handle(0))..=(ino, Handle(u64::MAX))).next().is_some()
    }

    fn note(&mut self, core: &mut Core, now: Time, ino: InodeId) {
        if let Some(allows_updates) = &mut self.allows_updates {
            core.note_read(now, ino, allows_updates);
        }
    }
}
