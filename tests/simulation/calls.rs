//! Shorthands for the client calls that workloads and scenarios share.

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_proto::level::Needs;
use dfs_proto::types::{ByteRange, InodeId, Name, ROOT};
use dfs_proto::wire::namespace::{Fork, NewKind, Op, OpReply, RemoveTree, RenameMode, WriteAt};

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
    Call::Op(Op::Fork(Needs(Fork::new(source, (parent, name), None))))
}

pub fn remove_tree(parent: InodeId, name: Name) -> Call {
    Call::Op(Op::RemoveTree(Needs(RemoveTree { parent, name, required_owner: None })))
}
