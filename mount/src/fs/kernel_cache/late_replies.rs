//! Keeps a thread that applies its reply late from hiding another thread's change.
//!
//! After a change of a directory's entries or of an extended attribute, Linux marks the inode's
//! attributes as invalid, but does not supersede the replies on their way (`fuse_dir_changed`). One
//! of those could bring back the old times, link count or mode, with a TTL. So if another thread
//! has had such a reply, the driver invalidates the attributes right before it answers the change.

use std::collections::BTreeMap;

use dfs_proto::id_map::IdMap;
use dfs_proto::types::InodeId;

use crate::fs::requests::{Request, Token};

/// Stands for several threads, as well as for those outside the mount's PID namespace.
pub(super) const ANY_THREAD: u32 = 0;

#[derive(Debug)]
struct Change {
    thread: u32,
    inodes: [Option<InodeId>; 4],
}

#[derive(Debug, Default)]
pub(crate) struct LateReplies {
    /// The thread that has had attributes with a TTL since the inode's last change.
    recipients: IdMap<InodeId, u32>,
    changes: IdMap<Token, Change>,
    /// The inodes to invalidate before each reply that the driver has yet to send.
    outdated: BTreeMap<Token, Vec<InodeId>>,
}

impl LateReplies {
    pub(super) fn on_ttl(&mut self, ino: InodeId, thread: u32) {
        let recipient = self.recipients.entry(ino).or_insert(thread);
        if *recipient != thread {
            *recipient = ANY_THREAD;
        }
    }

    /// `subdirectory` returns the directory that the kernel has under a name.
    pub(super) fn on_request(
        &mut self,
        token: Token,
        thread: u32,
        request: &Request,
        subdirectory: impl Fn(InodeId, &[u8]) -> Option<InodeId>,
    ) {
        let inodes = match *request {
            Request::Create { parent: ino, .. }
            | Request::MakeNode { parent: ino, .. }
            | Request::Link { parent: ino, .. }
            | Request::Unlink { parent: ino, .. }
            | Request::RemoveDirectory { parent: ino, .. }
            | Request::SetXattr { ino, .. }
            | Request::RemoveXattr { ino, .. } => [Some(ino), None, None, None],
            Request::Rename { from_parent, ref from_name, to_parent, ref to_name, .. } => [
                Some(from_parent),
                Some(to_parent),
                subdirectory(from_parent, from_name),
                subdirectory(to_parent, to_name),
            ],
            _ => return,
        };
        self.changes.insert(token, Change { thread, inodes });
    }

    pub(super) fn on_reply(&mut self, token: Token) {
        let Some(Change { thread, inodes }) = self.changes.remove(&token) else { return };
        let may_be_late = |recipient| recipient != thread || recipient == ANY_THREAD;
        for ino in inodes.into_iter().flatten() {
            if self.recipients.remove(&ino).is_some_and(may_be_late) {
                self.outdated.entry(token).or_default().push(ino);
            }
        }
    }

    /// Returns the inodes whose attributes must be invalidated before the reply is sent.
    pub(crate) fn take_outdated(&mut self, token: Token) -> Vec<InodeId> {
        self.outdated.remove(&token).unwrap_or_default()
    }

    pub(super) fn forget(&mut self, ino: InodeId) {
        self.recipients.remove(&ino);
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::ROOT;

    use super::*;

    #[test]
    fn only_another_threads_reply_needs_an_invalidation() {
        let unlink = Request::Unlink { parent: ROOT, name: b"f".to_vec() };
        for (recipients, thread, is_needed) in [
            (&[][..], 7, false),
            (&[7, 7], 7, false),
            (&[8], 7, true),
            (&[8, 7], 7, true),
            (&[0], 0, true),
        ] {
            let mut late = LateReplies::default();
            late.on_request(Token(1), thread, &unlink, |_, _| None);
            recipients.iter().for_each(|recipient| late.on_ttl(ROOT, *recipient));
            late.on_reply(Token(1));
            assert_eq!(late.take_outdated(Token(1)) == [ROOT], is_needed, "{recipients:?}");

            late.on_request(Token(2), 9, &unlink, |_, _| None);
            late.on_reply(Token(2));
            assert_eq!(late.take_outdated(Token(2)), [], "one invalidation is enough");
        }
    }
}
