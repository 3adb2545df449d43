//! Permission checks that need the caller's supplementary groups or capabilities. FUSE requests
//! carry neither, so both are read from /proc.
//!
//! Reading /proc is slow, so it is limited to rare cases: modifying a setgid file, setting the
//! setgid bit, listing `trusted.*` xattrs, changing another user's inode, losing a create race
//! against another mount, and subtree operations.

use std::time::Duration;
use std::{fs, thread};

use crossbeam_channel::bounded;
use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::types::Attributes;
use dfs_runtime::mountinfo;
use dfs_runtime::timeout::Timeout;

use crate::fs::requests::{Context, OpenMode, Privilege};
use crate::fs::translate::Caller;
use crate::fuse::mount_points;

const CAP_CHOWN: u32 = 0;
const CAP_DAC_OVERRIDE: u32 = 1;
const CAP_FOWNER: u32 = 3;
const CAP_FSETID: u32 = 4;
const CAP_SYS_ADMIN: u32 = 21;

/// Timeout for reading /proc/PID/status, which normally takes microseconds.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Position of each `rwx` triple in a mode.
const OWNER_SHIFT: u16 = 6;
const GROUP_SHIFT: u16 = 3;
const OTHERS_SHIFT: u16 = 0;

/// The user, groups and capabilities in /proc/PID/status.
#[derive(Debug, PartialEq, Eq)]
struct ProcStatus {
    /// The file system UID.
    uid: u32,
    groups: Vec<u32>,
    capabilities: u64,
}

impl ProcStatus {
    fn has_capability(&self, capability: u32) -> bool {
        self.capabilities >> capability & 1 == 1
    }
}

impl Context {
    /// Whether the caller may preserve the setgid bit on a file owned by `group`. This requires
    /// group membership or CAP_FSETID.
    pub fn keeps_setgid(&self, group: u32) -> bool {
        if self.gid == group {
            return true;
        }
        let status = self.status();
        self.has_capability(status.as_ref(), CAP_FSETID)
            || status.is_some_and(|status| status.groups.contains(&group))
    }

    /// Whether the file's mode bits permit this open. ACLs are not evaluated, so this may reject an
    /// open that Linux would allow.
    pub fn may_open(&self, file: &Attributes, open: OpenMode) -> bool {
        let wanted = match open.execute {
            true if file.mode & 0o111 == 0 => return false,
            true => 1,
            false => u16::from(open.read) << 2 | u16::from(open.write) << 1,
        };
        let grants = |shift: u16| file.mode >> shift & wanted == wanted;
        if self.uid == file.uid && grants(OWNER_SHIFT) {
            return true;
        }
        let raw_status = self.raw_status();
        // Root in a container with its own ID mapping appears in /proc as another user. Its
        // capabilities apply only to files whose IDs are mapped, which only the kernel can check.
        let is_mapped = self.uid == 0 && raw_status.as_ref().is_some_and(|status| status.uid != 0);
        let status = raw_status.filter(|status| self.runs_as(status));
        if !is_mapped && self.has_capability(status.as_ref(), CAP_DAC_OVERRIDE) {
            return true;
        }
        if self.uid == file.uid || file.xattrs.has(XattrFlags::ACCESS_ACL) {
            return false;
        }
        // Group members get the group bits even if the "other" bits are more permissive. A caller
        // that is not visible in /proc might be a member, so both sets of bits must then allow the
        // open.
        let groups = status.as_ref().map(|status| &status.groups);
        if self.gid == file.gid || groups.is_some_and(|groups| groups.contains(&file.gid)) {
            return grants(GROUP_SHIFT);
        }
        grants(OTHERS_SHIFT) && (groups.is_some() || grants(GROUP_SHIFT))
    }

    /// Describes the caller of a subtree operation. Unlike the other checks, this never guesses.
    pub(crate) fn identify(&self) -> Option<Caller> {
        let status = self.status()?;
        let has = |capability| status.has_capability(capability);
        // In its own user namespace, a caller can chroot, which hides mounts from its table while
        // its descriptors still reach them. Unlike the namespace itself, its map is visible without
        // the right to trace the caller.
        if read(self.pid, "uid_map") != fs::read("/proc/self/uid_map").ok() {
            return None;
        }
        let table = mountinfo::parse(&read(self.pid, "mountinfo")?);
        Some(Caller {
            is_privileged: [CAP_CHOWN, CAP_DAC_OVERRIDE, CAP_FOWNER].into_iter().all(has)
                && self.is_in_our_user_namespace(),
            read_only_roots: mount_points::read_only_roots(&table),
            above_mount_points: mount_points::directories_above(&table)?,
        })
    }

