//! Shorthands for the client calls that workloads and scenarios share.

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_proto::posix::xattr::{ACCESS_ACL, XattrCondition, XattrName};
use dfs_proto::types::{ByteRange, InodeId, Name, ROOT};
use dfs_proto::wire::namespace::{
    Fork, NewKind, Op, OpReply, Query, RemoveTree, RenameMode, WriteAt,
};

use crate::run::Run;
use crate::world::network::Pid;

pub fn name(text: &str) -> Name {
    Name::new(text.as_bytes()).expect("a valid name")
}

pub fn create(parent: InodeId, text: &str, kind: NewKind, uid: u32) -> Call {
    Call::Op(Op::Create {
        parent,
        name: name(text),
        kind,
        mode: 0o644,
        uid,
        gid: 0,
        exclusive: true,
        keep_open: false,
        acquire_write: false,
        umask: 0,
    })
}

/// A create that also requests a write delegation.
pub fn delegated_create(parent: InodeId, text: &str, kind: NewKind) -> Call {
    let mut call = create(parent, text, kind, 0);
    if let Call::Op(Op::Create { acquire_write, .. }) = &mut call {
        *acquire_write = true;
    }
    call
}

pub fn rename(parent: InodeId, from_name: Name, to_name: Name) -> Call {
    let mode = RenameMode::Replace;
    Call::Op(Op::Rename { from_parent: parent, from_name, to_parent: parent, to_name, mode })
}

pub fn write(ino: InodeId, bytes: &Bytes) -> Call {
    Call::Write { ino, at: WriteAt::Offset(0), bytes: bytes.clone(), kill_privileges: false }
}

pub fn unlink(text: &str) -> Call {
    Call::Op(Op::Unlink { parent: ROOT, name: name(text) })
}

/// Creates a file in the root directory.
pub fn create_file(run: &mut Run, client: Pid, text: &str) -> InodeId {
    run.create(client, ROOT, text, NewKind::File)
}

/// Creates a file or directory and requests a write delegation for it.
pub fn create_delegated(
    run: &mut Run,
    client: Pid,
    parent: InodeId,
    text: &str,
    kind: NewKind,
) -> InodeId {
    match run.call(client, delegated_create(parent, text, kind)) {
        Ok(Reply::Op(OpReply::Entry { attributes, .. })) => attributes.ino,
        other => panic!("create returned {other:?}"),
    }
}

pub fn read(run: &mut Run, client: Pid, ino: InodeId) -> Bytes {
    match run.call(client, Call::Read { ino, range: ByteRange { offset: 0, length: 1 << 20 } }) {
        Ok(Reply::Bytes(bytes)) => bytes,
        other => panic!("read returned {other:?}"),
    }
}

pub fn fork(source: InodeId, parent: InodeId, name: Name) -> Call {
    Call::Op(Op::Fork(Fork::new(source, (parent, name), None)))
}

/// An ACL that fits the mode, and also lets one user read.
pub fn acl(mode: u16, user: u32) -> Bytes {
    let none = u32::MAX;
    let entries = [
        (1u16, mode >> 6, none),
        (2, 4, user),
        (4, 4, none),
        (16, mode >> 3, none),
        (32, mode, none),
    ];
    let mut bytes = 2u32.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        bytes.extend(tag.to_le_bytes());
        bytes.extend((permissions & 7).to_le_bytes());
        bytes.extend(id.to_le_bytes());
    }
    bytes.into()
}

/// An ACL that says no more than the mode.
pub fn minimal_acl(mode: u16) -> Bytes {
    dfs_test_support::posix::acl_minimal(mode >> 6 & 7, mode >> 3 & 7, mode & 7).into()
}

pub fn get_xattr(ino: InodeId, name: &[u8]) -> Call {
    Call::Query(Query::Xattr { ino, name: XattrName::new(name).unwrap() })
}

pub fn set_xattr(ino: InodeId, name: &[u8], value: Bytes) -> Call {
    let (name, condition) = (XattrName::new(name).unwrap(), XattrCondition::default());
    Call::Op(Op::SetXattr { ino, name, value, condition, kill_setgid: false, required_owner: None })
}

pub fn get_acl(ino: InodeId) -> Call {
    get_xattr(ino, ACCESS_ACL)
}

pub fn remove_tree(parent: InodeId, name: Name) -> Call {
    Call::Op(Op::RemoveTree(RemoveTree { parent, name, required_owner: None }))
}
