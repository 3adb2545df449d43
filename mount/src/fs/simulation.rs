//! What the simulator uses in place of `/proc` and the ledger's file, and what its checkers
//! inspect.

use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::Fs;
use super::handover::Predecessor;
use super::ledger::Ledger;
use super::requests::Context;
use super::translate::Identify;
use super::translate::subtrees::Caller;

impl Fs {
    /// Replaces /proc for commands without a key. No caller has `CAP_SYS_ADMIN`.
    pub fn identify_callers(&mut self, caller: fn(&Context) -> Option<Caller>) {
        self.set_identify(Identify { caller, controls_quotas: |_| false });
    }

    /// Applies the ledger's latest changes to `file`.
    pub fn write_ledger(&mut self, file: &mut Vec<u8>) {
        while let Some((offset, bytes)) = self.poll_ledger_write() {
            let range = offset as usize..offset as usize + bytes.as_ref().len();
            file.resize(file.len().max(range.end), 0);
            file[range].copy_from_slice(bytes.as_ref());
        }
    }

    /// Takes over from the crashed mount that wrote `file`.
    pub fn recover_from(&mut self, now: Time, file: &[u8]) {
        _ = self.inherit(now, Ledger::load(file), Predecessor::Dead, &[]);
    }

    /// The files whose stores the mount has accepted in the belief that other mounts wait for them.
    pub fn files_with_covered_stores(&self) -> Vec<InodeId> {
        self.mappings.writebacks().files_with_covered().collect()
    }

    /// Limits the memory of twins, whatever the cache size.
    pub fn set_twin_budget(&mut self, bytes: usize) {
        self.mappings.set_twin_budget(bytes);
    }

    /// Whether a writeback of the page at `offset` would be compared with a twin.
    pub fn has_twin(&self, ino: InodeId, offset: u64) -> bool {
        self.mappings.twins().has_twin(ino, offset)
    }

    /// Injects a bug: twins are evicted while the kernel still has their pages.
    pub fn evict_twins_early(&mut self) {
        self.mappings.inject_early_evictions();
    }
}
