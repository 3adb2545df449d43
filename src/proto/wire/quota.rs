//! Wire types for directory quotas: limits, usage and credit.

use serde::{Deserialize, Serialize};

use crate::types::{Attributes, FileKind, InodeId};

/// Placeholder quota ID for a file that has hard links under several quotas. No credit is ever
/// granted for this ID.
pub const SEVERAL_QUOTAS: InodeId = InodeId(u64::MAX);
/// Maximum number of quotas in which one session holds credit.
pub const SESSION_CREDITS_MAX: usize = 1024;

/// Quota usage. Like `dfs du`, it covers the whole subtree and counts a file once per hard link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaUsage {
    /// Directory entries of all types, including subdirectories.
    pub names: u64,
    /// Allocated 512-byte blocks.
    pub blocks: u64,
}

impl QuotaUsage {
    pub const ZERO: QuotaUsage = QuotaUsage { names: 0, blocks: 0 };

    /// Combines the entry counts and the block counts separately.
    pub fn combine(self, other: Self, with: impl Fn(u64, u64) -> u64) -> Self {
        QuotaUsage { names: with(self.names, other.names), blocks: with(self.blocks, other.blocks) }
    }

    pub fn saturating_add(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    pub fn saturating_sub(self, other: Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }

    /// Whether both counts are at least those of `other`.
    pub fn covers(self, other: Self) -> bool {
        self.names >= other.names && self.blocks >= other.blocks
    }
}

/// Returns and requests *credit*: the part of a quota that a session may use under its write
/// delegations without asking the leader.
///
/// With its first request, a session promises to stay within its credit in all quotas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdjustCredit {
    pub quota: InodeId,
    /// The credit that the session keeps: what is unspent, plus what it has spent on unflushed
    /// changes. The rest is returned.
    pub keep: QuotaUsage,
    /// The additional credit wanted. The reply says how much of it was granted.
    pub more: QuotaUsage,
}

/// The quota is encoded in a spare field: `data_version` for directories, and `parent` for other
/// inodes.
impl Attributes {
    /// The quota that applies to this file, or to this directory's contents. A cached value is
    /// current only under a write delegation.
    pub fn quota(&self) -> Option<InodeId> {
        let is_directory = self.kind == FileKind::Directory;
        let quota = if is_directory { InodeId(self.data_version) } else { self.parent };
        (quota != InodeId(0)).then_some(quota)
    }

    /// Sets the result of [`Self::quota`].
    pub fn set_quota(&mut self, quota: Option<InodeId>) {
        match self.kind {
            FileKind::Directory => self.data_version = quota.unwrap_or_default().0,
            _ => self.parent = quota.unwrap_or_default(),
        }
    }
}

/// The limits of a quota. `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaLimits {
    pub bytes: Option<u64>,
    /// Maximum number of directory entries of any type.
    pub files: Option<u64>,
}

/// The settings of a quota. Forks, snapshots and `dfs save` preserve them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaPolicy {
    pub limits: QuotaLimits,
    /// The user who set the quota.
    pub user: u32,
}

/// Sets a directory's quota, or removes it if `limits` is `None`. Quotas cannot be nested
/// (`InvalidArgument`).
///
/// A non-root `user` can set quotas only on their own directories, and can change only quotas that
/// they set themselves (`NotPermitted`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetQuota {
    pub ino: InodeId,
    pub limits: Option<QuotaLimits>,
    pub user: Option<u32>,
}

/// The quota that applies to a directory, with its current usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// The quota root: the queried directory or one of its ancestors.
    pub directory: InodeId,
    pub limits: QuotaLimits,
    /// The current usage.
    pub counted: QuotaUsage,
}

/// As the `required_owner` of a snapshot, stands for a root user who is subject to quotas, as in a
/// container. It is no valid user ID.
pub const CONFINED_ROOT: u32 = u32::MAX;
