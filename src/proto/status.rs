//! Error codes. One table defines each code's stable wire number, the errno that applications see,
//! and its message.

use std::io;

use serde::{Deserialize, Serialize};

macro_rules! statuses {
    ($($name:ident = $number:literal, $errno:ident, $text:literal;)*) => {
        /// Why a request failed. Numbers are stable, because nodes and clients exchange them and
        /// scripts may rely on them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(into = "u16", try_from = "u16")]
        #[repr(u16)]
        pub enum Status {
            $(#[doc = $text] $name = $number,)*
        }

        impl Status {
            /// All statuses, for documentation and tests.
            pub const ALL: &'static [Status] = &[$(Status::$name),*];

            /// The Linux errno that a system call returns for this status.
            pub fn errno(self) -> i32 {
                match self { $(Status::$name => libc::$errno,)* }
            }

            /// Symbolic name of that errno, as in `ENOENT`.
            pub fn errno_name(self) -> &'static str {
                match self { $(Status::$name => stringify!($errno),)* }
            }

            /// A short description for users.
            pub fn text(self) -> &'static str {
                match self { $(Status::$name => $text,)* }
            }
        }
    };
}

statuses! {
    // Errors caused by the request itself. They are final.
    NotFound = 1, ENOENT, "no such file or directory";
    Exists = 2, EEXIST, "file exists";
    NotDirectory = 3, ENOTDIR, "not a directory";
    IsDirectory = 4, EISDIR, "is a directory";
    NotEmpty = 5, ENOTEMPTY, "directory not empty";
    InvalidArgument = 6, EINVAL, "invalid argument";
    NameTooLong = 7, ENAMETOOLONG, "file name longer than 255 bytes";
    FileTooLarge = 8, EFBIG, "file too large";
    TooManyLinks = 9, EMLINK, "too many links";
    NotPermitted = 10, EPERM, "operation not permitted";
    AccessDenied = 11, EACCES, "permission denied";
    ReadOnly = 12, EROFS, "read-only file system";
    NoSpace = 13, ENOSPC, "no space left in the cluster";
    NotSupported = 14, EOPNOTSUPP, "not supported";
    Stale = 15, ESTALE, "the file no longer exists";
    BadHandle = 16, EBADF, "bad file handle";
    NoData = 17, ENODATA, "no such attribute";
    Range = 18, ERANGE, "result does not fit the buffer";
    TooLong = 19, E2BIG, "value too long";
    Loop = 20, ELOOP, "too many symbolic links";
    Interrupted = 21, EINTR, "interrupted";
    Deadlock = 22, EDEADLK, "would deadlock";
    WouldBlock = 23, EAGAIN, "would block";
    NoSuchDeviceAddress = 24, ENXIO, "no data at or after that offset";
    NoLocks = 26, ENOLCK, "too many locks";
    TooManyAttributes = 27, ENOSPC, "too many extended attributes on this file";
    // Errors caused by the state of the cluster. The client retries some of them until the
    // deadline.
    Busy = 40, EBUSY, "a queue is full; try again";
    TimedOut = 41, ETIMEDOUT, "operation timed out";
    Disconnected = 42, EIO, "the connection was lost";
    NotLeader = 43, EIO, "this node is not the leader";
    StaleMap = 44, EIO, "the request used an outdated cluster map";
    WrongCluster = 45, EIO, "that node belongs to another cluster";
    WrongNode = 46, EIO, "the node at that address was restarted or replaced";
    SessionGone = 47, EIO, "the session was ended or evicted";
    MissingReceipts = 48, EIO, "too few live nodes hold the chunk";
    UnknownChunk = 49, EIO, "this node does not hold the chunk";
    Full = 50, ENOSPC, "the node's memory budget is used up";
    Corrupt = 51, EIO, "data does not match its hash";
    Unavailable = 52, EIO, "cannot reach a quorum of voters or a replica of the chunk";
    Malformed = 53, EPROTO, "a message could not be decoded";
    WrongVersion = 54, EPROTO, "the peer uses a different protocol version";
    NotMember = 55, EIO, "the node is not a member of a cluster yet";
    ShuttingDown = 56, ESHUTDOWN, "shutting down";
    Degraded = 57, EIO, "too few nodes would remain";
    Conflict = 58, EIO, "the request conflicts with the current state";
    TooOld = 59, EIO, "duplicate request whose result is no longer cached";
    FreeingSpace = 61, ENOSPC, "no space yet: deleted data is still being freed";
    RightLost = 62, EIO, "the write delegation was lost before buffered writes were committed";
    TooEarly = 67, EIO, "an earlier change has not been applied yet";
    SilentWriter = 68, EIO, "a mount that may have unsynced data is not responding";
    Damaged = 69, EIO, "too much data is lost in this range for a partial write; rewrite the file";
    Unfinished = 70, EBUSY, "partially completed; repeat the request to continue";
    OtherQuota = 71, EXDEV, "source and destination are under different quotas";
    QuotaExceeded = 72, EDQUOT, "directory quota exceeded";
    QuotaInUse = 73, EBUSY, "mounts may have unflushed changes under this quota";
    Restoring = 76, EAGAIN, "the cluster serves no clients until its files are restored";
    Unsaved = 77, EIO, "the files cannot be saved";
    Internal = 60, EIO, "internal error";
    // Authentication and authorization errors. Both sides log them.
    SecretMissing = 63, EACCES, "the cluster requires a secret; pass it with --secret-file";
    WrongSecret = 64, EACCES, "the secret is wrong or outdated; copy the file from a node again";
    NoSecret = 65, EACCES, "a secret was given but the node has none; start all nodes with \
        --secret-file";
    RoleTooLow = 66, EACCES, "this operation needs a key with a higher role";
}

impl From<Status> for u16 {
    fn from(status: Status) -> u16 {
        status.number()
    }
}

impl TryFrom<u16> for Status {
    type Error = &'static str;

    fn try_from(number: u16) -> Result<Status, Self::Error> {
        Status::ALL
            .iter()
            .copied()
            .find(|status| status.number() == number)
            .ok_or("unknown status number")
    }
}

impl Status {
    /// Whether the two ends of a connection have no key in common.
    pub fn is_about_secret(self) -> bool {
        matches!(self, Status::SecretMissing | Status::WrongSecret | Status::NoSecret)
    }

    /// The stable number.
    pub fn number(self) -> u16 {
        self as u16
    }
}

impl std::fmt::Display for Status {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.text())
    }
}

impl std::error::Error for Status {}

/// The kind is that of the errno that a mount would return. The status is the payload.
impl From<Status> for io::Error {
    fn from(status: Status) -> Self {
        match io::Error::from_raw_os_error(status.errno()).kind() {
            // `write_all` and the like would repeat a call that may have taken effect.
            io::ErrorKind::Interrupted => io::Error::other(status),
            kind => io::Error::new(kind, status),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_unique() {
        let mut numbers: Vec<u16> = Status::ALL.iter().map(|status| status.number()).collect();
        numbers.sort_unstable();
        numbers.dedup();
        assert_eq!(numbers.len(), Status::ALL.len());
    }
}
