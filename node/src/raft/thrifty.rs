//! Thrifty replication: during a burst of commits, only the fastest quorum gets each entry at once.
//!
//! Waking a follower and handling its response costs more than a small entry itself, and no commit
//! waits for the voters beyond a quorum. A burst is therefore divided into rounds. The first entry
//! of a round goes to all voters, and those that respond after it is committed become *spare*. They
//! get the rest of the round's entries in one message.
//!
//! To Raft, this is only a slower network. The cost is that spare voters lag by up to
//! [`DELAY_MAX`], and that a commit waits that long if a member of the quorum stalls. Such a wait
//! ends the burst.

use std::collections::BTreeMap;
use std::time::Duration;

use ::raft::eraftpb::{Message, MessageType};
use dfs_proto::time::Time;

/// A burst begins after this many commits with less than `BURST_GAP_MAX` between them.
const BURST_COMMITS_MIN: u32 = 32;
const BURST_GAP_MAX: Duration = Duration::from_millis(2);
const ROUND: Duration = Duration::from_millis(4);
/// Longer than a round, so that the first entry of the next round usually saves the timer's wakeup.
pub(super) const DELAY_MAX: Duration = Duration::from_millis(5);
/// A message is no longer held once its entries reach this size.
const HELD_BYTES_MAX: usize = 128 << 10;

#[derive(Debug, Default)]
pub(super) struct Thrifty {
    burst_commits: u32,
    last_commit_at: Time,
    round_started: Time,
    /// The voters that the last commit did not need.
    spare: Vec<u64>,
    /// The next append for each spare voter.
    held: BTreeMap<u64, Message>,
    /// When to send the held messages.
    due: Time,
}

impl Thrifty {
    /// Called when the leader has committed entries without the `spare` voters.
    pub fn on_commit(&mut self, now: Time, spare: impl Iterator<Item = u64>) {
        let continues = now < self.last_commit_at + BURST_GAP_MAX;
        self.burst_commits = if continues { self.burst_commits.saturating_add(1) } else { 1 };
        self.last_commit_at = now;
        self.spare.clear();
        self.spare.extend(spare);
    }

    /// Takes an outgoing message. Returns the messages to send now, in order.
    pub fn on_send(&mut self, now: Time, mut message: Message) -> [Option<Message>; 2] {
        let is_holding = !self.held.is_empty();
        let mut earlier = self.held.remove(&message.to);
        if message.get_msg_type() != MessageType::MsgAppend || message.entries.is_empty() {
            return [earlier, Some(message)];
        }
        if let Some(mut merged) = earlier.take_if(|earlier| is_continued_by(earlier, &message)) {
            merged.commit = message.commit;
            message.take_entries().into_iter().for_each(|entry| merged.entries.push(entry));
            message = merged;
        }
        if now >= self.round_started + ROUND {
            self.round_started = now;
        }
        let can_wait = self.burst_commits >= BURST_COMMITS_MIN
            && now < self.last_commit_at + BURST_GAP_MAX
            && now > self.round_started
            && self.spare.contains(&message.to)
            && message.entries.iter().map(|entry| entry.data.len()).sum::<usize>() < HELD_BYTES_MAX;
        if can_wait {
            if !is_holding {
                self.due = self.round_started + DELAY_MAX;
            }
            self.held.insert(message.to, message);
            return [earlier, None];
        }
        [earlier, Some(message)]
    }

    pub fn next_deadline(&self) -> Time {
        if self.held.is_empty() { Time::NEVER } else { self.due }
    }

    /// Returns a held message that is due.
    pub fn poll(&mut self, now: Time) -> Option<Message> {
        (now >= self.next_deadline()).then(|| self.held.pop_first())?.map(|(_, message)| message)
    }
}

fn is_continued_by(append: &Message, next: &Message) -> bool {
    append.term == next.term && append.entries.last().is_some_and(|last| last.index == next.index)
}

#[cfg(test)]
mod tests {
    use ::raft::eraftpb::Entry;

    use super::*;

    #[test]
    fn held_entries_are_bounded() {
        let mut thrifty = Thrifty::default();
        let now = Time(1);
        (0..BURST_COMMITS_MIN).for_each(|_| thrifty.on_commit(now, [2].into_iter()));
        let mut entries_sent = |index: u64, length: usize| {
            let entry = Entry { index, data: vec![0; length].into(), ..Entry::default() };
            let mut message = Message { to: 2, index: index - 1, ..Message::default() };
            message.set_msg_type(MessageType::MsgAppend);
            message.set_entries(vec![entry].into());
            thrifty.on_send(now, message).map(|sent| sent.map(|sent| sent.entries.len()))
        };
        assert_eq!(entries_sent(1, HELD_BYTES_MAX - 1), [None, None]);
        assert_eq!(entries_sent(2, 1), [None, Some(2)]);
        assert_eq!(entries_sent(3, 1), [None, None]);
        assert_eq!(entries_sent(3, 1), [Some(1), None], "a resent entry cannot be merged");
    }
}
