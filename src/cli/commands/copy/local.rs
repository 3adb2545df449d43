//! Local file system operations for recursive copies: reading and applying metadata, and recursive
//! removal.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{
    DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown,
};
use std::path::Path;

use bytes::Bytes;
use dfs_proto::posix::xattr::{ACCESS_ACL, DEFAULT_ACL, XattrClass, XattrName};
use dfs_proto::types::{SET_GROUP_ID, SET_USER_ID, Timestamp};
use dfs_proto::wire::namespace::NewKind;
use nix::fcntl::AT_FDCWD;
use nix::sys::stat::{UtimensatFlags, futimens, utimensat};
use nix::sys::time::TimeSpec;
use nix::unistd::{Gid, Uid, getgroups};

use super::destination::is_marker;
use super::pinned::pin;
use crate::failure::error_text;
use crate::tree::metadata::EntryMetadata;

/// The credentials of this process. Only root can preserve owners, devices and privileged extended
/// attributes.
pub(crate) struct Credentials {
    pub is_root: bool,
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
}

impl Credentials {
    pub(crate) fn new() -> Self {
        let uid = Uid::effective();
        let gid = Gid::effective().as_raw();
        let groups = getgroups().unwrap_or_default().into_iter().map(Gid::as_raw).collect();
        Credentials { is_root: uid.is_root(), uid: uid.as_raw(), gid, groups }
    }

    pub(crate) fn may_change(&self, entry: &EntryMetadata) -> bool {
        self.is_root || entry.owner.0 == self.uid
    }

    /// Restricts source metadata to what this user may set. Drops setuid or setgid if the owner or
    /// group changes.
    pub(crate) fn restrict(&self, metadata: &mut EntryMetadata) {
        metadata.xattrs.retain(|(name, _)| may_set(name, self.is_root));
        if self.is_root {
            return;
        }
        let (uid, gid) = &mut metadata.owner;
        if *uid != self.uid {
            *uid = self.uid;
            metadata.mode &= !SET_USER_ID;
        }
        if *gid != self.gid && !self.groups.contains(gid) {
            *gid = self.gid;
            metadata.mode &= !SET_GROUP_ID;
        }
    }
}

/// Whether this extended attribute may be set or removed on a copy.
fn may_set(name: &XattrName, is_root: bool) -> bool {
    match name.class() {
        // Never copy SELinux labels: each machine assigns labels by its own policy.
        _ if name.as_bytes() == b"security.selinux" => false,
        Ok(XattrClass::Trusted | XattrClass::Security) => is_root,
        class => class.is_ok(),
    }
}

/// Reads the full metadata of a local entry, given its lstat(2) result.
pub(crate) fn entry_metadata(path: &Path, stat: &Metadata) -> io::Result<EntryMetadata> {
    Ok(EntryMetadata { xattrs: xattrs(path)?, ..basic_metadata(path, stat)? })
}

/// Like [`entry_metadata`], without the extended attributes, which need read permission.
pub(crate) fn basic_metadata(path: &Path, stat: &Metadata) -> io::Result<EntryMetadata> {
    let kind = stat.file_type();
    let device = || u32::try_from(stat.rdev()).map_err(|_| io::ErrorKind::Unsupported);
    let kind = if kind.is_file() {
        NewKind::File
    } else if kind.is_dir() {
        NewKind::Directory
    } else if kind.is_symlink() {
        NewKind::Symlink { target: fs::read_link(path)?.as_os_str().as_bytes().to_vec() }
    } else if kind.is_fifo() {
        NewKind::Fifo
    } else if kind.is_socket() {
        NewKind::Socket
    } else if kind.is_char_device() {
        NewKind::CharDevice { rdev: device()? }
    } else {
        NewKind::BlockDevice { rdev: device()? }
    };
    let size = if kind == NewKind::File { stat.size() } else { 0 };
    let mode = stat.mode() as u16 & 0o7777;
    let owner = (stat.uid(), stat.gid());
    Ok(EntryMetadata { kind, mode, owner, mtime: mtime(stat), size, xattrs: Vec::new() })
}

/// Device and inode number, which identify a local file across renames.
pub(crate) type FileId = (u64, u64);

pub(crate) fn file_id(stat: &Metadata) -> FileId {
    (stat.dev(), stat.ino())
}

pub(crate) fn mtime(stat: &Metadata) -> Timestamp {
    Timestamp { seconds: stat.mtime(), nanos: stat.mtime_nsec() as u32 }
}

