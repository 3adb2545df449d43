//! Holds a request until the reply to an earlier one is sent.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::posix::pages::touched;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::Fs;
use super::mmap::barriers::{Pending, is_close};
use super::requests::{Request, Token};

/// Asynchronous I/O can submit any number of reads. This many of at least this size run at a time.
/// Each file has a share of at least one, so that those which wait do not hold up the others.
const LARGE_READS_MAX: usize = 64;
const LARGE_READ_BYTES: u64 = 64 << 10;

#[derive(Debug, Default)]
pub(super) struct RequestOrder {
    /// The held requests, by the token of the one that they follow.
    followers: BTreeMap<u64, Vec<Pending>>,
    /// The large direct reads in flight, by file.
    direct_reads: BTreeMap<InodeId, BTreeSet<u64>>,
    /// The closes that continue after their killed program has got its reply.
    pub abandoned_closes: BTreeSet<u64>,
}

impl RequestOrder {
    /// Returns the read that a large direct read must wait for.
    fn add_direct_read(&mut self, Pending { token, request, .. }: &Pending) -> Option<u64> {
        let Request::Read { ino, range, paged: false, .. } = *request else { return None };
        if range.length < LARGE_READ_BYTES
            || !self.direct_reads.entry(ino).or_default().insert(*token)
        {
            return None;
        }

        let share = LARGE_READS_MAX.div_ceil(self.direct_reads.len());
        self.direct_reads[&ino].iter().nth_back(share).copied()
    }

    pub fn on_reply(&mut self, token: u64) {
        self.direct_reads.retain(|_, reads| {
            reads.remove(&token);
            !reads.is_empty()
        });
    }

    /// Records a signal for a held request. Returns `false` if the request is not held.
    pub fn interrupt(&mut self, token: u64) -> bool {
        let held = self.followers.values_mut().flatten().find(|it| it.token == token);
        held.map(|it| it.interrupted = true).is_some()
    }

    /// Gives up a held request, and returns whether it has. A close must release its locks.
    pub fn abandon(&mut self, token: u64) -> bool {
        let is_it = |it: &mut Pending| it.token == token && !is_close(&it.request);
        self.followers.values_mut().any(|held| held.extract_if(.., is_it).next().is_some())
    }
}

impl Fs {
    pub(super) fn start_in_order(&mut self, now: Time, pending: Pending) {
        let earlier =
            self.order.add_direct_read(&pending).or_else(|| self.preceding_request(&pending));
        if let Some(earlier) = earlier {
            return self.start_after(earlier, pending);
        }

        let admitted = match self.mappings.involves(&pending.request) {
            true => self.with_mappings(now, |mappings, facts| mappings.admit(facts, pending)),
            false => Some(pending),
        };
        if let Some(pending) = admitted {
            self.translate(pending);
        }
    }

    /// Starts a request that has nothing left to wait for.
    pub(super) fn translate(&mut self, pending: Pending) {
        let Pending { token, context, request, interrupted, .. } = pending;
        match request {
            Request::Flush { ino, handle, key }
                if self.environment.is_durable
                    && self.mappings.twins().is_open_for_writing(handle) =>
            {
                self.translator.sync_and_close(Token(token), ino, handle, key)
            }
            _ => self.translator.on_request(token, context, request),
        }

        if interrupted {
            self.translator.on_interrupt(token);
        }
    }

    pub(super) fn start_after(&mut self, earlier: u64, pending: Pending) {
        self.newly_blocked.push(pending.token);
        self.order.followers.entry(earlier).or_default().push(pending);
    }

    /// Called when the reply to `token` is sent. Returns whether any request was waiting for it.
    pub(super) fn start_followers(&mut self, now: Time, token: u64) -> bool {
        let Some(followers) = self.order.followers.remove(&token) else { return false };
        followers.into_iter().for_each(|pending| self.start_in_order(now, pending));
        true
    }

    /// The requests that have yet to reach the translator.
    pub(super) fn held_requests(&self) -> impl Iterator<Item = &Pending> {
        self.order.followers.values().flatten().chain(self.mappings.barriers().requests())
    }

    /// The ranges of a file's pages that held reads keep locked.
    pub(super) fn held_pages(&self, file: InodeId) -> BTreeSet<(u64, u64)> {
        let pages = |pending: &Pending| match pending.request {
            Request::Read { ino, range, paged: true, .. } if ino == file => {
                Some(touched(range.offset, range.end()))
            }
            _ => None,
        };
        self.held_requests().filter_map(pages).collect()
    }

    /// The request whose reply this one must wait for.
    fn preceding_request(&self, pending: &Pending) -> Option<u64> {
        let closed_file = |close: &Pending| match close.request {
            Request::Release { .. } => self.mappings.unlocked_file(&close.request),
            // A new process may get the killed one's owner ID, and must not lose its locks.
            Request::Flush { ino, .. } if self.order.abandoned_closes.contains(&close.token) => {
                Some(ino)
            }
            _ => None,
        };
        let ino = match pending.request {
            Request::SetLock { ino, .. } | Request::TestLock { ino, .. } => ino,
            Request::Release { .. } => closed_file(pending)?,
            _ => return self.kernel_cache.preceding_write(&pending.request),
        };

        // close(2) does not wait for RELEASE, so the application takes the lock for released.
        let closes = self.held_requests().filter(|it| closed_file(it) == Some(ino));
        closes.map(|close| close.token).filter(|close| *close < pending.token).max()
    }
}
