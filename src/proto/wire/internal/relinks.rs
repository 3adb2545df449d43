//! Tells a client which inodes its rename or removal has changed. It names them only by their
//! directory entries, which it need not have cached. Without this it must drop the cached attributes
//! of all files.

use serde::{Deserialize, Serialize};

use crate::level::Level;
use crate::types::{Attributes, Epoch, InodeId, Term};
use crate::wire::message::Grant;
use crate::wire::namespace::OpReply;

/// First protocol level with [`RelinkedReply`].
pub const RELINKED_SINCE: Level = Level::new(30);

/// The fields of `Response::OpReply`, and the inodes that were moved, replaced or unlinked.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RelinkedReply {
    pub replied: OpReply,
    pub directories: Vec<Attributes>,
    pub grants: Vec<Grant>,
    pub term: Term,
    pub epoch: Epoch,
    pub inodes: Vec<InodeId>,
}
