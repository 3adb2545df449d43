//! Stores the replies that wait for refreshes, and bounds the wait.

use std::collections::{BTreeMap, VecDeque};

use dfs_proto::countdown::Countdown;
use dfs_proto::time::Time;

use crate::fs::requests::{ContentCache, Reply, Token};

#[derive(Debug)]
pub(super) struct HeldReply {
    pub reply: Reply,
    /// The cache mode of the handle that the reply opens.
    pub content: ContentCache,
    /// Number of things that the reply waits for, such as the files of a listing.
    pub waits: usize,
    pub countdown: Countdown,
}

#[derive(Debug, Default)]
pub(super) struct HeldReplies {
    replies: BTreeMap<Token, HeldReply>,
    /// The replies that [`HeldReplies::poll_new`] has not returned yet.
    new: VecDeque<Token>,
}

impl HeldReplies {
    pub(crate) fn add(&mut self, token: Token, reply: HeldReply) {
        self.replies.insert(token, reply);
        self.new.push_back(token);
    }

    pub(crate) fn contains(&self, token: Token) -> bool {
        self.replies.contains_key(&token)
    }

    pub(crate) fn poll_new(&mut self) -> Option<Token> {
        self.new.pop_front()
    }

    /// Ends one wait. Returns the reply if that was the last.
    pub(crate) fn release(&mut self, token: Token) -> Option<HeldReply> {
        let held = self.replies.get_mut(&token)?;
        held.waits -= 1;
        if held.waits == 0 { self.remove(token) } else { None }
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&Token, &mut HeldReply)> {
        self.replies.iter_mut()
    }

    pub(crate) fn pop_expired(&mut self, now: Time) -> Option<(Token, HeldReply)> {
        let token = self
            .iter_mut()
            .find_map(|(token, held)| held.countdown.is_over(now).then_some(*token))?;
        Some((token, self.remove(token)?))
    }

    pub(crate) fn expire(&mut self, now: Time, token: Token) {
        if let Some(held) = self.replies.get_mut(&token) {
            held.countdown = Countdown::new(now, std::time::Duration::ZERO);
        }
    }

    pub(crate) fn next_deadline(&self) -> Time {
        self.replies.values().map(|held| held.countdown.next_check()).min().unwrap_or(Time::NEVER)
    }

    fn remove(&mut self, token: Token) -> Option<HeldReply> {
        self.new.retain(|other| *other != token);
        self.replies.remove(&token)
    }
}
