//! The inode record: the attributes of a file, directory, symbolic link or special file, plus a
//! directory's fork and quota state. Directory entries are separate records, and so is each slot (a
//! 1 MiB section of a file).
//!
//! A *fork* is a copy-on-write clone of a subtree. It shares an immutable *image* of its source,
//! which consists of *frozen* inodes. See `tables/sharing.rs`.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::limits;
use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, MODE_BITS, Timestamp};
use dfs_proto::wire::names::DIRECTORY_BYTES;
use dfs_proto::wire::namespace::{LayoutVersion, NewKind, SetAttributes, SetTime, Totals};
use dfs_proto::wire::owner_access::OwnerAccess;
use dfs_proto::wire::quota::{QuotaLimits, QuotaPolicy, QuotaUsage};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::digest::{Digest, DigestKind};

/// Memory charged for a pending truncation. Charges are constants rather than `size_of`, because
/// they decide whether an operation fits, and all builds must agree on that.
const PENDING_TRUNCATION_BYTES: u64 = 24;
const _: () = assert!(size_of::<PendingTruncation>() <= PENDING_TRUNCATION_BYTES as usize);
/// Memory charged for [`Sharing`].
const SHARING_BYTES: u64 = 72;
const _: () = assert!(size_of::<Sharing>() <= SHARING_BYTES as usize);
/// Memory charged for [`OwnQuota`].
const QUOTA_BYTES: u64 = 80;
const _: () = assert!(size_of::<OwnQuota>() + 16 <= QUOTA_BYTES as usize);
/// Memory charged for [`Sums`], excluding the name in its cursor.
const SUMS_BYTES: u64 = 112;
const _: () = assert!(size_of::<Sums>() + 32 <= SUMS_BYTES as usize);
/// Memory charged for [`Frozen`].
const FROZEN_BYTES: u64 = 112;
const _: () = assert!(size_of::<Frozen>() + 16 <= FROZEN_BYTES as usize);
/// Memory charged for [`FrozenExtra`].
const FROZEN_EXTRA_BYTES: u64 = 64;
const _: () = assert!(size_of::<FrozenExtra>() + 16 <= FROZEN_EXTRA_BYTES as usize);
/// Fork support must not enlarge ordinary inodes.
const _: () = assert!(size_of::<Inode>() <= 128);

/// Base of the frozen inode numbers. Ordinary allocation would take centuries to reach it.
const FIRST_FROZEN: u64 = 1 << 63;

pub(crate) fn is_frozen(ino: InodeId) -> bool {
    ino.0 >= FIRST_FROZEN
}

/// The number of the `count`-th frozen inode, counted from 1.
pub(crate) fn frozen_inode(count: u64) -> InodeId {
    InodeId(FIRST_FROZEN + count)
}

/// A timestamp in 12 bytes instead of 16.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackedTime([u32; 3]);

impl From<Timestamp> for PackedTime {
    fn from(time: Timestamp) -> Self {
        PackedTime([(time.seconds as u64 >> 32) as u32, time.seconds as u32, time.nanos])
    }
}

impl From<PackedTime> for Timestamp {
    fn from(PackedTime([high, low, nanos]): PackedTime) -> Self {
        Timestamp { seconds: (u64::from(high) << 32 | u64::from(low)) as i64, nanos }
    }
}

/// One inode. Kept small: a million empty files are a million of these.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Inode {
    /// Incremented on every change of the inode.
    pub version: u64,
    pub atime: PackedTime,
    pub mtime: PackedTime,
    pub ctime: PackedTime,
    pub uid: u32,
    pub gid: u32,
    /// Link count. For a directory, 2 plus the number of subdirectories. An inode with 0 links is
    /// an orphan.
    pub links: u32,
    pub mode: u16,
    /// Summary of its extended attributes.
    pub xattrs: XattrFlags,
    pub body: Body,
    pub backref: Backref,
    /// Replication factor. It can be changed only on directories.
    pub replicas: Replicas,
    /// The 512-byte blocks that quotas count for extended attributes and the symlink target.
    pub metadata_blocks: u16,
}

