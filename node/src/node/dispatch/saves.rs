//! Connects a node's [`Saver`] to the driver and to the leader.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{Address, NodeId, SessionId};
use dfs_proto::wire::message::{Request, Response};
use dfs_proto::wire::namespace::QueryReply;
use dfs_proto::wire::saves::{SaverReport, SavesReport};

use crate::node::config::Start;
use crate::node::core::Node;
use crate::node::io::{Purpose, ReplyTo};
use crate::node::leader::{Saves, is_founding};
use crate::node::saver::Saver;

impl Node {
    /// Makes this node a saver. Call this before the first input.
    pub fn enable_saves(&mut self, directory: String, every: Duration) {
        let is_listed = !matches!(self.io.config.start, Start::Join(_));
        if !is_listed {
            tracing::warn!(
                "a new cluster does not wait for a node with --join; unless one of its --peers has \
                 --saves too, clients see an empty tree until this node has restored the files"
            );
        }
        self.saver = Some(Saver::new(directory, every, is_listed));
        self.founding_savers =
            BTreeSet::from_iter(is_listed.then(|| self.io.config.address.clone()));
    }

    /// Records whether a listed node is a saver, from its reply to a formation survey.
    pub(crate) fn on_peer_surveyed(&mut self, address: &Address, is_saver: bool) {
        self.founding_savers.remove(address);
        self.founding_savers.extend(is_saver.then(|| address.clone()));
    }

    /// Whether this node has formed a cluster that does not know its savers yet.
    pub(crate) fn is_recording_savers(&self) -> bool {
        is_founding(&self.metadata.namespace, &self.founding_savers)
    }

    /// Whether a client must wait for a restore before it may open this session.
    pub(crate) fn refuses_session(&self, session: SessionId) -> bool {
        let namespace = &self.metadata.namespace;
        self.leading.as_ref().is_some_and(|leader| {
            namespace.session(session).is_none()
                && (self.is_recording_savers() || leader.saves.refuses_clients(namespace))
        })
    }

    /// Whether the cluster serves no clients until it has been restored.
    pub(crate) fn is_restoring(&self) -> bool {
        self.metadata.namespace.saves().is_closed
            || self.leading.is_some() && self.is_recording_savers()
    }

    /// Reports to the leader, if this node is a saver.
    pub(crate) fn advance_saver(&mut self) {
        let Node { io, metadata, leading, saver, .. } = self;
        let Some(saver) = saver else {
            return leading.iter_mut().for_each(|leader| leader.saves.on_no_saver(io.id));
        };
        let Some(report) = saver.poll_report(io.now) else { return };
        if let Some(leader) = leading {
            saver.on_order(leader.saves.on_report(&metadata.namespace, io.now, io.id, report));
            metadata.tasks.run_round_at(io.now);
        } else if let Some(leader) = metadata.leader() {
            let request = Request::Saver(Box::new(report));
            io.request(leader, request, Purpose::SaverReport, limits::ATTEMPT_TIMEOUT);
        }
    }

    pub(crate) fn on_saver_report(&mut self, reply_to: ReplyTo, node: NodeId, report: SaverReport) {
        let Some(leader) = &mut self.leading else {
            return self.metadata.fail(&mut self.io, reply_to, Status::NotLeader);
        };
        let order = leader.saves.on_report(&self.metadata.namespace, self.io.now, node, report);
        self.metadata.tasks.run_round_at(self.io.now);
        self.io.reply(reply_to, Ok(Response::SaverOrder(order)), Bytes::new());
    }

    /// Handles `dfs save --now`.
    pub(crate) fn on_save_request(&mut self, reply_to: ReplyTo, index: u64) {
        let Some(leader) = &mut self.leading else {
            return self.metadata.fail(&mut self.io, reply_to, Status::NotLeader);
        };
        leader.saves.request_save(index.min(self.metadata.namespace.applied()));
        let (term, epoch) = (leader.term(), self.io.map.epoch);
        let reply =
            Response::QueryReply { answer: QueryReply::Done, grants: Vec::new(), term, epoch };
        self.io.reply(reply_to, Ok(reply), Bytes::new());
    }

    pub(crate) fn saves_status(&self) -> Option<SavesReport> {
        let namespace = &self.metadata.namespace;
        match &self.leading {
            Some(leader) => leader.saves.status(namespace),
            None => Saves::default().status(namespace),
        }
    }
}
