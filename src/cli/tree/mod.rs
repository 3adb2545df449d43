//! Building blocks for commands that read, compare, create or remove directory trees in the
//! cluster. Calls are batched and pipelined, because one round trip per entry would be too slow.

pub(crate) mod builder;
pub(crate) mod compare;
pub(crate) mod content;
pub(crate) mod metadata;
pub(crate) mod read;
pub(crate) mod staged_writer;
pub(crate) mod staging;
pub(crate) mod write;