/// A tagged back pointer, whose meaning depends on the inode:
/// - For an ordinary inode, it is the parent directory, or `NOWHERE` or `SEVERAL` (see
///   `tables/sharing.rs`). This is derived from the directory entries and is not serialized.
/// - For a frozen inode, it is the one that was frozen. Directories that a release before 0.2.0
///   has frozen may lack it.
/// - For an inode that was unlinked under a quota, it is that quota's directory.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backref(pub InodeId);

/// Tag bit for a frozen inode.
const COPIED: u64 = 1 << 63;
/// Tag bit for an inode that lost its last link under a quota.
const REMOVED: u64 = 1 << 62;

impl Backref {
    /// `had_links`: whether the source inode had several hard links.
    pub(crate) fn frozen_from(ino: InodeId, had_links: bool) -> Backref {
        Backref(InodeId(COPIED | ino.0 << 1 | u64::from(had_links)))
    }

    /// For a frozen inode: its source inode, and whether the source inode had several hard links.
    pub(crate) fn source(self) -> Option<(InodeId, bool)> {
        let has_frozen_tag = self.0.0 >= COPIED && self.0.0 != u64::MAX;
        has_frozen_tag.then_some((InodeId((self.0.0 & !COPIED) >> 1), self.0.0 % 2 == 1))
    }

    /// `is_counted`: whether the unlinked file is still in use, and so counts against `quota`.
    pub(crate) fn removed_in(quota: InodeId, is_counted: bool) -> Backref {
        Backref(InodeId(REMOVED | quota.0 << 1 | u64::from(is_counted)))
    }

    /// The inverse of [`Backref::removed_in`].
    pub(crate) fn removal(self) -> Option<(InodeId, bool)> {
        let is_removed = (REMOVED..COPIED).contains(&self.0.0);
        is_removed.then_some((InodeId((self.0.0 & !REMOVED) >> 1), self.0.0 % 2 == 1))
    }

    /// The value that is serialized and hashed: 0 if the pointer is derived.
    fn record(self) -> u64 {
        if (REMOVED..u64::MAX).contains(&self.0.0) { self.0.0 } else { 0 }
    }
}

impl PartialEq for Backref {
    fn eq(&self, other: &Backref) -> bool {
        self.record() == other.record()
    }
}

impl Eq for Backref {}

impl Serialize for Backref {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.record().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Backref {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let record = u64::deserialize(deserializer)?;
        let backref = Backref(InodeId(record));
        // The state hash does not cover a derived pointer, so it would not reveal a wrong one.
        let is_stored = backref.record() == record;
        is_stored.then_some(backref).ok_or_else(|| serde::de::Error::custom("a derived pointer"))
    }
}

/// The part that depends on the kind of the inode.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Body {
    File(File),
    Directory(Directory),
    Symlink(Box<[u8]>),
    Special { kind: FileKind, rdev: u32 },
}

/// A regular file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct File {
    pub size: u64,
    /// Space of all slots in units of 512 bytes, including slots that a truncation hides.
    pub blocks: u64,
    /// Incremented when the data or size changes, but not by compaction.
    pub data_version: u64,
    /// Incremented when the extents change. Slots take their `version` and `created_layout` from
    /// it.
    pub layout: u64,
    /// Truncations whose slots are not all freed yet, oldest first. They are also sorted by `from`,
    /// because a truncation supersedes earlier ones that start at or after its slot.
    pub truncations: Box<[PendingTruncation]>,
}

/// A truncation whose slots are not all freed yet. The slots from index `from` on read as holes if
/// they were created before the truncation, that is, if their `created_layout` is at most `layout`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingTruncation {
    pub from: u64,
    pub layout: u64,
    /// The slot index at which freeing resumes. Truncated slots below it are already freed.
    pub next: u64,
}

/// A directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Directory {
    pub parent: InodeId,
    /// The readdir cookie most recently assigned to an entry in this directory.
    pub cookie: u64,
    /// Number of entries, excluding `.snap`.
    pub entries: u64,
    /// Present only if the directory takes part in a fork, or has a quota or cached totals.
    pub sharing: Option<Box<Sharing>>,
    pub frozen: Option<Box<Frozen>>,
    /// Cache of the enclosing quota. See `tables/quotas.rs`.
    #[serde(skip)]
    pub cached_quota: CachedQuota,
    /// The value of `Store::quota_epoch` when `cached_quota` was set.
    #[serde(skip)]
    pub quota_epoch: QuotaEpoch,
    /// Gives the compiler a place for the tag of [`Body`], which saves 8 bytes in every inode.
    #[serde(skip)]
    pub niche: bool,
}

