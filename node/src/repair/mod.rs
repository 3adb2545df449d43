//! Re-replication and rebalancing: decides which replicas this node creates and how fast, and
//! tracks them until the leader has recorded them.
//!
//! There is no coordinator whose state could be lost. Each metadata node periodically scans all
//! chunk records, in small steps, and derives its own work from the records and the cluster map.
//! The leader also derives the work of the data nodes. Messages may be lost, delayed or duplicated,
//! because the next scan finds whatever is still missing. Draining uses the same scan, since
//! replicas on a draining node do not count. Nodes advertise their free space, and full nodes are
//! skipped. A node that is over its budget hands chunks to others; see `shedding.rs`.
//!
//! This module does no I/O; the node sends the messages.

mod announcements;
mod balance;
mod budget;
mod overdue;
mod pacing;
mod planner;
mod risks;
mod shedding;

#[cfg(test)]
mod tests;

pub(crate) use announcements::Announcements;
pub(crate) use balance::crowded_among;
pub(crate) use budget::Budget;
pub(crate) use pacing::Pacing;
pub(crate) use planner::{Backlog, LocalNode, Planner, Task, space_needed};
pub(crate) use shedding::upload_limit;
