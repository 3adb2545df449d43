//! The followers' part in [`super::bundles`]: a voter gathers entries for the members that nobody
//! waits for, and these answer together with the next heartbeat. So bundles cost the leader no
//! message and no wake-up.
//!
//! A bundle is no sign of life of the leader, which may have died since it sent the entries.

use dfs::level::{Needs, Since};
use dfs::limits;
use dfs::types::NodeId;
use dfs::wire::message::{RaftKind, RaftMessage, Relay};

use super::bundles::{BYTES_MAX, INTERVAL};
use super::convert::{bytes_of, last_of};
use super::state::{Gathered, Held};
use super::{Output, RaftGroup, convert};

/// A member confirms without delay once it has got so many bytes: the leader keeps them until then.
const UNCONFIRMED_BYTES_MAX: usize = limits::RAFT_LOG_BYTES_MIN / 4;

impl RaftGroup {
    /// Called with a message of the leader that shall reach these members soon.
    pub(super) fn gather(&mut self, to: Vec<NodeId>, message: RaftMessage) {
        let is_next = |so_far: &Gathered| {
            let before = &so_far.message;
            so_far.to == to && (before.term, last_of(before)) == (message.term, message.index)
        };
        if !self.gathered.as_ref().is_none_or(is_next) {
            self.pass_bundle_on();
        }
        let due = self.now + INTERVAL;
        let empty = RaftMessage { entries: Vec::new(), ..message.clone() };
        let so_far = self.gathered.get_or_insert(Gathered { to, message: empty, bytes: 0, due });
        so_far.bytes += bytes_of(&message);
        so_far.message.entries.extend(message.entries);
        if so_far.bytes >= BYTES_MAX {
            self.pass_bundle_on();
        }
    }

    /// Called when the leader of that term has told what is committed. What another one has
    /// committed may differ from the gathered entries.
    pub(super) fn gather_commit(&mut self, term: u64, commit: u64) {
        if let Some(so_far) = self.gathered.as_mut().filter(|so_far| so_far.message.term == term) {
            so_far.message.commit = so_far.message.commit.max(commit);
        }
    }

    /// Sends what this voter has gathered.
    pub(super) fn pass_bundle_on(&mut self) {
        let Some(Gathered { to, mut message, .. }) = self.gathered.take() else { return };
        message.relay = Since(Relay::Gathered(Needs(())));
        for part in convert::split(message) {
            let others = to.iter().filter(|to| **to != self.me);
            self.outputs.extend(others.map(|&to| Output::Send { to, message: part.clone() }));
        }
    }

    /// Called when the library has processed a bundle of so many bytes. Holds back its answer if
    /// that is a confirmation. To Raft, this is a message that is late.
    pub(super) fn hold_confirmation(&mut self, bytes: usize) {
        let bytes = bytes + self.held.as_ref().map_or(0, |held| held.bytes);
        let messages = &mut self.node.raft.msgs;
        let answer = messages.last().cloned().and_then(convert::message_to_wire);
        if let Some((to, message)) = answer
            && message.kind == RaftKind::AppendResponse
            && !message.reject
            && self.held.as_ref().is_none_or(|held| held.message.index <= message.index)
            && bytes < UNCONFIRMED_BYTES_MAX
        {
            messages.pop();
            self.held = Some(Held { to, message, bytes });
        }
    }
}
