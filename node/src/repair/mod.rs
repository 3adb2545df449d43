//! Repair: decides which missing copies of chunks this node makes, and how fast. Remembers the new
//! copies that the leader does not know yet.
//!
//! A coordinator that remembers repair work would lose track when it dies. So nobody does. Each
//! node with the tree has all chunk records. It computes its own share of the work from them and
//! from the cluster map, and the leader also that of nodes without the tree. Messages may be lost,
//! delayed or duplicated: the next walk over the records finds the copies that are still missing.
//! Draining is the same walk, because copies on a leaving node do not count. Nodes tell each other
//! how much room they have, and full ones are passed over. The price: some nodes walk over all
//! records, in slices.
//!
//! This module does no I/O; the node that owns it sends the messages.

mod announcements;
mod budget;
mod overdue;
mod planner;
mod risks;

#[cfg(test)]
mod tests;

pub use announcements::Announcements;
pub use budget::Budget;
pub use planner::{Backlog, LocalNode, Planner, Task, space_needed};
