//! A member that cannot apply the next entry. It keeps committed entries, until it can go on or has
//! got the state of another member. It still votes and stores the log.

use super::{Output, RaftGroup};

impl RaftGroup {
    /// Reports no more committed entries. `next`: the one that could not be applied.
    pub fn halt(&mut self, next: Option<Output>) {
        assert!(self.halted.is_none(), "it has halted already");
        self.halted = Some(next.into_iter().collect());
    }

    /// Whether this member has halted.
    pub fn is_halted(&self) -> bool {
        self.halted.is_some()
    }

    /// Reports committed entries again, beginning with those that were kept.
    pub fn resume(&mut self) {
        if let Some(mut kept) = self.halted.take() {
            kept.append(&mut self.outputs);
            self.outputs = kept;
        }
    }

    /// Called when a halted member has got the state at `index`, which its log contains: goes on
    /// after that entry.
    pub(super) fn resume_after(&mut self, index: u64) {
        self.resume();
        self.outputs.retain(|output| !output.is_entry_up_to(index));
        self.applied_to(index);
    }

    /// The next output of a halted member.
    pub(super) fn poll_halted(&mut self) -> Option<Output> {
        while let Some(output) = self.outputs.pop_front() {
            let (Output::Commit { index, .. } | Output::Configured { index, .. }) = output else {
                return Some(output);
            };
            self.halted.as_mut()?.push_back(output);
            // The library does not campaign while a committed configuration change is unapplied,
            // and only a leader can end a halt. Such changes have taken effect at their commit.
            self.advance_library_to(index);
        }
        None
    }

    /// Whether this member has halted, and its log is too large to take more entries. The leader
    /// will send it a snapshot, as to any member that is too far behind.
    pub(super) fn is_stuck(&self) -> bool {
        let bytes_max = self.settings.catch_up_factor * self.settings.log_bytes;
        self.is_halted() && self.node.store().bytes() > bytes_max
    }
}

impl Output {
    /// Whether this is a committed entry at that index or before.
    fn is_entry_up_to(&self, last: u64) -> bool {
        matches!(self, Output::Commit { index, .. } | Output::Configured { index, .. }
            if *index <= last)
    }
}
