//! Extended attributes in the client journal. The public `Change` cannot get more variants, so an
//! attribute travels beside the `Change::SetAttributes` that sets the inode's mode and change time.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::posix::xattr::XattrName;

/// The new state of an extended attribute.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct XattrChange {
    pub name: XattrName,
    /// `None` removes the attribute.
    pub value: Option<Bytes>,
}
