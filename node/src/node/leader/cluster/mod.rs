//! The leader's cluster management: setup, failure detection, the Raft configuration, protocol
//! level raises and divergence handling.

pub(crate) mod absences;
pub(crate) mod departures;
pub(crate) mod divergence;
pub(crate) mod drain;
mod final_save;
pub(crate) mod level;
pub(crate) mod members;
pub(crate) mod saves;
pub(crate) mod setup;
pub(crate) mod turns;
pub(crate) mod voters;