/// A directory's fork, usage and quota state. See `tables/sharing.rs`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sharing {
    /// Whether this is a `.snap` directory.
    pub is_snap_dir: bool,
    /// Whether this fork lacks the unflushed changes of an unresponsive session.
    pub is_partial: bool,
    /// For a directory in a fork: the frozen directory whose entries it shares.
    pub base: InodeId,
    /// This directory shares the entries of `base` up to this readdir cookie; 0 if it shares none.
    pub shared_up_to: u64,
    /// Number of shared entries, and how many of them are directories.
    pub shared_entries: u64,
    pub shared_directories: u32,
    /// This directory's cached frozen image, possibly unfinished; 0 if none. The image has the same
    /// hard links, but its timestamps and versions may be older.
    pub image: InodeId,
    /// Cached totals of the subtree.
    pub sums: Option<Box<Sums>>,
    /// See [`Frozen::subtree_id`]. 0 if the subtree has changed since it was last frozen.
    pub subtree_id: u64,
    pub quota: Option<Box<OwnQuota>>,
    /// For a snapshot that counts against a quota: the quota and the usage.
    pub charge: Option<Box<(InodeId, QuotaUsage)>>,
    /// Whether `quota` was copied from the source and is not enforced. See `fork/quotas.rs`.
    pub is_quota_copied: bool,
}

impl Sharing {
    /// Records the quota settings of the directory that this one was cloned from, without enforcing
    /// them yet.
    pub(crate) fn copy_quota(&mut self, policy: Option<QuotaPolicy>) {
        let counted = QuotaUsage::default();
        self.quota =
            policy.map(|QuotaPolicy { limits, user }| Box::new(OwnQuota { limits, counted, user }));
        self.is_quota_copied = policy.is_some();
    }
}

/// The limits and current usage of a directory's quota.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OwnQuota {
    pub limits: QuotaLimits,
    pub counted: QuotaUsage,
    /// The user who set the quota.
    pub user: u32,
}

/// The result or progress of `Op::Measure`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sums {
    pub totals: Totals,
    pub is_finished: bool,
    /// Cursor of an unfinished scan: the last name counted.
    #[serde(with = "serde_bytes")]
    pub last: Vec<u8>,
    /// Covers the directory itself and what `totals` covers.
    pub owner_access: OwnerAccess,
}

/// The additional state of a frozen directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Frozen {
    /// Number of references from entries of frozen parents, and from directories that have this one
    /// as their `Sharing::base`.
    pub references: u64,
    /// Number of directories that cache this one as their `image`.
    pub images: u64,
    pub is_finished: bool,
    /// Depth of the subtree.
    pub levels: u32,
    pub totals: Totals,
    /// A large file that is partly frozen and not linked yet, and the slot at which to resume.
    pub pending: InodeId,
    pub pending_slot: u64,
    /// Identifies the subtree's content: equal IDs mean equal subtrees. A new image of an unchanged
    /// directory reuses the ID of the previous image, even if the previous image was freed.
    pub subtree_id: u64,
    pub hard_links: HardLinks,
    /// Whether any descendant of the source directory had a quota.
    pub has_quotas_below: bool,
    pub extra: Option<Box<FrozenExtra>>,
    /// Covers the directory itself and what `totals` covers.
    pub owner_access: OwnerAccess,
}

/// The state that only a few frozen directories have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FrozenExtra {
    /// The quota of the source directory.
    pub quota: Option<QuotaPolicy>,
    /// For the root of an image: the metadata that building the image added.
    pub added_bytes: u64,
}

/// Whether any file in a frozen subtree had several hard links when it was frozen.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub(crate) enum HardLinks {
    #[default]
    None,
    /// The subtree is a frozen fork whose source had hard links. Its files still record those
    /// links, but forking made each name a separate file.
    Elsewhere,
    /// The files were hard-linked in the subtree that was frozen.
    Here,
}

