//! The grace period after a leader change, as in NFSv4: tracks the sessions that have not yet
//! *reclaimed* their delegations by reporting them to the new leader.
//!
//! Read delegations are not in the log, so a new leader learns of them only through reclaims, which
//! a dead session never sends. Changes wait for such a session until its lease expires. A change
//! need not wait in two cases, in which the log proves that the session cannot be caching the
//! inode:
//!
//! - The inode was created in this term. A session is granted nothing before it has reclaimed.
//! - The inode was write-delegated to another session when the term began. All other delegations
//!   were recalled before that grant, and none was granted since.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::types::{InodeId, SessionId};

use crate::namespace::{LastInodes, Namespace};

/// Maximum size of `write_delegations`, which is copied in a single event loop iteration. Changes
/// to inodes beyond the limit have to wait.
const WRITE_DELEGATIONS_MAX: usize = 1 << 16;

/// The sessions that have not reclaimed, and the inodes that they cannot be caching.
#[derive(Debug, Default)]
pub(crate) struct PendingReclaims {
    sessions: BTreeSet<SessionId>,
    /// The highest inode numbers that were in use when the term began.
    inodes_before_term: LastInodes,
    /// The write delegations at the start of the term. Only the holder can have an unreclaimed read
    /// delegation on such an inode, even if it has since returned the write delegation.
    write_delegations: BTreeMap<InodeId, SessionId>,
}

impl PendingReclaims {
    /// `sessions` are the sessions from earlier terms that may hold delegations. All entries of
    /// those terms must be applied.
    pub(crate) fn new(namespace: &Namespace, sessions: BTreeSet<SessionId>) -> Self {
        let count = if sessions.is_empty() { 0 } else { WRITE_DELEGATIONS_MAX };
        PendingReclaims {
            write_delegations: namespace.writers().take(count).collect(),
            inodes_before_term: namespace.last_inodes(),
            sessions,
        }
    }

    pub(crate) fn sessions(&self) -> impl Iterator<Item = SessionId> {
        self.sessions.iter().copied()
    }

    /// Called when the session has reclaimed or lost its delegations. Returns whether it was
    /// pending.
    pub(crate) fn remove(&mut self, session: SessionId) -> bool {
        let was_missing = self.sessions.remove(&session);
        if self.sessions.is_empty() {
            self.write_delegations.clear();
        }
        was_missing
    }

    /// Returns a session that must reclaim before session `by` may change these inodes.
    ///
    /// The operation is reevaluated when that session has reclaimed. Of several sessions, this
    /// picks the highest ID. IDs are random, so on average half of the others have reclaimed by
    /// then, and even thousands of sessions cause only a few reevaluations.
    pub(crate) fn awaited(
        &self,
        by: SessionId,
        inos: impl Iterator<Item = InodeId>,
    ) -> Option<SessionId> {
        let any_other = self.sessions.iter().rev().copied().find(|session| *session != by)?;
        let old = inos.filter(|ino| !self.inodes_before_term.precede(*ino));
        old.filter_map(|ino| match self.write_delegations.get(&ino) {
            Some(writer) => {
                Some(*writer).filter(|holder| *holder != by && self.sessions.contains(holder))
            }
            None => Some(any_other),
        })
        .max()
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::cluster::map::{Member, MemberState};
    use dfs_proto::types::{Address, ClusterId, Name, NodeId, ROOT, RequestNumber};
    use dfs_proto::wire::namespace::{NewKind, Op};

    use super::*;
    use crate::namespace::{Command, LogEntry, SpaceLimits};

    impl PendingReclaims {
        /// Waits for `sessions`, with no exempt inodes.
        pub(crate) fn of(sessions: impl IntoIterator<Item = SessionId>) -> Self {
            PendingReclaims {
                sessions: sessions.into_iter().collect(),
                ..PendingReclaims::default()
            }
        }
    }

    const A: SessionId = SessionId(1);
    const B: SessionId = SessionId(2);
    const C: SessionId = SessionId(3);

    #[test]
    fn waits_only_for_sessions_that_may_cache_inode() {
        let shared = InodeId(7);
        let written_by_a = InodeId(8);
        let written_by_b = InodeId(9);
        let mut missing = PendingReclaims {
            sessions: [A, B, C].into(),
            write_delegations: [(written_by_a, A), (written_by_b, B)].into(),
            ..PendingReclaims::default()
        };
        let awaited =
            |missing: &PendingReclaims, inos: &[InodeId]| missing.awaited(A, inos.iter().copied());
        assert_eq!(awaited(&missing, &[written_by_a]), None);
        assert_eq!(
            awaited(&missing, &[written_by_a, written_by_b]),
            Some(B),
            "B may also hold a read delegation on the file that it writes"
        );
        assert_eq!(awaited(&missing, &[written_by_b, shared]), Some(C));
        missing.remove(B);
        assert_eq!(awaited(&missing, &[written_by_b]), None);
        assert_eq!(awaited(&missing, &[shared]), Some(C));
        missing.remove(C);
        assert_eq!(awaited(&missing, &[shared]), None, "A must not wait for its own reclaim");
    }

    #[test]
    fn untracked_write_delegations_wait_for_all_reclaims() {
        let mut namespace = Namespace::new(SpaceLimits::default());
        let mut apply = |command| {
            let entry = LogEntry { command, ..LogEntry::empty() };
            namespace.apply(namespace.applied() + 1, &entry).unwrap();
        };
        apply(Command::CreateCluster { cluster: ClusterId(1), replicas: 1, awaited: Vec::new() });
        let address = Address::Tcp { host: "n".into(), port: 1 };
        let state = MemberState::Live;
        let member = Member { id: NodeId(1), address, memory: 8 << 30, zone: String::new(), state };
        apply(Command::SetMember(member));
        for session in [A, B] {
            apply(Command::OpenSession { session, is_caching: true });
        }
        for count in 1..=WRITE_DELEGATIONS_MAX + 1 {
            let op = Op::Create {
                parent: ROOT,
                name: Name::new(count.to_string().as_str()).unwrap(),
                kind: NewKind::File,
                mode: 0o644,
                uid: 0,
                gid: 0,
                exclusive: true,
                keep_open: false,
                umask: 0,
                acquire_write: true,
            };
            let session = [A, B][count % 2];
            let number = RequestNumber(count as u64);
            let answered_below = number;
            let oldest_open_upload = 1;
            apply(Command::Request { session, number, answered_below, oldest_open_upload, op });
        }
        let missing = PendingReclaims::new(&namespace, [C].into());
        let awaited = |(ino, writer)| missing.awaited(writer, std::iter::once(ino));
        assert_eq!(namespace.writers().filter_map(awaited).collect::<Vec<_>>(), [C]);
    }
}
