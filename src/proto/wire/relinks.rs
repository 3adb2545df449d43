//! Tells a client which inodes its rename or removal has changed. It names them only by their
//! directory entries, which it need not have cached. Without this it must drop the cached
//! attributes of all files.

use serde::{Deserialize, Serialize};

use crate::types::{Attributes, Epoch, InodeId, Term};

/// The inodes that were moved, replaced or unlinked. The other fields are those of
/// `Response::OpReply`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Relinks {
    pub inodes: Vec<InodeId>,
    pub directories: Vec<Attributes>,
    pub term: Term,
    pub epoch: Epoch,
}
