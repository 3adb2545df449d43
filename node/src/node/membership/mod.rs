//! This node's cluster membership: formation, joining, leaving, rejoining and recovery, and the
//! monitoring of its peers.

pub(crate) mod claim_sender;
pub(crate) mod claims;
pub(crate) mod formation;
pub(crate) mod join;
pub(crate) mod join_failures;
pub(crate) mod leader_watch;
pub(crate) mod leave;
pub(crate) mod probes;
pub(crate) mod recovery;
