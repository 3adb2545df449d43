//! What the holder of an acquired directory never buffers, so that paths through the directory keep
//! working if the holder vanishes:
//!
//! - a change of its owner, mode or extended attributes, which `ls -l` reads for `..`;
//! - its rename;
//! - the removal or rename of a subdirectory, without that subdirectory's own write delegation.
//!
//! A directory that the holder has just created is exempt, because no other session has a path
//! through it.

use crate::level::Level;

/// Clients keep these rules from this protocol level on.
pub const OPEN_PATHS_SINCE: Level = Level::new(31);
