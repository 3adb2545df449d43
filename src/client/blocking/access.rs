//! Ownership and permissions of the file that `put` creates. A file that replaces another inherits
//! the old file's permissions before any data is written to it. From protocol level 28, the cluster
//! does that by itself.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use dfs_proto::posix::xattr::{ACCESS_ACL, XattrCondition, XattrFlags, XattrName};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, Name};
use dfs_proto::wire::internal::library::StageFile;
use dfs_proto::wire::namespace::{NewKind, Op, SetAttributes};
use dfs_runtime::text::read_lossy;

/// The owner, mode and ACL that a new file should get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Access {
    /// Permission bits, before the umask.
    pub(super) mode: u16,
    pub(super) umask: u16,
    /// User and group.
    pub(super) owner: (u32, u32),
    /// The raw ACL of the file being replaced; empty if it has none. `None` if nothing is replaced,
    /// in which case the directory's default ACL applies.
    pub(super) acl: Option<Bytes>,
}

impl Access {
    pub(super) fn of_new_file(mode: u16) -> Access {
        Access { mode: mode & 0o777, umask: umask(), owner: effective_ids(), acl: None }
    }

    pub(super) fn stage(&self, parent: InodeId, name: &Name) -> Op {
        let Access { mode, umask, owner: (uid, gid), .. } = *self;
        Op::StageFile(StageFile { parent, name: name.clone(), mode, umask, uid, gid })
    }

    /// Creates and opens a file with a name.
    pub(super) fn create(&self, parent: InodeId, name: &Name) -> Op {
        let mut op =
            Op::create((parent, name.clone()), NewKind::File, self.initial_mode(), self.owner);
        if let Op::Create { keep_open, .. } = &mut op {
            *keep_open = true;
        }
        op
    }

    /// Chooses the permissions for a `put`. `old` is the result of looking up the existing file and
    /// its ACL. `new` applies if there is no such file.
    pub(super) fn for_put(
        old: Result<(Attributes, Bytes), Status>,
        new: Access,
    ) -> Result<Access, Status> {
        match old {
            // Replacing a private file must not expose its data.
            Ok((old, acl)) if old.kind == FileKind::File => Ok(Access {
                mode: old.mode & 0o777,
                umask: 0,
                owner: (old.uid, old.gid),
                acl: Some(acl),
            }),
            // Do not replace a symbolic link, because users expect tools to write through it. Fail
            // as `O_NOFOLLOW` does.
            Ok((old, _)) if old.kind == FileKind::Symlink => Err(Status::Loop),
            Ok(_) | Err(Status::NotFound) => Ok(new),
            Err(status) => Err(status),
        }
    }

    /// Returns the mode and umask for the create. A replacement starts out accessible only to its
    /// owner, because anyone who opened it early could read the data written later.
    pub(super) fn initial_mode(&self) -> (u16, u16) {
        if self.acl.is_some() { (self.mode & 0o700, 0) } else { (self.mode, self.umask) }
    }

    /// Returns the operations to apply, in order, to the newly created file, which may have
    /// inherited a group and an ACL from its directory. Only the last operation grants access to
    /// other users.
    pub(super) fn remaining_ops(&self, created: &Attributes) -> Vec<Op> {
        let Some(acl) = &self.acl else { return Vec::new() };
        let ino = created.ino;
        let required_owner = None;
        let name = XattrName::new(ACCESS_ACL).expect("a valid name");
        let mut changes = Vec::new();
        if created.xattrs.has(XattrFlags::ACCESS_ACL) {
            changes.push(Op::RemoveXattr { ino, name: name.clone(), required_owner });
        }
        // Set the mode only if there is no ACL. Otherwise, setting the ACL below also sets the
        // permission bits.
        let mode = acl.is_empty().then_some(self.mode);
        let set = SetAttributes { mode, gid: Some(self.owner.1), ..SetAttributes::default() };
        changes.push(Op::SetAttributes { ino, set, required_owner });
        if !acl.is_empty() {
            let value = acl.clone();
            let condition = XattrCondition::default();
            changes.push(Op::SetXattr {
                ino,
                name,
                value,
                condition,
                kill_setgid: false,
                required_owner,
            });
        }
        changes
    }
}

/// See [`crate::internal::act_as_root`].
pub(crate) static ACTS_AS_ROOT: AtomicBool = AtomicBool::new(false);

/// Returns the effective user and group of this process.
pub(super) fn effective_ids() -> (u32, u32) {
    if ACTS_AS_ROOT.load(Ordering::Relaxed) {
        return (0, 0);
    }
    (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw())
}

/// Returns the process's umask, read from `/proc`. The umask(2) call cannot read the mask without
/// changing it, which would race with other threads.
pub(super) fn umask() -> u16 {
    let status = read_lossy("/proc/self/status").unwrap_or_default();
    let bits = status.lines().find_map(|line| line.strip_prefix("Umask:"));
    bits.and_then(|bits| u16::from_str_radix(bits.trim(), 8).ok()).unwrap_or(0o022)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::blank_for_test;

    /// The permissions of a file that replaces nothing.
    fn new() -> Access {
        Access { mode: 0o755, umask: 0o022, owner: (1, 2), acl: None }
    }

    #[test]
    fn replacing_a_private_file_keeps_it_private() {
        let old = Attributes { mode: 0o600, uid: 5, gid: 6, ..blank_for_test(InodeId(7)) };
        let access = Access::for_put(Ok((old, Bytes::new())), new()).unwrap();
        assert_eq!((access.mode, access.umask, access.owner), (0o600, 0, (5, 6)));
        let access = Access::for_put(Err(Status::NotFound), new()).unwrap();
        assert_eq!((&access, access.initial_mode()), (&new(), (0o755, 0o022)));
        assert!(access.remaining_ops(&blank_for_test(InodeId(8))).is_empty());
        let unknown = Access::for_put(Err(Status::TimedOut), new());
        assert_eq!(
            unknown,
            Err(Status::TimedOut),
            "a failed lookup must fail the put, because the old file may be private"
        );
    }

    /// If access were granted earlier, the directory's group or a user in the directory's default
    /// ACL could open the file.
    #[test]
    fn replacement_grants_access_last() {
        let old = Attributes { mode: 0o640, uid: 5, gid: 6, ..blank_for_test(InodeId(7)) };
        let xattrs = XattrFlags::of_name(ACCESS_ACL);
        let created = Attributes { mode: 0o600, gid: 9, xattrs, ..blank_for_test(InodeId(8)) };
        for acl in [&b""[..], b"an ACL"] {
            let acl = Bytes::from_static(acl);
            let access = Access::for_put(Ok((old, acl.clone())), new()).unwrap();
            assert_eq!(access.initial_mode(), (0o600, 0));
            let changes = access.remaining_ops(&created);
            assert!(
                matches!(changes[0], Op::RemoveXattr { .. }),
                "the inherited ACL must be removed first"
            );
            let Op::SetAttributes { set, .. } = &changes[1] else { panic!("{changes:?}") };
            assert_eq!((set.gid, set.mode), (Some(6), acl.is_empty().then_some(0o640)));
            match changes.get(2) {
                Some(Op::SetXattr { value, .. }) => assert_eq!(*value, acl),
                other => assert!(other.is_none() && acl.is_empty(), "{other:?}"),
            }
        }
    }
}
