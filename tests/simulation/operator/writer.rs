//! An application that keeps writing and syncing new files.

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_proto::limits::INLINE_WRITE_BYTES_MAX;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Name, ROOT};
use dfs_proto::wire::namespace::{NewKind, OpReply};
use dfs_test_support::mixed_bytes;

use crate::calls::{create, delegated_create, name, rename, write};
use crate::world::World;
use crate::world::network::Pid;

pub struct File {
    pub parent: InodeId,
    pub name: Name,
    pub bytes: Bytes,
    /// When the writer began to create it.
    pub begun: u64,
}

pub struct Writer {
    pub pid: Pid,
    /// The writer's own directory, so that it can journal its changes.
    directory: Option<InodeId>,
    file: Option<File>,
    /// The remaining calls for `file`, in reverse order.
    calls: Vec<Call>,
    is_busy: bool,
}

impl Writer {
    pub fn new(pid: Pid) -> Self {
        Writer { pid, directory: None, file: None, calls: Vec::new(), is_busy: false }
    }

    /// Starts on the next file, unless a call is in progress.
    pub fn begin(&mut self, world: &mut World) {
        if self.is_busy {
            return;
        }
        let text = format!("{}-{}", self.pid, world.now);
        self.file = self.directory.map(|parent| {
            let length = if world.random.chance(1, 8) { 100 } else { INLINE_WRITE_BYTES_MAX + 1 };
            let bytes = mixed_bytes(world.random.next(), length).into();
            File { parent, name: name(&text), bytes, begun: world.now }
        });
        let kind = if self.file.is_some() { NewKind::File } else { NewKind::Directory };
        let parent = self.directory.unwrap_or(ROOT);
        let call = if world.writeback {
            delegated_create(parent, &text, kind)
        } else {
            create(parent, &text, kind, 0)
        };
        self.is_busy = true;
        world.submit(self.pid, 0, call);
    }

    /// Makes the next call. Returns the file once it is synced. An error abandons the file.
    pub fn on_reply(&mut self, world: &mut World, result: Result<Reply, Status>) -> Option<File> {
        match result {
            Ok(Reply::Op(OpReply::Entry { attributes, .. })) if self.calls.is_empty() => {
                self.on_created(world, attributes.ino);
            }
            Ok(_) => {}
            Err(_) => *self = Writer::new(self.pid),
        }
        let Some(call) = self.calls.pop() else {
            self.is_busy = false;
            return self.file.take();
        };
        world.submit(self.pid, 0, call);
        None
    }

    fn on_created(&mut self, world: &mut World, ino: InodeId) {
        self.calls.push(Call::Sync { ino });
        let Some(file) = &mut self.file else {
            self.directory = Some(ino);
            return;
        };
        // A journaled rename commits the data by a different path than `fsync` does.
        if world.random.chance(1, 2) {
            let to_name = name(&format!("renamed-{}", file.begun));
            let from_name = std::mem::replace(&mut file.name, to_name.clone());
            self.calls.push(rename(file.parent, from_name, to_name));
        }
        self.calls.push(write(ino, &file.bytes));
    }
}
