//! Records lost changes: by inode for a mount, and by quota for [`crate::Core::take_losses`].

use std::collections::BTreeSet;

use dfs_proto::status::Status;
use dfs_proto::types::InodeId;

use super::Cluster;
use crate::interface::{Event, LossScope, Output};

impl Cluster {
    /// Returns the quota scopes affected if a change to these inodes is lost. The session must
    /// still hold their write delegations.
    pub(crate) fn loss_scopes(&self, inos: &[InodeId]) -> BTreeSet<LossScope> {
        let scopes = inos.iter().map(|ino| self.cache.delegations.loss_scope(*ino));
        let known: BTreeSet<_> = scopes.filter(|scope| *scope != LossScope::Unknown).collect();
        if known.is_empty() {
            return [LossScope::Unknown].into();
        }
        known
    }

    /// Reports that a buffered change to these inodes was lost, while the session continues.
    pub(crate) fn report_loss(&mut self, inos: &[InodeId], status: Status) {
        for scope in self.loss_scopes(inos) {
            self.losses.insert(scope, status);
        }
        self.lost_inodes.extend(inos.iter().map(|ino| (*ino, status)));
        self.io.output(Output::Event(Event::DataLost(status)));
    }
}
