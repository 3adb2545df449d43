//! Read operations of the directory tree workload, and checks of their replies against the model.

use std::collections::BTreeMap;

use dfs_client::{Call, Reply};
use dfs_proto::posix::xattr::ACCESS_ACL;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, ByteRange, Cookie, FileKind, InodeId, Name};
use dfs_proto::wire::namespace::{DirectoryEntry, Query, QueryReply};

use super::model::State;

#[derive(Clone, Debug)]
pub enum TreeRead {
    Name {
        parent: InodeId,
        name: Name,
    },
    Attributes {
        ino: InodeId,
    },
    Target {
        ino: InodeId,
    },
    Content {
        ino: InodeId,
    },
    Xattr {
        ino: InodeId,
        name: &'static [u8],
    },
    Xattrs {
        ino: InodeId,
    },
    /// A directory listing, in one or more parts.
    Directory {
        ino: InodeId,
        limit: u32,
        listed: Vec<DirectoryEntry>,
        parts: u32,
    },
}

fn is_gone(status: Status) -> bool {
    matches!(status, Status::NotFound | Status::Stale)
}

impl TreeRead {
    /// The call that makes this read, or its next part.
    pub fn call(&self) -> Call {
        match self {
            Self::Name { parent, name } => {
                Call::Query(Query::Lookup { parent: *parent, name: name.clone() })
            }
            Self::Attributes { ino } => Call::Query(Query::Attributes { ino: *ino }),
            Self::Xattr { ino, name } => crate::calls::get_xattr(*ino, name),
            Self::Xattrs { ino } => Call::Query(Query::Xattrs { ino: *ino }),
            Self::Target { ino } => Call::Query(Query::ReadLink { ino: *ino }),
            Self::Content { ino } => {
                Call::Read { ino: *ino, range: ByteRange { offset: 0, length: 1 << 20 } }
            }
            Self::Directory { ino, limit, listed, .. } => {
                let after = listed.last().map_or(Cookie(0), |last| last.cookie);
                Call::Query(Query::ReadDirectory { ino: *ino, after, limit: *limit })
            }
        }
    }

    /// Adds a part of a listing, and returns whether another follows. On a mount the attributes are
    /// ignored, because readdir returns only names to applications.
    pub fn take_part(&mut self, result: &Result<Reply, Status>, is_mount: bool) -> bool {
        let Self::Directory { listed, parts, .. } = self else { return false };
        let Ok(Reply::Query(QueryReply::Directory { entries, end, .. })) = result else {
            return false;
        };
        assert!(*end || !entries.is_empty(), "only the last part of a listing may be empty");
        let shown = |entry: &DirectoryEntry| DirectoryEntry {
            attributes_valid: entry.attributes_valid && !is_mount,
            ..entry.clone()
        };
        listed.extend(entries.iter().map(shown));
        *parts += 1;
        !end
    }

    /// The inodes whose buffered changes the reply includes. A path needs none from a silent holder
    /// of its directories.
    pub fn seen(
        &self,
        result: &Result<Reply, Status>,
        is_directory: impl Fn(InodeId) -> bool,
    ) -> Vec<InodeId> {
        let found = match result {
            Ok(Reply::Query(QueryReply::Attributes(found))) => Some(found),
            _ => None,
        };
        let mut seen = match self {
            _ if found.is_some_and(may_be_outdated) => return Vec::new(),
            Self::Name { .. } if found.is_some_and(|it| it.kind == FileKind::Directory) => vec![],
            Self::Xattr { ino, name } if *name == ACCESS_ACL && is_directory(*ino) => vec![],
            Self::Name { parent, .. } => vec![*parent],
            Self::Attributes { ino }
            | Self::Target { ino }
            | Self::Xattr { ino, .. }
            | Self::Xattrs { ino }
            | Self::Content { ino } => {
                vec![*ino]
            }
            Self::Directory { ino, listed, .. } => {
                let valid = listed.iter().filter(|entry| entry.attributes_valid);
                valid.map(|entry| entry.attributes.ino).chain([*ino]).collect()
            }
        };
        seen.extend(found.map(|it| it.ino));
        seen
    }

