//! Serializes the revalidations of a file with stale pages, so that concurrent readers do not see
//! old data.
//!
//! Before a cached read, Linux sends GETATTR and drops the file's pages if the reply shows a
//! change. However, it ignores the reply if the request was *superseded*, that is, if the kernel
//! has since received other attributes for the file, written to it or invalidated it
//! (`attr_version` in `fuse_change_attributes`). The reader then proceeds with the cached pages and
//! size, which may still be stale.
//!
//! While a file has stale pages, replies to its readers are therefore ordered as follows:
//!
//! - Replies are held until the replies for all readers are ready. Only the newest request's reply
//!   is sent, and its thread becomes the *active* reader. If the kernel accepts the reply, it drops
//!   the pages. If it ignores the reply, it must have accepted an earlier active reader's reply,
//!   which also dropped the pages.
//! - The other replies follow once the pages are gone. The active reader's next request proves
//!   this, because a thread has one request at a time. If no such request arrives in time, the
//!   mount invalidates the pages explicitly.
//! - A request that may have been superseded by anything other than an active reader's reply also
//!   waits for an explicit invalidation.
//! - Replies and recalls that would supersede readers are delayed briefly until those readers
//!   finish.
//!
//! The waits for readers have timeouts. The wait for an invalidation has no timeout, but depends
//! only on the kernel and on replies to page reads and writes.
//!
//! The queue costs readers a few milliseconds while other mounts write the file. Descriptors opened
//! during that time bypass the page cache and are unaffected.
//!
//! # Limitations
//!
//! Dropping pages does not update the file size. `sizes.rs` handles files that grow, but after a
//! truncation by another mount, a superseded reader may use an old size. A reader is superseded if
//! an invalidation (from a recall or `page_drops.rs`) arrives while it waits for its reply. The
//! active reader is also superseded if its thread is descheduled until the wait for it times out,
//! and in that case it may also read old data.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dfs_client::Invalidation;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{Attributes, InodeId};

use crate::fs::requests::{Reply, Token};

/// The reply to a revalidation.
#[derive(Clone, Copy, Debug)]
pub struct ReaderReply {
    pub token: Token,
    /// The reading thread, or 0 if unknown.
    pub thread: u32,
    pub attributes: Attributes,
}

/// A reply or recall that would supersede pending revalidations.
#[derive(Debug)]
pub enum Delayed {
    Reply {
        token: Token,
        reply: Reply,
    },
    /// `kernel_has_inode` is whether the kernel had the inode cached when the recall arrived. If
    /// not, there is nothing to invalidate.
    Recall {
        id: u64,
        what: Invalidation,
        kernel_has_inode: bool,
    },
}

/// An action for the owner of the [`ReaderQueue`].
#[derive(Debug)]
pub enum QueueOutput {
    /// Send the reply with a fake mtime, which makes the kernel drop the pages.
    Reply(ReaderReply),
    /// Invalidate the pages, then call [`ReaderQueue::on_dropped`].
    DropPages(InodeId),
    /// Send the delayed reply, or start the delayed recall.
    Release(Delayed),
}

#[derive(Debug)]
struct WaitingReply {
    reply: ReaderReply,
    superseded: bool,
    since: Time,
}

/// The reader whose reply makes the kernel drop the pages.
#[derive(Debug)]
struct ActiveReader {
    thread: u32,
    /// The newest request at the time this reader became active.
    newest_token: Token,
    /// The file size in the reply.
    size: u64,
    until: Time,
    superseded: bool,
}

/// A reply or recall that waits until readers are done.
#[derive(Debug)]
struct Delay {
    /// The item waits only for requests up to this one.
    newest_token: Token,
    until: Time,
    item: Delayed,
}

/// The readers of one file.
#[derive(Debug, Default)]
struct FileReaders {
    /// For each request whose reply is not ready, whether it is superseded.
    requests: BTreeMap<Token, bool>,
    /// Held replies, by token.
    replies: BTreeMap<Token, WaitingReply>,
    active: Option<ActiveReader>,
    /// Set while a page invalidation is in flight. Replies up to this token wait for it.
    dropping: Option<Token>,
    /// Readers whose reply was sent but may not be processed yet: the token and deadline, by
    /// thread.
    unconfirmed: BTreeMap<u32, (Token, Time)>,
    /// Threads that were sent a superseding reply, each with the time by which the kernel should
    /// have processed that reply. Thread 0 stands for all unknown threads.
    superseding: BTreeMap<u32, Time>,
    delays: Vec<Delay>,
    /// This file's entry in [`ReaderQueue::deadlines`].
    due: Option<Time>,
}

