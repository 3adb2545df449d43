//! Mounts and unmounts with mount(2) or the setuid helper `fusermount3`, and turns failures into
//! actionable messages.
//!
//! fuser can mount too, but cannot hand a mount over to another process. A [`Mount`] records its
//! superblock's device number, and unmounts that device only while the superblock still exists, so
//! it never removes a newer mount at the same path.
//!
//! This code must not access the mount point after mounting, because it would deadlock waiting for
//! its own process. The exception is [`await_root_permissions`], which runs while another thread
//! serves the mount.
#![allow(clippy::disallowed_methods)] // Driver code may use the system clock.

use std::ffi::{CString, OsString};
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, IoSliceMut, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use dfs_runtime::mountinfo::{self, MountEntry};
use dfs_runtime::timeout::Timeout;
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, umount2};
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use nix::unistd::{geteuid, getgid, getuid};

use super::dirty_limit::DirtyLimit;
use crate::fuse::notifier;
use crate::process::args::{KERNEL_FLAGS, MountOptions, NOSUID_NODEV};
use crate::process::dead_mount::{self, MountState};

/// Maximum number of attempts in [`await_root_permissions`].
const ROOT_MODE_ATTEMPTS_MAX: usize = 100;
/// Permissions, setuid, setgid and the sticky bit.
const MODE_BITS: u32 = 0o7777;
const DEVICE: &str = "/dev/fuse";
const HELPER: &str = "fusermount3";
/// The default read-ahead size. The kernel's default of 128 KiB results in small reads for mapped
/// files. A much larger value would slow down short reads: to read a file's first two pages, the
/// kernel would request 80 KiB instead of 48 KiB. For a read of just over 1 MiB at a new offset,
/// Linux 7.3 requests 3 MiB regardless, which `O_DIRECT` or `POSIX_FADV_RANDOM` avoids.
const READ_AHEAD_BYTES: u64 = 256 << 10;
/// How long to wait for a concurrent mount at the same path, which normally takes milliseconds.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_RETRY: Duration = Duration::from_millis(5);
/// Maximum number of stacked dead mounts to detach.
const DEAD_MOUNTS_MAX: usize = 16;
/// Maximum number of paths (bind mounts) to unmount.
const MOUNT_PATHS_MAX: usize = 64;

/// A mount created by this process.
#[derive(Debug)]
pub(crate) struct Mount {
    /// The superblock's `major:minor`, as in /proc/self/mountinfo. Any file system may reuse the
    /// number once the superblock is gone.
    device: String,
    /// The FUSE descriptor, used to check whether the superblock still exists.
    connection: File,
    /// The original mount point and its [`mount_id`].
    origin: (PathBuf, Option<u64>),
}

/// Result of an unmount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unmounted {
    /// The mount was removed, or no longer existed.
    Gone,
    /// The mount was busy and was lazily unmounted. It disappears when its last user or this
    /// process exits.
    Detached,
}

/// A validated mount point.
#[derive(Debug)]
pub(crate) struct MountPoint {
    /// The absolute path.
    pub path: PathBuf,
    /// Number of existing entries that the mount will hide, for a warning.
    pub hidden_entries: usize,
}

/// Validates a mount point and detaches any dead mounts on it. Forks, so it must be called before
/// any threads are started.
pub(crate) fn check_point(point: &Path) -> Result<MountPoint, String> {
    let shown = point.display();
    let path = resolve(point)?;
    let mut replaces_mount = false;
    for _ in 0..DEAD_MOUNTS_MAX {
        let Some(topmost_mount) = topmost(&path)? else { break };
        if !topmost_mount.is_fuse() || dead_mount::probe(&path) != MountState::Dead {
            return Err(already_mounted(point));
        }
        print_notice(&format!("{shown}: detaching a dead mount"));
        detach_dead_mount(&path)?;
        replaces_mount = true;
    }
    let metadata = fs::metadata(&path).map_err(|error| explain_unreachable(point, &error))?;
    if !metadata.is_dir() {
        return Err(format!("{shown}: mount point is not a directory"));
    }
    // Don't warn about entries that the dead mount was already hiding.
    let entries = fs::read_dir(&path).ok().filter(|_| !replaces_mount);
    Ok(MountPoint { path, hidden_entries: entries.map_or(0, Iterator::count) })
}

