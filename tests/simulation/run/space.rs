//! Space checks: prefills a cluster, validates `NoSpace` errors during the workload, and verifies
//! afterwards that deleting everything frees all space.

use bytes::Bytes;
use dfs_proto::link::{Frame, Hello, Lane, LinkAction, LinkId, ProcessKind, SessionToken};
use dfs_proto::types::{ByteRange, FileKind};
use dfs_proto::wire::message::{Body, Request};
use dfs_proto::wire::namespace::{Op, Query};
use dfs_test_support::compressible_bytes;

use super::*;
use crate::calls::remove_tree;

const BALLAST_CHUNK_BYTES: u64 = 128 << 10;
/// Upper bound on the space that one workload call needs in a prefilled cluster.
const CALL_BYTES_MAX: u64 = 2 << 20;
/// Timeout for freeing space. It covers one cycle of the nodes' scan for unreferenced chunks, and
/// the grace period for disconnected sessions.
const FREEING_TIME_MAX: u64 = 150 * SECOND;

/// The file that fills the cluster.
#[derive(Clone, Copy)]
pub(super) struct Ballast {
    ino: InodeId,
    chunks: u64,
    /// The capacity of the cluster before any fault.
    capacity: u64,
}

fn ballast_chunk(index: u64) -> Bytes {
    // If it compressed better, filling the cluster would take too long.
    compressible_bytes(index, BALLAST_CHUNK_BYTES as usize, 1 + index as usize % 2).into()
}

impl Run {
    /// Fills the cluster to the plan's `fill_percent`.
    pub(super) fn fill(&mut self, client: Pid) {
        let ino = self.create(client, ROOT, "ballast", NewKind::File);
        let capacity = self.namespace().capacity();
        let mut chunks = 0;
        while self.namespace().space().used * 100 < capacity * self.plan.fill_percent {
            let at = WriteAt::End;
            let bytes = ballast_chunk(chunks);
            self.call(client, Call::Write { ino, at, bytes, kill_privileges: false })
                .and_then(|_| self.call(client, Call::Sync { ino }))
                .expect("the ballast fits");
            chunks += 1;
        }
        self.ballast = Some(Ballast { ino, chunks, capacity });
    }

    pub(super) fn audit_ballast(&mut self, reader: Pid) {
        let Some(Ballast { ino, chunks, .. }) = self.ballast else { return };
        for index in 0..chunks {
            let range =
                ByteRange { offset: index * BALLAST_CHUNK_BYTES, length: BALLAST_CHUNK_BYTES };
            let read = self.call(reader, Call::Read { ino, range }).expect("reading the ballast");
            assert!(matches!(read, Reply::Bytes(bytes) if bytes == ballast_chunk(index)));
        }
    }

    /// Checks that a `NoSpace` error was justified. The absence of one node must not cause it.
    pub(super) fn check_no_space(&self) {
        let Some(Ballast { capacity, .. }) = self.ballast else { return };
        if self.plan.may_lack_space() {
            return;
        }
        let taken = self.namespace().space().used + self.namespace().reserved_charge();
        assert!(
            taken + CALL_BYTES_MAX > capacity,
            "NoSpace with only {taken} of {capacity} bytes used"
        );
    }

    /// Deletes everything and ends all clients. Panics unless the cluster is as empty as a new one.
    pub fn delete_everything(&mut self, client: Pid) {
        for (pid, ino) in std::mem::take(&mut self.opened) {
            if self.world.processes.contains_key(&pid) {
                _ = self.call(pid, Call::Query(Query::Release { ino, sequence: 1 << 40 }));
            }
        }
        for index in 0..self.clients.len() {
            if let Some(mount) = self.clients[index].filter(|_| self.plan.is_mount(index)) {
                self.call(mount, Call::Close { ino: ROOT }).expect("closing all files");
            }
        }
        // Stop the injected wall clock jumps. An empty cluster takes its time from the nodes' wall
        // clocks, so its time would jump too.
        self.world.step_clocks_from(u64::MAX);
        self.run_for(SECOND);
        self.end_dead_sessions();
        self.remove_all(client, ROOT);
        // The clients still run: freeing must not depend on an unmount.
        self.run_until(FREEING_TIME_MAX, "freeing deleted files", |run| {
            let usage = run.namespace().usage();
            if usage.inodes > 1 {
                let orphans: Vec<InodeId> = run.namespace().orphans().take(5).collect();
                return Some(format!("{usage:?}, orphans {orphans:?}"));
            }
            run.world.nodes().find_map(|(_, node)| {
                let usage = node.chunks().usage();
                let left = usage.stored + usage.charged + usage.chunks + usage.uploads;
                (left > 0).then(|| format!("{} has {usage:?}", node.id()))
            })
        });
        let clients = self.world.processes.values().filter(|process| process.as_node().is_none());
        for pid in clients.map(|process| process.pid).collect::<Vec<_>>() {
            self.world.kill(pid, Death::Killed);
        }
        self.clients.fill(None);
        self.end_dead_sessions();
        let empty = Namespace::new(self.namespace().limits()).usage();
        self.run_until(FREEING_TIME_MAX, "freeing ended sessions", |run| {
            let usage = run.namespace().usage();
            (usage != empty)
                .then(|| format!("{usage:?} instead of {empty:?}"))
                .or_else(|| why_not_converged(&run.world, &run.expected_after_expiry()))
        });
        self.checks.check_all_invariants(&self.world);
    }

    /// Empties a directory .
    pub(super) fn remove_all(&mut self, client: Pid, parent: InodeId) {
        for entry in self.list(client, parent).expect("a listing") {
            let name = entry.name;
            let attributes = entry.attributes;
            let call = if attributes.kind != FileKind::Directory {
                Call::Op(Op::Unlink { parent, name })
            } else {
                remove_tree(parent, name)
            };
            self.call(client, call).expect("a removal");
        }
    }

    /// Ends the sessions of dead clients on their behalf. Waiting ten virtual minutes for expiry
    /// would take longer than the rest of the run, so only some seeds do that.
    pub(super) fn end_dead_sessions(&mut self) {
        for _ in 0..50 {
            let running: BTreeSet<SessionId> =
                self.world.processes.values().filter_map(|process| process.session()).collect();
            let sessions = self.namespace().sessions().map(|(session, _)| session);
            let dead: Vec<SessionId> = sessions.filter(|id| !running.contains(id)).collect();
            if dead.is_empty() {
                return;
            }
            let proxy = self.world.start_raw_client(Host::MAX - 1);
            let leader = self.plan.address(self.leader_host().unwrap_or(0));
            let links = (1..=dead.len() as u64).map(LinkId);
            for (link, session) in links.clone().zip(dead) {
                let hello = Hello {
                    cluster: self.namespace().map().cluster,
                    kind: ProcessKind::Client,
                    sender: session.0,
                    lane: Lane::Control,
                    expect: None,
                    token: SessionToken::default(),
                    level: Level::OWN,
                };
                self.world.raw_action(
                    proxy,
                    LinkAction::Connect { link, address: leader.clone(), hello },
                );
            }
            self.run_for(100 * MILLISECOND);
            for link in links {
                let body = Body::Request(Request::EndSession);
                let frame = Frame { request: 1 << 50, body, payload: Bytes::new() };
                self.world.raw_action(proxy, LinkAction::Send { link, frame });
            }
            self.run_for(100 * MILLISECOND);
            self.world.kill(proxy, Death::Killed);
        }
        panic!("the sessions of dead clients do not end");
    }
}