impl Directory {
    /// Adds the fork, usage and quota state to the digest.
    fn digest_sharing(&self, mut digest: Digest) -> Digest {
        if let Some(sharing) = &self.sharing {
            let Sharing {
                is_snap_dir,
                is_partial,
                base,
                shared_up_to,
                shared_entries,
                shared_directories,
                image,
                ref sums,
                subtree_id,
                ref quota,
                ref charge,
                is_quota_copied,
            } = **sharing;

            let flags = u64::from(is_partial) << 33 | u64::from(is_snap_dir) << 32;
            let flags = flags | u64::from(is_quota_copied) << 40;
            let flags = flags | u64::from(shared_directories);
            let numbers = [flags, base.0, shared_up_to, shared_entries, image.0, subtree_id];
            digest = numbers.into_iter().fold(digest, Digest::word);
            if let Some(Sums { totals, is_finished, last, owner_access }) = sums.as_deref() {
                let flags = u64::from(owner_access.0) << 8 | u64::from(*is_finished);
                digest = digest.word(flags).bytes(last);
                digest = digest_of_totals(digest, totals);
            }
            if let Some((quota, usage)) = charge.as_deref() {
                digest = digest.word(quota.0).word(usage.names).word(usage.blocks);
            }
            if let Some(OwnQuota { limits, counted, user }) = quota.as_deref() {
                // Hash a missing limit as `u64::MAX`, which no real limit can be.
                let limits = [limits.bytes, limits.files].map(|limit| limit.unwrap_or(u64::MAX));
                let numbers = [counted.names, counted.blocks, u64::from(*user)];
                digest = limits.into_iter().chain(numbers).fold(digest, Digest::word);
            }
        }
        if let Some(frozen) = &self.frozen {
            let Frozen {
                references,
                images,
                is_finished,
                levels,
                totals,
                pending,
                pending_slot,
                subtree_id,
                hard_links,
                has_quotas_below,
                ref extra,
                owner_access,
            } = **frozen;
            if let Some(FrozenExtra { quota, added_bytes }) = extra.as_deref() {
                digest = quota.iter().fold(digest.word(*added_bytes), digest_of_policy);
            }
            let flags = u64::from(is_finished) << 32 | u64::from(levels);
            let flags = u64::from(has_quotas_below) << 35 | (hard_links as u64) << 33 | flags;
            let flags = u64::from(owner_access.0) << 40 | flags;
            let numbers = [flags, references, images, pending.0, pending_slot, subtree_id];
            digest = numbers.into_iter().fold(digest, Digest::word);
            digest = digest_of_totals(digest, &totals);
        }
        digest
    }
}

fn digest_of_policy(digest: Digest, QuotaPolicy { limits, user }: &QuotaPolicy) -> Digest {
    let limits = [limits.bytes, limits.files].map(|limit| limit.unwrap_or(u64::MAX));
    limits.into_iter().fold(digest.word(u64::from(*user)), Digest::word)
}

impl File {
    /// Whether the slot was truncated away and only waits to be freed, so that it reads as a hole.
    pub(crate) fn is_slot_truncated(&self, index: u64, created_layout: u64) -> bool {
        self.truncations
            .iter()
            .any(|truncation| index >= truncation.from && created_layout <= truncation.layout)
    }

    /// The block count for `stat` and quotas. Excludes truncated blocks that are not freed yet.
    pub(crate) fn visible_blocks(&self) -> u64 {
        match self.truncations.is_empty() {
            true => self.blocks,
            false => self.blocks.min(dfs_proto::posix::pages::blocks_of(self.size)),
        }
    }

    pub(crate) fn layout_version(&self) -> LayoutVersion {
        LayoutVersion { data: self.data_version, layout: self.layout }
    }
}

impl Inode {
    /// Creates an inode, which the caller must link into a directory. A directory starts with two
    /// links.
    pub(crate) fn new(
        kind: NewKind,
        parent: InodeId,
        mode: u16,
        uid: u32,
        gid: u32,
        now: Timestamp,
    ) -> Self {
        let body = match kind {
            NewKind::File => Body::File(File::default()),
            NewKind::Directory => Body::Directory(Directory { parent, ..Directory::default() }),
            NewKind::Symlink { target } => Body::Symlink(target.into()),
            special => Body::Special { kind: special.file_kind(), rdev: special.rdev() },
        };
        let links = if matches!(body, Body::Directory(_)) { 2 } else { 1 };
        let now = now.into();
        let mode = mode & MODE_BITS;
        Inode {
            version: 1,
            atime: now,
            mtime: now,
            ctime: now,
            uid,
            gid,
            links,
            mode,
            xattrs: XattrFlags::default(),
            metadata_blocks: 0,
            body,
            backref: Default::default(),
            replicas: Default::default(),
        }
    }