pub(crate) fn set_mtime(file: &File, time: Timestamp) -> io::Result<()> {
    Ok(futimens(file, &TimeSpec::UTIME_OMIT, &TimeSpec::new(time.seconds, time.nanos.into()))?)
}

/// Reads the extended attributes that this user may copy.
fn xattrs(path: &Path) -> io::Result<Vec<(XattrName, Bytes)>> {
    let names = match xattr::list(path) {
        Err(error) if error.raw_os_error() == Some(libc::ENOTSUP) => return Ok(Vec::new()),
        names => names?,
    };
    let mut all = Vec::new();
    let is_root = Uid::effective().is_root();
    for name in names {
        let xattr_name = XattrName::new(name.as_bytes()).ok().filter(|name| may_set(name, is_root));
        let Some(xattr_name) = xattr_name.filter(|name| !is_marker(name.as_bytes())) else {
            continue;
        };
        // The attribute may have been removed since it was listed.
        if let Some(value) = xattr::get(path, &name)? {
            all.push((xattr_name, value.into()));
        }
    }
    all.sort();
    Ok(all)
}

/// A message for each attribute that could not be set.
#[derive(Default)]
pub(crate) struct Unset {
    /// Owner, mode and mtime.
    pub basic: Vec<String>,
    /// Extended attributes, which many file systems do not support.
    pub extended: Vec<String>,
}

/// Applies as much of the metadata as possible to a local entry.
pub(crate) fn set_metadata(path: &Path, metadata: &EntryMetadata) -> Unset {
    match pin(path) {
        Ok(pinned) => {
            // Even the owner needs permission to read and write extended attributes.
            grant_owner_access(path);
            set_pinned_metadata(&pinned.path, metadata)
        }
        Err(error) => Unset { basic: vec![error_text(&error)], extended: Vec::new() },
    }
}

/// Like [`set_metadata`], for a path that [`pin`] has already protected against symlink races.
pub(crate) fn set_pinned_metadata(path: &Path, metadata: &EntryMetadata) -> Unset {
    let mut unset = Unset::default();
    let try_set = |unset: &mut Vec<String>, what: &str, set: io::Result<()>| {
        let error = set.err();
        unset.extend(error.iter().map(|error| format!("{what}: {}", error_text(error))));
        error.is_none()
    };
    let mut mode = metadata.mode;
    if !try_set(&mut unset.basic, "owner", set_owner(path, metadata.owner)) {
        mode &= !(SET_USER_ID | SET_GROUP_ID);
    }
    // Read the existing extended attributes after the chown, which clears file capabilities. Even a
    // new file can have extended attributes, such as an inherited ACL.
    let old = xattrs(path).unwrap_or_default();
    let name_of = |name: &XattrName| -> OsString { OsStr::from_bytes(name.as_bytes()).into() };
    let is_wanted = |name: &XattrName| metadata.xattrs.iter().any(|(other, _)| other == name);
    for (name, _) in old.iter().filter(|(name, _)| !is_wanted(name)) {
        try_set(
            &mut unset.extended,
            &name_of(name).to_string_lossy(),
            xattr::remove(path, name_of(name)),
        );
    }
    let is_acl = |name: &XattrName| matches!(name.as_bytes(), ACCESS_ACL | DEFAULT_ACL);
    let new = metadata.xattrs.iter().filter(|new| !old.contains(new));
    // Set ACLs last, because they may deny the owner permission to set other attributes.
    let (acls, others): (Vec<_>, Vec<_>) = new.partition(|(name, _)| is_acl(name));
    for (name, value) in others.into_iter().chain(acls) {
        if !try_set(
            &mut unset.extended,
            &name_of(name).to_string_lossy(),
            xattr::set(path, name_of(name), value),
        ) && is_acl(name)
        {
            // Clear the group bits, which hold the ACL's mask. Without the ACL, these bits could
            // grant too much.
            mode &= !0o070;
        }
    }
    if !matches!(metadata.kind, NewKind::Symlink { .. }) {
        try_set(&mut unset.basic, "mode", set_mode(path, mode));
    }
    let mtime = TimeSpec::new(metadata.mtime.seconds, metadata.mtime.nanos.into());
    let flags = UtimensatFlags::NoFollowSymlink;
    let set = utimensat(AT_FDCWD, path, &TimeSpec::UTIME_OMIT, &mtime, flags);
    try_set(&mut unset.basic, "time", set.map_err(io::Error::from));
    unset
}

fn set_owner(path: &Path, (uid, gid): (u32, u32)) -> io::Result<()> {
    let stat = fs::symlink_metadata(path)?;
    if (stat.uid(), stat.gid()) == (uid, gid) {
        return Ok(());
    }
    lchown(path, Some(uid), Some(gid))
}