    /// Whether the process may see extended attributes named `trusted.*`.
    pub fn sees_trusted(&self) -> bool {
        self.has_capability(self.status().as_ref(), CAP_SYS_ADMIN)
    }

    /// Whether the caller has `privilege` over the inode.
    pub fn has_privilege(&self, inode: &Attributes, privilege: Privilege) -> bool {
        let status = self.status();
        let capability = match (privilege, &status) {
            (Privilege::ChangeOwner, _) => CAP_CHOWN,
            (Privilege::ActAsOwner, _) => CAP_FOWNER,
            // Without /proc, trust the kernel's check against its cached group.
            (Privilege::SetSetgid, None) => return true,
            (Privilege::SetSetgid, Some(status))
                if self.gid == inode.gid || status.groups.contains(&inode.gid) =>
            {
                return true;
            }
            (Privilege::SetSetgid, Some(_)) => CAP_FSETID,
        };
        // Root in a rootless container has capabilities over inodes whose owner is mapped into the
        // container. CAP_FOWNER needs nothing more. The other capabilities also require the inode's
        // group to be mapped.
        self.has_capability(status.as_ref(), capability)
            || status.is_some_and(|status| status.has_capability(capability))
                && self.is_id_mapped("uid_map", inode.uid)
                && (privilege == Privilege::ActAsOwner || self.is_id_mapped("gid_map", inode.gid))
    }

    /// Whether a UID or GID is mapped into the caller's user namespace, which must differ from
    /// ours.
    fn is_id_mapped(&self, map: &str, id: u32) -> bool {
        fs::read_to_string(format!("/proc/{}/{map}", self.pid))
            .is_ok_and(|text| map_contains(&text, id))
    }

    /// Whether the caller has the capability in our user namespace. If the caller is not visible in
    /// /proc, assumes that root has all capabilities and other users have none.
    fn has_capability(&self, status: Option<&ProcStatus>, capability: u32) -> bool {
        match status {
            Some(status) => status.has_capability(capability) && self.is_in_our_user_namespace(),
            None => self.uid == 0,
        }
    }

    /// Whether the caller shares this process's user namespace. If /proc does not show the
    /// namespace, assumes `true` only for root.
    fn is_in_our_user_namespace(&self) -> bool {
        let theirs = fs::read_link(format!("/proc/{}/ns/user", self.pid));
        match (theirs, fs::read_link("/proc/self/ns/user")) {
            (Ok(theirs), Ok(ours)) => theirs == ours,
            _ => self.uid == 0,
        }
    }

    /// The caller's /proc status. `None` if the status is unreadable or the caller is acting on
    /// behalf of another user.
    fn status(&self) -> Option<ProcStatus> {
        self.raw_status().filter(|status| self.runs_as(status))
    }

    /// Whether the request carries the process's own UID, or no UID at all. The kernel NFS server
    /// acts on behalf of other users, who must not inherit the server's groups and capabilities.
    fn runs_as(&self, raw_status: &ProcStatus) -> bool {
        [raw_status.uid, Context::UNKNOWN_ID].contains(&self.uid)
    }

    fn raw_status(&self) -> Option<ProcStatus> {
        // PID 0 means that the caller is outside our PID namespace.
        if self.pid == 0 { None } else { parse(&read_status(self.pid)?) }
    }
}

fn read_status(process: u32) -> Option<String> {
    read(process, "status").map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

/// Reads a file in /proc/PID on a separate thread, to avoid a deadlock.
///
/// The kernel pins the target's address space during the read. If the target exits at that moment
/// with an asynchronous write pending, the reading thread has to tear down the address space. That
/// blocks until this mount has completed the write and written back mapped pages, and the calling
/// thread may be the only one that can do so.
fn read(process: u32, file: &'static str) -> Option<Vec<u8>> {
    let (sender, result) = bounded(1);
    let read = move || sender.send(fs::read(format!("/proc/{process}/{file}")));
    thread::Builder::new().name("dfs-proc".into()).spawn(read).ok()?;
    Timeout::new(STATUS_TIMEOUT).receive(&result)?.ok()
}

fn parse(text: &str) -> Option<ProcStatus> {
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name));
    let uid = field("Uid:")?.split_whitespace().nth(3)?.parse().ok()?;
    let groups =
        field("Groups:")?.split_whitespace().filter_map(|group| group.parse().ok()).collect();
    let capabilities = u64::from_str_radix(field("CapEff:")?.trim(), 16).ok()?;
    Some(ProcStatus { uid, groups, capabilities })
}

