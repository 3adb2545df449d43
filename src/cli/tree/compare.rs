//! Compares directories and file layouts, for `dfs diff` and incremental saves.
//!
//! Every inode in a fork or snapshot has an [`Origin`], which identifies the inode it was cloned
//! from. A subtree that two forks still share is therefore skipped without being read.

use std::collections::BTreeMap;

use dfs_client::{Client, ReadDir};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, ByteRange, FileKind, InodeId, Name};
use dfs_proto::wire::namespace::{Origin, Query, QueryReply};

use super::read::{DataExtent, ExtentData};

/// One side of a [`Pair`]: the inode that the name refers to in one directory.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Side {
    pub attributes: Attributes,
    /// False if a mount holds the write delegation, so that the attributes may be stale.
    pub is_valid: bool,
    origin: Origin,
}

impl Side {
    /// Wraps the result of a path lookup, whose origin is unknown.
    pub(crate) fn of(attributes: Attributes) -> Side {
        Side { attributes, is_valid: true, origin: Origin::default() }
    }

    /// Whether both inodes are known to be identical, including their descendants. Origin number 0
    /// means unknown. A directory's origin number changes whenever its subtree changes. A file
    /// keeps its origin number when it changes, so files must also have the same version.
    fn is_same(&self, other: &Side) -> bool {
        let has_same_origin = self.origin.number > 0 && self.origin.number == other.origin.number;
        let has_same_version =
            self.is_valid && other.is_valid && self.attributes.version == other.attributes.version;
        let kind = self.attributes.kind;
        has_same_origin
            && kind == other.attributes.kind
            && (kind == FileKind::Directory || has_same_version)
    }
}

/// A name that exists in at least one of the two directories.
#[derive(Clone, Debug)]
pub(crate) struct Pair {
    pub name: Name,
    pub old: Option<Side>,
    pub new: Option<Side>,
}

/// Returns the entries that may differ between two directories, sorted by name. If mounts are
/// writing there, call [`Client::totals_at`] first, which makes them flush their changes.
pub(crate) fn pairs(client: &Client, old: InodeId, new: InodeId) -> Result<Vec<Pair>, Status> {
    let mut all: BTreeMap<Name, [Option<Side>; 2]> = BTreeMap::new();
    for (side, ino) in [old, new].into_iter().enumerate() {
        let mut listing = ReadDir::new(client, ino);
        while let Some(entries) = listing.next_page()? {
            let origins = origins(client, entries.iter().map(|entry| entry.attributes.ino))?;
            for (entry, origin) in entries.into_iter().zip(origins) {
                let attributes = entry.attributes;
                let is_valid = entry.attributes_valid;
                let found = Side { attributes, is_valid, origin };
                all.entry(entry.name).or_default()[side] = Some(found);
            }
        }
    }
    let pairs = all.into_iter().map(|(name, [old, new])| Pair { name, old, new });
    let differ = |pair: &Pair| match (&pair.old, &pair.new) {
        (Some(old), Some(new)) => !old.is_same(new),
        _ => true,
    };
    Ok(pairs.filter(differ).collect())
}

/// Returns the origins of up to one listing page of inodes.
pub(crate) fn origins(
    client: &Client,
    inos: impl Iterator<Item = InodeId>,
) -> Result<Vec<Origin>, Status> {
    let inos: Vec<InodeId> = inos.collect();
    let count = inos.len();
    if count == 0 {
        return Ok(Vec::new());
    }
    match client.query(Query::Origins(inos))? {
        QueryReply::Origins(origins) if origins.len() == count => Ok(origins),
        _ => Err(Status::Malformed),
    }
}

