//! The request queues between the kernel model and the daemon (fs/fuse/dev.c).

use std::collections::{BTreeMap, VecDeque};

use dfs_mount::fs::requests::{CachePolicy, Context, Handle, Reply, Request, WriteKind};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::Kernel;
use super::state::State;
use super::threads::Load;

/// A request that the daemon has not read yet.
pub struct Queued {
    id: u64,
    pub context: Context,
    pub request: Request,
    /// When the daemon's thread gets a CPU to read it.
    read_at: Time,
}

/// Processes a reply within the daemon's write(2), so no pause precedes it.
type Completion = Box<dyn FnOnce(&mut State, Reply)>;

/// A request for which no thread waits: read-ahead or writeback.
struct Background {
    /// The request keeps this file open.
    handle: Handle,
    complete: Completion,
}

#[derive(Default)]
pub struct Connection {
    pending: VecDeque<Queued>,
    /// Background requests beyond `max_background`. Other requests overtake them.
    throttled: VecDeque<Queued>,
    background: BTreeMap<u64, Background>,
    /// The IDs of the requests that the daemon is processing, by its tokens.
    processing: BTreeMap<u64, u64>,
    /// Number of requests that the daemon has read.
    pub read_count: u64,
    /// Replies, and when the daemon wrote them.
    replies: BTreeMap<u64, ((Reply, CachePolicy), Time)>,
}

impl Connection {
    pub fn next_read(&self) -> Time {
        self.pending.front().map_or(Time::NEVER, |queued| queued.read_at)
    }

    /// Returns the next request and its token. Tokens increase in the order of reading.
    pub fn read(&mut self, now: Time) -> Option<(u64, Queued)> {
        if now < self.next_read() {
            return None;
        }
        let queued = self.pending.pop_front()?;
        self.read_count += 1;
        self.processing.insert(self.read_count, queued.id);
        Some((self.read_count, queued))
    }

    pub fn uses(&self, handle: Handle) -> bool {
        self.background.values().any(|request| request.handle == handle)
    }
}

pub fn user(uid: u32) -> Context {
    Context { uid, gid: 0, pid: 1 }
}

impl State {
    fn new_request(&mut self, context: Context, request: Request) -> Queued {
        // No request may refer to an inode after its FORGET. The daemon relies on this: it drops
        // its state for a forgotten directory and assumes that the kernel has no dentries in it.
        let unknown =
            inodes_of(&request).into_iter().flatten().find(|ino| !self.inodes.contains_key(ino));
        assert_eq!(unknown, None, "request for an uncached inode: {request:?}");
        self.changes += 1;
        // A long pause here would hold up all threads alike, and so hide races.
        let read_at = self.now + Load::Light.pause(&mut self.random, false);
        // Writeback has no credentials.
        let is_writeback = matches!(request, Request::Write { kind: WriteKind::Mapped, .. });
        let is_hidden = self.hides_threads && !self.proc.table().own.contains(&self.thread);
        let pid = if is_writeback || is_hidden { 0 } else { self.thread };
        let context = Context { pid, ..context };
        Queued { id: self.next_id(), context, request, read_at }
    }

    /// `fuse_simple_background`.
    pub fn send_background(&mut self, handle: Handle, request: Request, complete: Completion) {
        let queued = self.new_request(user(0), request);
        let connection = &mut self.connection;
        connection.background.insert(queued.id, Background { handle, complete });
        match connection.background.len() > self.linux.background_max().into() {
            true => connection.throttled.push_back(queued),
            false => connection.pending.push_back(queued),
        }
    }

    /// `fuse_request_end`.
    pub fn on_reply(&mut self, token: u64, reply: Reply, policy: CachePolicy) {
        self.changes += 1;
        let connection = &mut self.connection;
        let id = connection.processing.remove(&token).expect("one reply per request");
        if let Some(request) = connection.background.remove(&id) {
            connection.pending.extend(connection.throttled.pop_front());
            (request.complete)(self, reply);
        } else {
            connection.replies.insert(id, ((reply, policy), self.now));
        }
    }
}

impl Kernel {
    /// Waits until the daemon has read the requests that it could read now.
    pub(super) async fn wait_for_pending_requests(&self) {
        let count =
            self.state(|state| state.connection.read_count + state.connection.pending.len() as u64);
        self.wait_until(|state| state.connection.read_count >= count).await;
    }

    /// Sends a request to the daemon. Returns the reply and the time at which the daemon wrote it.
    pub(super) async fn send_request(
        &self,
        context: Context,
        request: Request,
    ) -> ((Reply, CachePolicy), Time) {
        let queued = self.state(|state| state.new_request(context, request));
        let id = queued.id;
        self.state(|state| state.connection.pending.push_back(queued));
        self.wait_until(|state| state.connection.replies.contains_key(&id)).await;
        self.preempt().await;
        self.state(|state| state.connection.replies.remove(&id)).expect("the reply has arrived")
    }

    /// Sends a request as root, for replies that the kernel does not cache.
    pub(super) async fn reply_to(&self, request: Request) -> Result<Reply, Status> {
        match self.send_request(user(0), request).await.0.0 {
            Reply::Error(status) => Err(status),
            reply => Ok(reply),
        }
    }
}

/// The inodes that a request refers to. Omits requests with a handle, because open inodes are
/// always cached.
fn inodes_of(request: &Request) -> [Option<InodeId>; 2] {
    match *request {
        Request::Lookup { parent, .. }
        | Request::MakeNode { parent, .. }
        | Request::Create { parent, .. }
        | Request::Unlink { parent, .. }
        | Request::RemoveDirectory { parent, .. } => [Some(parent), None],
        Request::Rename { from_parent, to_parent, .. } => [Some(from_parent), Some(to_parent)],
        Request::Link { ino, parent, .. } => [Some(ino), Some(parent)],
        Request::GetAttributes { ino }
        | Request::Revalidate { ino }
        | Request::SetAttributes { ino, .. }
        | Request::ReadLink { ino }
        | Request::Open { ino, .. }
        | Request::OpenDirectory { ino }
        | Request::Sync { ino, .. } => [Some(ino), None],
        _ => [None, None],
    }
}