/// Whether the text of /proc/PID/uid_map or gid_map covers the outside ID `id`. Each line holds the
/// first ID inside the namespace, the first ID outside, and a count.
fn map_contains(text: &str, id: u32) -> bool {
    let mut ranges = text.lines().filter_map(|line| {
        let mut numbers = line.split_whitespace().skip(1).map(|field| field.parse::<u64>().ok());
        let first = numbers.next()??;
        Some(first..first + numbers.next()??)
    });
    ranges.any(|range| range.contains(&u64::from(id)))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn groups_and_capabilities_are_read() {
        let text = "Name:\tcat\nUid:\t0\t7\t0\t8\nGroups:\t4 24 \
            1000 \nCapInh:\t0000000000000001\nCapEff:\t0000000000200010\n";
        assert_eq!(
            parse(text),
            Some(ProcStatus {
                uid: 8,
                groups: vec![4, 24, 1000],
                capabilities: 1 << CAP_FSETID | 1 << CAP_SYS_ADMIN
            })
        );
        assert_eq!(
            parse("Uid:\t0\t0\t0\t0\nGroups:\t\nCapEff:\t0\n"),
            Some(ProcStatus { uid: 0, groups: Vec::new(), capabilities: 0 })
        );
        assert_eq!(parse("Name:\tcat\n"), None);
        let own = read_status(std::process::id()).expect("this process exists");
        assert!(parse(&own).is_some() && read_status(i32::MAX as u32).is_none());
    }

    #[test]
    fn id_map_covers_outside_ids() {
        let text = "         0       1000          1\n         1     100000      65536\n";
        for (id, is_known) in [(0, false), (1, false), (1000, true), (1001, false)] {
            assert_eq!(map_contains(text, id), is_known, "{id}");
        }
        assert!(
            map_contains(text, 100_000)
                && map_contains(text, 165_535)
                && !map_contains(text, 165_536)
        );
        assert!(!map_contains("", 0) && !map_contains("0 0\n", 0));
    }

    #[test]
    fn may_open_checks_mode_bits() {
        let file = |mode, xattrs| Attributes {
            mode,
            uid: 7,
            gid: 70,
            xattrs,
            replicas: Default::default(),
            ..crate::fs::translate::test_attributes()
        };
        let read = OpenMode { read: true, ..OpenMode::default() };
        let both = OpenMode { write: true, ..read };
        let may = |uid, gid, mode, open| {
            Context { uid, gid, pid: 0 }.may_open(&file(mode, XattrFlags::default()), open)
        };
        assert!(may(7, 1, 0o600, both) && may(7, 1, 0o400, read) && !may(7, 1, 0o466, both));
        assert!(may(8, 70, 0o660, both) && may(8, 70, 0o640, read) && !may(8, 70, 0o606, both));
        assert!(may(8, 1, 0o666, both) && may(8, 1, 0o644, read) && !may(8, 1, 0o660, both));
        assert!(
            !may(8, 1, 0o606, both),
            "the process may be in the group, which has fewer permissions"
        );
        assert!(may(0, 0, 0o000, both));
        let with_acl = file(0o666, XattrFlags::ACCESS_ACL);
        assert!(!Context { uid: 8, gid: 1, pid: 0 }.may_open(&with_acl, read));
        assert!(Context { uid: 7, gid: 1, pid: 0 }.may_open(&with_acl, both));
    }

    #[test]
    fn remapped_container_root_cannot_override_permissions() {
        let own = parse(&read_status(std::process::id()).unwrap()).unwrap().uid;
        let mut container = Command::new("cat")
            .uid(if own == 0 { 100_000 } else { own })
            .current_dir("/")
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        let root = Context { uid: 0, gid: 0, pid: container.id() };
        let file = Attributes { mode: 0o600, uid: 7, ..crate::fs::translate::test_attributes() };
        let may_open = root.may_open(&file, OpenMode { read: true, ..OpenMode::default() });
        drop(container.stdin.take());
        container.wait().unwrap();
        assert!(!may_open);
    }

    #[test]
    fn caller_missing_from_proc_is_checked_by_uid() {
        let user = Context { uid: 1000, gid: 5, pid: 0 };
        assert!(user.keeps_setgid(5) && !user.keeps_setgid(6));
        let inode = crate::fs::translate::test_attributes();
        assert!(
            user.has_privilege(&inode, Privilege::SetSetgid),
            "without /proc, the kernel's own check is trusted"
        );
        assert!(!user.has_privilege(&inode, Privilege::ActAsOwner));
        assert!(!user.sees_trusted());
        let root = Context { uid: 0, gid: 0, pid: 0 };
        assert!(root.keeps_setgid(6));
        assert!(root.sees_trusted());
    }
}
