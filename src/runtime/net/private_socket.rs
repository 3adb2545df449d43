//! Per-user Unix sockets in the private directory `/tmp/dfs-UID`.
//!
//! A node started with neither an address nor a secret listens here, where only its user and root
//! can connect. Unlike a port, the path does not collide with other users' nodes.
//!
//! The path depends only on the UID, not on the environment, so a batch job finds a node started
//! from a shell. Since `/tmp` is world-writable, the directory is used only if the user owns it.
//! The directory is removed along with its last socket. A killed node's socket remains until the
//! user starts another node.

use std::fs::{self, DirBuilder, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use dfs_proto::types::Address;
use mio::net::UnixStream;
use nix::sys::socket::{getsockopt, sockopt};

use crate::options::DEFAULT_ADDRESS;

/// Socket name of a node started without an address.
const NODE: &str = "node";

/// The default address of the current user's node.
pub fn node() -> Address {
    Address::Unix(directory().join(NODE))
}

/// Returns a unique private address.
pub fn unused_address() -> Address {
    // `RandomState` is seeded by the operating system.
    let name = format!("{:016x}", RandomState::new().hash_one(std::process::id()));
    Address::Unix(directory().join(name))
}

/// Returns the default seed addresses. If the user's private node is listening, returns only its
/// socket. Otherwise returns both that socket, in case the node is still starting, and the default
/// port. The private socket is omitted if there is a secret or if the socket's directory is not
/// private.
pub fn default_nodes(secret_file: Option<&Path>) -> Vec<Address> {
    let private_dir = directory();
    let default_port = DEFAULT_ADDRESS.parse().expect("a valid address");
    // Do not trust a directory created by another user, whose node could be listening there.
    if secret_file.is_some() || private_dir.exists() && check_private(&private_dir).is_err() {
        return vec![default_port];
    }
    if has_listener(&private_dir.join(NODE)) { vec![node()] } else { vec![node(), default_port] }
}

/// Whether `socket` is in the private directory.
pub(crate) fn is_private(socket: &Path) -> bool {
    socket.parent() == Some(&directory())
}

/// If `socket` is in the private directory, creates and locks that directory. The lock keeps other
/// processes from creating or removing sockets there.
pub(crate) fn prepare_directory(socket: &Path) -> io::Result<Option<File>> {
    let private_dir = directory();
    if socket.parent() != Some(&private_dir) {
        return Ok(None);
    }
    let lock = loop {
        match DirBuilder::new().mode(0o700).create(&private_dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        match check_private(&private_dir).and_then(|()| lock(&private_dir)) {
            // Another process has just removed the directory.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            locked => break locked?,
        }
    };
    // Removes the sockets that killed processes have left behind.
    let sockets = fs::read_dir(&private_dir)?.flatten().map(|entry| entry.path());
    sockets.filter(|path| is_stale(path)).for_each(|path| drop(fs::remove_file(path)));
    Ok(Some(lock))
}

/// Removes the private directory if `socket` was in it and it is now empty.
pub(crate) fn remove_empty_directory(socket: &Path) {
    let private_dir = directory();
    if socket.parent() == Some(&private_dir)
        && let Ok(_lock) = lock(&private_dir)
    {
        drop(fs::remove_dir(private_dir));
    }
}

/// Verifies the peer credentials after connecting to a private socket. A mount keeps reconnecting
/// after its node has exited and removed the directory, which another user could then recreate.
pub(crate) fn check_listener(socket: &Path, connected: &impl AsFd) -> io::Result<()> {
    if !is_private(socket) {
        return Ok(());
    }
    let uid = getsockopt(connected, sockopt::PeerCredentials)?.uid();
    if uid == effective_uid() || uid == 0 {
        return Ok(());
    }
    Err(io::Error::other(format!("the socket belongs to another user (UID {uid})")))
}

/// Takes a blocking exclusive lock on the directory, held until the result is dropped. Fails with
/// `NotFound` if the previous holder removed the directory, even if it has been recreated.
fn lock(directory: &Path) -> io::Result<File> {
    let opened = File::open(directory)?;
    opened.lock()?;
    if fs::symlink_metadata(directory)?.ino() != opened.metadata()?.ino() {
        return Err(io::ErrorKind::NotFound.into());
    }
    Ok(opened)
}

fn directory() -> PathBuf {
    PathBuf::from(format!("/tmp/dfs-{}", effective_uid()))
}

/// The effective UID.
pub(crate) fn effective_uid() -> u32 {
    nix::unistd::geteuid().as_raw()
}

/// Checks that the directory is owned by and accessible only to the current user. Anyone could have
/// created it in `/tmp`.
fn check_private(directory: &Path) -> io::Result<()> {
    let metadata = fs::symlink_metadata(directory)?;
    if metadata.is_dir() && metadata.uid() == effective_uid() && metadata.mode() & 0o077 == 0 {
        return Ok(());
    }
    let path = directory.display();
    Err(io::Error::other(format!("{path}: not a private directory of the current user")))
}

/// Returns whether the path is a socket without a listener.
pub(crate) fn is_stale(path: &Path) -> bool {
    let is_socket =
        fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket());
    is_socket
        && UnixStream::connect(path)
            .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Whether a process is listening on the socket.
fn has_listener(socket: &Path) -> bool {
    match UnixStream::connect(socket) {
        Ok(_) => true,
        // There is a listener, but its backlog is full.
        Err(error) => error.kind() == io::ErrorKind::WouldBlock,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn only_a_private_directory_is_trusted() {
        let parent = tempfile::tempdir().unwrap();
        let private_dir = parent.path().join("own");
        let link = parent.path().join("link");
        DirBuilder::new().recursive(true).mode(0o700).create(&private_dir).unwrap();
        assert!(check_private(&private_dir).is_ok());
        symlink(&private_dir, &link).unwrap();
        assert!(check_private(&link).is_err(), "a symlink could be retargeted");
        for mode in [0o710, 0o701, 0o777] {
            fs::set_permissions(&private_dir, PermissionsExt::from_mode(mode)).unwrap();
            assert!(check_private(&private_dir).is_err(), "{mode:o}");
        }
        parent.close().unwrap();
        assert!(check_private(&private_dir).is_err());
    }

    #[test]
    fn lock_fails_if_directory_was_replaced() {
        let parent = tempfile::tempdir().unwrap();
        let private_dir = parent.path().join("dfs-removed");
        fs::create_dir(&private_dir).unwrap();
        let first = lock(&private_dir).unwrap();
        let is_own = |link: PathBuf| link.file_name() == private_dir.file_name();
        let opened = || {
            let descriptors = fs::read_dir("/proc/self/fd").unwrap().flatten();
            descriptors.filter(|one| fs::read_link(one.path()).is_ok_and(is_own)).count()
        };
        std::thread::scope(|scope| {
            let second = scope.spawn(|| lock(&private_dir));
            while opened() < 2 {
                std::thread::yield_now();
            }
            fs::remove_dir(&private_dir).unwrap();
            fs::create_dir(&private_dir).unwrap();
            drop(first);
            let refused = second.join().unwrap().unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::NotFound);
        });
    }

    #[test]
    fn only_stale_sockets_are_removed() {
        let addresses = (unused_address(), unused_address());
        let (Address::Unix(killed), Address::Unix(alive)) = addresses else { panic!() };
        drop(prepare_directory(&killed).unwrap());
        // The standard library leaves the file behind, as a killed process does.
        drop(std::os::unix::net::UnixListener::bind(&killed).unwrap());
        let _listener = std::os::unix::net::UnixListener::bind(&alive).unwrap();
        drop(prepare_directory(&alive).unwrap());
        assert!(!killed.exists() && alive.exists());
        fs::remove_file(&alive).unwrap();
        remove_empty_directory(&alive);
    }
}
