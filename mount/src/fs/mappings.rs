//! Connects [`Mappings`] to the client and the kernel's cache: gathers the facts for an event, and
//! carries out the actions that it asks for.

use dfs_client::Core;
use dfs_client::{Call, Invalidation};
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;
use dfs_proto::wire::mount_risks::Risk;
use dfs_proto::wire::namespace::RenameMode;

use super::call_owner::CallOwner;
use super::kernel_cache::{DrainScope, KernelCache};
use super::ledger::Entry;
use super::mmap::Mappings;
use super::mmap::interface::{Action, Facts, FileFacts, WriteDelegation};
use super::requests::{Request, Token};
use super::translate::Translator;
use super::{Fs, FsOutput};

impl Fs {
    /// Reports an event, and carries out its actions.
    pub(super) fn with_mappings<R>(
        &mut self,
        now: Time,
        event: impl FnOnce(&mut Mappings, &Facts) -> R,
    ) -> R {
        let (core, kernel, translator) = (&self.core, &self.kernel_cache, &self.translator);
        let facts = Facts {
            now,
            has_lease: core.has_lease(now),
            queues_writebacks: kernel.queues_writebacks(),
            file: &|ino| file_facts(core, kernel, now, ino),
            is_direct_write: &|request| kernel.bypasses_pages(request),
            misses_dirty_pages: &|ino, bytes| {
                kernel.misses_dirty_pages(ino, bytes.start, bytes.end)
            },
            moves_file: &|request, ino| moves_file(translator, request, ino),
        };
        let result = event(&mut self.mappings, &facts);

        for action in self.mappings.take_actions() {
            self.carry_out(now, action);
        }
        result
    }

    /// Takes the steps that are due. Returns whether there were any.
    pub(super) fn advance_mappings(&mut self, now: Time) -> bool {
        if !self.mappings.has_work() {
            return false;
        }

        // In this order, so that the requests that have waited for one claim precede the next.
        self.with_mappings(now, Mappings::advance_waits)
            | self.with_mappings(now, Mappings::advance_claims)
            | self.with_mappings(now, Mappings::advance_writebacks)
    }

    pub(super) fn watch_lease(&mut self, now: Time) {
        let is_pinned = |ino| self.core.is_write_pinned(ino);
        self.mappings.set_lease_epoch(self.core.lease_epoch(now), is_pinned);
    }

    /// Restarts the timeouts of waits for the kernel, which may itself be waiting for the client.
    pub(super) fn check_progress(&mut self, now: Time) {
        let count = self.core.progress_count();
        if std::mem::replace(&mut self.progress_seen, count) != count {
            self.mappings.on_progress(now);
            self.kernel_cache.on_progress(now, |ino| !self.mappings.writebacks().is_stalled(ino));
        }
    }

