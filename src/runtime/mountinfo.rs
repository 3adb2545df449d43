//! Parser for the kernel's mount table. See proc_pid_mountinfo(5) for the format.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The mount table of this process's mount namespace.
pub const PATH: &str = "/proc/self/mountinfo";

/// One line of the mount table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountEntry {
    pub id: u32,
    /// ID of the parent mount, which may not be visible to this process.
    pub parent: u32,
    /// Major device number of the superblock.
    pub major: u32,
    /// Minor device number of the superblock. For FUSE, this is the connection number.
    pub minor: u32,
    /// The mounted directory's path within its file system: `/`, except for bind mounts.
    pub root: PathBuf,
    /// The mount point.
    pub point: PathBuf,
    /// The file system type, such as `fuse.dfs-mount`.
    pub fs_type: String,
    /// A device path, or a name chosen by the file system.
    pub source: String,
    /// Comma-separated superblock options.
    options: String,
    /// Comma-separated per-mount flags.
    flags: String,
}

impl MountEntry {
    pub fn is_fuse(&self) -> bool {
        self.fs_type.starts_with("fuse")
    }

    pub fn is_dfs(&self) -> bool {
        self.fs_type.starts_with("fuse.dfs")
    }

    /// The device number as `major:minor`.
    pub fn device(&self) -> String {
        format!("{}:{}", self.major, self.minor)
    }

    /// Whether a superblock option such as `allow_other` is set.
    pub fn has_option(&self, name: &str) -> bool {
        self.options.split(',').any(|option| option == name)
    }

    /// Whether a per-mount flag such as `noexec` is set.
    pub fn has_mount_flag(&self, name: &str) -> bool {
        self.flags.split(',').any(|flag| flag == name)
    }

    /// Whether this mount or its whole file system is read-only.
    pub fn is_read_only(&self) -> bool {
        self.has_mount_flag("ro") || self.has_option("ro")
    }

    /// The UID of the user who created a FUSE mount.
    pub fn user(&self) -> Option<u32> {
        self.options.split(',').find_map(|option| option.strip_prefix("user_id=")?.parse().ok())
    }
}

/// Returns all mounts visible to this process, including autofs triggers. A later entry hides an
/// earlier one with the same mount point.
pub fn read() -> io::Result<Vec<MountEntry>> {
    Ok(parse(&fs::read(PATH)?))
}

/// Parses a mount table, skipping malformed lines.
pub fn parse(table: &[u8]) -> Vec<MountEntry> {
    table.split(|&byte| byte == b'\n').filter_map(parse_line).collect()
}

/// Returns the mount that contains `path`, which must be absolute and free of symlinks.
///
/// This mirrors the kernel's path walk: within each mount, the first mount point along the path is
/// crossed, and hides any deeper ones. The table order cannot be used instead, because the root is
/// often listed after `/proc`.
pub fn containing<'a>(mounts: &'a [MountEntry], path: &Path) -> Option<&'a MountEntry> {
    let on_path: Vec<_> = mounts.iter().filter(|mount| path.starts_with(&mount.point)).collect();
    let parent = |mount: &MountEntry| {
        on_path.iter().copied().find(|other| other.id == mount.parent && other.id != mount.id)
    };
    let mut current = None;
    while let Some(&next) = on_path
        .iter()
        .filter(|mount| parent(mount) == current)
        .min_by_key(|mount| mount.point.components().count())
    {
        current = Some(next);
    }
    current
}

/// Parses a line such as `36 35 0:42 / /mnt/dfs rw,noatime shared:1 - fuse.dfs-mount dfs rw`.
fn parse_line(line: &[u8]) -> Option<MountEntry> {
    let fields: Vec<Vec<u8>> =
        line.split(|&byte| byte == b' ').map(crate::escapes::unescape).collect();
    let text = |index: usize| Some(String::from_utf8_lossy(fields.get(index)?).into_owned());
    // A dash ends the variable-length list of optional fields.
    let dash = fields.iter().skip(6).position(|field| field == b"-")? + 6;
    let device = text(2)?;
    let (major, minor) = device.split_once(':')?;
    // Linux adds this suffix once the directory is removed, or its dentry is invalidated.
    let root = fields[3].strip_suffix(b"//deleted").unwrap_or(&fields[3]);
    Some(MountEntry {
        id: text(0)?.parse().ok()?,
        parent: text(1)?.parse().ok()?,
        major: major.parse().ok()?,
        minor: minor.parse().ok()?,
        root: OsString::from_vec(root.to_vec()).into(),
        point: OsString::from_vec(fields[4].clone()).into(),
        fs_type: text(dash + 1)?,
        source: text(dash + 2)?,
        options: text(dash + 3).unwrap_or_default(),
        flags: text(5)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_escapes_and_optional_fields() {
        let line = b"36 35 0:42 / /mnt/a\\040b\\134 rw shared:1 master:2 - fuse.dfs-mount dfs \
            rw,user_id=7,allow_other";
        let mount = parse_line(line).unwrap();
        assert_eq!((mount.id, mount.parent, mount.user()), (36, 35, Some(7)));
        assert_eq!(mount.device(), "0:42");
        assert_eq!(mount.point, Path::new("/mnt/a b\\"));
        assert_eq!(mount.source, "dfs");
        assert!(mount.is_fuse() && mount.is_dfs());
        assert!(mount.has_option("allow_other") && !mount.has_option("allow"));
        assert_eq!(parse(b"garbage\n\n"), []);
    }

    #[test]
    fn parses_bind_mounts() {
        let mount = parse_line(b"36 35 0:42 /a/b//deleted /mnt ro,noexec - tmpfs c rw").unwrap();
        assert_eq!(mount.root, Path::new("/a/b"));
        assert!(mount.is_read_only() && mount.has_mount_flag("noexec"));
    }

    #[test]
    fn containing_skips_hidden_mounts() {
        let table = b"22 28 0:21 / /proc rw - proc a rw\n28 1 8:1 / / rw - ext4 b rw\n\
            30 28 0:5 / /mnt/a rw - tmpfs c rw\n31 28 0:6 / /mnt rw - nfs4 d rw\n\
            32 31 0:7 / /mnt rw - xfs e rw\n33 32 0:8 / /mnt/b rw - btrfs f rw\n";
        let mounts = parse(table);
        for (path, fs_type) in
            [("/proc/1", "proc"), ("/mntx", "ext4"), ("/mnt/a/x", "xfs"), ("/mnt/b/x", "btrfs")]
        {
            assert_eq!(containing(&mounts, Path::new(path)).unwrap().fs_type, fs_type);
        }
    }
}