    /// Checks the reply against a state. `is_stable` means that the tree did not change during the
    /// read.
    pub fn check(
        &self,
        state: &State,
        result: &Result<Reply, Status>,
        is_stable: bool,
    ) -> Result<(), String> {
        match (self, result) {
            (Self::Name { parent, name }, result) => match (state.child(*parent, name), result) {
                (Some(ino), Ok(Reply::Query(QueryReply::Attributes(actual))))
                    if actual.ino == ino =>
                {
                    check_stat(state, actual)
                }
                (None, Err(status)) if is_gone(*status) => Ok(()),
                (expected, _) => Err(format!("{name} is {expected:?}")),
            },
            (Self::Attributes { ino }, Ok(Reply::Query(QueryReply::Attributes(actual))))
                if actual.ino == *ino =>
            {
                check_stat(state, actual)
            }
            (Self::Target { ino }, Ok(Reply::Query(QueryReply::LinkTarget(target)))) => {
                let expected = state.inodes.get(ino).map(|inode| &inode.target);
                if expected == Some(target) { Ok(()) } else { Err(format!("{expected:?}")) }
            }
            (Self::Xattr { ino, name }, Ok(_) | Err(Status::NoData)) => {
                let expected = state.inodes.get(ino).map(|inode| inode.xattrs.get(name));
                match (expected, result) {
                    (Some(Some(value)), Ok(Reply::Query(QueryReply::Xattr(actual))))
                        if value == actual =>
                    {
                        Ok(())
                    }
                    (Some(None), Err(_)) => Ok(()),
                    _ => Err(format!("{expected:?}")),
                }
            }
            (Self::Xattrs { ino }, Ok(Reply::Query(QueryReply::Xattrs(names)))) => {
                let expected = state.inodes.get(ino).map(|inode| inode.xattrs.list());
                if expected.as_ref() == Some(names) { Ok(()) } else { Err(format!("{expected:?}")) }
            }
            (Self::Content { ino }, Ok(Reply::Bytes(bytes))) => {
                let expected = state.inodes.get(ino).map(|inode| &inode.content[..]);
                match expected {
                    Some(expected) if *expected == bytes[..] => Ok(()),
                    _ => {
                        Err(format!("wrong data, expected length {:?}", expected.map(<[u8]>::len)))
                    }
                }
            }
            (Self::Directory { ino, listed, parts, .. }, Ok(_)) => {
                check_listing(state, *ino, listed, is_stable || *parts == 1)
            }
            (
                Self::Attributes { ino }
                | Self::Target { ino }
                | Self::Xattr { ino, .. }
                | Self::Xattrs { ino }
                | Self::Content { ino }
                | Self::Directory { ino, .. },
                Err(status),
            ) if is_gone(*status) && !state.inodes.contains_key(ino) => Ok(()),
            _ => Err("unexpected reply".into()),
        }
    }
}

/// Checks a listing. With `is_atomic`, it must match the state exactly.
fn check_listing(
    state: &State,
    ino: InodeId,
    listed: &[DirectoryEntry],
    is_atomic: bool,
) -> Result<(), String> {
    let mut entries = BTreeMap::new();
    for entry in listed {
        if entries.insert(entry.name.clone(), entry.attributes.ino).is_some() && is_atomic {
            return Err(format!("{} is listed twice", entry.name));
        }
    }
    if !is_atomic {
        return Ok(());
    }
    let expected = state.inodes.get(&ino).map(|inode| &inode.entries);
    if expected != Some(&entries) {
        return Err(format!("{ino} contains {expected:?}"));
    }
    listed
        .iter()
        .filter(|entry| entry.attributes_valid)
        .try_for_each(|entry| state.check(&entry.attributes))
}

/// Whether these are the attributes of a directory whose holder is silent. `scenarios::open_paths`
/// checks their times, and when they may appear.
fn may_be_outdated(actual: &Attributes) -> bool {
    actual.kind == FileKind::Directory && actual.version == 0
}

fn check_stat(state: &State, actual: &Attributes) -> Result<(), String> {
    match state.inodes.get(&actual.ino).filter(|inode| inode.links > 0 && may_be_outdated(actual)) {
        Some(inode) => {
            let mtime = inode.mtime.unwrap_or(actual.mtime);
            state.check(&Attributes { links: inode.links, mtime, ..*actual })
        }
        None => state.check(actual),
    }
}
