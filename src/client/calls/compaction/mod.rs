//! Compacts slots.

pub(super) mod overwritten_slots;
pub(super) mod planner;
mod small_files;
