//! Decides whether a change to a file's data is retried, waits or fails after a refusal.
//!
//! Each caller classifies its refusal once, and [`decide`] does the rest. The test below has the
//! whole table. Requests and uploads that get no answer never come here before `op_timeout` is
//! over: [`crate::requests`] and [`crate::chunks`] repeat them.
//!
//! An application's call continues for `op_timeout` without progress, however many attempts that
//! takes. A lack of space is an answer, though, so it waits only for [`Timeouts::space`].

use std::time::Duration;

use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use crate::io::Io;
use crate::requests::RETRIES_MAX;
use crate::timeouts::Timeouts;

/// Who gets the error if the change fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Application,
    /// The write buffer, which keeps the data and commits it again later.
    Writeback,
    /// The calls that wait for the compaction, if any. They decide for themselves.
    Compaction,
}

/// Why a change was not applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// A slot has too many extents, or the leader is overloaded.
    Busy,
    /// Likewise, and a compaction has already failed for lack of space.
    NoSpaceToCompact,
    /// The change does not fit, but space is being freed.
    FreeingSpace,
    /// Inline data does not fit. It has a limit of its own, which freed space may not relieve.
    InlineFull { is_freeing: bool },
    /// The nodes were full, and the leader now grants the uploads their extra memory.
    Granted,
    /// Other clients have all the grants.
    GrantsTaken,
    /// The nodes have refused even a granted upload. Other clients may be using that memory.
    NodesFull,
    /// A chunk has too few live holders.
    MissingReplicas,
    /// The leader considers the uploads abandoned.
    AbandonedUploads,
    /// The commit has overtaken a journal entry that it depends on.
    AheadOfJournal,
    /// Another attempt would get the same answer, or could apply the change twice.
    Final(Status),
}

/// What to do before the next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Remedy {
    Compact,
    /// Store the inline data as chunks.
    UseChunks,
    /// Upload the missing replicas under the grant.
    UseGrant,
    /// Get the newest cluster map, and upload the missing replicas.
    AddReplicas,
    /// Upload all chunks under new upload IDs.
    UploadAgain,
    AwaitJournal,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Retry(Remedy),
    /// Repeat the same attempt after a pause.
    Wait,
    Fail(Status),
}

impl Refusal {
    fn is_for_space(self) -> bool {
        matches!(self, Self::FreeingSpace | Self::Granted | Self::NodesFull)
    }
}

/// How a call has fared since its last progress. Progress resets it to the default.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stall {
    pub(crate) refusals: u32,
    waited: Duration,
    waited_for_space: Duration,
    last: Option<(Time, Refusal)>,
}

impl Stall {
    /// For a call that inherits the time that others have waited for space.
    pub(crate) fn after_shortage(waited_for_space: Duration) -> Self {
        Stall { waited_for_space, ..Stall::default() }
    }

    /// Called when another client has done what this call was waiting for. The call stays refused.
    pub(crate) fn on_others_progress(&mut self) {
        *self = Stall { refusals: self.refusals.min(1), ..Stall::default() };
    }

    /// Counts a refusal, and logs and returns the decision.
    pub(crate) fn on_refused(
        &mut self,
        io: &Io,
        ino: InodeId,
        purpose: Purpose,
        refusal: Refusal,
    ) -> Decision {
        if refusal == Refusal::FreeingSpace && io.awaits_silent_client() {
            (self.waited, self.waited_for_space) = (Duration::ZERO, Duration::ZERO);
        }
        self.count(io.now, refusal, &io.timeouts);
        let decision = decide(purpose, refusal, *self, &io.timeouts);
        let Stall { refusals, waited, .. } = *self;
        tracing::debug!(%ino, ?purpose, ?refusal, refusals, ?waited, ?decision, "change refused");
        decision
    }

    fn count(&mut self, now: Time, refusal: Refusal, timeouts: &Timeouts) {
        // The clients that have the grants are making progress, or else their grants expire.
        if refusal == Refusal::GrantsTaken {
            *self = Stall::default();
        }

        self.refusals += 1;
        let Some((at, previous)) = self.last.replace((now, refusal)) else { return };
        // One attempt can span an outage, a slow upload or a pause of this process. That says
        // nothing about the refusal, so it uses up only a share of the time.
        let share_of = |timeout: Duration| now.since(at).min(timeout / RETRIES_MAX);
        self.waited += share_of(timeouts.call);
        if previous.is_for_space() {
            self.waited_for_space += share_of(timeouts.space);
        }
    }
}

