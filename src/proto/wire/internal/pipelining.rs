//! Renames and removals of directories that are sent right behind the changes that they depend on.
//!
//! Waiting for the earlier reply would cost two round trips. The earlier request can be lost or
//! refused, however, so each node checks its outcome when it applies the later one.

use serde::{Deserialize, Serialize};

use crate::level::{Level, Needs};
use crate::types::{InodeId, Name, RequestNumber};
use crate::wire::namespace::{Op, RenameMode};

/// First protocol level with `Op::Pipelined`.
pub const PIPELINING_SINCE: Level = Level::new(31);

/// The session's earlier changes that must have been applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependency {
    /// A journal entry, or 0.
    pub journal_entry: u64,
    pub commit: Option<SentCommit>,
}

/// One file's part of an `Op::Commit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SentCommit {
    pub request: RequestNumber,
    pub index: u32,
}

/// An `Op::Rename` or `Op::Rmdir` with its dependency. It does not contain an [`Op`], because a
/// peer could nest those until the decoder's stack overflows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pipelined {
    pub dependency: Dependency,
    parent: InodeId,
    name: Name,
    /// `None` for a removal.
    target: Option<(InodeId, Name, RenameMode)>,
}

impl Pipelined {
    pub fn is_possible(op: &Op) -> bool {
        matches!(op, Op::Rename { .. } | Op::Rmdir { .. })
    }

    /// Adds the dependency to an operation for which that [is possible](Self::is_possible).
    pub fn wrap(op: Op, dependency: Dependency) -> Op {
        let (parent, name, target) = match op {
            Op::Rmdir { parent, name } => (parent, name, None),
            Op::Rename { from_parent, from_name, to_parent, to_name, mode } => {
                (from_parent, from_name, Some((to_parent, to_name, mode)))
            }
            _ => unreachable!("only renames and removals of directories are pipelined"),
        };
        Op::Pipelined(Needs(Pipelined { dependency, parent, name, target }))
    }

    /// Undoes [`Self::wrap`]. Leaves other operations alone.
    pub fn unwrap(op: &mut Op) -> Option<Dependency> {
        let Op::Pipelined(Needs(pipelined)) = op else { return None };
        let dependency = pipelined.dependency;
        *op = pipelined.op();
        Some(dependency)
    }

    /// The operation without its dependency.
    pub fn op(&self) -> Op {
        let Pipelined { parent, name, target, .. } = self.clone();
        match target {
            None => Op::Rmdir { parent, name },
            Some((to_parent, to_name, mode)) => {
                Op::Rename { from_parent: parent, from_name: name, to_parent, to_name, mode }
            }
        }
    }
}
