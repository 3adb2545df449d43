//! A *store claim* tells the leader that a mount holds stores into a mapped file, which no write
//! delegation covers. Until it is released, only sessions with a claim may use the file.
//!
//! A claim that the holder of the write delegation takes is *exclusive*: no other session gets one
//! until it is released. It can therefore take the delegation's place.

use serde::{Deserialize, Serialize};

use crate::level::Level;
use crate::types::InodeId;

/// First protocol level with `Op::ClaimStores` and `Op::ReleaseStores`.
pub const STORE_CLAIMS_SINCE: Level = Level::new(29);
/// First protocol level with exclusive claims.
pub const EXCLUSIVE_CLAIMS_SINCE: Level = Level::new(30);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreClaim {
    pub ino: InodeId,
    /// Increases with each claim of the session, so that a late release cannot end a newer one.
    pub number: u64,
}
