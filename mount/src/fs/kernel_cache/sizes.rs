//! Keeps cached reads from stopping at an old file size.
//!
//! A cached read ends at the kernel's size of the file (`i_size`). The revalidation before the read
//! cannot be trusted to update that size, because it can be superseded until the reading thread
//! runs again. If a file has grown, the mount therefore *extends* the kernel's size before it
//! replies, with a notification that cannot be superseded (see `fuse/notifier.rs`).
//!
//! - Stale pages must be dropped first. The old last page is padded with zeros, which the new size
//!   would expose as data.
//! - Dropping them supersedes the revalidation, and only a reply can reduce the size. Pages are
//!   therefore not dropped for a file that may have shrunk.
//!
//! The kernel does not say which replies it ignored, so its size is known only within bounds.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use dfs_proto::types::{Attributes, FileKind, InodeId};

use super::in_flight::InFlight;
use crate::fs::requests::{Reply, Token};

/// Distinguishes the IDs of extensions from those of invalidations.
const EXTENSION_BIT: u64 = 1 << 63;
/// How long a truncation's reply waits for an extension that would undo it. The wait is bounded
/// because the extension may need a page whose writeback the truncation blocks.
pub(super) const EXTENSION_WAIT_MAX: Duration = Duration::from_secs(1);

/// Raises the kernel's size of a file, if it is smaller. May block on the last page's lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SizeExtension {
    pub id: u64,
    pub ino: InodeId,
    pub size: u64,
}

/// Bounds on the kernel's size of a file.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    min: u64,
    max: u64,
    /// The value of `max` when pages were last read.
    max_at_read: u64,
}

/// A revalidation whose reply has not been sent.
#[derive(Debug)]
struct Revalidation {
    /// [`Bounds::max`] when the request arrived.
    old_max: u64,
    /// The smallest size that the file was seen to have since then. That is enough for the reader,
    /// and more could undo a truncation.
    size: u64,
    stage: Stage,
}

#[derive(Debug, PartialEq)]
enum Stage {
    Querying,
    SizeKnown,
    /// A page invalidation was requested after the size became known.
    Dropping,
}

/// The sizes of the regular files that the kernel knows.
#[derive(Debug, Default)]
pub(super) struct Sizes {
    /// Whether the driver sends extensions to the kernel.
    pub is_enabled: bool,
    bounds: BTreeMap<InodeId, Bounds>,
    revalidations: BTreeMap<(InodeId, Token), Revalidation>,
    /// Incomplete extensions, by ID. Each file has at most one.
    extensions: BTreeMap<u64, SizeExtension>,
    unsent: VecDeque<SizeExtension>,
    next_id: u64,
}

impl Sizes {
    pub fn on_revalidate(&mut self, ino: InodeId, token: Token) {
        if let Some(bounds) = self.bounds.get(&ino).filter(|_| self.is_enabled) {
            let new = Revalidation { old_max: bounds.max, size: u64::MAX, stage: Stage::Querying };
            self.revalidations.insert((ino, token), new);
        }
    }

    /// Records the size that a revalidation found. Returns whether the kernel's size may be
    /// smaller, and was certainly not larger.
    pub fn on_size_known(&mut self, ino: InodeId, token: Token, size: u64) -> bool {
        let Some(revalidation) = self.revalidations.get_mut(&(ino, token)) else { return false };
        revalidation.size = revalidation.size.min(size);
        revalidation.stage = Stage::SizeKnown;
        size >= revalidation.old_max && self.bounds.get(&ino).is_some_and(|old| size > old.min)
    }

    /// Whether the kernel has read pages since it was told this size.
    pub fn was_read_at(&self, ino: InodeId, size: u64) -> bool {
        self.bounds.get(&ino).is_some_and(|bounds| bounds.max_at_read == size)
    }

    /// Called when the file's readers begin to wait for a page invalidation.
    pub fn on_dropping(&mut self, ino: InodeId) {
        self.revalidations_up_to(ino, Token::MAX)
            .filter(|revalidation| revalidation.stage == Stage::SizeKnown)
            .for_each(|revalidation| revalidation.stage = Stage::Dropping);
    }

    /// Starts an extension after that invalidation. Returns `false` if none is needed.
    pub fn extend(&mut self, ino: InodeId) -> bool {
        let size = self.needed_size(ino);
        if self.bounds.get(&ino).is_none_or(|bounds| size <= bounds.min) {
            return false;
        }
        self.next_id += 1;
        let extension = SizeExtension { id: EXTENSION_BIT | self.next_id, ino, size };
        self.extensions.insert(extension.id, extension);
        self.unsent.push_back(extension);
        true
    }