/// The visible mount at a canonical path.
pub(super) fn topmost(path: &Path) -> Result<Option<MountEntry>, String> {
    Ok(mounts()?.into_iter().rfind(|mount| mount.point == path))
}

/// Detaches the mount at `point`, provided that it has this device number.
pub(super) fn detach_if_on_top(point: &Path, device_number: &str) -> Result<(), String> {
    let found = topmost(&resolve(point)?)?.filter(|mount| mount.device() == device_number);
    found.map_or(Ok(()), |mount| detach_dead_mount(&mount.point))
}

/// Canonicalizes a mount point without accessing the file system mounted on it, which may be hung.
/// stat(2) would access that file system. So would realpath(3) if the path had a trailing slash, so
/// `components` strips the slash first.
pub(crate) fn resolve(point: &Path) -> Result<PathBuf, String> {
    fs::canonicalize(point.components().collect::<PathBuf>())
        .map_err(|error| explain_unreachable(point, &error))
}

fn already_mounted(point: &Path) -> String {
    let shown = point.display();
    format!(
        "{shown}: already mounted; unmount it first (umount {shown}), or choose another directory"
    )
}

fn explain_unreachable(point: &Path, error: &io::Error) -> String {
    let shown = point.display();
    match error.kind() {
        _ if error.raw_os_error() == Some(libc::ENOTCONN) => {
            format!(
                "{shown}: path is inside a dead mount; find it with findmnt and remove it with \
                umount -l"
            )
        }
        io::ErrorKind::NotFound => {
            format!("{shown}: no such directory; create it first: mkdir -p {shown}")
        }
        _ => format!("{shown}: {}; choose an accessible directory", error_message(error)),
    }
}

fn detach_dead_mount(point: &Path) -> Result<(), String> {
    match umount(point, MntFlags::MNT_DETACH) {
        Ok(()) => Ok(()),
        Err(error)
            if error.raw_os_error() == Some(libc::EPERM)
                && run_helper(&["-u", "-q", "-z"], point)? =>
        {
            Ok(())
        }
        Err(error) => {
            let shown = point.display();
            Err(format!(
                "{shown}: cannot detach a dead mount: {}; run as root: umount -l {shown}",
                error_message(&error)
            ))
        }
    }
}

/// Runs `fusermount3` silently and returns whether it succeeded.
fn run_helper(flags: &[&str], point: &Path) -> Result<bool, String> {
    let mut command = Command::new(HELPER);
    command
        .args(flags)
        .arg("--")
        .arg(point)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    command
        .status()
        .map(|status| status.success())
        .map_err(|error| format!("cannot run {HELPER}: {}", error_message(&error)))
}

/// Enters the mount namespace that `file` refers to. Must be called before any threads are started.
pub(crate) fn enter_namespace(file: &Path) -> Result<(), String> {
    let entered =
        File::open(file).and_then(|namespace| Ok(setns(namespace, CloneFlags::CLONE_NEWNS)?));
    entered.map_err(|error| {
        format!("cannot enter the mount namespace {}: {}", file.display(), error_message(&error))
    })
}

/// Checks that /dev/fuse exists.
pub(crate) fn check_device() -> Result<(), String> {
    match fs::metadata(DEVICE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(format!(
            "{DEVICE} is missing; load the kernel module (modprobe fuse), or start the container \
            with --device {DEVICE}"
        )),
        Err(error) => Err(format!("{DEVICE}: {}", error_message(&error))),
        Ok(_) => Ok(()),
    }
}

/// Mounts at a path validated by [`check_point`] and returns the FUSE descriptor. Requests queue up
/// in the kernel until the descriptor is served.
pub(crate) fn mount(point: &Path, options: &MountOptions) -> Result<(OwnedFd, Mount), String> {
    // Another process may have mounted here since `check_point`. Check before locking, because
    // opening the directory would send a request to that mount.
    check_not_mounted(point)?;
    // The new mount is identified by its path below, so exclude concurrent mounts.
    let _lock = lock_mount_point(point);
    check_not_mounted(point)?;
    let connection = if geteuid().is_root() {
        mount_directly(point, options)?
    } else {
        mount_by_helper(point, options)?
    };
    let duplicate = connection.try_clone().map_err(|error| {
        format!("cannot duplicate the FUSE descriptor: {}", error_message(&error))
    });
    let (duplicate, table) = match duplicate.and_then(|duplicate| Ok((duplicate, mounts()?))) {
        Ok(pair) => pair,
        Err(error) => {
            // Close the connection first, so that detaching cannot block on a FUSE request.
            drop(connection);
            detach_dead_mount(point)
                .map_err(|cleanup_error| format!("{error}; {cleanup_error}"))?;
            return Err(error);
        }
    };
    let entry = table.into_iter().rev().find(|mount| mount.point == point && mount.is_fuse());
    let Some(entry) = entry else {
        return Err(format!(
            "{}: mounted, but not listed in /proc/self/mountinfo",
            point.display()
        ));
    };
    let device = entry.device();
    let origin = (entry.point, mount_id(point));
    Ok((connection, Mount { device, connection: duplicate.into(), origin }))
}

