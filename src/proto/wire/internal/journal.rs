//! Extended attributes in the client journal. The public `Change` cannot get more variants, so an
//! attribute travels beside the `Change::SetAttributes` that sets the inode's mode and change time.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::level::Level;
use crate::posix::xattr::XattrName;

/// First protocol level with `Op::XattrBatch`, and at which clients apply default ACLs.
pub const JOURNALED_XATTRS_SINCE: Level = Level::new(28);
/// First protocol level at which a journal entry may extend a file.
pub const JOURNALED_GROWTH_SINCE: Level = Level::new(28);

/// The new state of an extended attribute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct XattrChange {
    pub name: XattrName,
    /// `None` removes the attribute.
    pub value: Option<Bytes>,
}
