//! Converts between an operation and its [pipelined](super::internal::pipelining) form.

use super::internal::pipelining::{Dependency, Pipelined};
use super::namespace::Op;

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
        Op::Pipelined(Pipelined { dependency, parent, name, target })
    }

    /// Undoes [`Self::wrap`]. Leaves other operations alone.
    pub fn unwrap(op: &mut Op) -> Option<Dependency> {
        let Op::Pipelined(pipelined) = op else { return None };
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
