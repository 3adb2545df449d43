//! Reads file data.

pub(super) mod extents;
pub(super) mod machine;
pub(crate) mod prefetch;
pub(super) mod read_ahead;
