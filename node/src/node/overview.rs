//! Collects cluster-wide state for `dfs top` and the status page, by polling the other nodes for
//! their activity and the leader for its status report. Polling runs only while someone is
//! watching.

use std::collections::BTreeMap;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::NodeId;
use dfs_proto::wire::activity::NodeActivity;
use dfs_proto::wire::message::{Request, Response, StatusReport};

use super::io::{Io, Purpose};

/// The newest reports of the other nodes, and when each arrived.
#[derive(Debug, Default)]
pub(crate) struct Overview {
    /// Polling continues until this time.
    poll_until: Time,
    /// When to poll next.
    poll_at: Time,
    nodes: BTreeMap<NodeId, (Time, Box<NodeActivity>)>,
    leader: Option<(Time, Box<StatusReport>)>,
}

impl Overview {
    /// Called when a client requests the cluster's state. Starts or extends polling.
    pub(crate) fn on_request(&mut self, now: Time) {
        self.poll_until = now + limits::OVERVIEW_TIME;
    }

    /// The recent reports of the other nodes.
    pub(crate) fn nodes(&self, now: Time) -> impl Iterator<Item = &NodeActivity> {
        let recent =
            self.nodes.values().filter(move |(received_at, _)| is_recent(now, *received_at));
        recent.map(|(_, activity)| &**activity)
    }

    /// The report of the leader, if it is recent.
    pub(crate) fn leaders_report(&self, now: Time) -> Option<&StatusReport> {
        let recent = self.leader.as_ref().filter(|(received_at, _)| is_recent(now, *received_at));
        recent.map(|(_, report)| &**report)
    }

    pub(crate) fn next_deadline(&self) -> Time {
        if self.poll_at < self.poll_until { self.poll_at } else { Time::NEVER }
    }

    /// Polls the other nodes, if due.
    pub(crate) fn advance(&mut self, io: &mut Io, leader: Option<NodeId>) {
        if io.now < self.next_deadline() {
            return;
        }
        self.poll_at = io.now + limits::OVERVIEW_INTERVAL;
        self.nodes.retain(|_, (received_at, _)| is_recent(io.now, *received_at));
        self.leader.take_if(|(received_at, _)| !is_recent(io.now, *received_at));
        for node in io.live_peers().into_iter().take(limits::OVERVIEW_NODES_MAX) {
            io.request(node, Request::Activity, Purpose::Overview, limits::ATTEMPT_TIMEOUT);
        }
        if let Some(leader) = leader.filter(|&leader| leader != io.id) {
            io.request(leader, Request::Status, Purpose::Overview, limits::ATTEMPT_TIMEOUT);
        }
    }

    pub(crate) fn on_reply(&mut self, now: Time, response: Response) {
        match response {
            Response::Activity(activity)
                if self.nodes.len() < limits::OVERVIEW_NODES_MAX
                    || self.nodes.contains_key(&activity.node) =>
            {
                self.nodes.insert(activity.node, (now, activity));
            }
            Response::Status(report) if report.from_leader => self.leader = Some((now, report)),
            _ => {}
        }
    }
}

fn is_recent(now: Time, received_at: Time) -> bool {
    now.since(received_at) < limits::OVERVIEW_TIME
}