    pub(crate) fn kind(&self) -> FileKind {
        match &self.body {
            Body::File(_) => FileKind::File,
            Body::Directory(_) => FileKind::Directory,
            Body::Symlink(_) => FileKind::Symlink,
            Body::Special { kind, .. } => *kind,
        }
    }

    pub(crate) fn is_directory(&self) -> bool {
        matches!(self.body, Body::Directory(_))
    }

    pub(crate) fn file(&self) -> Option<&File> {
        if let Body::File(file) = &self.body { Some(file) } else { None }
    }

    pub(crate) fn file_mut(&mut self) -> Option<&mut File> {
        if let Body::File(file) = &mut self.body { Some(file) } else { None }
    }

    /// Replaces the file-specific part of a regular file. Does nothing for other inodes.
    pub(crate) fn set_file(&mut self, new: File) {
        if let Body::File(file) = &mut self.body {
            *file = new;
        }
    }

    pub(crate) fn directory(&self) -> Option<&Directory> {
        if let Body::Directory(directory) = &self.body { Some(directory) } else { None }
    }

    pub(crate) fn directory_mut(&mut self) -> Option<&mut Directory> {
        if let Body::Directory(directory) = &mut self.body { Some(directory) } else { None }
    }

    pub(crate) fn sharing(&self) -> Option<&Sharing> {
        self.directory()?.sharing.as_deref()
    }

    /// The directory's quota settings, including unenforced ones in a frozen directory or snapshot.
    pub(crate) fn quota_policy(&self) -> Option<QuotaPolicy> {
        if let Some(frozen) = self.frozen() {
            return frozen.extra.as_ref()?.quota;
        }
        let quota = self.sharing()?.quota.as_ref()?;
        Some(QuotaPolicy { limits: quota.limits, user: quota.user })
    }

    /// The directory's quota, if it is enforced.
    pub(crate) fn quota(&self) -> Option<&OwnQuota> {
        self.sharing().filter(|sharing| !sharing.is_quota_copied)?.quota.as_deref()
    }

    /// See [`Sharing::charge`].
    pub(crate) fn snapshot_charge(&self) -> Option<(InodeId, QuotaUsage)> {
        self.sharing()?.charge.as_deref().copied()
    }

    pub(crate) fn frozen(&self) -> Option<&Frozen> {
        self.directory()?.frozen.as_deref()
    }

    pub(crate) fn frozen_mut(&mut self) -> Option<&mut Frozen> {
        self.directory_mut()?.frozen.as_deref_mut()
    }

    /// Whether this is a `.snap` directory.
    pub(crate) fn is_snap_dir(&self) -> bool {
        self.sharing().is_some_and(|sharing| sharing.is_snap_dir)
    }

    /// The directory that links to this inode. See [`Backref`] for special values.
    pub(crate) fn linked_in(&self) -> InodeId {
        let backref = self.backref;
        if backref.record() > 0 { InodeId(0) } else { backref.0 }
    }

    pub(crate) fn set_linked_in(&mut self, directory: InodeId) {
        self.backref = Backref(directory);
    }

    pub(crate) fn has_pending_truncations(&self) -> bool {
        self.file().is_some_and(|file| !file.truncations.is_empty())
    }

