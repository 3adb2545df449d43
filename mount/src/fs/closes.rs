//! Decides which `close` waits until its file is replicated, and reports a loss.
//!
//! Linux sends FLUSH for each `close`, and waits for the reply. Programs take a `close` that has
//! succeeded for a finished file, so it acts as an fsync, as on NFS.

use dfs_proto::status::Status;
use dfs_proto::types::InodeId;

use super::Fs;
use super::ledger::Key;
use super::requests::{Handle, Request};

impl Fs {
    pub(super) fn track_changes(&mut self, request: &Request) {
        if let Request::Write { ino, .. }
        | Request::Truncate { ino, .. }
        | Request::Allocate { ino, .. }
        | Request::Copy { to: (ino, _), .. } = *request
        {
            self.translator.handles_mut().on_changed(ino);
        }
    }

    /// Any close of a written file may be its last. A file that is only open for writing does not
    /// wait for other programs' changes.
    pub(super) fn must_sync(&self, ino: InodeId, handle: Handle) -> bool {
        let handles = self.translator.handles();
        (self.mappings.twins().is_open_for_writing(handle) || handles.is_creator(handle))
            && self.core.syncs_at_close(ino)
            && (handles.is_changed(ino) || self.core.is_unflushed(ino))
    }

    /// Reports a lost change when the file's current writers close it, or publish it before that.
    pub(super) fn fail_closes(&mut self, ino: InodeId, status: Status) {
        if !self.core.syncs_at_close(ino) {
            return;
        }

        self.translator.handles_mut().on_lost(ino);
        let is_writable = |handle| self.mappings.twins().is_open_for_writing(handle);
        self.translator.fail_closes(ino, status, is_writable);
        if let Some(recorder) = &mut self.recorder {
            recorder.outdated.extend(self.translator.handles().of_inode(ino).map(Key::Handle));
        }
    }
}