/// Opens an entry of any type with `O_PATH`, which needs no read permission.
pub(crate) fn open_path(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_PATH | libc::O_NOFOLLOW).open(path)
}

/// Like chmod(2), but does not follow a symlink that another user has swapped in.
fn set_mode(path: &Path, mode: u16) -> io::Result<()> {
    let opened = open_path(path)?;
    if opened.metadata()?.is_symlink() {
        return Err(io::Error::other("replaced by a symbolic link during the copy"));
    }
    let opened = format!("/proc/self/fd/{}", opened.as_raw_fd());
    fs::set_permissions(opened, fs::Permissions::from_mode(mode.into()))
}

/// Gives a non-root owner the permissions needed to update an entry. Returns the previous mode if
/// it was changed. Errors are left for the update itself to report.
pub(crate) fn grant_owner_access(local: &Path) -> Option<u16> {
    if Uid::effective().is_root() {
        return None;
    }
    let stat = fs::symlink_metadata(local).ok()?;
    let mode = stat.mode() as u16 & 0o7777;
    let granted = mode | if stat.is_dir() { 0o700 } else { 0o600 };
    (granted != mode && set_mode(&pin(local).ok()?.path, granted).is_ok()).then_some(mode)
}

/// Undoes [`grant_owner_access`], given its result.
pub(crate) fn restore_mode(local: &Path, mode: Option<u16>) -> io::Result<()> {
    mode.map_or(Ok(()), |mode| set_mode(&pin(local)?.path, mode))
}

/// Whether any descendant of the directory matches `is_protected`; see [`remove_all_except`].
pub(crate) fn contains_protected(
    local: &Path,
    path: &Path,
    is_protected: &dyn Fn(&Path, bool) -> bool,
) -> io::Result<bool> {
    for entry in fs::read_dir(local)? {
        let entry = entry?;
        let child_path = path.join(entry.file_name());
        let is_directory = entry.file_type()?.is_dir();
        if is_protected(&child_path, is_directory)
            || is_directory && contains_protected(&entry.path(), &child_path, is_protected)?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Removes `local` recursively, except for entries that match `is_protected` and their ancestors.
/// `is_protected` receives each entry's path, prefixed with `path`, and whether it is a directory.
/// Returns whether `local` is gone.
pub(crate) fn remove_all_except(
    local: &Path,
    path: &Path,
    is_protected: &dyn Fn(&Path, bool) -> bool,
) -> io::Result<bool> {
    let pinned = pin(local)?;
    let stat = fs::symlink_metadata(&pinned.path)?;
    if !stat.is_dir() {
        return fs::remove_file(&pinned.path).map(|()| true);
    }
    let mode = grant_owner_access(local);
    let mut is_empty = true;
    for entry in fs::read_dir(&pinned.path)? {
        let entry = entry?;
        let child_path = path.join(entry.file_name());
        let is_kept = is_protected(&child_path, entry.file_type()?.is_dir());
        is_empty &= !is_kept
            && remove_all_except(&local.join(entry.file_name()), &child_path, is_protected)?;
    }
    if is_empty {
        fs::remove_dir(&pinned.path)?;
    } else {
        restore_mode(local, mode)?;
    }
    Ok(is_empty)
}

/// Creates a directory that only its owner can access.
pub(crate) fn make_directory(local: &Path) -> io::Result<()> {
    fs::DirBuilder::new().mode(0o700).create(pin(local)?.path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_root_preserves_ownership() {
        let name = |name: &[u8]| (XattrName::new(name).unwrap(), Bytes::new());
        let source = EntryMetadata {
            kind: NewKind::File,
            mode: 0o6755,
            owner: (5, 6),
            mtime: Timestamp::default(),
            size: 0,
            xattrs: vec![name(b"security.capability"), name(b"user.a")],
        };
        let credentials = |uid: u32, groups: &[u32]| Credentials {
            is_root: uid == 0,
            uid,
            gid: 9,
            groups: groups.into(),
        };
        let copy = |credentials: Credentials| {
            let mut metadata = source.clone();
            credentials.restrict(&mut metadata);
            metadata
        };
        assert_eq!(copy(credentials(0, &[])), source);
        let other = copy(credentials(8, &[]));
        assert_eq!((other.owner, other.mode), ((8, 9), 0o755));
        assert_eq!(other.xattrs, [name(b"user.a")]);
        let member = copy(credentials(5, &[6]));
        assert_eq!((member.owner, member.mode), (source.owner, source.mode));
    }
}