/// Returns the ranges below `size` where two files do not share storage, so that their contents may
/// differ. Each range comes with a flag that is false if the old file has a hole there.
pub(crate) fn unshared_ranges(
    old: &[DataExtent],
    new: &[DataExtent],
    size: u64,
) -> Vec<(ByteRange, bool)> {
    let mut position = 0;
    let mut next_old = 0;
    let mut next_new = 0;
    let mut found = Vec::new();
    while position < size {
        let (in_old, old_end) = extent_at(old, &mut next_old, position);
        let (in_new, new_end) = extent_at(new, &mut next_new, position);
        let range =
            ByteRange { offset: position, length: old_end.min(new_end).min(size) - position };
        let is_same = match (in_old, in_new) {
            (Some(old), Some(new)) => share_storage(old, new, range),
            (None, None) => true,
            _ => false,
        };
        if !is_same {
            found.push((range, in_old.is_some()));
        }
        position = range.end();
    }
    found
}

/// Returns the extent at `position` (`None` for a hole) and where that extent or hole ends. `next`
/// is a cursor into the extents, so offsets must not decrease between calls.
fn extent_at<'a>(
    extents: &'a [DataExtent],
    next: &mut usize,
    position: u64,
) -> (Option<&'a DataExtent>, u64) {
    while extents.get(*next).is_some_and(|extent| extent.range.end() <= position) {
        *next += 1;
    }
    match extents.get(*next) {
        Some(extent) if extent.range.offset <= position => (Some(extent), extent.range.end()),
        Some(extent) => (None, extent.range.offset),
        None => (None, u64::MAX),
    }
}

fn share_storage(old: &DataExtent, new: &DataExtent, range: ByteRange) -> bool {
    let skipped = |extent: &DataExtent| range.offset - extent.range.offset;
    match (&old.content, &new.content) {
        (
            ExtentData::Chunk { hash, skip, .. },
            ExtentData::Chunk { hash: other, skip: other_skip, .. },
        ) => {
            let position = u64::from(*skip) + skipped(old);
            hash == other && position == u64::from(*other_skip) + skipped(new)
        }
        (ExtentData::Inline(bytes), ExtentData::Inline(other)) => {
            let part = |bytes: &bytes::Bytes, extent: &DataExtent| {
                let begin = skipped(extent) as usize;
                bytes.get(begin..begin + range.length as usize).map(<[u8]>::to_vec)
            };
            part(bytes, old).is_some_and(|bytes| Some(bytes) == part(other, new))
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::ChunkHash;

    use super::*;

    fn chunk(offset: u64, length: u64, content: &str, skip: u32) -> DataExtent {
        let hash = ChunkHash::of(content.as_bytes());
        let content = ExtentData::Chunk { hash, skip, total: 0 };
        DataExtent { range: ByteRange { offset, length }, content }
    }

    fn inline(offset: u64, text: &'static str) -> DataExtent {
        let range = ByteRange { offset, length: text.len() as u64 };
        DataExtent { range, content: ExtentData::Inline(text.into()) }
    }

    #[test]
    fn only_unshared_ranges_differ() {
        let find = |old: &[DataExtent], new: &[DataExtent], size| {
            let found = unshared_ranges(old, new, size).into_iter();
            found.map(|(range, has_data)| (range.offset, range.end(), has_data)).collect::<Vec<_>>()
        };
        let old = [chunk(0, 100, "a", 0), chunk(200, 50, "b", 0)];
        assert_eq!(find(&old, &old, 300), []);
        // The same chunk, split around an overwritten range.
        let new = [chunk(0, 40, "a", 0), inline(40, "new"), chunk(43, 57, "a", 43)];
        assert_eq!(find(&old, &new, 300), [(40, 43, true), (200, 250, true)]);
        assert_eq!(find(&new, &old, 220), [(40, 43, true), (200, 220, false)]);
        assert_eq!(find(&[chunk(0, 9, "a", 1)], &[chunk(0, 9, "a", 0)], 9), [(0, 9, true)]);
        assert_eq!(
            find(&[inline(0, "abc")], &[inline(0, "a"), inline(1, "bx")], 3),
            [(1, 3, true)]
        );
    }
}
