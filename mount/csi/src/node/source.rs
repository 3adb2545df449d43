//! Opens, flushes and measures volumes through the dfs mount. Any call here may block.
//!
//! A volume is opened, verified and cloned through descriptors. If dfs is unmounted in between, the
//! result is an error, and never the host directory below the mount point.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

use dfs_runtime::mountinfo::{self, MountEntry};
use dfs_runtime::options::error_text;
use dfs_runtime::unmounting::as_umount;
use rustix::fs::{self, AtFlags, Mode, OFlags, ResolveFlags, Statx, StatxFlags};
use rustix::io::Errno;
use rustix::mount::{MountPropagationFlags, OpenTreeFlags, open_tree};
use tonic::Status;

use super::volume::Volume;
use crate::messages::{Unit, VolumeUsage};
use crate::validate::Access;

const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);

/// A bind mount of a volume that is not attached anywhere yet. It already has its flags, because
/// changing them later would not propagate to the host's mount namespace.
pub struct Bind {
    pub volume: Volume,
    pub access: Access,
    pub tree: OwnedFd,
}

impl Bind {
    pub fn prepare(mount: &Path, volume: Volume, mut access: Access) -> Result<Bind, Status> {
        let (root, entry) = open_root(mount, OFlags::PATH)?;
        if entry.is_read_only() && !access.read_only {
            let message = format!("the dfs mount at {} is read-only", mount.display());
            return Err(Status::failed_precondition(message));
        }
        access.noexec |= entry.has_mount_flag("noexec");
        // Check that the mount is alive with statfs(2), which is never cached. Otherwise a cached
        // negative lookup on a dead mount could make the volume appear lost.
        fs::fstatfs(&root).map_err(|errno| mount_error(mount, errno))?;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        let path = format!(".{}", volume.path().display());
        // A quota keeps a pod from filling the cluster, and its write errors apart (see `flush`).
        let needs_quota = !(volume.is_static() && access.read_only);
        let data = fs::openat2(&root, path, DIRECTORY, Mode::empty(), resolve)
            .and_then(|data| if needs_quota { require_quota(data) } else { Ok(data) })
            .map_err(|errno| volume_error(mount, &volume, errno))?;
        let tree = clone_mount(&data, access).map_err(|error| {
            let hint = match Errno::from_io_error(&error) {
                Some(Errno::NOSYS | Errno::PERM) => "; this needs Linux 5.12 and CAP_SYS_ADMIN",
                _ => "",
            };
            Status::internal(format!("cannot bind-mount {volume}: {}{hint}", error_text(&error)))
        })?;
        Ok(Bind { volume, access, tree })
    }

    /// Whether `path` is the same directory, served by the same `dfs-mount` process. Never blocks.
    pub fn is_same_as(&self, path: &Path) -> bool {
        let identity = |file: Statx| (file.stx_dev_major, file.stx_dev_minor, file.stx_ino);
        let ours = cached_status(&self.tree, "".as_ref()).map(identity);
        ours.is_ok() && ours == cached_status(fs::CWD, path).map(identity)
    }
}

/// Waits until the mount's buffered writes are replicated, but does not wait out an outage.
pub fn flush(mount: &Path) -> Result<(), Status> {
    as_umount(|| sync_root(mount)).map_err(|error| {
        Status::internal(format!("cannot start a thread: {}", error_text(&error)))
    })?
}

/// An fsync of any directory flushes the whole mount. On a volume, it would also consume the report
/// of lost writes that the volume's other pods are owed. The root has a report of its own.
fn sync_root(mount: &Path) -> Result<(), Status> {
    let (root, _) = open_root(mount, OFlags::RDONLY)?;
    fs::fsync(root).map_err(|errno| {
        Status::unavailable(format!("{}: fsync: {}", mount.display(), error_text(&errno.into())))
    })
}

