//! What the leader knows about its clients, for `dfs sessions` and `dfs stat`.

use serde::{Deserialize, Serialize};

use super::mount_risks::{MountOrigin, RiskReport};
use crate::level::Level;
use crate::limits::{ACTIVITY_HOST_BYTES_MAX, BUSY_PATH_BYTES_MAX};
use crate::posix::locks::{LockKind, LockMode, LockRange};
use crate::types::InodeId;

/// What a client says about itself. Nothing verifies it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientDescription {
    pub host_name: String,
    pub program: String,
    pub pid: u32,
    pub release: String,
    pub mount_point: Option<String>,
    pub risk_report: RiskReport,
}

impl ClientDescription {
    /// Shortens the texts and replaces control characters. Nodes accept only such descriptions.
    pub fn sanitized(&self) -> ClientDescription {
        let clip = |text: &str, bytes_max: usize| -> String {
            let letters = text.char_indices();
            let kept = letters.take_while(|(at, letter)| at + letter.len_utf8() <= bytes_max);
            kept.map(|(_, letter)| if letter.is_control() { '?' } else { letter }).collect()
        };
        ClientDescription {
            host_name: clip(&self.host_name, ACTIVITY_HOST_BYTES_MAX),
            program: clip(&self.program, ACTIVITY_HOST_BYTES_MAX),
            pid: self.pid,
            release: clip(&self.release, ACTIVITY_HOST_BYTES_MAX),
            mount_point: self.mount_point.as_ref().map(|path| clip(path, BUSY_PATH_BYTES_MAX)),
            risk_report: self.risk_report,
        }
    }
}

/// Where a session's renewals come from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientOrigin {
    /// The connection's IP address, or `local`.
    pub address: String,
    pub level: Level,
    /// `None` until the client has sent it.
    pub description: Option<ClientDescription>,
}

/// One session, as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionReport {
    /// The upper half of the session ID, as in `dfs top`.
    pub client: u32,
    pub is_mount: bool,
    /// Whether its lease is valid.
    pub is_reachable: bool,
    /// Time since its last renewal, as far as this leader knows.
    pub silent_ms: u64,
    /// `None` if the client has not reached this leader.
    pub origin: Option<ClientOrigin>,
    /// The number of its locks in the log, of which `locks` may list only some.
    pub lock_count: u64,
    pub locks: Vec<HeldLock>,
    /// `None` if the list is for one inode.
    pub removed: Option<RemovedFiles>,
    /// What an earlier leader has logged, if the client has not described itself to this one.
    pub logged_origin: Option<MountOrigin>,
}

/// The removed files that a session has open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedFiles {
    pub count: u64,
    /// Their allocated size, including data that they share with others.
    pub bytes: u64,
    /// The allocated size and the number of the largest.
    pub largest: (u64, InodeId),
}

/// A lock in the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldLock {
    pub ino: InodeId,
    /// One of the file's paths. A long or unknown prefix is replaced by `...`.
    pub path: String,
    pub kind: LockKind,
    pub mode: LockMode,
    pub range: LockRange,
    /// `None` for a lock delegation, under which any number of processes may hold shared locks.
    pub pid: Option<u32>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::{CONTROL_BODY_BYTES_MAX, LOCKS_PER_INODE_MAX, SESSIONS_MAX};

    fn description(text: &str) -> ClientDescription {
        let text = text.to_string();
        let (host_name, program, release) = (text.clone(), text.clone(), text.clone());
        ClientDescription {
            host_name,
            program,
            release,
            mount_point: Some(text),
            ..Default::default()
        }
    }

    #[test]
    fn sanitizing_is_idempotent_and_keeps_whole_characters() {
        let once = description(&format!("\n\u{85}{}", "\u{6f22}".repeat(100))).sanitized();
        assert_eq!(once.program, format!("??{}", "\u{6f22}".repeat(20)));
        assert_eq!(once.sanitized(), once);
    }

    #[test]
    fn largest_session_list_fits_in_a_message() {
        let lock = HeldLock {
            ino: InodeId(u64::MAX),
            path: "p".repeat(BUSY_PATH_BYTES_MAX),
            kind: LockKind::Fcntl,
            mode: LockMode::Shared,
            range: LockRange::WHOLE,
            pid: Some(1),
        };
        let origin = ClientOrigin {
            address: "a".repeat(ACTIVITY_HOST_BYTES_MAX),
            level: Level::OWN,
            description: Some(description(&"d".repeat(1000)).sanitized()),
        };
        let session = SessionReport {
            client: 1,
            is_mount: true,
            is_reachable: true,
            silent_ms: 0,
            origin: Some(origin),
            lock_count: 1,
            removed: Some(RemovedFiles::default()),
            logged_origin: None,
            locks: vec![lock; LOCKS_PER_INODE_MAX.div_ceil(SESSIONS_MAX)],
        };
        let list = vec![session; SESSIONS_MAX];
        let encode = || crate::wire::codec::encode(&list, CONTROL_BODY_BYTES_MAX - 100);
        assert!(Level::OWN.on_link(encode).is_ok());
    }
}
