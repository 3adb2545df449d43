//! Drives the workloads' actors (simulated application threads) during a run, and notifies the
//! workloads when a client loses its session.

use dfs_proto::wire::namespace::{Op, Query};

use super::*;

impl Run {
    pub(super) fn act(&mut self, actor: usize) {
        if let Some(idle) = self.idle_time() {
            return self.set_timer(idle, Timer::Act(actor));
        }
        let Some(workload) = &mut self.workload else { return };
        // After a client crash, an actor may have two timers pending.
        if !self.working || workload.is_busy(actor) {
            return;
        }
        let index = workload.actors[actor].client;
        let client = self.clients[index];
        // Stopping a mount's daemon does not stop the kernel, so applications can still make calls.
        let Some(pid) =
            client.filter(|pid| self.plan.is_mount(index) || !self.world.is_paused(*pid))
        else {
            return self.set_timer(500 * MILLISECOND, Timer::Act(actor));
        };
        let (token, call) = workload.next_call(actor);
        self.submit(pid, token, call);
    }

    pub(super) fn on_tree_reply(&mut self, pid: Pid, token: u64, result: Result<Reply, Status>) {
        let Some(trees) = &mut self.trees else { return };
        if self.opening.remove(&token)
            && let Ok(Reply::Op(OpReply::Entry { attributes, .. })) = &result
        {
            self.opened.insert((pid, attributes.ino));
        }
        let requested_inodes = self.world.requested_inodes.remove(&pid).unwrap_or_default();
        if let Some(client) = trees.on_reply(token, result, &requested_inodes) {
            let pause = trees.pause();
            self.set_timer(pause, Timer::ActOnTrees(client));
        }
    }

    pub(super) fn act_on_trees(&mut self, client: usize) {
        if let Some(idle) = self.idle_time() {
            return self.set_timer(idle, Timer::ActOnTrees(client));
        }
        let Some(trees) = &mut self.trees else { return };
        if !self.working || trees.is_busy(client) {
            return;
        }
        // Stopping a mount's daemon does not stop the kernel, so applications can still make calls.
        let Some(pid) = self.clients[client]
            .filter(|pid| self.plan.is_mount(client) || !self.world.is_paused(*pid))
        else {
            return self.set_timer(500 * MILLISECOND, Timer::ActOnTrees(client));
        };
        let Some((token, call)) = trees.next_call(client) else {
            return self.set_timer(MILLISECOND, Timer::ActOnTrees(client));
        };
        self.world.requested_inodes.remove(&pid);
        match call {
            Call::Query(Query::Open { ino, .. }) => _ = self.opened.insert((pid, ino)),
            Call::Op(Op::Create { keep_open: true, .. }) => _ = self.opening.insert(token),
            _ => {}
        }
        self.submit(pid, token, call);
    }

    pub(super) fn audit_trees(&mut self, reader: Pid) {
        if let Some(mut trees) = self.trees.take() {
            trees.audit(|call| self.call(reader, call));
            self.trees = Some(trees);
        }
    }

    pub(super) fn on_session_loss(&mut self, client: usize) {
        self.workload.iter_mut().for_each(|workload| workload.on_session_loss(client));
        self.trees.iter_mut().for_each(|trees| trees.on_session_loss(client));
    }

    /// Detects evicted and suspended sessions. A paused client may not know of that yet, but other
    /// clients can already observe the loss of its latest writes.
    pub(super) fn detect_evictions(&mut self) {
        for index in 0..self.clients.len() {
            let session = self.clients[index].and_then(|pid| self.world.session_of(pid));
            let Some(session) = session else { continue };
            let is_cut_off = self.world.nodes().any(|(_, node)| {
                node.namespace().has_ended(session) || node.namespace().is_suspended(session)
            });
            if !is_cut_off {
                // A resumed session may be suspended again.
                self.evicted_sessions.remove(&session);
            } else if self.evicted_sessions.insert(session) {
                self.on_session_loss(index);
            }
        }
    }
}
