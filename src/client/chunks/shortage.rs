//! Gives all writes that wait for full nodes one deadline. With a deadline each, a long queue of
//! writebacks would occupy the kernel's request slots for minutes, and reads would wait for those.

use dfs_proto::limits;
use dfs_proto::time::Time;

/// A series of refusals with no success in between.
#[derive(Default)]
pub(crate) struct Shortage {
    began: Time,
    last_refusal: Option<Time>,
}

impl Shortage {
    /// Returns when the shortage began.
    pub(crate) fn on_refused(&mut self, now: Time) -> Time {
        let last = self.last_refusal.replace(now);
        if last.is_none_or(|last| now.since(last) > 2 * limits::FULL_WAIT_MAX) {
            self.began = now;
        }
        self.began
    }

    pub(crate) fn end(&mut self) {
        self.last_refusal = None;
    }
}
