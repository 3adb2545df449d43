//! Completes the notifications that are blocked by a read which waits for the cluster.
//!
//! Such a read can keep its pages locked for minutes. Every lock and unlock on the mount may need a
//! refresh or drain of its file, and would wait as long.
//!
//! - The pages of a read have neither data nor stores. An invalidation *skips* them: it is sent
//!   again in parts, and completes with those. The read is then repeated before its reply, so it
//!   counts as if it had arrived after the invalidation.
//! - A size extension cannot avoid the file's last page, but blocks on it only after it has set the
//!   size. It therefore counts as complete once that page is skipped and its thread stays asleep.
//!
//! The page of a write and the inode lock are awaited, because the kernel does not tell what a
//! thread is blocked on. A wrong guess there would grant a lock over stale pages.

use std::collections::BTreeMap;
use std::time::Duration;

use dfs_proto::countdown::Countdown;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use super::files::Files;
use super::held::HeldReplies;
use super::in_flight::{InFlight, InFlightRequests};
use super::notifications::{Notification, Notifications};
use super::span::Span;
use crate::fs::requests::Token;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// An invalidation is divided at this check. Doing so needlessly only costs a repeated read.
const CHECKS_TO_DIVIDE: u32 = 3;
/// An extension counts as blocked once its thread has been asleep at this many further checks in
/// a row. A thread that merely lacks a CPU never does.
const CHECKS_ASLEEP: u32 = 2;

/// What a notification may block on.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Need {
    Pages(Span),
    /// The page in which a size extension ends.
    LastPage(Span),
}

#[derive(Debug)]
struct Running {
    ino: InodeId,
    need: Need,
    checks: u32,
    checks_asleep: u32,
}

/// Each attempt of a read gets twice the time of the last, so that a slow one completes.
#[derive(Debug, Default)]
struct Backoff {
    delay: Duration,
    until: Time,
}

#[derive(Debug, Default)]
pub(super) struct Detours {
    /// The notifications that may block, by ID.
    running: BTreeMap<u64, Running>,
    /// The ID of the invalidation that each part belongs to.
    parts: BTreeMap<u64, u64>,
    /// The reads whose locked pages are skipped.
    skipped: BTreeMap<Token, (InodeId, Span)>,
    repeated: BTreeMap<Token, Backoff>,
    /// `None` while nothing is running.
    next_check: Option<Countdown>,
    /// The newest request at the last check.
    checked: Token,
}

impl Detours {
    /// Returns whether to send the notification. If not, its parts have been queued instead.
    pub(crate) fn admit(
        &mut self,
        now: Time,
        id: u64,
        notification: &Notification,
        files: &Files,
        notifications: &mut Notifications,
    ) -> bool {
        let Some((ino, need)) = need_of(notification).filter(|it| files.is_open(it.0)) else {
            return true;
        };

        self.running.insert(id, Running { ino, need, checks: 0, checks_asleep: 0 });
        self.next_check.get_or_insert(Countdown::new(now, CHECK_INTERVAL));
        !self.divide(id, notifications)
    }

    /// Returns the invalidation whose last part this was.
    pub(crate) fn on_notified(&mut self, id: u64) -> Option<u64> {
        self.running.remove(&id);
        if self.running.is_empty() {
            self.next_check = None;
        }

        let whole = self.parts.remove(&id)?;
        self.parts.values().all(|other| *other != whole).then_some(whole)
    }

    /// Returns whether a read that has its data must be repeated.
    pub(crate) fn take_skipped(&mut self, now: Time, read: Token) -> bool {
        let is_skipped = self.skipped.remove(&read).is_some();
        if is_skipped {
            let backoff = self.repeated.entry(read).or_default();
            backoff.delay = 2 * backoff.delay.max(CHECKS_TO_DIVIDE * CHECK_INTERVAL);
            backoff.until = now + backoff.delay;
        }
        is_skipped
    }

    pub(crate) fn on_reply(&mut self, token: Token) {
        self.skipped.remove(&token);
        self.repeated.remove(&token);
    }

    pub(crate) fn next_deadline(&self) -> Time {
        self.next_check.map_or(Time::NEVER, |countdown| countdown.next_check())
    }

    /// Finds out, before a check, which slow notifications have a sleeping thread.
    pub(crate) fn observe(&mut self, now: Time, is_asleep: impl Fn(u64) -> bool) {
        let is_check_due = self.next_check.is_some_and(|mut copy| copy.is_over(now));
        if !is_check_due {
            return;
        }

        for (id, running) in self.running.iter_mut().filter(|it| it.1.checks >= CHECKS_TO_DIVIDE) {
            running.checks_asleep = if is_asleep(*id) { running.checks_asleep + 1 } else { 0 };
        }
    }

