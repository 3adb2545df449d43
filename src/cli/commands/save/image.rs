//! The frozen directories that a restore builds; see [`super::plan`].

use std::collections::HashSet;
use std::rc::Rc;

use super::forks::{Digest, Item};
use super::format::Entry;

/// An index into [`super::plan::Plan::images`].
pub(crate) type ImageId = usize;

/// A saved directory with some or all of its entries.
#[derive(Clone)]
pub(crate) struct Version {
    pub entry: Rc<Entry>,
    pub items: Rc<[Item]>,
}

pub(crate) struct Image {
    pub version: Version,
    /// One of the paths at which it occurs, for messages.
    pub path: String,
    /// The [`Item::digest`] and the image of each subdirectory.
    pub children: Vec<(Digest, ImageId)>,
    /// Whether it is a snapshot or a base, and not only part of other images.
    pub is_top: bool,
}

/// Which directories may be created as forks.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Forking {
    All,
    /// The top directory exists already.
    BelowTop,
}

pub(crate) fn digests(items: &[Item]) -> HashSet<Digest> {
    items.iter().map(|item| item.digest).collect()
}