/// The readers of all files.
#[derive(Debug, Default)]
pub struct ReaderQueue {
    files: BTreeMap<InodeId, FileReaders>,
    /// For each thread, the file of its last reply.
    threads: BTreeMap<u32, InodeId>,
    deadlines: BTreeSet<(Time, InodeId)>,
    outputs: VecDeque<QueueOutput>,
    newest_token: Token,
}

impl ReaderQueue {
    /// Registers a revalidation request.
    pub fn on_request(&mut self, ino: InodeId, token: Token) {
        self.newest_token = self.newest_token.max(token);
        let file = self.files.entry(ino).or_default();
        let superseded = !file.superseding.is_empty();
        file.requests.insert(token, superseded);
    }

    /// Removes a request whose reply bypassed the queue.
    pub fn remove_request(&mut self, now: Time, ino: InodeId, token: Token) {
        if let Some(file) = self.files.get_mut(&ino) {
            file.requests.remove(&token);
            self.advance(now, ino);
        }
    }

    /// Queues the reply to a reader of a file with stale pages. It is emitted as
    /// [`QueueOutput::Reply`] when it is safe to send.
    pub fn add_reply(&mut self, now: Time, reply: ReaderReply) {
        let ino = reply.attributes.ino;
        let file = self.files.entry(ino).or_default();
        let superseded = file.requests.remove(&reply.token).unwrap_or(false);
        file.replies.insert(reply.token, WaitingReply { reply, superseded, since: now });
        self.advance(now, ino);
    }

    /// Whether the file has a reader, active or waiting, that may not have processed its reply yet.
    pub fn has_reader(&self, ino: InodeId) -> bool {
        self.files.get(&ino).is_some_and(|file| file.is_busy(Token::MAX))
    }

    /// Delays a reply or recall until the current readers finish or `until` passes. A recall waits
    /// only for the active reader, because the other readers may depend on the request that caused
    /// the recall.
    pub fn delay(&mut self, now: Time, ino: InodeId, until: Time, item: Delayed) {
        let newest_token =
            if let Delayed::Recall { .. } = item { Token::MIN } else { self.newest_token };
        self.files.entry(ino).or_default().delays.push(Delay { newest_token, until, item });
        self.advance(now, ino);
    }

    /// Discards delayed recalls after the session was lost.
    pub fn discard_recalls(&mut self) {
        // Their deadlines stay scheduled, which is harmless.
        self.files.values_mut().for_each(|file| {
            file.delays.retain(|delay| matches!(delay.item, Delayed::Reply { .. }))
        });
    }

    /// Marks all pending revalidations of the file as superseded.
    ///
    /// `thread` is set if the cause is a reply to that thread and the file may have stale pages.
    /// New revalidations then count as superseded too, until the kernel has processed that reply.
    pub fn supersede(&mut self, now: Time, ino: InodeId, thread: Option<u32>) {
        let file = match thread {
            Some(thread) => {
                let file = self.files.entry(ino).or_default();
                file.superseding.insert(thread, now + limits::REPLY_PROCESSING_MAX);
                if thread != 0 {
                    self.threads.insert(thread, ino);
                }
                file
            }
            None => match self.files.get_mut(&ino) {
                Some(file) => file,
                None => return,
            },
        };
        file.requests.values_mut().for_each(|superseded| *superseded = true);
        file.replies.values_mut().for_each(|waiting| waiting.superseded = true);
        file.active.iter_mut().for_each(|active| active.superseded = true);
        self.advance(now, ino);
    }

    /// Whether there is an active reader, whose reply may not have dropped the pages yet.
    pub fn has_active_reader(&self, ino: InodeId) -> bool {
        self.files.get(&ino).is_some_and(|file| file.active.is_some())
    }

