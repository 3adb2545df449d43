//! Scripted client calls, which can run alongside the random workloads.

use std::cell::Cell;
use std::rc::Rc;

use dfs_client::{Call, Reply};
use dfs_proto::status::Status;
use dfs_proto::types::{Cookie, InodeId};
use dfs_proto::wire::namespace::{DirectoryEntry, Query, QueryReply};

use super::{Pid, Run, SCRIPT_TOKENS, SECOND};
use crate::kernel::Kernel;
use crate::world::MILLISECOND;

impl Run {
    /// Makes a call and waits for its reply.
    pub fn call(&mut self, client: Pid, call: Call) -> Result<Reply, Status> {
        let token = self.send(client, call);
        self.wait(token)
    }

    /// Makes a call that must succeed. It is formatted only if it fails, because that takes far
    /// longer than simulating a write.
    pub fn call_ok(&mut self, client: Pid, call: Call) -> Reply {
        let result = self.call(client, call.clone());
        result.unwrap_or_else(|status| panic!("{status}: {:.200}", format!("{call:?}")))
    }

    /// Makes calls that must succeed, many at a time.
    pub fn call_all(&mut self, client: Pid, calls: impl Iterator<Item = Call>) -> Vec<Reply> {
        let mut calls = calls.peekable();
        let mut replies = Vec::new();
        while calls.peek().is_some() {
            let tokens: Vec<u64> =
                calls.by_ref().take(256).map(|call| self.send(client, call)).collect();
            replies.extend(tokens.into_iter().map(|token| self.wait(token).expect("a call")));
        }
        replies
    }

    /// Lists a whole directory.
    pub fn list(&mut self, client: Pid, ino: InodeId) -> Result<Vec<DirectoryEntry>, Status> {
        let mut all: Vec<DirectoryEntry> = Vec::new();
        loop {
            let after = all.last().map_or(Cookie(0), |entry| entry.cookie);
            let query = Query::ReadDirectory { ino, after, limit: u32::MAX };
            let reply = self.call(client, Call::Query(query))?;
            let Reply::Query(QueryReply::Directory { entries, end, .. }) = reply else {
                panic!("a listing returned {reply:?}")
            };
            all.extend(entries);
            if end {
                return Ok(all);
            }
        }
    }

    /// Begins a call. Returns its token.
    pub fn send(&mut self, client: Pid, call: Call) -> u64 {
        self.sent += 1;
        let token = SCRIPT_TOKENS + self.sent;
        self.submit(client, token, call);
        token
    }

    /// Whether a call started with [`Run::send`] has completed.
    pub fn is_complete(&self, token: u64) -> bool {
        self.replies.contains_key(&token)
    }

    /// Waits for a call started with [`Run::send`].
    pub fn wait(&mut self, token: u64) -> Result<Reply, Status> {
        // Operations on subtrees have the longest timeout.
        let until =
            self.world.now + dfs_proto::limits::FLUSH_WAIT_MAX.as_nanos() as u64 + 30 * SECOND;
        self.process_notifications(); // A local call completes immediately.
        loop {
            if let Some(reply) = self.replies.remove(&token) {
                return reply;
            }
            assert!(self.world.now < until, "a call never completed");
            self.step(until);
        }
    }

    /// Runs a program on the mount's machine.
    pub fn program<T: 'static>(
        &mut self,
        mount: Pid,
        work: impl AsyncFnOnce(&Kernel) -> T + 'static,
    ) -> T {
        let result = Rc::new(Cell::new(None));
        let slot = result.clone();
        let program = async move |kernel| slot.set(Some(work(&kernel).await));
        self.world.mount(mount).start_process(program);
        // Any call wakes the mount.
        self.send(mount, Call::Map);

        let deadline = self.world.now + 60 * SECOND;
        loop {
            if let Some(result) = result.take() {
                return result;
            }
            assert!(self.world.now < deadline, "a program is blocked");
            self.run_for(MILLISECOND);
        }
    }
}