    fn carry_out(&mut self, now: Time, action: Action) {
        match action {
            Action::Waiting { token } => self.newly_blocked.push(token),
            Action::Start(pending) => self.translate(now, pending),
            Action::Reply { token, reply } => self.send_reply(now, token, reply),
            Action::Flush { token, result: Ok(()) } => {
                self.call(now, CallOwner::Process { token }, Call::Flush)
            }
            Action::Flush { token, result: Err(status) } => {
                self.outputs.push_back(FsOutput::Done { token, result: Err(status) })
            }

            Action::Drain { id, ino, scope } => self.kernel_cache.drain(now, id, ino, scope),
            Action::DrainForUnlock { id, ino, is_bystander } => {
                self.drain_for_unlock(now, id, ino, is_bystander)
            }
            Action::WatchDrain { id, ino } => self.kernel_cache.on_recall_delayed(now, id, ino),
            Action::DropParts { id, parts } => {
                self.kernel_cache.drop_parts(now, id, parts, limits::RESERVE_PAUSE)
            }
            Action::MarkStale { ino, bytes } => self.kernel_cache.mark_stale(now, ino, bytes),

            Action::Call(purpose, call) => self.call(now, CallOwner::Mappings(purpose), call),
            Action::Write { token, handle, writeback } => {
                self.translator.write_back(Token(token), handle, writeback)
            }
            Action::FreeSpace { bytes } => self.core.free_mapped(bytes),
            Action::RequestDelegation(ino) => self.core.request_write_if_unshared(now, ino),
            Action::PinDelegation(ino) => _ = self.core.keep_exclusive_write(now, ino),
            Action::Recall { id, ino } => self.recall(now, id, Invalidation::Inode { ino }),
            Action::RecallProgress { id } => self.core.note_invalidation_progress(id),

            Action::MayHaveStores => self.report_risk(now, Risk::MappedStores),
            Action::Detached(ino) => self.recorder.iter_mut().for_each(|it| it.touched.push(ino)),
            Action::DetachedDone(ino) => self.kernel_cache.on_progress(now, |file| file == ino),
            Action::StoresLost { ino, status, is_detached } => {
                let is_writable = |handle| self.mappings.twins().is_open_for_writing(handle);
                self.translator.on_stores_lost(ino, status, is_writable);
                if is_detached {
                    self.translator.on_detached_stores_lost(ino, status);
                }
                self.recorder.iter_mut().for_each(|it| it.sweep_now());
            }
            Action::Count(safeguard) => self.count_safeguard(safeguard),
        }
    }

    /// Keeps the pages if that is cheaper; see `kernel_cache/page_use.rs`.
    fn drain_for_unlock(&mut self, now: Time, id: u64, ino: InodeId, is_bystander: bool) {
        let is_leased = self.core.data_lifetime(ino).is_some_and(|until| now < until);
        let may_keep = self.kernel_cache.can_visit()
            && self.kernel_cache.has_pages(ino)
            && !self.kernel_cache.may_have_old_pages(ino, is_leased);
        let page_use = self.kernel_cache.page_use(ino).filter(|_| may_keep);
        let plan = page_use.map(|it| it.plan_flush(is_bystander)).unwrap_or_default();
        tracing::debug!(%ino, is_bystander, is_leased, ?plan, "an unlock flushes possible stores");

        if plan.wants_delegation {
            self.core.request_write_if_unshared(now, ino);
        }
        let scope = if plan.keeps_pages { DrainScope::Stores } else { DrainScope::File };
        self.kernel_cache.drain(now, id, ino, scope);
    }
}

fn file_facts(core: &Core, kernel: &KernelCache, now: Time, ino: InodeId) -> FileFacts {
    let delegation = match core.holds_write_delegation(ino) {
        true if core.is_write_recalled(ino) => WriteDelegation::Recalled,
        true if core.has_exclusive_write(now, ino) => WriteDelegation::Valid,
        true => WriteDelegation::Unusable,
        false if core.is_write_requested(ino) => WriteDelegation::Requested,
        false => WriteDelegation::None,
    };
    FileFacts {
        delegation,
        is_pinned: core.is_write_pinned(ino),
        is_leased: kernel.is_version_known(now, ino),
        may_have_holes: core.may_have_holes(ino),
        syncs_at_close: core.syncs_at_close(ino),
        has_pages: kernel.may_be_dirty(ino),
        cached_bytes: kernel.cached_bytes(ino),
        sizes: kernel.sizes(now, ino),
    }
}

/// Whether the request renames a directory above the file.
fn moves_file(translator: &Translator, request: &Request, file: InodeId) -> bool {
    let Request::Rename { from_parent, from_name, to_parent, to_name, mode, .. } = request else {
        return false;
    };
    let source = Entry::new(*from_parent, from_name);
    let target = (*mode == RenameMode::Exchange).then(|| Entry::new(*to_parent, to_name));

    let parents = &translator.losses.parents;
    let mut moved = target.into_iter().chain([source]).filter_map(|entry| parents.inode_at(entry));
    moved.any(|ino| parents.is_directory(ino) && parents.may_be_below(file, ino))
}
