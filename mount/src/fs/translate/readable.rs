//! Checks that a subtree operation shows its caller nothing that a read-only mount protects.
//!
//! An owner can normally change any mode, but not through a read-only mount. Requests do not name
//! their mount. So if any read-only mount of the caller shows the source, all modes in it must
//! allow reading. The cluster caches a summary of them, so the size of the source does not matter.

use dfs_client::{Call, Reply};
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Name, ROOT};
use dfs_proto::wire::namespace::{Op, Query, QueryReply};
use dfs_proto::wire::owner_access::OwnerAccess;

use super::replies::attributes_of;

/// A source with more ancestors is assumed to be on a read-only mount.
const ANCESTORS_MAX: u32 = 256;

#[derive(Debug, Default)]
pub(super) struct ReadableCheck {
    source: InodeId,
    /// The roots of the read-only mounts, before and after they are looked up.
    paths: Vec<Vec<Name>>,
    roots: Vec<InodeId>,
    step: Step,
}

#[derive(Clone, Copy, Debug, Default)]
enum Step {
    FindRoot,
    FindParent {
        ino: InodeId,
        height: u32,
    },
    Measure,
    ReadSummary,
    #[default]
    Passed,
}

impl ReadableCheck {
    pub(crate) fn new(source: InodeId, read_only_roots: Vec<Vec<Name>>) -> Self {
        let step = if read_only_roots.is_empty() { Step::Passed } else { Step::FindRoot };
        ReadableCheck { source, paths: read_only_roots, roots: Vec::new(), step }
    }

    /// `None` once the check has passed.
    pub(crate) fn next_call(&mut self) -> Option<Call> {
        Some(match self.step {
            Step::FindRoot => Call::Query(Query::Find(self.paths.pop()?)),
            Step::FindParent { ino, .. } => Call::Query(Query::Attributes { ino }),
            Step::Measure => Call::Op(Op::Measure(self.source)),
            Step::ReadSummary => Call::Query(Query::OwnerAccess(self.source)),
            Step::Passed => return None,
        })
    }

    pub(crate) fn on_result(&mut self, result: Result<Reply, Status>) -> Result<(), Status> {
        self.step = match (self.step, result) {
            // The mount table has an outdated path, so that mount may show anything.
            (Step::FindRoot, Err(Status::NotFound | Status::NotDirectory)) => Step::Measure,
            (Step::FindRoot, found) => {
                self.roots.push(attributes_of(found?)?.ino);
                if self.paths.is_empty() { self.climb_to(self.source, 0) } else { Step::FindRoot }
            }
            (Step::FindParent { height, .. }, found) => {
                self.climb_to(attributes_of(found?)?.parent, height + 1)
            }
            (Step::Measure, measured) => measured.map(|_| Step::ReadSummary)?,
            (Step::ReadSummary, summary) => {
                if !owner_access(summary)?.allows(OwnerAccess::READ) {
                    return Err(Status::AccessDenied);
                }
                Step::Passed
            }
            (Step::Passed, _) => unreachable!("a finished check makes no call"),
        };
        Ok(())
    }

    fn climb_to(&self, ino: InodeId, height: u32) -> Step {
        if self.roots.contains(&ino) || height > ANCESTORS_MAX {
            Step::Measure
        } else if ino == ROOT {
            Step::Passed
        } else {
            Step::FindParent { ino, height }
        }
    }
}

/// The result of `Query::OwnerAccess`.
pub(super) fn owner_access(result: Result<Reply, Status>) -> Result<OwnerAccess, Status> {
    match result? {
        Reply::Query(QueryReply::OwnerAccess(access)) => Ok(access),
        _ => Err(Status::Malformed),
    }
}