/// Returns the byte and file usage of the volume that is published at `path`.
pub fn usage(path: &Path, volume: &Volume) -> Result<Vec<VolumeUsage>, Status> {
    // Without a quota, statfs(2) describes the whole cluster.
    let space = fs::open(path, DIRECTORY, Mode::empty())
        .and_then(|data| if volume.is_static() { Ok(data) } else { require_quota(data) })
        .and_then(fs::fstatvfs)
        .map_err(|errno| volume_error(path, volume, errno))?;
    let usage = |unit: Unit, size: u64, total: u64, free: u64, available: u64| {
        let scale = |count: u64| count.saturating_mul(size).try_into().unwrap_or(i64::MAX);
        let used = scale(total.saturating_sub(free));
        VolumeUsage { available: scale(available), total: scale(total), used, unit: unit.into() }
    };
    Ok(vec![
        usage(Unit::Bytes, space.f_frsize, space.f_blocks, space.f_bfree, space.f_bavail),
        usage(Unit::Inodes, 1, space.f_files, space.f_ffree, space.f_ffree),
    ])
}

/// Opens the mount point, and fails unless dfs is mounted there.
fn open_root(mount: &Path, flags: OFlags) -> Result<(OwnedFd, MountEntry), Status> {
    let down = |errno| mount_error(mount, errno);
    let root = fs::open(mount, DIRECTORY | flags, Mode::empty()).map_err(down)?;
    let mount_id = cached_status(&root, "".as_ref()).map_err(down)?.stx_mnt_id;
    let entry = mountinfo::read()?
        .into_iter()
        .find(|entry| u64::from(entry.id) == mount_id && entry.is_dfs())
        .ok_or_else(|| down(Errno::NOENT))?;
    Ok((root, entry))
}

/// Fails with `ENODATA` if the directory is under no quota.
fn require_quota(directory: OwnedFd) -> Result<OwnedFd, Errno> {
    fs::fgetxattr(&directory, "trusted.dfs.quota", &mut [0u8; 0])?;
    Ok(directory)
}

/// statx(2) without a FUSE request.
fn cached_status(directory: impl AsFd, path: &Path) -> Result<Statx, Errno> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_DONT_SYNC;
    fs::statx(directory, path, flags, StatxFlags::INO | StatxFlags::MNT_ID)
}

fn clone_mount(directory: &OwnedFd, access: Access) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let tree = open_tree(directory, "", flags | OpenTreeFlags::AT_EMPTY_PATH)?;
    let read_only = if access.read_only { libc::MOUNT_ATTR_RDONLY } else { 0 };
    let noexec = if access.noexec { libc::MOUNT_ATTR_NOEXEC } else { 0 };
    let attributes = libc::mount_attr {
        attr_set: libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV | read_only | noexec,
        attr_clr: 0,
        // Otherwise a mount on one target could propagate to the volume's other targets.
        propagation: MountPropagationFlags::PRIVATE.bits().into(),
        userns_fd: 0,
    };
    // SAFETY: the descriptor is open, and both pointers are valid for the duration of the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const attributes,
            size_of_val(&attributes),
        )
    };
    if result == 0 { Ok(tree) } else { Err(io::Error::last_os_error()) }
}

fn volume_error(mount: &Path, volume: &Volume, errno: Errno) -> Status {
    match errno {
        Errno::NOENT | Errno::STALE => volume.not_found(),
        Errno::NODATA => volume.no_quota(),
        Errno::LOOP | Errno::NOTDIR | Errno::XDEV => Status::failed_precondition(format!(
            "the path {} contains a file, symbolic link or mount point",
            volume.path().display()
        )),
        _ => mount_error(mount, errno),
    }
}

fn mount_error(mount: &Path, errno: Errno) -> Status {
    let cause = match errno {
        Errno::NOENT => "dfs is not mounted; check this machine's dfs-mount pod".into(),
        Errno::NOTCONN | Errno::CONNABORTED => "the dfs-mount process has exited".into(),
        Errno::IO | Errno::TIMEDOUT => "the dfs mount cannot reach its cluster".into(),
        _ => error_text(&errno.into()),
    };
    Status::unavailable(format!("{}: {cause}", mount.display()))
}