fn check_not_mounted(point: &Path) -> Result<(), String> {
    let taken = mounts()?.iter().any(|mount| mount.point == point);
    if taken { Err(already_mounted(point)) } else { Ok(()) }
}

/// Locks the directory with flock(2), to exclude other processes that are mounting on it.
///
/// Best effort: returns `None` if the directory is unreadable, or after a timeout, since unrelated
/// applications may lock it too.
fn lock_mount_point(point: &Path) -> Option<MountPointLock> {
    let directory = File::open(point).ok()?;
    let mut timeout = Timeout::new(LOCK_TIMEOUT);
    loop {
        match directory.try_lock() {
            Ok(()) => return Some(MountPointLock(directory)),
            Err(TryLockError::WouldBlock) if !timeout.is_over() => thread::sleep(LOCK_RETRY),
            Err(_) => return None,
        }
    }
}

/// Unlocks a mount point on drop, ignoring errors: a panic would leave a dead mount.
struct MountPointLock(File);

impl Drop for MountPointLock {
    fn drop(&mut self) {
        // Unlock explicitly. Closing the descriptor would not release the lock if a child forked in
        // the meantime shares the descriptor.
        let _ = self.0.unlock();
    }
}

impl Mount {
    /// A mount that another process has created.
    pub(super) fn adopt(entry: &MountEntry, connection: File) -> Mount {
        let origin = (entry.point.clone(), mount_id(&entry.point));
        Mount { device: entry.device(), connection, origin }
    }

    pub(super) fn device_number(&self) -> &str {
        &self.device
    }

    /// Number of the FUSE connection, as in /sys/fs/fuse/connections: the minor device number.
    pub(crate) fn connection_number(&self) -> Option<u32> {
        self.device.split_once(':')?.1.parse().ok()
    }

    /// The newest path of this mount that no other mount covers or hides. The path can differ from
    /// the original mount point, because the mount may have been moved or bind-mounted.
    pub(super) fn top_path(&self) -> Option<PathBuf> {
        let mounts = mounts().unwrap_or_default();
        let is_visible =
            |mount: &&MountEntry| mountinfo::containing(&mounts, &mount.point) == Some(*mount);
        let mut ours = mounts.iter().rev().filter(|mount| mount.device() == self.device);
        let point = ours.find(is_visible)?.point.clone();
        self.is_at(&point).then_some(point)
    }

    /// Confirms that the mount at `path`, which has our device number, really is this mount. If our
    /// superblock still exists, the number cannot have been reused. If the kernel does not reveal
    /// whether the superblock exists, compares the path and mount ID with those recorded at mount
    /// time.
    fn is_at(&self, path: &Path) -> bool {
        let (point, id) = &self.origin;
        let has_same_id = || path == point && mount_id(path) == *id;
        notifier::has_file_system(&self.connection).unwrap_or_else(has_same_id)
    }

    /// The newest path of this mount, covered or not.
    fn newest_path(&self) -> Option<PathBuf> {
        let mut mounts = mounts().unwrap_or_default().into_iter().rev();
        let entry = mounts.find(|mount| mount.device() == self.device)?;
        self.is_at(&entry.point).then_some(entry.point)
    }

    /// Removes the mount from all its paths. A busy mount is detached. Fails if another mount
    /// covers it: umount2(2) can only remove the one on top, which is not ours.
    pub(crate) fn unmount(&self) -> Result<Unmounted, String> {
        let mut done = Unmounted::Gone;
        for _ in 0..MOUNT_PATHS_MAX {
            let Some(top_path) = self.top_path() else { break };
            if self.unmount_at(&top_path)? == Unmounted::Detached {
                done = Unmounted::Detached;
            }
        }
        let Some(covered_path) = self.newest_path() else { return Ok(done) };
        let shown = covered_path.display();
        Err(format!(
            "{shown}: another mount covers this one, so a dead mount is left behind; remove \
            both: umount {shown} && umount {shown}"
        ))
    }