    pub(crate) fn attributes(&self, ino: InodeId) -> Attributes {
        let (size, blocks, data_version) = match &self.body {
            Body::File(file) => (file.size, file.visible_blocks(), file.data_version),
            Body::Directory(_) => (DIRECTORY_BYTES, 0, 0),
            Body::Symlink(target) => (target.len() as u64, 0, 0),
            Body::Special { .. } => (0, 0, 0),
        };
        Attributes {
            ino,
            kind: self.kind(),
            mode: self.mode,
            uid: self.uid,
            gid: self.gid,
            links: self.links,
            size,
            blocks,
            atime: self.atime.into(),
            mtime: self.mtime.into(),
            ctime: self.ctime.into(),
            rdev: if let Body::Special { rdev, .. } = self.body { rdev } else { 0 },
            version: self.version,
            data_version,
            parent: self.directory().map_or(InodeId(0), |directory| directory.parent),
            xattrs: match self.sharing() {
                Some(Sharing { is_snap_dir: true, .. }) => self.xattrs.with(XattrFlags::SNAPSHOTS),
                Some(Sharing { is_partial: true, .. }) => self.xattrs.with(XattrFlags::PARTIAL),
                _ => self.xattrs,
            },
            replicas: self.replicas,
        }
    }

    /// Sets the timestamps for a write. For writeback, `written_at` is when the client buffered it.
    pub(crate) fn set_write_times(&mut self, written_at: Option<Timestamp>, now: Timestamp) {
        let ctime: Timestamp = self.ctime.into();
        // Never set a time earlier than that of the previous change, which another machine's clock
        // may have stamped. Compare with ctime rather than mtime, because an application may have
        // set mtime to a future time, which a write must replace.
        let time = written_at.map_or(now, |time| time.max(ctime));
        (self.mtime, self.ctime) = (time.into(), time.into());
    }

    /// Clears setuid and setgid, as a chown, truncate or write by a non-root user does.
    pub(crate) fn kill_privileges(&mut self) {
        if !self.is_directory() {
            let mut attributes = self.attributes(InodeId(0));
            attributes.kill_privileges();
            self.mode = attributes.mode;
        }
    }

    /// Sets everything except the size, which the caller has already changed.
    pub(crate) fn set_attributes(&mut self, set: &SetAttributes, now: Timestamp) {
        let mut attributes = self.attributes(InodeId(0));
        set.apply_to(&mut attributes, now);
        (self.mode, self.uid, self.gid) = (attributes.mode, attributes.uid, attributes.gid);
        (self.atime, self.mtime, self.ctime) =
            (attributes.atime.into(), attributes.mtime.into(), attributes.ctime.into());
        self.version += 1;
    }

    /// The inode's contribution to the state hash, which nodes compare to detect divergence.
    pub(crate) fn digest(&self, ino: InodeId) -> u64 {
        let mut digest = Digest::new(DigestKind::Inode).word(ino.0).word(self.version);
        for PackedTime([high, low, nanos]) in [self.atime, self.mtime, self.ctime] {
            digest = digest.word(u64::from(high) << 32 | u64::from(low)).word(u64::from(nanos));
        }
        digest = digest.word(u64::from(self.uid) << 32 | u64::from(self.gid));
        digest = digest.word(
            u64::from(self.xattrs.bits()) << 48
                | u64::from(self.links) << 16
                | u64::from(self.mode),
        );
        if self.backref != Default::default() {
            digest = digest.word(self.backref.record());
        }
        digest = digest.replicas(self.replicas);
        if self.metadata_blocks > 0 {
            digest = digest.word(self.metadata_blocks.into());
        }
        match &self.body {
            Body::File(file) => {
                digest = digest
                    .word(0)
                    .word(file.size)
                    .word(file.blocks)
                    .word(file.data_version)
                    .word(file.layout);
                file.truncations
                    .iter()
                    .fold(digest, |digest, truncation| {
                        digest.word(truncation.from).word(truncation.layout).word(truncation.next)
                    })
                    .end()
            }
            Body::Directory(directory) => {
                digest = digest
                    .word(1)
                    .word(directory.parent.0)
                    .word(directory.cookie)
                    .word(directory.entries);
                directory.digest_sharing(digest).end()
            }
            Body::Symlink(target) => digest.word(2).bytes(target).end(),
            Body::Special { kind, rdev } => {
                digest.word(3).word(*kind as u64).word(u64::from(*rdev)).end()
            }
        }
    }

