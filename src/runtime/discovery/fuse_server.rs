//! Recognizes the process behind a FUSE mount from `/proc`, without a call to the mount.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::mountinfo::MountEntry;

const FUSE_DEVICE: &str = "/dev/fuse";

/// Whether the process has the mount's FUSE connection open.
pub fn serves(pid: u32, mounted: &MountEntry) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else { return false };
    let open = descriptors.flatten().filter_map(|entry| {
        Some((entry.file_name().into_string().ok()?, fs::read_link(entry.path()).ok()?))
    });
    let open: Vec<(String, PathBuf)> = open.collect();
    // `dfs-mount` holds its connection's fusectl `abort` file open, and the kernel deletes that
    // file on unmount. Skip a process whose file is deleted: it served an earlier mount, whose
    // connection ID may have been reused for this one.
    let is_unmounted = open.iter().any(|(_, file)| file.ends_with("abort (deleted)"));
    if is_unmounted || !open.iter().any(|(_, file)| file == Path::new(FUSE_DEVICE)) {
        return false;
    }
    let number = |(descriptor, file): &(String, PathBuf)| connection_id(pid, descriptor, file);
    let connections: Vec<u32> = open.iter().filter_map(number).collect();
    if connections.is_empty() {
        return has_path_argument(pid, &mounted.point);
    }
    connections.contains(&mounted.minor)
}

/// Returns the ID of the FUSE connection that an open file belongs to, if it can be determined.
fn connection_id(pid: u32, descriptor: &str, file: &Path) -> Option<u32> {
    // `dfs-mount` holds its connection's fusectl file open, such as `/42/abort`.
    if file.ends_with("abort") {
        return file.parent()?.file_name()?.to_str()?.parse().ok();
    }
    if file != Path::new(FUSE_DEVICE) {
        return None;
    }
    // Only newer kernels include the connection ID in fdinfo.
    let text = fs::read_to_string(format!("/proc/{pid}/fdinfo/{descriptor}")).ok()?;
    text.lines().find_map(|line| line.strip_prefix("fuse_connection:"))?.trim().parse().ok()
}

/// Whether any of the process's arguments resolves to the mount point.
fn has_path_argument(pid: u32, point: &Path) -> bool {
    let Ok(line) = fs::read(format!("/proc/{pid}/cmdline")) else { return false };
    let Ok(directory) = fs::read_link(format!("/proc/{pid}/cwd")) else { return false };
    line.split(|&byte| byte == 0).filter(|word| !word.is_empty()).any(|word| {
        let named = directory.join(OsStr::from_bytes(word));
        resolve_parent(&named).is_some_and(|named| named == point)
            || fs::canonicalize(&named).is_ok_and(|named| named == point)
    })
}

/// Returns the absolute path of the directory. Resolves only its parent.
pub fn resolve_parent(directory: &Path) -> Option<PathBuf> {
    let name = directory.file_name()?;
    let parent = directory
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    Some(fs::canonicalize(parent).ok()?.join(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_server_by_connection_or_mount_point() {
        assert_eq!(connection_id(0, "", Path::new("/42/abort")), Some(42));
        assert_eq!(connection_id(0, "", Path::new("/tmp/42/file")), None);
        let pid = std::process::id();
        let program = std::env::current_exe().expect("test executable exists");
        assert!(has_path_argument(pid, &program));
        let same_name = Path::new("/elsewhere")
            .join(program.file_name().expect("the executable has a file name"));
        assert!(!has_path_argument(pid, &same_name));
    }
}