    pub fn is_extending(&self, ino: InodeId) -> bool {
        self.extensions.values().any(|extension| extension.ino == ino)
    }

    /// If `id` belongs to an extension, completes it and returns its file.
    pub fn on_extended(&mut self, id: u64) -> Option<InodeId> {
        let SizeExtension { ino, size, .. } = self.extensions.remove(&id)?;
        // A truncation may have reached the kernel before or after the extension.
        let min = self.needed_size(ino);
        self.bounds
            .entry(ino)
            .and_modify(|old| *old = Bounds { min, max: old.max.max(size), ..*old });
        Some(ino)
    }

    /// Records how a reply that is being sent may change the kernel's size.
    pub fn on_reply(
        &mut self,
        token: Token,
        request: &InFlight,
        reply: &Reply,
        is_leased: impl Fn(InodeId) -> bool,
    ) {
        if let InFlight::Revalidate { ino } = *request {
            self.revalidations.remove(&(ino, token));
        }
        match (request, reply) {
            (_, Reply::Attributes(file) | Reply::Entry(file) | Reply::Created(_, file)) => {
                let Attributes { ino, size, kind: FileKind::File, .. } = *file else { return };
                self.on_offered(ino, size);
                self.limit(ino, token, size);
                if let InFlight::SetAttributes { truncates: true, .. } = request {
                    self.limit(ino, Token::MAX, size);
                    self.on_accepted(ino, size);
                    self.on_local_change(ino, size, is_leased);
                }
            }
            (&InFlight::Read { ino, range, paged: true }, Reply::Bytes(bytes)) => {
                let Some(bounds) = self.bounds.get_mut(&ino) else { return };
                bounds.max_at_read = bounds.max;
                // The kernel takes a short read as the end of the file.
                if (bytes.len() as u64) < range.length {
                    let end = range.offset + bytes.len() as u64;
                    bounds.min = bounds.min.min(end);
                    self.limit(ino, token, end);
                }
            }
            (
                &(InFlight::Write { ino, offset, mapped: false, .. }
                | InFlight::ModifyRange { ino, size_min: offset }),
                &Reply::Written(length),
            ) => self.on_local_change(ino, offset.saturating_add(length.into()), is_leased),
            (&InFlight::ModifyRange { ino, size_min }, Reply::Done) => {
                self.on_local_change(ino, size_min, is_leased)
            }
            _ => {}
        }
    }

    /// Records a size that the kernel may ignore, unless the inode is new to it.
    pub fn on_offered(&mut self, ino: InodeId, size: u64) {
        let bounds =
            self.bounds.entry(ino).or_insert(Bounds { min: size, max: size, max_at_read: 0 });
        *bounds = Bounds { min: bounds.min.min(size), max: bounds.max.max(size), ..*bounds };
    }

    /// Records that the kernel accepted an offered size, which replaces any larger one.
    pub fn on_accepted(&mut self, ino: InodeId, size: u64) {
        self.bounds.entry(ino).and_modify(|bounds| bounds.max = size.max(bounds.min));
    }

    /// Called when the kernel evicts the inode.
    pub fn forget(&mut self, ino: InodeId) {
        self.bounds.remove(&ino);
    }

    pub fn poll_extension(&mut self) -> Option<SizeExtension> {
        self.unsent.pop_front()
    }

    /// Records a system call that raises the kernel's size to `size` before it returns. Without a
    /// lease, readers cannot wait for that, because the size may include other mounts' writes.
    fn on_local_change(&mut self, ino: InodeId, size: u64, is_leased: impl Fn(InodeId) -> bool) {
        let Some(bounds) = self.bounds.get_mut(&ino) else { return };
        bounds.max = bounds.max.max(size);
        if size > bounds.min && is_leased(ino) {
            bounds.min = size;
        }
    }

    /// The size that satisfies all readers that waited for the invalidation.
    fn needed_size(&mut self, ino: InodeId) -> u64 {
        self.revalidations_up_to(ino, Token::MAX)
            .filter(|revalidation| revalidation.stage == Stage::Dropping)
            .map(|revalidation| revalidation.size)
            .max()
            .unwrap_or(0)
    }

    /// Applies the size that the request `token` found to the revalidations that began before it.
    fn limit(&mut self, ino: InodeId, token: Token, size: u64) {
        self.revalidations_up_to(ino, token).for_each(|older| older.size = older.size.min(size));
    }

    fn revalidations_up_to(
        &mut self,
        ino: InodeId,
        token: Token,
    ) -> impl Iterator<Item = &mut Revalidation> {
        self.revalidations.range_mut((ino, Token::MIN)..=(ino, token)).map(|(_, value)| value)
    }
}