    /// Records a new request from `thread`, which proves that it has processed its previous reply.
    /// If it was the active reader and was not superseded, returns the file and size in that reply.
    pub fn on_thread_request(&mut self, now: Time, thread: u32) -> Option<(InodeId, u64)> {
        let ino = self.threads.remove(&thread)?;
        let file = self.files.get_mut(&ino)?;
        let mut accepted = None;
        file.unconfirmed.remove(&thread);
        file.superseding.remove(&thread);
        if let Some(active) = file.active.take_if(|active| active.thread == thread) {
            if active.superseded {
                self.drop_pages(ino, active.newest_token);
            } else {
                accepted = Some((ino, active.size));
                self.release_replies(now, ino, active.newest_token);
            }
        }
        self.advance(now, ino);
        accepted
    }

    /// Called when the page invalidation completes.
    pub fn on_dropped(&mut self, now: Time, ino: InodeId) {
        let Some(file) = self.files.get_mut(&ino) else { return };
        if let Some(newest_token) = file.dropping.take() {
            file.replies
                .range_mut(..=newest_token)
                .for_each(|(_, waiting)| waiting.superseded = false);
            self.release_replies(now, ino, newest_token);
        }
        self.advance(now, ino);
    }

    /// Handles expired waits.
    pub fn on_deadline(&mut self, now: Time) {
        while let Some(&(at, ino)) = self.deadlines.first()
            && at <= now
        {
            self.deadlines.pop_first();
            let file = self.files.get_mut(&ino).expect("each deadline belongs to a file");
            file.due = None;
            let threads: Vec<u32> =
                file.unconfirmed.keys().chain(file.superseding.keys()).copied().collect();
            file.unconfirmed.retain(|_, (_, until)| now < *until);
            file.superseding.retain(|_, until| now < *until);
            threads.into_iter().for_each(|thread| self.forget(ino, thread));
            self.advance(now, ino);
        }
    }

    /// When to call [`ReaderQueue::on_deadline`].
    pub fn next_deadline(&self) -> Time {
        self.deadlines.first().map_or(Time::NEVER, |&(at, _)| at)
    }

    pub fn poll(&mut self) -> Option<QueueOutput> {
        self.outputs.pop_front()
    }

    /// Panics if an invariant is violated.
    pub fn check_invariants(&self) {
        for (ino, file) in &self.files {
            let bounded =
                file.due.is_some() || file.dropping.is_some() || !file.requests.is_empty();
            assert!(bounded, "every wait for {ino} is bounded");
            assert!(
                file.due.is_none_or(|due| self.deadlines.contains(&(due, *ino))),
                "the deadline of {ino} is scheduled"
            );
        }
        for (thread, ino) in &self.threads {
            assert!(
                self.files.get(ino).is_some_and(|file| file.waits_for(*thread)),
                "{thread} is in the index only while {ino} waits for it"
            );
        }
        assert_eq!(
            self.deadlines.len(),
            self.files.values().filter(|file| file.due.is_some()).count(),
            "each file has at most one deadline"
        );
    }

    /// Removes the thread from the index, unless the file still waits for it.
    fn forget(&mut self, ino: InodeId, thread: u32) {
        let file = self.files.get(&ino).expect("the caller has found the file");
        if !file.waits_for(thread) && self.threads.get(&thread) == Some(&ino) {
            self.threads.remove(&thread);
        }
    }

    fn drop_pages(&mut self, ino: InodeId, newest_token: Token) {
        let file = self.files.get_mut(&ino).expect("the queue of this file is not empty");
        file.dropping = file.dropping.max(Some(newest_token));
        self.outputs.push_back(QueueOutput::DropPages(ino));
    }

    /// Sends the replies to all requests up to `newest_token`, except superseded ones.
    fn release_replies(&mut self, now: Time, ino: InodeId, newest_token: Token) {
        let file = self.files.get_mut(&ino).expect("the queue of this file is not empty");
        let newest_attributes = newest_attributes(&file.replies);
        let until = now + limits::READER_WAIT_MAX;
        let later = file.replies.split_off(&Token(newest_token.0 + 1));
        for (token, waiting) in std::mem::replace(&mut file.replies, later) {
            if waiting.superseded {
                file.replies.insert(token, waiting);
                continue;
            }
            if waiting.reply.thread != 0 {
                file.unconfirmed.insert(waiting.reply.thread, (token, until));
                self.threads.insert(waiting.reply.thread, ino);
            }
            let attributes = newest_attributes.unwrap_or(waiting.reply.attributes);
            self.outputs.push_back(QueueOutput::Reply(ReaderReply { attributes, ..waiting.reply }));
        }
    }

