//! Tells a save which parts of a tree are forks. Its snapshot cannot, because a fork and its source
//! have the same frozen image.

use serde::{Deserialize, Serialize};

use crate::types::{Cookie, InodeId, Name};

/// One page of the entries that a directory has its own records for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnEntries {
    /// Whether the directory also shares entries with a frozen image.
    pub is_fork: bool,
    pub directories: Vec<(Name, InodeId)>,
    /// The non-directories. They are listed only for a fork.
    pub files: Vec<Name>,
    /// The cookie after which the next page starts, if there is one.
    pub next: Option<Cookie>,
}