    fn unmount_at(&self, top_path: &Path) -> Result<Unmounted, String> {
        if !geteuid().is_root() {
            return self.unmount_by_helper(top_path);
        }
        let failed = |error: io::Error| {
            format!("cannot unmount {}: {}", top_path.display(), error_message(&error))
        };
        match umount(top_path, MntFlags::empty()) {
            Ok(()) => Ok(Unmounted::Gone),
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
                umount(top_path, MntFlags::MNT_DETACH).map_err(failed)?;
                Ok(Unmounted::Detached)
            }
            Err(error) if error.raw_os_error() == Some(libc::EPERM) => {
                self.unmount_by_helper(top_path)
            }
            Err(_) if self.top_path().as_deref() != Some(top_path) => Ok(Unmounted::Gone),
            Err(error) => Err(failed(error)),
        }
    }

    /// Raises the read-ahead size. This is only an optimization, and requires root.
    pub(crate) fn set_read_ahead(&self) {
        if let Err(error) = self.set_read_ahead_to(READ_AHEAD_BYTES) {
            tracing::debug!(%error, "could not raise the readahead");
        }
    }

    pub(super) fn set_read_ahead_to(&self, bytes: u64) -> io::Result<()> {
        let path = format!("/sys/class/bdi/{}/read_ahead_kb", self.device);
        fs::write(path, (bytes >> 10).to_string())
    }

    pub(super) fn dirty_limit(&self, bytes: u64) -> DirtyLimit {
        DirtyLimit::new(&self.device.to_string(), bytes)
    }

    fn unmount_by_helper(&self, top_path: &Path) -> Result<Unmounted, String> {
        if run_helper(&["-u", "-q"], top_path)? {
            return Ok(Unmounted::Gone);
        }
        if run_helper(&["-u", "-q", "-z"], top_path)? {
            return Ok(Unmounted::Detached);
        }
        if self.top_path().as_deref() != Some(top_path) {
            return Ok(Unmounted::Gone);
        }
        Err(format!("cannot unmount {}: {HELPER} failed", top_path.display()))
    }
}

/// Unmounts the topmost mount at that path.
fn umount(point: &Path, flags: MntFlags) -> io::Result<()> {
    Ok(umount2(point, flags | MntFlags::UMOUNT_NOFOLLOW)?)
}

/// Ensures that the kernel has cached the root directory's mode.
///
/// A FUSE root starts with no permission bits. Linux fetches the real mode on first access, but
/// discards the reply if it races with an invalidation, and then denies that access to non-root
/// users. The mount is therefore not ready until this returns.
pub(crate) fn await_root_permissions(point: &Path) {
    for _ in 0..ROOT_MODE_ATTEMPTS_MAX {
        let Ok(root) = fs::metadata(point) else { return };
        if cached_mode(point).is_none_or(|cached| cached == root.mode() & MODE_BITS) {
            return;
        }
    }
}

/// The mode that the kernel has cached, read without a FUSE request.
fn cached_mode(path: &Path) -> Option<u32> {
    cached_status(path, libc::STATX_MODE).map(|stat| u32::from(stat.stx_mode) & MODE_BITS)
}

/// The ID of the mount at `path`. Since Linux 6.8, IDs are never reused.
fn mount_id(path: &Path) -> Option<u64> {
    cached_status(path, libc::STATX_MNT_ID_UNIQUE).map(|stat| stat.stx_mnt_id)
}

pub(super) fn cached_status(path: &Path, wanted: libc::c_uint) -> Option<libc::statx> {
    let path = CString::new(path.as_os_str().as_bytes()).ok()?;
    // SAFETY: an all-zero statx is valid; the path and the buffer outlive the call.
    let (status, stat) = unsafe {
        let mut stat: libc::statx = std::mem::zeroed();
        let flags = libc::AT_STATX_DONT_SYNC | libc::AT_NO_AUTOMOUNT;
        (libc::statx(libc::AT_FDCWD, path.as_ptr(), flags, wanted, &mut stat), stat)
    };
    (status == 0).then_some(stat)
}