    /// Releases the file's replies and recalls that no longer have to wait.
    fn advance(&mut self, now: Time, ino: InodeId) {
        let Some(file) = self.files.get_mut(&ino) else { return };
        if let Some(active) = file.active.take_if(|active| active.until <= now) {
            self.drop_pages(ino, active.newest_token);
            self.forget(ino, active.thread);
        }
        let file = self.files.get_mut(&ino).expect("looked up just now");
        let waited =
            file.replies.values().any(|waiting| waiting.since + limits::READER_WAIT_MAX <= now);
        if file.active.is_none()
            && file.dropping.is_none()
            && !file.replies.is_empty()
            && (file.requests.is_empty() || waited)
        {
            self.activate_next(now, ino);
        }
        let file = self.files.get_mut(&ino).expect("looked up just now");
        let (released, delays): (Vec<Delay>, _) = std::mem::take(&mut file.delays)
            .into_iter()
            .partition(|delay| delay.until <= now || !file.is_busy(delay.newest_token));
        file.delays = delays;
        self.outputs.extend(released.into_iter().map(|delay| QueueOutput::Release(delay.item)));
        self.schedule_deadline(ino);
    }

    fn activate_next(&mut self, now: Time, ino: InodeId) {
        let file = self.files.get_mut(&ino).expect("the queue of this file is not empty");
        let newest_attributes =
            newest_attributes(&file.replies).expect("the queue of this file is not empty");
        let (&newest_token, _) =
            file.replies.last_key_value().expect("the queue of this file is not empty");
        if file.replies.values().any(|waiting| waiting.superseded) {
            return self.drop_pages(ino, newest_token);
        }
        let reply = ReaderReply {
            attributes: newest_attributes,
            ..file.replies.remove(&newest_token).expect("looked up just now").reply
        };
        let thread = reply.thread;
        file.active = Some(ActiveReader {
            thread,
            newest_token,
            size: newest_attributes.size,
            until: now + limits::READER_WAIT_MAX,
            superseded: false,
        });
        if thread != 0 {
            self.threads.insert(thread, ino);
        }
        self.outputs.push_back(QueueOutput::Reply(reply));
    }

    /// Schedules the file's next deadline, or removes the file if it is idle.
    fn schedule_deadline(&mut self, ino: InodeId) {
        let file = self.files.get_mut(&ino).expect("looked up just now");
        let may_activate = file.active.is_none() && file.dropping.is_none();
        let replies = file
            .replies
            .values()
            .filter(|_| may_activate)
            .map(|waiting| waiting.since + limits::READER_WAIT_MAX);
        let unconfirmed = file
            .unconfirmed
            .values()
            .map(|&(_, until)| until)
            .chain(file.superseding.values().copied());
        let delays = file.delays.iter().map(|delay| delay.until);
        let active = file.active.as_ref().map(|active| active.until);
        let due = replies.chain(unconfirmed).chain(delays).chain(active).min();
        if due != file.due {
            file.due.into_iter().for_each(|due| _ = self.deadlines.remove(&(due, ino)));
            self.deadlines.extend(due.map(|due| (due, ino)));
            file.due = due;
        }
        if file.is_idle() {
            self.files.remove(&ino);
        }
    }
}

impl FileReaders {
    /// Whether any reader up to `newest_token` may not have processed its reply yet.
    fn is_busy(&self, newest_token: Token) -> bool {
        self.requests.range(..=newest_token).next().is_some()
            || self.replies.range(..=newest_token).next().is_some()
            || self.active.is_some()
            || self.dropping.is_some()
            || self.unconfirmed.values().any(|&(token, _)| token <= newest_token)
    }

    /// Whether the queue is waiting for this thread's next request.
    fn waits_for(&self, thread: u32) -> bool {
        let is_active = self.active.as_ref().is_some_and(|active| active.thread == thread);
        is_active
            || self.unconfirmed.contains_key(&thread)
            || self.superseding.contains_key(&thread)
    }

