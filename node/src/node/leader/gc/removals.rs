//! Delays the reply to a recursive removal until the link counts of surviving files are correct.
//!
//! A removed subtree is unlinked in the background. That is invisible unless a file in it has
//! another hard link outside, so only such removals wait. If the leader fails meanwhile, the client
//! retries and gets the cached result.

use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::OpReply;

use crate::namespace::Namespace;
use crate::node::io::{Io, ReplyTo};
use crate::node::replication::store::MetadataStore;

/// Maximum delay of a reply. Unlinking can take arbitrarily long, for example if a mount does not
/// answer a recall.
const DELAY_MAX: Duration = Duration::from_millis(800);
const _: () = assert!(DELAY_MAX.as_millis() < limits::ATTEMPT_TIMEOUT.as_millis());
/// Interval between garbage collection rounds while a removal waits.
const ROUND_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum number of waiting removals. Further ones are answered immediately.
const WAITING_MAX: usize = 64;

struct Removal {
    /// The log index of the removal.
    index: u64,
    /// Removed directories that link to surviving files.
    directories: Vec<InodeId>,
    deadline: Time,
    reply_to: Option<ReplyTo>,
}

/// The removals that wait for garbage collection.
#[derive(Default)]
pub(crate) struct Removals {
    waiting: Vec<Removal>,
}

impl Removals {
    /// Called when a client has removed a directory. Returns whether the removal has to wait.
    pub(crate) fn on_removed(&mut self, now: Time, namespace: &Namespace, root: InodeId) -> bool {
        if self.waiting.len() >= WAITING_MAX {
            return false;
        }
        let directories = namespace.directories_with_outside_links(root);
        if directories.is_empty() {
            return false;
        }
        let index = namespace.applied();
        let deadline = now + DELAY_MAX;
        self.waiting.push(Removal { index, directories, deadline, reply_to: None });
        true
    }

    /// If the log entry at `index` is a waiting removal, returns true and leaves the reply to
    /// [`Self::advance`]. Otherwise the caller must reply.
    pub(crate) fn delay_reply(&mut self, index: u64, reply_to: ReplyTo) -> bool {
        let removal = self.waiting.last_mut().filter(|removal| removal.index == index);
        removal.map(|removal| removal.reply_to = Some(reply_to)).is_some()
    }

    /// Called in each round of leader tasks. Answers the removals that are complete or overdue.
    pub(crate) fn advance(&mut self, io: &mut Io, metadata: &mut MetadataStore) {
        self.waiting.retain_mut(|removal| {
            while removal.directories.pop_if(|ino| !metadata.namespace.exists(*ino)).is_some() {}
            let is_done = removal.directories.is_empty() || io.now >= removal.deadline;
            if is_done && let Some(reply_to) = removal.reply_to {
                metadata.reply_to_op(io, reply_to, OpReply::Done);
            }
            !is_done
        });
        if !self.waiting.is_empty() {
            let next = metadata.tasks.next_round().min(io.now + ROUND_INTERVAL);
            metadata.tasks.run_round_at(next);
        }
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::{Name, ROOT};
    use dfs_proto::wire::namespace::Op;

    use super::*;
    use crate::namespace::tests::World;

    #[test]
    fn waiting_removals_are_bounded() {
        let mut world = World::new();
        let ino = world.file("file");
        let parent = world.directory(ROOT, "tree");
        world.op(Op::Link { ino, parent, name: Name::new("link").unwrap() }).unwrap();
        let mut removals = Removals::default();
        let waits = |_: &usize| removals.on_removed(Time(0), &world.namespace, parent);
        assert_eq!((0..=WAITING_MAX).filter(waits).count(), WAITING_MAX);
    }
}
