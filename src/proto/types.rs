//! Basic types: identifiers, names, addresses, byte ranges and file attributes.
//!
//! Every ID is a newtype, so that a node ID cannot be passed as an inode number.

use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::limits;
use crate::status::Status;

macro_rules! id_u64 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(Serialize, Deserialize)]
        pub struct $name(pub u64);
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:x}", self.0)
            }
        }
    };
}

/// Implements `Debug` with the same hex digits as `Display`, so that an ID from `dfs status` can be
/// found in the logs even inside another value.
macro_rules! impl_hex_debug {
    ($($name:ident),*) => {
        $(impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({self})", stringify!($name))
            }
        })*
    };
}

impl_hex_debug!(NodeId, SessionId, ClusterId);

id_u64!(
    /// Identifies one incarnation (run) of a node, and serves as its Raft ID. It is chosen at
    /// random on every start. A restarted node has lost its log and votes, so under its old ID it
    /// could vote twice in one term. 0 means no node.
    NodeId
);
id_u64!(
    /// Identifies a client session. It is the hash of a random token that only the client knows. 0
    /// means no session.
    SessionId
);
id_u64!(
    /// An inode number, never reused. The root is 1. The cluster hands out numbers to sessions in
    /// blocks. The first releases gave each session its own range of 2^32 numbers instead,
    /// identified by the upper 32 bits.
    #[derive(Debug)]
    InodeId
);
id_u64!(
    /// Version of the cluster map, incremented on every change.
    #[derive(Debug)]
    Epoch
);
id_u64!(
    /// A Raft term.
    #[derive(Debug)]
    Term
);
id_u64!(
    /// Sequence number of a request within its session, used for exactly-once execution. Starts at
    /// 1.
    #[derive(Debug)]
    RequestNumber
);
id_u64!(
    /// The readdir position of a directory entry. Cookies increase, are never reused, and are
    /// unaffected by renames of other entries.
    #[derive(Debug)]
    Cookie
);

/// A set of delegations on one inode. As in NFSv4, a delegation lets a session cache or modify the
/// inode without contacting the leader, until it is recalled.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Delegation(pub u8);

impl Delegation {
    pub const NONE: Delegation = Delegation(0);
    /// Read delegation: the session may cache attributes, extended attributes, the symlink target,
    /// the layout and file data.
    pub const READ: Delegation = Delegation(1);
    /// Exclusive write delegation: the session may change file data, directory entries and most
    /// attributes locally and flush the changes later. The namespace records the holder (see
    /// `Op::AcquireWrite`). Implies `READ`.
    pub const WRITE: Delegation = Delegation(2);
    /// The session may cache a directory's entries, including negative lookups.
    pub const NAMES: Delegation = Delegation(4);
    /// On a directory: the session may cache the files in the pages that it got with this
    /// delegation, as if it had `READ` on each of them. See [`crate::wire::file_page`].
    pub const FILES: Delegation = Delegation(8);
    /// The part of a read delegation that covers an open file's data, but not its attributes. A
    /// recall whose `keep` has this bit offers it. The session accepts by sending `Query::Open`
    /// before its acknowledgment, and the reply grants it.
    pub const DATA: Delegation = Delegation(16);
    /// Covers a directory's owner, mode and ACLs, but neither its times nor its link count. It
    /// survives other sessions' changes of entries, and nothing else.
    ///
    /// Linux checks a directory's permissions for every path through it. `READ` would answer those
    /// checks, but it also covers the times, so each change of an entry recalls it. Lustre and
    /// CephFS separate the two in the same way.
    pub const SEARCH: Delegation = Delegation(32);
    const ALL: u8 = 63;

    /// Whether only known bits are set.
    pub fn is_well_formed(self) -> bool {
        self.0 & !Self::ALL == 0
    }

    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Whether the set contains all of `other`.
    pub fn contains(self, other: Delegation) -> bool {
        self.0 & other.0 == other.0
    }

    /// Whether the set contains any of `other`.
    pub fn intersects(self, other: Delegation) -> bool {
        self.0 & other.0 != 0
    }

    /// The union of both sets.
    pub fn with(self, other: Delegation) -> Delegation {
        Delegation(self.0 | other.0)
    }

    /// The set difference.
    pub fn without(self, other: Delegation) -> Delegation {
        Delegation(self.0 & !other.0)
    }
}

/// The root directory.
pub const ROOT: InodeId = InodeId(1);

/// Name of the subdirectory that holds a directory's snapshots.
pub const SNAPSHOTS: &[u8] = b".snap";

