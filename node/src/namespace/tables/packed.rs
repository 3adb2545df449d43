//! A packed representation that stores a file's inode and first slot in less than half the memory
//! of the general records.
//!
//! Most files are small, rarely rewritten and have one extent. They are stored with narrow integers
//! and unpacked on each read. A record that does not fit keeps its general form. Packing is
//! invisible to readers, Raft snapshots and the state hash.
//!
//! There are two costs. Each read copies and rehashes the inline data. A file freed while a Raft
//! snapshot is being sent is kept unpacked for that snapshot, at up to three times its charged
//! size.

use bytes::Bytes;
use dfs_proto::cluster::capacity::allocation;
use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::limits;
use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::types::{ChunkHash, InodeId, Timestamp};

use super::inode::{Backref, Body, File, Inode, PackedTime, frozen_inode, is_frozen};
use super::packed_map::Packed;
use super::slot::{Content, Slot};

/// Frozen inodes are numbered above this, and charged at their packed size. Those from before
/// protocol level 17 have lower numbers, and keep the full charge.
pub(crate) const PACKED_AFTER: u64 = 1 << 61;

/// Memory charged for a packed inode and a packed slot. Then, for frozen inodes only: the overhead
/// of inline data, the overhead of a directory entry, and a directory's entry list.
pub(crate) const FILE_BYTES: u64 = 72;
const SLOT_BYTES: u64 = 56;
const INLINE_BYTES: u64 = 40;
pub(crate) const NAME_BYTES: u64 = 64;
pub(crate) const LIST_BYTES: u64 = 80;
const _: () = assert!(size_of::<PackedFile>() + 8 <= FILE_BYTES as usize);
const _: () = assert!(size_of::<PackedSlot>() + 8 <= SLOT_BYTES as usize);

/// The inode of a regular file. The field widths are part of the protocol: they decide which files
/// are packed, and therefore how much is charged.
#[derive(Clone, Debug)]
pub(crate) struct PackedFile {
    /// atime, mtime and ctime, each as seconds and nanoseconds.
    times: [[u32; 2]; 3],
    uid: u32,
    gid: u32,
    links: u32,
    size: u32,
    /// Split in halves to avoid 8-byte alignment.
    backref: [u32; 2],
    version: u16,
    data_version: u16,
    layout: u16,
    blocks: u16,
    mode: u16,
    xattrs: XattrFlags,
    replicas: Replicas,
}

/// The first slot (1 MiB section) of a file. It has a single extent, at offset 0.
#[derive(Clone, Debug)]
pub(crate) struct PackedSlot {
    version: u16,
    created_layout: u16,
    length: u32,
    content: PackedContent,
}

#[derive(Clone, Debug)]
enum PackedContent {
    /// Not `Bytes`, whose first clone would allocate a reference count.
    Inline(Box<[u8]>),
    Chunk {
        hash: ChunkHash,
        offset: u32,
    },
}

impl Packed for PackedFile {
    type Record = Inode;

    fn of(_: InodeId, inode: &Inode) -> Option<PackedFile> {
        let Inode { version, atime, mtime, ctime, uid, gid, links, mode, xattrs, .. } = *inode;
        let File { size, blocks, data_version, layout, ref truncations } = *inode.file()?;
        if !truncations.is_empty() || inode.metadata_blocks > 0 {
            return None;
        }
        let time = |time: PackedTime| {
            let Timestamp { seconds, nanos } = time.into();
            Some([seconds.try_into().ok()?, nanos])
        };
        let backref = inode.backref.0.0;
        Some(PackedFile {
            times: [time(atime)?, time(mtime)?, time(ctime)?],
            uid,
            gid,
            links,
            size: size.try_into().ok()?,
            backref: [(backref >> 32) as u32, backref as u32],
            version: version.try_into().ok()?,
            data_version: data_version.try_into().ok()?,
            layout: layout.try_into().ok()?,
            blocks: blocks.try_into().ok()?,
            mode,
            xattrs,
            replicas: inode.replicas,
        })
    }

    fn unpack(&self) -> Inode {
        let [atime, mtime, ctime] =
            self.times.map(|[seconds, nanos]| Timestamp { seconds: seconds.into(), nanos }.into());
        let [high, low] = self.backref.map(u64::from);
        Inode {
            version: self.version.into(),
            atime,
            mtime,
            ctime,
            uid: self.uid,
            gid: self.gid,
            links: self.links,
            mode: self.mode,
            xattrs: self.xattrs,
            metadata_blocks: Default::default(),
            body: Body::File(File {
                size: self.size.into(),
                blocks: self.blocks.into(),
                data_version: self.data_version.into(),
                layout: self.layout.into(),
                truncations: Box::default(),
            }),
            backref: Backref(InodeId(high << 32 | low)),
            replicas: self.replicas,
        }
    }
}

impl PackedSlot {
    /// An ordinary file with more inline data than it may keep is about to be compacted, and may be
    /// growing. Packing it would copy the data on every write.
    pub(crate) fn fits(ino: InodeId, index: u64, slot: &Slot) -> bool {
        index == 0
            && matches!(slot.extents(), [only] if only.start == 0 && !only.is_reserved())
            && slot.version.max(slot.created_layout) <= u16::MAX.into()
            && slot.replicas == Default::default()
            && !slot.is_preallocated
            && (is_frozen(ino) || slot.inline_bytes() <= limits::INLINE_KEPT_BYTES_MAX as u64)
    }
}

impl Packed for PackedSlot {
    type Record = Slot;

    fn of(ino: InodeId, slot: &Slot) -> Option<PackedSlot> {
        let only = slot.extents().first().filter(|_| PackedSlot::fits(ino, 0, slot))?;
        let version = slot.version as u16;
        let created_layout = slot.created_layout as u16;
        let content = match only.content {
            Content::Inline(ref bytes) => PackedContent::Inline(bytes[..].into()),
            Content::Chunk { hash, offset } => PackedContent::Chunk { hash, offset },
            Content::Reserved => return None,
        };
        Some(PackedSlot { version, created_layout, length: only.length, content })
    }

    fn unpack(&self) -> Slot {
        let content = match self.content {
            PackedContent::Inline(ref bytes) => Content::Inline(Bytes::copy_from_slice(bytes)),
            PackedContent::Chunk { hash, offset } => Content::Chunk { hash, offset },
        };
        let mut slot = Slot::of_extent(self.length, content);
        (slot.version, slot.created_layout) = (self.version.into(), self.created_layout.into());
        slot
    }
}

/// Whether this inode's records are charged at their packed size at every level.
pub(crate) fn is_packed(ino: InodeId) -> bool {
    ino > frozen_inode(PACKED_AFTER)
}

/// Memory charged for a packed slot of an inode for which [`is_packed`] is false.
pub(crate) fn discounted_slot_charge(slot: &Slot) -> u64 {
    SLOT_BYTES + allocation(slot.inline_bytes())
}

/// Memory charged for a packed slot of an inode for which [`is_packed`] is true.
pub(crate) fn slot_charge(slot: &Slot) -> u64 {
    let inline = slot.inline_bytes();
    SLOT_BYTES + inline + if inline > 0 { INLINE_BYTES } else { 0 }
}
