//! Handles a create race: with `O_CREAT` but no `O_EXCL`, another mount may create the file between
//! the kernel's LOOKUP and its CREATE.
//!
//! Linux assumes that FUSE_CREATE returns a new file, so it neither checks permissions nor
//! truncates. An unprivileged user who raced with root could get a descriptor for root's file. The
//! mount therefore opens an existing file only if the mode bits clearly allow it and no truncation
//! is needed. Otherwise it replies `ESTALE`, and Linux retries the whole open, this time finding
//! the file by lookup (`do_filp_open`).
//!
//! Linux retries only once: if the retry also fails with `ESTALE`, the application gets that error.
//! The mount therefore tracks which threads have already received `ESTALE`. If such a thread loses
//! the race again, the mount checks the mode and the ACL itself, and truncates the file if
//! requested.

use std::collections::VecDeque;

use dfs_proto::posix::acl::{Acl, Entry, Tag};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, XattrFlags};

use crate::fs::requests::{Context, OpenMode, Request};

/// Maximum number of tracked threads. An open takes milliseconds, so it finishes long before its
/// thread is evicted.
const RETRIES_MAX: usize = 256;

pub(super) const STICKY: u16 = 0o1000;
const WRITABLE_BY_OTHERS: u16 = 0o022;

/// Callback that checks whether the caller may open a file. Used only after a create race, and
/// for `rechecks`; the kernel checks all other opens.
#[derive(Clone, Copy, Debug)]
pub struct MayOpen(pub fn(&Context, &Attributes, OpenMode) -> bool);

impl Default for MayOpen {
    fn default() -> Self {
        // PID 0 skips the /proc lookup.
        MayOpen(|context, file, mode| Context { pid: 0, ..*context }.may_open(file, mode))
    }
}

impl MayOpen {
    /// Whether the file's access ACL allows the open to a caller other than the owner; see acl(5).
    pub(super) fn by_acl(
        self,
        acl: &[u8],
        context: &Context,
        file: &Attributes,
        mode: OpenMode,
    ) -> bool {
        let Ok(Some(acl)) = Acl::parse(acl) else { return false };
        let allows = |gid, bits| {
            let plain = Attributes { gid, mode: bits, xattrs: XattrFlags::default(), ..*file };
            (self.0)(context, &plain, mode)
        };

        let mut is_other = true;
        for &Entry { tag, permissions, id } in acl.entries() {
            let id = if tag == Tag::OwningGroup { file.gid } else { id };
            // The mode's group bits are the ACL's mask.
            let granted = permissions << 3 & file.mode & 0o070;
            match tag {
                Tag::User if id == context.uid => return allows(context.gid, granted),
                Tag::OwningGroup | Tag::Group if allows(id, granted) => return true,
                // The bits for others apply only to a caller who is in none of the groups.
                Tag::OwningGroup | Tag::Group => {
                    is_other = is_other && allows(id, file.mode & 0o007)
                }
                _ => {}
            }
        }
        is_other && allows(file.gid, file.mode & 0o007)
    }
}

/// Threads that received `ESTALE` and may be retrying their open. A thread is removed on its first
/// request that cannot be part of an open. If the thread starts a new open before then, that open
/// is mistaken for a retry. The mount then decides a create race itself.
#[derive(Debug, Default)]
pub(super) struct StaleRetries(VecDeque<u32>);

impl StaleRetries {
    /// Removes the thread if the request shows that its open has finished.
    pub(crate) fn on_request(&mut self, thread: u32, request: &Request) {
        let may_be_opening = request.may_resolve_path()
            || matches!(request, Request::Open { .. } | Request::Create { .. });
        if !may_be_opening && !self.0.is_empty() {
            self.0.retain(|&other| other != thread);
        }
    }

    /// Whether the thread may already have used up the kernel's one retry.
    pub(crate) fn has_retried(&self, thread: u32) -> bool {
        // Threads outside our PID namespace all have ID 0 and cannot be tracked. Assume that they
        // have retried, so that the application does not get `ESTALE`.
        thread == 0 || self.0.contains(&thread)
    }

    /// Records an `ESTALE` reply to the thread.
    pub(crate) fn add(&mut self, thread: u32) {
        if !self.has_retried(thread) {
            self.0.truncate(RETRIES_MAX - 1);
            self.0.push_front(thread);
        }
    }
}

/// What to do with the existing file.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Open,
    /// Check whether a sticky parent directory protects the file (see [`is_protected`]). If not,
    /// truncate and open the file. Linux makes the same check, but only after the reply, when the
    /// file would already be truncated.
    CheckDirectory,
    /// Reply `ESTALE`, so that Linux retries the open.
    Retry,
    Reject(Status),
}

