//! Compaction stores a slot (1 MiB of a file) again with fewer extents and less wasted space. It
//! changes no data, and runs in the background unless a write is waiting for it.
//!
//! The folder owns the schedule: the [`planner`], which includes the [`overwritten_slots`]. It may
//! call only the lower layers. `steps/compaction.rs` and `steps/small_files.rs` run what is due.

pub(super) mod overwritten_slots;
pub(super) mod planner;
