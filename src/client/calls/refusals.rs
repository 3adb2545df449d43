//! Decides whether a change to a file's data is retried, waits or fails after a refusal.
//!
//! Each caller classifies its refusal once, and [`decide`] does the rest. The test below has the
//! whole table. Requests and uploads that get no answer never come here before `op_timeout` is
//! over: [`crate::requests`] and [`crate::chunks`] repeat them.

use dfs_proto::status::Status;
use dfs_proto::types::InodeId;

use crate::requests::RETRIES_MAX;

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

/// How a call has fared since its last progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stall {
    pub(crate) refusals: u32,
    pub(crate) has_time: bool,
}

impl Stall {
    /// Decides, and logs the decision.
    pub(crate) fn decide(self, ino: InodeId, purpose: Purpose, refusal: Refusal) -> Decision {
        let decision = decide(purpose, refusal, self);
        tracing::debug!(%ino, ?purpose, ?refusal, stall = ?self, ?decision, "change refused");
        decision
    }
}

fn decide(purpose: Purpose, refusal: Refusal, stall: Stall) -> Decision {
    use Decision::{Fail, Retry, Wait};

    let has_retries = stall.refusals <= RETRIES_MAX;
    let may_continue = match (purpose, refusal) {
        (_, Refusal::GrantsTaken) => true,
        (_, Refusal::NodesFull) => stall.has_time,
        (Purpose::Compaction, Refusal::Granted | Refusal::MissingReplicas) => has_retries,
        (Purpose::Compaction, _) => false,
        (Purpose::Application, Refusal::Busy | Refusal::FreeingSpace) => {
            stall.has_time || has_retries
        }
        _ => has_retries,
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
        Refusal::Granted => (Retry(Remedy::UseGrant), Status::MissingReceipts),
        Refusal::GrantsTaken | Refusal::NodesFull => (Wait, Status::NoSpace),
        Refusal::MissingReplicas => (Retry(Remedy::AddReplicas), Status::MissingReceipts),
        Refusal::AbandonedUploads => (Retry(Remedy::UploadAgain), Status::Conflict),
        Refusal::AheadOfJournal => (Retry(Remedy::AwaitJournal), Status::TooEarly),
        Refusal::Final(status) => return Fail(status),
    };
    if may_continue { next } else { Fail(error) }
}