/// Decides how to handle an existing file. `allowed` is whether its permissions allow the open, and
/// `retried` whether the thread already received `ESTALE`.
pub(super) fn decide(
    found: &Attributes,
    context: Context,
    mode: OpenMode,
    allowed: bool,
    retried: bool,
) -> Decision {
    match found.kind {
        FileKind::Directory => Decision::Reject(Status::IsDirectory),
        FileKind::File if allowed && !mode.truncate => Decision::Open,
        _ if !retried => Decision::Retry,
        FileKind::File if allowed && found.uid == context.uid => Decision::Open,
        FileKind::File if allowed => Decision::CheckDirectory,
        FileKind::File => Decision::Reject(Status::AccessDenied),
        // Only the kernel can follow a symlink or open a device, and it will not retry again.
        FileKind::Symlink => Decision::Reject(Status::Loop),
        _ => Decision::Reject(Status::NoSuchDeviceAddress),
    }
}

/// Whether `fs.protected_regular` denies `O_CREAT` on this file to anyone but its owner.
pub(super) fn is_protected(directory: &Attributes, file: &Attributes) -> bool {
    directory.mode & STICKY != 0
        && directory.mode & WRITABLE_BY_OTHERS != 0
        && directory.uid != file.uid
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::{InodeId, ROOT};
    use dfs_proto::wire::namespace::{Op, OpReply, Query, QueryReply};

    use super::*;
    use crate::fs::requests::{Handle, Reply};
    use crate::fs::translate::opens::CREATE_ATTEMPTS_MAX;
    use crate::fs::translate::tests::{Harness, INO, attributes};

    const OWNER: u32 = 1000;

    fn create(truncate: bool) -> Request {
        Request::Create {
            parent: ROOT,
            name: b"f".to_vec(),
            permissions: 0o600,
            umask: 0,
            mode: OpenMode { truncate, read: true, write: true, ..OpenMode::default() },
        }
    }

    /// A file created by another mount.
    fn file(uid: u32, mode: u16) -> Attributes {
        Attributes { uid, mode, ..attributes(INO, FileKind::File) }
    }

    /// Completes the create call with an existing file.
    fn find(harness: &mut Harness, attributes: Attributes) {
        let (id, call) = harness.expect_call();
        assert!(
            matches!(call, dfs_client::Call::Op(Op::Create { exclusive: false, .. })),
            "{call:?}"
        );
        let found = OpReply::Entry { attributes, created: false, write_granted: false };
        harness.complete(id, Ok(dfs_client::Reply::Op(found)));
    }

    /// Asserts that the open reference is released and the request fails with `status`.
    fn expect_rejected(harness: &mut Harness, token: u64, status: Status) {
        let (_, call) = harness.expect_call();
        assert!(matches!(call, dfs_client::Call::Close { .. }), "{call:?}");
        assert_eq!(harness.expect_reply(), (token, Reply::Error(status)));
        harness.assert_idle();
    }

    fn expect_opened(harness: &mut Harness, token: u64) -> Handle {
        let (id, call) = harness.expect_call();
        assert!(matches!(call, dfs_client::Call::Open { ino: INO, .. }), "{call:?}");
        harness.complete_query(id, QueryReply::Done);
        match harness.expect_reply() {
            (got, Reply::Created(handle, _)) if got == token => handle,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn denied_open_returns_estale_then_eacces() {
        let mut harness = Harness::new();
        let token = harness.submit(create(false));
        find(&mut harness, file(0, 0o600));
        expect_rejected(&mut harness, token, Status::Stale);
        // Linux retries the open. The file is gone, so it sends another CREATE and loses the race
        // again.
        let lookup = Request::Lookup { parent: ROOT, name: b"f".to_vec() };
        assert_eq!(harness.round_trip(lookup, Err(Status::NotFound)), Reply::Absent);
        let token = harness.submit(create(false));
        find(&mut harness, file(0, 0o600));
        expect_rejected(&mut harness, token, Status::AccessDenied);
        // Any other request shows that the thread has finished its open.
        harness.round_trip(Request::Space { ino: InodeId(1) }, Err(Status::TimedOut));
        let token = harness.submit(create(false));
        find(&mut harness, file(0, 0o600));
        expect_rejected(&mut harness, token, Status::Stale);
    }

    #[test]
    fn second_lost_race_evaluates_the_acl() {
        // The caller is `OWNER`, in group 100.
        for (user, group, mode, is_allowed) in [
            ((6, OWNER), (0, 9), 0o660, true),
            ((0, 9), (6, 100), 0o660, true),
            ((4, OWNER), (6, 100), 0o666, false),
            ((6, OWNER), (6, 100), 0o646, false),
            ((6, 9), (4, 100), 0o666, false),
            ((6, 9), (6, 9), 0o660, false),
        ] {
            let mut harness = Harness::new();
            let found = Attributes { gid: 5, xattrs: XattrFlags::ACCESS_ACL, ..file(5, mode) };
            let token = harness.submit(create(false));
            find(&mut harness, found);
            expect_rejected(&mut harness, token, Status::Stale);
            let token = harness.submit(create(false));
            find(&mut harness, found);
            let entries = [(1, 6, 0), (2, user.0, user.1), (4, 6, 0), (8, group.0, group.1)];
            let entries = [&entries[..], &[(16, mode >> 3 & 7, 0), (32, mode & 7, 0)]].concat();
            let (id, _) = harness.expect_call();
            harness.complete_query(
                id,
                QueryReply::Xattr(dfs_test_support::posix::acl(&entries).into()),
            );
            if is_allowed {
                expect_opened(&mut harness, token);
            } else {
                expect_rejected(&mut harness, token, Status::AccessDenied);
            }
        }
    }

    #[test]
    fn existing_file_opens_if_mode_allows() {
        let mut harness = Harness::new();
        for found in [file(OWNER, 0o600), file(0, 0o666)] {
            let token = harness.submit(create(false));
            find(&mut harness, found);
            let handle = expect_opened(&mut harness, token);
            harness.submit(Request::Release { handle });
            harness.expect_reply();
            let (id, _) = harness.expect_call();
            harness.complete_query(id, QueryReply::Done);
        }
    }

    #[test]
    fn create_retries_if_existing_file_is_deleted() {
        let mut harness = Harness::new();
        let token = harness.submit(create(false));
        for _ in 1..CREATE_ATTEMPTS_MAX {
            find(&mut harness, file(OWNER, 0o600));
            let (id, _) = harness.expect_call();
            harness.complete(id, Err(Status::Stale));
            assert!(matches!(harness.expect_call().1, dfs_client::Call::Close { ino: INO }));
        }
        let (id, _) = harness.expect_call();
        let created = OpReply::Entry {
            attributes: Attributes { ino: InodeId(77), ..file(OWNER, 0o600) },
            created: true,
            write_granted: false,
        };
        harness.complete(id, Ok(dfs_client::Reply::Op(created)));
        assert!(matches!(harness.expect_reply(), (got, Reply::Created(..)) if got == token));
        harness.assert_idle();
    }

    #[test]
    fn failed_open_counts_as_the_first_estale() {
        let mut harness = Harness::new();
        let open = Request::Open { ino: INO, mode: OpenMode::default() };
        let token = harness.submit(open);
        let (id, _) = harness.expect_call();
        harness.complete(id, Err(Status::Stale));
        expect_rejected(&mut harness, token, Status::Stale);
        let token = harness.submit(create(false));
        find(&mut harness, file(0, 0o600));
        expect_rejected(&mut harness, token, Status::AccessDenied);
    }

    #[test]
    fn links_and_devices_are_opened_by_linux() {
        use FileKind::{Directory, Fifo, Symlink};
        let context = Context { uid: OWNER, gid: 1, pid: 1 };
        let mode = OpenMode::default();
        let result = |kind, retried| decide(&attributes(INO, kind), context, mode, true, retried);
        assert_eq!(result(Directory, false), Decision::Reject(Status::IsDirectory));
        assert_eq!(
            (result(Symlink, false), result(Fifo, false)),
            (Decision::Retry, Decision::Retry)
        );
        assert_eq!(result(Symlink, true), Decision::Reject(Status::Loop));
        assert_eq!(result(Fifo, true), Decision::Reject(Status::NoSuchDeviceAddress));
    }

    #[test]
    fn existing_file_is_truncated_only_on_retry() {
        for (directory, protected) in
            [((0, 0o1777), true), ((0, 0o777), false), ((0, 0o1755), false), ((5, 0o1777), false)]
        {
            let mut harness = Harness::new();
            let token = harness.submit(create(true));
            find(&mut harness, file(5, 0o666));
            expect_rejected(&mut harness, token, Status::Stale);
            let token = harness.submit(create(true));
            find(&mut harness, file(5, 0o666));
            let (id, call) = harness.expect_call();
            assert!(
                matches!(call, dfs_client::Call::Query(Query::Attributes { ino: ROOT })),
                "{call:?}"
            );
            let (uid, mode) = directory;
            let directory = Attributes { uid, mode, ..attributes(ROOT, FileKind::Directory) };
            harness.complete_query(id, QueryReply::Attributes(directory));
            if protected {
                expect_rejected(&mut harness, token, Status::AccessDenied);
                continue;
            }
            let (id, _) = harness.expect_call();
            harness.complete_query(id, QueryReply::Done);
            let (id, call) = harness.expect_call();
            assert!(
                matches!(&call, dfs_client::Call::Op(Op::SetAttributes { set, .. })
                    if set.size == Some(0)),
                "{call:?}"
            );
            harness.complete(id, Ok(dfs_client::Reply::Op(OpReply::Attributes(file(5, 0o666)))));
            assert!(matches!(harness.expect_reply(), (got, Reply::Created(..)) if got == token));
        }
    }
}
