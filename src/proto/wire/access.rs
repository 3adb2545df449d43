//! Role-based access control. Each pre-shared key grants a role, and each request requires one.

use std::str::FromStr;

use crate::posix::locks::LockMode;
use crate::wire::message::Request;
use crate::wire::namespace::{Op, Query};

/// The role that a key grants. Each role includes the ones before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Read-only file system access.
    Reader,
    /// Read-write file system access.
    Client,
    /// Cluster administration.
    Admin,
    /// Cluster membership.
    Node,
}

impl Access {
    /// All roles, most privileged first.
    pub const ALL: [Access; 4] = [Access::Node, Access::Admin, Access::Client, Access::Reader];

    /// The name used in keys and options. The node key is called `root` because all others are
    /// derived from it.
    pub fn word(self) -> &'static str {
        match self {
            Access::Reader => "reader",
            Access::Client => "client",
            Access::Admin => "admin",
            Access::Node => "root",
        }
    }
}

impl FromStr for Access {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let role = Access::ALL.into_iter().find(|access| access.word() == text);
        role.ok_or_else(|| format!("invalid role '{text}': expected reader, client or admin"))
    }
}

/// Returns the minimum role required for a request.
pub fn needed(request: &Request) -> Access {
    match request {
        // Each save displaces an older one.
        Request::Query(Query::SaveNow(_)) => Access::Client,
        Request::Map { .. }
        | Request::Status
        | Request::Activity
        | Request::Describe(_)
        | Request::Sessions(_)
        | Request::Identify
        | Request::OpenSession { .. }
        | Request::OpenEarlySession
        | Request::OpenLibrarySession(_)
        | Request::SetReconnecting
        | Request::Renew { .. }
        | Request::RenewAfter(_)
        | Request::EndSession
        | Request::Resume(_)
        | Request::Query(_)
        | Request::Inspect { .. }
        | Request::SetRevokeDelay(_)
        | Request::Recalled { .. }
        | Request::ReturnDelegations { .. }
        | Request::Get { .. }
        | Request::SlowNode(_)
        | Request::Crowded(_)
        | Request::Suspect { .. } => Access::Reader,
        Request::WriteRefused | Request::RecallProgress { .. } => Access::Client,
        Request::Namespace { op, .. } => required_for_op(op),
        Request::Put { .. }
        | Request::PutExisting { .. }
        | Request::PutCompressed(_)
        | Request::PutGranted(_) => Access::Client,
        Request::Shutdown
        | Request::ShutdownUnsaved
        | Request::Drain { .. }
        | Request::Evict(_)
        | Request::Debug(_)
        | Request::Fsck(_)
        | Request::Recover { .. }
        | Request::Rejoin { .. } => Access::Admin,
        Request::Join { .. }
        | Request::Ping { .. }
        | Request::DeleteUploads { .. }
        | Request::Audit { .. }
        | Request::LostCopies { .. }
        | Request::Copied { .. }
        | Request::Stored(_)
        | Request::Compress(_)
        | Request::Pressure(_)
        | Request::PaceRebalancing
        | Request::Leave
        | Request::Keep(_)
        | Request::Copy(_)
        | Request::Probe
        | Request::Claim(_)
        | Request::ClaimFormer { .. }
        | Request::Rival(_)
        | Request::Saver(_)
        | Request::Survey => Access::Node,
    }
}

fn required_for_op(op: &Op) -> Access {
    match op {
        // Read-only applications also take shared locks.
        Op::SetLock { lock, .. } if lock.mode != Some(LockMode::Exclusive) => Access::Reader,
        // Read-only clients send `ReturnWrite` as a fence: once the fence is applied, the cluster
        // rejects all operations that the client abandoned earlier. Allowing the fence is harmless,
        // because such clients hold no write delegation to return.
        Op::ReturnWrite { .. } => Access::Reader,
        // This adds one empty, unlinked file per session, to which a reader cannot write.
        Op::BeginSave => Access::Reader,
        // This only computes usage.
        Op::Measure(_) => Access::Reader,
        // A client cancels a pending operation by sending a no-op under the same request number.
        // Read-only clients need no-ops to cancel their shared lock requests.
        op if op.is_nothing() => Access::Reader,
        Op::Create { .. }
        | Op::Link { .. }
        | Op::StageFile(_)
        | Op::Publish(_)
        | Op::StageTree
        | Op::Unlink { .. }
        | Op::Rmdir { .. }
        | Op::Pipelined(_)
        | Op::Rename { .. }
        | Op::SetAttributes { .. }
        | Op::Write { .. }
        | Op::WriteIf(_)
        | Op::Commit(_)
        | Op::Compact { .. }
        | Op::CompactFiles(_)
        | Op::SetXattr { .. }
        | Op::RemoveXattr { .. }
        | Op::AcquireWrite { .. }
        | Op::AcquireWrites(_)
        | Op::SetReservation { .. }
        | Op::AdjustCredit(_)
        | Op::SetLock { .. }
        | Op::Allocate { .. }
        | Op::Copy { .. }
        | Op::Fork(_)
        | Op::RemoveTree(_)
        | Op::OpenSnapshots(_)
        | Op::SetQuota(_)
        | Op::MarkRead(_)
        | Op::ClaimStores(_)
        | Op::ReleaseStores(_)
        | Op::Batch(_)
        | Op::XattrBatch { .. } => Access::Client,
    }
}