    fn is_idle(&self) -> bool {
        !self.is_busy(Token::MAX) && self.superseding.is_empty() && self.delays.is_empty()
    }
}

/// The attributes with the highest version among the held replies. Requests complete in any order,
/// so these attributes may belong to an older request.
fn newest_attributes(replies: &BTreeMap<Token, WaitingReply>) -> Option<Attributes> {
    replies
        .values()
        .map(|waiting| waiting.reply.attributes)
        .max_by_key(|attributes| attributes.version)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fs::translate::test_attributes;

    /// The inode of `test_attributes`.
    const INO: InodeId = InodeId(9);

    /// A queue with a fake clock. Each reader uses one number as both thread ID and token.
    struct Harness {
        queue: ReaderQueue,
        now: Time,
    }

    impl Harness {
        /// Creates a queue with a pending request from each reader.
        fn requests(readers: &[u64]) -> Self {
            let mut harness = Harness { queue: ReaderQueue::default(), now: Time(1) };
            readers.iter().for_each(|&reader| harness.queue.on_request(INO, Token(reader)));
            harness
        }

        fn reply(&mut self, reader: u64, version: u64) -> &mut Self {
            let attributes = Attributes { version, ..test_attributes() };
            let reply = ReaderReply { token: Token(reader), thread: reader as u32, attributes };
            self.queue.add_reply(self.now, reply);
            self.queue.check_invariants();
            self
        }

        fn next_request(&mut self, reader: u32) -> &mut Self {
            self.queue.on_thread_request(self.now, reader);
            self.queue.check_invariants();
            self
        }

        fn reach_deadline(&mut self) -> &mut Self {
            self.now = self.queue.next_deadline();
            self.queue.on_deadline(self.now);
            self.queue.check_invariants();
            self
        }

        /// Drains the outputs as text: "9v3" replies to reader 9 with version 3, "drop" invalidates
        /// the pages, and "release" releases a delayed item.
        fn outputs(&mut self) -> Vec<String> {
            let mut outputs = Vec::new();
            while let Some(output) = self.queue.poll() {
                outputs.push(match output {
                    QueueOutput::Reply(reply) => {
                        format!("{}v{}", reply.token.0, reply.attributes.version)
                    }
                    QueueOutput::DropPages(ino) if ino == INO => "drop".into(),
                    QueueOutput::DropPages(ino) => panic!("{ino}"),
                    QueueOutput::Release(_) => "release".into(),
                });
            }
            outputs
        }
    }

    fn write() -> Delayed {
        Delayed::Reply { token: Token(99), reply: Reply::Written(1) }
    }

    #[test]
    fn newest_reader_goes_first() {
        let mut harness = Harness::requests(&[1, 2, 3]);
        assert!(
            harness.reply(1, 7).outputs().is_empty(),
            "there are newer requests without a reply"
        );
        assert!(harness.reply(3, 5).outputs().is_empty());
        assert_eq!(harness.reply(2, 6).outputs(), ["3v7"]);
        assert!(harness.next_request(2).outputs().is_empty(), "another thread made a request");
        assert_eq!(harness.next_request(3).outputs(), ["1v7", "2v7"]);
        harness.next_request(1).reach_deadline();
        assert!(
            harness.queue.files.is_empty()
                && harness.queue.threads.is_empty()
                && harness.queue.next_deadline() == Time::NEVER
        );
    }

    #[test]
    fn later_reader_becomes_active_after_the_first() {
        let mut harness = Harness::requests(&[1, 2]);
        assert_eq!(harness.reply(1, 1).reply(2, 1).outputs(), ["2v1"]);
        harness.queue.on_request(INO, Token(3));
        assert!(harness.reply(3, 2).outputs().is_empty());
        assert_eq!(
            harness.next_request(2).outputs(),
            ["1v2", "3v2"],
            "the first reader gets its reply, and the newer one becomes active"
        );
        harness.queue.on_request(INO, Token(4));
        assert!(harness.reply(4, 2).outputs().is_empty());
        assert_eq!(harness.next_request(3).outputs(), ["4v2"]);
    }

    #[test]
    fn idle_reader_times_out() {
        let mut harness = Harness::requests(&[1, 2]);
        assert_eq!(harness.reply(1, 1).reply(2, 1).outputs(), ["2v1"]);
        assert_eq!(harness.reach_deadline().outputs(), ["drop"]);
        harness.queue.on_dropped(harness.now, INO);
        assert_eq!(harness.outputs(), ["1v1"]);
        // A request without a reply delays the others only for a while.
        let mut harness = Harness::requests(&[1, 2]);
        harness.reply(1, 1);
        assert_eq!(harness.reach_deadline().outputs(), ["1v1"]);
        // A request that failed does not delay the other readers.
        let mut harness = Harness::requests(&[1, 2]);
        harness.reply(1, 1);
        harness.queue.remove_request(harness.now, INO, Token(2));
        assert_eq!(harness.outputs(), ["1v1"]);
    }

    #[test]
    fn superseded_reader_waits_for_an_invalidation() {
        let mut harness = Harness::requests(&[1]);
        harness.queue.supersede(harness.now, INO, None);
        assert_eq!(harness.reply(1, 1).outputs(), ["drop"]);
        harness.queue.on_dropped(harness.now, INO);
        assert_eq!(harness.outputs(), ["1v1"]);
        // The request arrives before the kernel has processed the reply to thread 8.
        let mut harness = Harness::requests(&[]);
        harness.queue.supersede(harness.now, INO, Some(8));
        harness.queue.on_request(INO, Token(2));
        assert_eq!(harness.reply(2, 1).outputs(), ["drop"]);
        // The request arrives after the kernel has processed that reply.
        let mut harness = Harness::requests(&[]);
        harness.queue.supersede(harness.now, INO, Some(8));
        harness.next_request(8).queue.on_request(INO, Token(2));
        assert_eq!(harness.reply(2, 1).outputs(), ["2v1"]);
    }

    #[test]
    fn superseded_active_reader_triggers_invalidation() {
        let mut harness = Harness::requests(&[1, 2]);
        assert_eq!(harness.reply(1, 1).reply(2, 1).outputs(), ["2v1"]);
        harness.queue.supersede(harness.now, INO, None);
        assert_eq!(harness.next_request(2).outputs(), ["drop"]);
        harness.queue.on_dropped(harness.now, INO);
        assert_eq!(harness.outputs(), ["1v1"]);
    }

    #[test]
    fn writes_and_recalls_wait_for_readers_with_timeout() {
        let mut harness = Harness::requests(&[1, 2]);
        let until = harness.now + limits::REPLY_PROCESSING_MAX;
        harness.queue.delay(harness.now, INO, until, write());
        harness.queue.on_request(INO, Token(3));
        assert_eq!(harness.reply(3, 1).reply(1, 1).reply(2, 1).outputs(), ["3v1"]);
        assert_eq!(harness.next_request(3).outputs(), ["1v1", "2v1"]);
        assert!(harness.next_request(1).outputs().is_empty());
        assert_eq!(harness.next_request(2).outputs(), ["release"]);
        let mut harness = Harness::requests(&[1]);
        harness.queue.delay(harness.now, INO, until, write());
        assert_eq!(harness.reach_deadline().outputs(), ["release"]);
        assert_eq!(harness.now, until);
        // A recall waits only for the active reader.
        let mut harness = Harness::requests(&[1, 2]);
        harness.reply(2, 1).reach_deadline();
        assert_eq!(harness.outputs(), ["2v1"]);
        let recall = || Delayed::Recall {
            id: 1,
            what: Invalidation::Inode { ino: INO },
            kernel_has_inode: true,
        };
        harness.queue.delay(harness.now, INO, harness.now + limits::READER_WAIT_MAX, recall());
        assert_eq!(harness.next_request(2).outputs(), ["release"]);
        // A delayed recall is discarded when the session is lost.
        let mut harness = Harness::requests(&[2]);
        harness.reply(2, 1).outputs();
        harness.queue.delay(harness.now, INO, harness.now + limits::READER_WAIT_MAX, recall());
        harness.queue.discard_recalls();
        assert!(harness.next_request(2).outputs().is_empty() && harness.queue.files.is_empty());
    }
}