/// Identifies a cluster. Chosen at random during cluster formation; 0 means not yet known.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(pub u128);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

/// The BLAKE3 hash of a chunk, used as both its address and its checksum.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ChunkHash(pub [u8; 32]);

/// Lexicographic order. The first eight bytes nearly always decide, so comparing them as an integer
/// avoids a `memcmp` call per key in map lookups.
impl Ord for ChunkHash {
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        let word = |hash: &Self| hash.0.first_chunk().map(|first| u64::from_be_bytes(*first));
        word(self).cmp(&word(other)).then_with(|| self.0.cmp(&other.0))
    }
}

impl PartialOrd for ChunkHash {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl ChunkHash {
    /// Hashes a whole chunk.
    pub fn of(bytes: &[u8]) -> Self {
        ChunkHash(*blake3::hash(bytes).as_bytes())
    }
}

impl fmt::Display for ChunkHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for ChunkHash {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!(
                "invalid chunk hash '{text}': expected 64 hexadecimal digits, as shown by \
                 `dfs locate`"
            )
        };
        if text.len() != 64 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(invalid());
        }
        let mut hash = [0; 32];
        for (byte, digits) in hash.iter_mut().zip(text.as_bytes().as_chunks::<2>().0) {
            let digits = std::str::from_utf8(digits).map_err(|_| invalid())?;
            *byte = u8::from_str_radix(digits, 16).map_err(|_| invalid())?;
        }
        Ok(ChunkHash(hash))
    }
}

impl fmt::Debug for ChunkHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:02x}{:02x}{:02x}{:02x}", self.0[0], self.0[1], self.0[2], self.0[3])
    }
}

/// Identifies one upload of a chunk. IDs are never reused, so a delayed or duplicate deletion
/// cannot remove a later upload of the same data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct UploadId {
    /// The uploading session.
    pub session: SessionId,
    /// Sequence number within the session, starting at 1.
    pub counter: u64,
}

/// A wall-clock time, as in POSIX file timestamps.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Timestamp {
    /// Seconds since the Unix epoch; may be negative.
    pub seconds: i64,
    /// Nanoseconds within the second, below 1,000,000,000.
    pub nanos: u32,
}

impl Timestamp {
    /// Adds a duration, saturating on overflow.
    pub fn after(self, elapsed: Duration) -> Timestamp {
        let nanos = u64::from(self.nanos) + u64::from(elapsed.subsec_nanos());
        let whole = i64::try_from(elapsed.as_secs() + nanos / 1_000_000_000).unwrap_or(i64::MAX);
        Timestamp {
            seconds: self.seconds.saturating_add(whole),
            nanos: (nanos % 1_000_000_000) as u32,
        }
    }
}

/// The type of an inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum FileKind {
    File,
    Directory,
    Symlink,
    Fifo,
    Socket,
    CharDevice,
    BlockDevice,
}

/// A replica count. The default value means the cluster default. See [`crate::cluster::replicas`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Replicas(pub(crate) u8);

/// Presence bits for the extended attributes that the kernel reads often but most inodes lack. The
/// upper bits are inode flags that correspond to no attribute. See [`crate::posix::xattr`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct XattrFlags(pub(crate) u8);

/// An inode's `stat` attributes, plus version counters for cache validation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    pub ino: InodeId,
    pub kind: FileKind,
    /// Permission bits with setuid, setgid and sticky: `0o7777`.
    pub mode: u16,
    pub uid: u32,
    pub gid: u32,
    pub links: u32,
    /// Size in bytes. Nominal for a directory, and the target length for a symlink.
    pub size: u64,
    /// Allocated 512-byte blocks, counting one replica.
    pub blocks: u64,
    pub atime: Timestamp,
    pub mtime: Timestamp,
    pub ctime: Timestamp,
    /// Device number of a device node.
    pub rdev: u32,
    /// Increases with every change to the inode.
    pub version: u64,
    /// Increases with every change to the file's data or size, but not on compaction. Directories
    /// use this field to store [`Self::quota`].
    pub data_version: u64,
    /// A directory's parent. The root is its own parent. Other inodes use this field to store
    /// [`Self::quota`].
    pub parent: InodeId,
    /// Summary of which extended attributes exist.
    pub xattrs: XattrFlags,
    /// A file's replica count, or the count that new entries of a directory inherit.
    pub replicas: Replicas,
}