/// Mounts with mount(2), as root.
fn mount_directly(point: &Path, options: &MountOptions) -> Result<OwnedFd, String> {
    let device = OpenOptions::new().read(true).write(true).open(DEVICE).map_err(|error| {
        format!(
            "cannot open {DEVICE}: {}; a container needs --device {DEVICE} --cap-add SYS_ADMIN",
            error_message(&error)
        )
    })?;
    let mode = fs::metadata(point)
        .map_err(|error| format!("{}: {}", point.display(), error_message(&error)))?
        .mode();
    let uid = getuid();
    let gid = getgid();
    let mut data = format!(
        "fd={},rootmode={:o},user_id={uid},group_id={gid},default_permissions",
        device.as_raw_fd(),
        mode & libc::S_IFMT
    );
    if options.allows_other_users() {
        data.push_str(",allow_other");
    } else if options.allow_other.is_none() {
        print_notice(&format!(
            "{}: only root can use this mount, because suid or dev is set; to open it to all \
            users, add nosuid,nodev, or allow_other if you trust everyone who can write to the \
            cluster",
            point.display()
        ));
    }
    for context in &options.selinux_contexts {
        data.push(',');
        data.push_str(context);
    }
    let kind = format!("fuse.{}", options.subtype);
    if [&options.fsname, &kind, &data].iter().any(|text| text.contains('\0')) {
        return Err("a mount option contains a NUL byte".into());
    }
    let flags = MsFlags::from_bits_retain(options.flags);
    let mounted =
        nix::mount::mount(Some(&*options.fsname), point, Some(&*kind), flags, Some(&*data));
    let Err(error) = mounted.map_err(io::Error::from) else { return Ok(device.into()) };
    Err(match error.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => {
            format!(
                "no permission to mount on {}; a container needs --cap-add SYS_ADMIN --device \
                {DEVICE}, and under AppArmor also --security-opt apparmor=unconfined",
                point.display()
            )
        }
        Some(libc::ENODEV) => "FUSE is not available; load the module: modprobe fuse".into(),
        Some(libc::EINVAL) if !options.selinux_contexts.is_empty() => format!(
            "cannot mount on {} with {}: rejected by the kernel; this option requires SELinux",
            point.display(),
            options.selinux_contexts.join(",")
        ),
        _ => format!("cannot mount on {}: {}", point.display(), error_message(&error)),
    })
}

/// Mounts as a non-root user through `fusermount3`, which passes the FUSE descriptor back over a
/// socket.
fn mount_by_helper(point: &Path, options: &MountOptions) -> Result<OwnedFd, String> {
    let (ours, theirs) = UnixStream::pair()
        .map_err(|error| format!("cannot create a socket pair: {}", error_message(&error)))?;
    if options.flags & NOSUID_NODEV != NOSUID_NODEV {
        print_notice(&format!(
            "{}: ignoring the suid and dev options, which require root",
            point.display()
        ));
    }
    let mut command = Command::new(HELPER);
    command.arg("-o").arg(helper_options(options)).arg("--").arg(point);
    command.env("_FUSE_COMMFD", theirs.as_raw_fd().to_string());
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let inherited = theirs.as_raw_fd();
    // SAFETY: only fcntl, which is async-signal-safe, runs between fork and exec.
    unsafe {
        command.pre_exec(move || match libc::fcntl(inherited, libc::F_SETFD, 0) {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        });
    }
    let mut child = command.spawn().map_err(|error| {
        format!(
            "cannot run {HELPER} (package fuse3), which is required to mount without root: {}",
            error_message(&error)
        )
    })?;
    drop(theirs);
    let connection = receive_descriptors(&ours).ok().and_then(|(_, mut received)| received.pop());
    let helper_stderr = child.stderr.take().and_then(|pipe| dfs_runtime::text::read(pipe).ok());
    let helper_stderr = helper_stderr.unwrap_or_default();
    let _ = child.wait();
    connection.ok_or_else(|| {
        format!(
            "cannot mount on {} without root: {}",
            point.display(),
            helper_error(&helper_stderr)
        )
    })
}