    /// Approximate memory use, including table overhead. It must be the same in every build; see
    /// `PENDING_TRUNCATION_BYTES`.
    pub(crate) fn memory_bytes(&self) -> u64 {
        const RECORD: u64 = 176;
        RECORD
            + match &self.body {
                Body::Symlink(target) => target.len() as u64 + 16,
                Body::File(file) => PENDING_TRUNCATION_BYTES * file.truncations.len() as u64,
                Body::Directory(Directory { sharing, frozen, .. }) => {
                    let sums = sharing.as_ref().and_then(|sharing| sharing.sums.as_ref());
                    let quota = sharing.as_ref().is_some_and(|sharing| sharing.quota.is_some());
                    let extra = frozen.as_ref().is_some_and(|frozen| frozen.extra.is_some());
                    SHARING_BYTES * u64::from(sharing.is_some())
                        + QUOTA_BYTES * u64::from(quota)
                        + self.snapshot_charge().map_or(0, |_| QUOTA_BYTES)
                        + sums.map_or(0, |sums| SUMS_BYTES + sums.last.len() as u64)
                        + FROZEN_BYTES * u64::from(frozen.is_some())
                        + FROZEN_EXTRA_BYTES * u64::from(extra)
                }
                _ => 0,
            }
    }
}

/// Defines a cache cell for derived data. All values compare equal, so caching does not affect
/// record equality.
macro_rules! cache_cell {
    ($name:ident, $content:ty) => {
        #[derive(Debug, Default)]
        pub(crate) struct $name($content);

        impl Clone for $name {
            fn clone(&self) -> Self {
                $name(self.0.load(Relaxed).into())
            }
        }

        impl PartialEq for $name {
            fn eq(&self, _: &Self) -> bool {
                true
            }
        }

        impl Eq for $name {}
    };
}

cache_cell!(CachedQuota, AtomicU64);
cache_cell!(QuotaEpoch, AtomicU32);

impl Inode {
    /// The directory's cached quota lookup, if it is from this epoch.
    pub(super) fn cached_quota(&self, epoch: u32) -> Option<Option<InodeId>> {
        let is_current = epoch > 0 && self.directory()?.quota_epoch.0.load(Relaxed) == epoch;
        let quota_directory =
            InodeId(self.directory().filter(|_| is_current)?.cached_quota.0.load(Relaxed));
        Some(Some(quota_directory).filter(|quota| *quota != InodeId(0)))
    }

    pub(super) fn cache_quota(&self, epoch: u32, quota: Option<InodeId>) {
        if let Some(directory) = self.directory() {
            directory.cached_quota.0.store(quota.map_or(0, |quota| quota.0), Relaxed);
            directory.quota_epoch.0.store(epoch, Relaxed);
        }
    }

    /// Invalidates the cached quota when the inode is linked or unlinked.
    pub(super) fn invalidate_quota(&mut self) {
        self.cache_quota(0, None);
    }

    /// What the mode allows the owner.
    pub(in crate::namespace) fn owner_access(&self) -> OwnerAccess {
        OwnerAccess::of(self.kind(), self.mode)
    }

    /// The blocks that quotas count.
    pub(crate) fn counted_blocks(&self) -> u64 {
        if self.is_snap_dir() {
            return 0;
        }
        self.file().map_or(0, File::visible_blocks) + u64::from(self.metadata_blocks)
    }
}

fn digest_of_totals(digest: Digest, totals: &Totals) -> Digest {
    let Totals { names, directories, bytes, blocks, owner } = *totals;
    let owner = owner.map_or(u64::MAX, u64::from);
    [names, directories, bytes, blocks, owner].into_iter().fold(digest, Digest::word)
}

/// Checks the attributes that a peer wants to set on an inode of that kind.
pub(crate) fn check_set_attributes(set: &SetAttributes, kind: FileKind) -> Result<(), Status> {
    let times = [set.atime, set.mtime, set.ctime];
    if times.iter().any(|time| matches!(time, Some(SetTime::At(at)) if at.nanos >= 1_000_000_000)) {
        return Err(Status::InvalidArgument);
    }
    match (set.size, kind) {
        (None, _) => Ok(()),
        (Some(_), FileKind::Directory) => Err(Status::IsDirectory),
        (Some(size), FileKind::File) if size > limits::FILE_BYTES_MAX => Err(Status::FileTooLarge),
        (Some(_), FileKind::File) => Ok(()),
        (Some(_), _) => Err(Status::InvalidArgument),
    }
}
