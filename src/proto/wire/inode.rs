//! Argument types shared by namespace operations and journal entries: inode kinds, attribute
//! changes, chunk claims and rename modes.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::InodeId;
use crate::types::{
    Attributes, ChunkHash, FileKind, MODE_BITS, NodeId, SET_GROUP_ID, Timestamp, UploadId,
    without_privileges,
};

/// A client's report of an uploaded chunk: its length, upload ID and replica holders.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkClaim {
    pub hash: ChunkHash,
    /// Length of the whole chunk.
    pub length: u32,
    pub upload_id: UploadId,
    /// The nodes that acknowledged the upload. One may be repeated at the end: it is
    /// on the writer's machine, and keeps its replica in place of a placement target.
    pub receipts: Vec<NodeId>,
}

/// The type of inode to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewKind {
    File,
    Directory,
    Symlink {
        #[serde(with = "serde_bytes")]
        target: Vec<u8>,
    },
    Fifo,
    Socket,
    CharDevice {
        rdev: u32,
    },
    BlockDevice {
        rdev: u32,
    },
}

impl NewKind {
    /// The corresponding file type.
    pub fn file_kind(&self) -> FileKind {
        match self {
            NewKind::File => FileKind::File,
            NewKind::Directory => FileKind::Directory,
            NewKind::Symlink { .. } => FileKind::Symlink,
            NewKind::Fifo => FileKind::Fifo,
            NewKind::Socket => FileKind::Socket,
            NewKind::CharDevice { .. } => FileKind::CharDevice,
            NewKind::BlockDevice { .. } => FileKind::BlockDevice,
        }
    }
}

/// How a rename treats an existing target, as in renameat2(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RenameMode {
    Replace,
    NoReplace,
    Exchange,
}

/// A new value for an inode timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SetTime {
    /// The current time, taken from the Raft log entry or journal entry that makes the change.
    Now,
    At(Timestamp),
}

/// Attribute changes; `None` leaves a field alone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAttributes {
    pub mode: Option<u16>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub size: Option<u64>,
    pub atime: Option<SetTime>,
    pub mtime: Option<SetTime>,
    pub ctime: Option<SetTime>,
    /// Clear setuid, and clear setgid if the group may execute the file. Linux does this when the
    /// owner changes, and when a user other than root truncates or writes.
    pub kill_privileges: bool,
    /// Clear setgid even if the group may not execute the file. Linux does this when the process
    /// that changes the file is not in the file's group.
    pub kill_setgid: bool,
    /// The inode's group at the time of the permission check. If the group has changed since, the
    /// setgid bit in `mode` is cleared, because the caller may not belong to the new group. `None`
    /// skips this comparison.
    pub setgid_group: Option<u32>,
}

impl SetAttributes {
    /// Merges two changes, with `later` taking precedence. The result is valid only if both changes
    /// assign plain values that do not depend on the inode's state.
    pub fn then(&self, later: &SetAttributes) -> SetAttributes {
        let mode = self.mode.map(|mode| match later.kill_privileges {
            true => without_privileges(mode),
            false => mode,
        });
        SetAttributes {
            mode: later.mode.or(mode),
            uid: later.uid.or(self.uid),
            gid: later.gid.or(self.gid),
            size: later.size.or(self.size),
            atime: later.atime.or(self.atime),
            mtime: later.mtime.or(self.mtime),
            ctime: later.ctime.or(self.ctime),
            kill_privileges: self.kill_privileges || later.kill_privileges,
            kill_setgid: self.kill_setgid || later.kill_setgid,
            setgid_group: later.setgid_group.or(self.setgid_group),
        }
    }

    /// Applies everything except the size, as of time `now`. The caller must increment the version.
    pub fn apply_to(&self, attributes: &mut Attributes, now: Timestamp) {
        let is_directory = attributes.kind == FileKind::Directory;
        if self.kill_privileges && !is_directory {
            attributes.kill_privileges();
        }
        if self.kill_setgid && !is_directory {
            attributes.mode &= !SET_GROUP_ID;
        }
        if let Some(mode) = self.mode {
            attributes.mode = mode & MODE_BITS;
            if self.setgid_group.is_some_and(|group| group != attributes.gid) {
                attributes.mode &= !SET_GROUP_ID;
            }
        }
        attributes.uid = self.uid.unwrap_or(attributes.uid);
        attributes.gid = self.gid.unwrap_or(attributes.gid);
        let time = |time: SetTime| if let SetTime::At(time) = time { time } else { now };
        attributes.atime = self.atime.map_or(attributes.atime, time);
        let mtime = self.mtime.or(self.size.map(|_| SetTime::Now));
        attributes.mtime = mtime.map_or(attributes.mtime, time);
        attributes.ctime = time(self.ctime.unwrap_or(SetTime::Now));
    }
}

/// All extended attributes that an inode has at this version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct XattrSet {
    pub ino: InodeId,
    pub version: u64,
    /// Names and values.
    pub values: Vec<(Bytes, Bytes)>,
}