/// Extracts the error from the helper's stderr and adds advice. Only the last line is used, because
/// warnings (such as an unreadable `/etc/fuse.conf`) may precede it.
fn helper_error(helper_stderr: &str) -> String {
    let line = helper_stderr.trim().lines().next_back().unwrap_or("unknown error");
    let reason = line.trim_start_matches("fusermount3: ");
    let hint = if reason.contains("user_allow_other") {
        "; omit -o allow_other, or set user_allow_other there"
    } else if reason.contains(DEVICE) {
        "; make it accessible (as root: chmod 666 /dev/fuse), or mount as root"
    } else {
        ""
    };
    format!("{reason}{hint}")
}

fn helper_options(options: &MountOptions) -> OsString {
    let escape = |value: &str| value.replace('\\', "\\\\").replace(',', "\\,");
    let mut list = vec![
        format!("fsname={}", escape(&options.fsname)),
        format!("subtype={}", escape(&options.subtype)),
    ];
    list.extend(["default_permissions", "nosuid", "nodev"].map(String::from));
    if options.allow_other == Some(true) {
        list.push("allow_other".into());
    }
    // Older helpers reject the other atime options. Omitting them is harmless, because they all
    // act as `relatime`.
    let supported_flags = ["ro", "noexec", "nosymfollow", "sync", "dirsync", "noatime"];
    let wanted = KERNEL_FLAGS.iter().filter(|(_, _, flag)| options.flags & flag != 0);
    list.extend(
        wanted
            .map(|(name, ..)| name.to_string())
            .filter(|name| supported_flags.contains(&name.as_str())),
    );
    list.extend(options.selinux_contexts.iter().map(|context| escape(context)));
    list.join(",").into()
}

/// Receives one byte, and up to three descriptors that were sent with it.
pub(super) fn receive_descriptors(socket: &UnixStream) -> io::Result<(u8, Vec<OwnedFd>)> {
    let mut byte = [0u8; 1];
    let mut buffers = [IoSliceMut::new(&mut byte)];
    let mut control = nix::cmsg_space!([RawFd; 3]);
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let message = loop {
        match recvmsg::<()>(socket.as_raw_fd(), &mut buffers, Some(&mut control), flags) {
            Err(Errno::EINTR) => {}
            Ok(received) if received.bytes == 0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            received => break received?.cmsgs()?.next(),
        }
    };
    let descriptors = match message {
        Some(ControlMessageOwned::ScmRights(descriptors)) => descriptors,
        _ => Vec::new(),
    };
    // SAFETY: the kernel just created these descriptors, so nothing else owns them.
    let own = |descriptor| unsafe { OwnedFd::from_raw_fd(descriptor) };
    Ok((byte[0], descriptors.into_iter().map(own).collect()))
}

/// All mounts in this process's mount namespace, oldest first. Excludes autofs triggers, which are
/// meant to be mounted over.
pub(crate) fn mounts() -> Result<Vec<MountEntry>, String> {
    let mut mounts = mountinfo::read()
        .map_err(|error| format!("{}: {}", mountinfo::PATH, error_message(&error)))?;
    mounts.retain(|mount| mount.fs_type != "autofs");
    Ok(mounts)
}

/// Prints a message to stderr regardless of the log level. Unlike `eprintln!`, does not panic if
/// stderr is closed or on a full disk.
pub(crate) fn print_notice(line: &str) {
    let _ = writeln!(io::stderr(), "dfs-mount: {line}");
}

/// The error's message in lower case, without "(os error N)".
pub(crate) fn error_message(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or(&text).to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn helper_error_skips_warnings() {
        let helper_stderr = "fusermount3: failed to open /etc/fuse.conf: Permission denied\n\
            fusermount3: option allow_other only allowed if 'user_allow_other' is set in \
            /etc/fuse.conf\n";
        let reason = helper_error(helper_stderr);
        assert!(reason.starts_with("option allow_other only"), "{reason}");
        assert!(reason.ends_with("set user_allow_other there"), "{reason}");
        assert_eq!(helper_error(""), "unknown error");
    }

    #[test]
    fn mount_point_errors_include_advice() {
        let missing = check_point(Path::new("/nonexistent/dfs")).unwrap_err();
        assert!(missing.contains("mkdir -p /nonexistent/dfs"), "{missing}");
        let file = check_point(Path::new("/proc/self/stat")).unwrap_err();
        assert!(file.contains("not a directory"), "{file}");
        let busy = check_point(Path::new("/proc")).unwrap_err();
        assert!(busy.contains("umount /proc"), "{busy}");
    }
}