/// The setuid and setgid bits of [`Attributes::mode`].
pub const SET_USER_ID: u16 = 0o4000;
pub const SET_GROUP_ID: u16 = 0o2000;
const GROUP_EXECUTE: u16 = 0o0010;
/// All bits of [`Attributes::mode`].
pub const MODE_BITS: u16 = 0o7777;

impl Attributes {
    /// Clears setuid and setgid, as chown does, or a write or truncate by a non-root user.
    pub fn kill_privileges(&mut self) {
        self.mode = without_privileges(self.mode);
    }
}

/// Clears setuid, and clears setgid if the mode is group-executable.
pub fn without_privileges(mode: u16) -> u16 {
    let set_group_id = if mode & GROUP_EXECUTE != 0 { SET_GROUP_ID } else { 0 };
    mode & !SET_USER_ID & !set_group_id
}

/// A file name: 1 to 255 bytes, without NUL or `/`. Validated by [`Name::new`] and again after
/// decoding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Name(#[serde(with = "serde_bytes")] Vec<u8>);

impl Name {
    /// Validates a name. Fails with `NameTooLong` above 255 bytes, and with `InvalidArgument` if it
    /// is empty, `.` or `..`, or contains NUL or `/`.
    pub fn new(bytes: impl Into<Vec<u8>>) -> Result<Self, Status> {
        let bytes = bytes.into();
        let name = Name(bytes);
        name.check()?;
        Ok(name)
    }

    /// The name [`SNAPSHOTS`].
    pub fn snapshots() -> Self {
        Name(SNAPSHOTS.to_vec())
    }

    /// Validates a decoded name as [`Name::new`] does.
    pub fn check(&self) -> Result<(), Status> {
        if self.0.len() > limits::NAME_BYTES_MAX {
            return Err(Status::NameTooLong);
        }
        if self.0.is_empty()
            || self.0 == b"."
            || self.0 == b".."
            || self.0.iter().any(|&byte| byte == 0 || byte == b'/')
        {
            return Err(Status::InvalidArgument);
        }
        Ok(())
    }

    /// The name's bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl AsRef<Path> for Name {
    fn as_ref(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.0))
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.0))
    }
}

/// A traffic class. Each lane has its own connection, so heartbeats never queue behind a large
/// chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Lane {
    /// For small messages.
    Control,
    /// For chunks and Raft snapshots.
    Bulk,
}

/// Maximum length of a host name and of a Unix socket path.
const HOST_BYTES_MAX: usize = 255;
pub const SOCKET_PATH_BYTES_MAX: usize = 107;

/// A node address: `host:port` or `unix:/path`. See [`crate::address`] for the parser.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Address {
    /// Host name or IP address (IPv6 without brackets), and port.
    Tcp { host: String, port: u16 },
    /// Path of a Unix stream socket.
    Unix(PathBuf),
}

impl Address {
    /// Whether only this machine can reach the address.
    pub fn is_local(&self) -> bool {
        match self {
            Address::Unix(_) => true,
            Address::Tcp { host, .. } => {
                host == "localhost"
                    || host.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
            }
        }
    }

    /// Whether the host or path is neither empty nor too long. Addresses from peers must be
    /// checked.
    pub fn is_well_formed(&self) -> bool {
        match self {
            Address::Tcp { host, .. } => (1..=HOST_BYTES_MAX).contains(&host.len()),
            Address::Unix(path) => (1..=SOCKET_PATH_BYTES_MAX).contains(&path.as_os_str().len()),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Address::Tcp { host, port } if host.contains(':') => write!(f, "[{host}]:{port}"),
            Address::Tcp { host, port } => write!(f, "{host}:{port}"),
            Address::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// A half-open range of bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ByteRange {
    pub offset: u64,
    pub length: u64,
}

impl ByteRange {
    /// First byte after the range. Saturates, so that a peer's range cannot overflow.
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_and_display_use_same_digits() {
        assert_eq!(
            format!("{:?}", Some(NodeId(0xdf5))),
            format!("Some(NodeId({}))", NodeId(0xdf5))
        );
        assert!(format!("{:?}", ClusterId(0xdf5)).contains(&ClusterId(0xdf5).to_string()));
    }

    #[test]
    fn name_validation() {
        assert!(Name::new(vec![0xff; 255]).is_ok());
        assert_eq!(Name::new(vec![b'a'; 256]), Err(Status::NameTooLong));
        for bad in [&b""[..], b".", b"..", b"a/b", b"a\0b"] {
            assert_eq!(Name::new(bad), Err(Status::InvalidArgument));
        }
    }
}