    /// Divides blocked invalidations. Returns the extensions that count as complete.
    pub(crate) fn on_deadline(
        &mut self,
        now: Time,
        files: &Files,
        requests: &InFlightRequests,
        held: &HeldReplies,
        notifications: &mut Notifications,
    ) -> Vec<u64> {
        if !self.next_check.as_mut().is_some_and(|countdown| countdown.is_over(now)) {
            return Vec::new();
        }
        self.next_check = Some(Countdown::new(now, CHECK_INTERVAL));
        let checked = std::mem::replace(&mut self.checked, files.clock());
        self.running.values_mut().for_each(|running| running.checks += 1);

        let slow = self.running.iter().filter(|(_, it)| it.checks >= CHECKS_TO_DIVIDE);
        let slow = Vec::from_iter(slow.map(|(id, _)| *id));
        let waiting = Vec::from_iter(requests.up_to(checked).filter(|it| !held.contains(it.0)));
        let mut complete = Vec::new();
        for id in slow {
            let Running { ino, need, checks_asleep, .. } = self.running[&id];
            let (Need::Pages(span) | Need::LastPage(span)) = need;
            for &(token, request) in &waiting {
                let InFlight::Read { ino: file, range, paged: true, .. } = *request else {
                    continue;
                };
                let pages = Span::of_bytes(range.offset, range.end());
                let is_spared = self.repeated.get(&token).is_some_and(|it| now < it.until);
                if file == ino && pages.overlaps(span) && !is_spared {
                    self.skipped.insert(token, (ino, pages));
                }
            }

            let is_divided = self.divide(id, notifications);
            let is_blocked =
                checks_asleep >= CHECKS_ASLEEP && requests.writebacks(ino).next().is_none();
            if !is_divided && is_blocked && !self.skipped_in(ino, span).is_empty() {
                tracing::debug!(id, %ino, "a blocked extension has set the size");
                complete.push(id);
            }
        }
        complete
    }

    fn skipped_in(&self, file: InodeId, span: Span) -> Vec<Span> {
        let skipped = self.skipped.values().filter(|(ino, it)| *ino == file && it.overlaps(span));
        skipped.map(|(_, pages)| *pages).collect()
    }

    /// Replaces an invalidation with parts around the skipped pages. Returns `false` if there are
    /// no such pages.
    fn divide(&mut self, id: u64, notifications: &mut Notifications) -> bool {
        let Running { ino, need: Need::Pages(span), .. } = self.running[&id] else { return false };
        let gaps = self.skipped_in(ino, span);
        if gaps.is_empty() {
            return false;
        }

        tracing::debug!(id, %ino, ?gaps, "an invalidation skips the pages of waiting reads");
        self.running.remove(&id);
        for part in span.around(gaps) {
            self.parts.insert(notifications.send(Notification::drop_pages(ino, part)), id);
        }
        true
    }
}

fn need_of(notification: &Notification) -> Option<(InodeId, Need)> {
    match *notification {
        Notification::Extend { ino, size } => {
            Some((ino, Need::LastPage(Span::of_bytes(size - 1, size))))
        }
        _ => {
            let (ino, dropped) = notification.target()?;
            Some((ino, Need::Pages(dropped.filter(|span| !span.is_empty())?)))
        }
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::ByteRange;

    use super::*;
    use crate::fs::requests::Handle;

    #[test]
    fn extension_without_a_cpu_never_counts_as_complete() {
        let (ino, id, mut now) = (InodeId(5), 1, Time(1 << 40));
        let mut requests = InFlightRequests::default();
        let range = ByteRange { offset: 0, length: 100 };
        let read = InFlight::Read { ino, handle: Handle(1), range, paged: true };
        requests.begin(Token::default(), 1, read);
        let need = Need::LastPage(Span::of_bytes(99, 100));
        let running = Running { ino, need, checks: 0, checks_asleep: 0 };
        let mut detours = Detours {
            running: [(id, running)].into(),
            next_check: Some(Countdown::new(now, CHECK_INTERVAL)),
            ..Detours::default()
        };
        let (files, held, mut notifications) = Default::default();
        let mut check = |is_asleep| {
            let end = now + CHECK_INTERVAL;
            let mut complete = Vec::new();
            while now < end {
                now = detours.next_deadline();
                detours.observe(now, |_| is_asleep);
                complete = detours.on_deadline(now, &files, &requests, &held, &mut notifications);
            }
            complete
        };

        assert!((0..100).all(|round| check(round % 2 == 0).is_empty()));
        assert_eq!([check(true), check(true)], [vec![], vec![id]]);
    }
}