fn decide(purpose: Purpose, refusal: Refusal, stall: Stall, timeouts: &Timeouts) -> Decision {
    use Decision::{Fail, Retry, Wait};

    let has_retries = stall.refusals <= RETRIES_MAX;
    let may_continue = match (purpose, refusal) {
        // Each attempt uploads a whole slot to a full cluster.
        (Purpose::Application, Refusal::NoSpaceToCompact) => has_retries,
        (Purpose::Application, _) if refusal.is_for_space() => {
            stall.waited_for_space < timeouts.space
        }
        (Purpose::Application, _) => stall.waited < timeouts.call,
        (Purpose::Writeback, _) => has_retries,
        (Purpose::Compaction, Refusal::Granted | Refusal::MissingReplicas) => has_retries,
        (Purpose::Compaction, _) => false,
    };

    // Applications never see `FreeingSpace`, but a call that waits for a compaction must.
    let not_freed =
        if purpose == Purpose::Compaction { Status::FreeingSpace } else { Status::NoSpace };
    let is_early = stall.refusals < RETRIES_MAX / 2;
    let (next, error) = match refusal {
        Refusal::Busy => (Retry(Remedy::Compact), Status::Busy),
        Refusal::NoSpaceToCompact => (Retry(Remedy::Compact), Status::NoSpace),
        Refusal::FreeingSpace => (Wait, not_freed),
        Refusal::InlineFull { is_freeing: true } if is_early => (Wait, not_freed),
        Refusal::InlineFull { is_freeing: true } => (Retry(Remedy::UseChunks), not_freed),
        Refusal::InlineFull { is_freeing: false } => (Retry(Remedy::UseChunks), Status::NoSpace),
        Refusal::Granted => (Retry(Remedy::UseGrant), not_freed),
        Refusal::GrantsTaken | Refusal::NodesFull => (Wait, Status::NoSpace),
        Refusal::MissingReplicas => (Retry(Remedy::AddReplicas), Status::MissingReceipts),
        Refusal::AbandonedUploads => (Retry(Remedy::UploadAgain), Status::Conflict),
        Refusal::AheadOfJournal => (Retry(Remedy::AwaitJournal), Status::TooEarly),
        Refusal::Final(status) => return Fail(status),
    };
    if may_continue { next } else { Fail(error) }
}

#[cfg(test)]
mod tests {
    use super::Purpose::{Application, Compaction, Writeback};
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const OP_TIMEOUT: Duration = Duration::from_secs(120);

    /// Repeats a refusal every second. Returns the last decision before the failure, the number of
    /// seconds until the failure, and its error.
    fn run(
        purpose: Purpose,
        refusal: Refusal,
        op_timeout: Duration,
    ) -> Option<(Option<Decision>, u32, Status)> {
        let mut stall = Stall::default();
        let mut last = None;
        let timeouts = Timeouts::new(op_timeout);
        for seconds in 0..1000 {
            stall.count(Time(0) + seconds * SECOND, refusal, &timeouts);
            match decide(purpose, refusal, stall, &timeouts) {
                Decision::Fail(status) => return Some((last, seconds, status)),
                decision => last = Some(decision),
            }
        }
        None
    }

    #[test]
    fn decision_by_purpose_refusal_and_time() {
        use Decision::{Retry, Wait};
        use Refusal::*;
        use Remedy::*;
        // The seconds until an application's call, a writeback and a compaction fail. The error is
        // a compaction's.
        let table = [
            (Busy, Retry(Compact), [120, 6, 0], Status::Busy),
            (MissingReplicas, Retry(AddReplicas), [120, 6, 6], Status::MissingReceipts),
            (AbandonedUploads, Retry(UploadAgain), [120, 6, 0], Status::Conflict),
            (AheadOfJournal, Retry(AwaitJournal), [120, 6, 0], Status::TooEarly),
            (InlineFull { is_freeing: false }, Retry(UseChunks), [120, 6, 0], Status::NoSpace),
            (InlineFull { is_freeing: true }, Retry(UseChunks), [120, 6, 0], Status::FreeingSpace),
            (FreeingSpace, Wait, [10, 6, 0], Status::FreeingSpace),
            (Granted, Retry(UseGrant), [10, 6, 6], Status::FreeingSpace),
            (NodesFull, Wait, [10, 6, 0], Status::NoSpace),
            (NoSpaceToCompact, Retry(Compact), [6, 6, 0], Status::NoSpace),
            (Final(Status::QuotaExceeded), Wait, [0, 0, 0], Status::QuotaExceeded),
        ];

        for (refusal, next, times, error) in table {
            for (purpose, seconds) in [Application, Writeback, Compaction].into_iter().zip(times) {
                let is_hidden = error == Status::FreeingSpace && purpose != Compaction;
                let error = if is_hidden { Status::NoSpace } else { error };
                let expected = Some(((seconds > 0).then_some(next), seconds, error));
                assert_eq!(run(purpose, refusal, OP_TIMEOUT), expected, "{purpose:?}, {refusal:?}");
            }
        }
        assert_eq!(run(Application, GrantsTaken, OP_TIMEOUT), None);
    }

    #[test]
    fn short_timeout_limits_every_wait() {
        for refusal in [Refusal::Busy, Refusal::FreeingSpace, Refusal::MissingReplicas] {
            assert!(matches!(run(Application, refusal, 7 * SECOND), Some((_, 7, _))));
        }
    }

    #[test]
    fn outage_does_not_use_up_the_wait_for_space() {
        let timeouts = Timeouts::new(OP_TIMEOUT);
        let mut stall = Stall::default();
        for seconds in [0, 60, 61] {
            stall.count(Time(0) + seconds * SECOND, Refusal::FreeingSpace, &timeouts);
        }

        assert_eq!(decide(Application, Refusal::FreeingSpace, stall, &timeouts), Decision::Wait);
    }
}
