//! A *store claim* tells the leader that a mount holds stores into a mapped file, which no write
//! delegation covers. Until it is released, only sessions with a claim may use the file.
//!
//! A claim that the holder of the write delegation takes is *exclusive*: no other session gets one
//! until it is released. It can therefore take the delegation's place.

use serde::{Deserialize, Serialize};

use crate::types::InodeId;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreClaim {
    pub ino: InodeId,
    /// Increases with each claim of the session, so that a late release cannot end a newer one.
    pub number: u64,
}
