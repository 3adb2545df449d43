//! Asserts the invariants between the namespace's tables, for tests and the simulator.

use std::collections::BTreeMap;

use dfs_proto::limits;
use dfs_proto::types::{ChunkHash, InodeId, ROOT};
use dfs_proto::wire::namespace::Totals;
use dfs_proto::wire::owner_access::OwnerAccess;
use dfs_proto::wire::quota::QuotaUsage;

use crate::namespace::ops::usage::{add_entry, totals_of_directory, totals_of_file};
use crate::namespace::state::Namespace;
use crate::namespace::tables::{
    Body, Content, Inode, Key, PendingTruncation, Record, Writer, is_frozen,
};

/// Counts for one inode, recomputed from the other tables.
#[derive(Default)]
struct InodeCounts {
    names: u32,
    entries: u64,
    subdirectories: u32,
    blocks: u64,
}

impl Namespace {
    /// Scans all records and panics if an invariant is violated.
    pub fn check_invariants(&self) {
        self.store.check_invariants();
        assert_eq!(self.capacity, self.header.capacity(), "the cached capacity matches the header");
        for session in self.mount_risks().sessions() {
            assert!(self.session(session).is_some(), "an ended session has a risk report");
        }
        for &ino in &self.header.exclusive_claims {
            assert_eq!(self.store_claimants(ino).count(), 1, "an exclusive claim is shared");
        }
        check(self);
    }
}

/// Invariants of forks (copy-on-write clones of a subtree). See `tables/sharing.rs` for the terms.
impl Namespace {
    fn check_sharing(&self, ino: InodeId, inode: &Inode) {
        let Some(sharing) = inode.sharing() else { return };
        if sharing.shared_up_to > 0 {
            let last = InodeId(ino.0 + sharing.shared_up_to);
            let next = InodeId(ino.0 + 1);
            assert!(
                !self.store.has_records_between(next, last),
                "a shared inode must not have its own record"
            );
            let names = self.store.entries_after(ino, b"");
            let shared =
                names.filter(|dirent| dirent.backing_ino != dirent.entry.ino).count() as u64;
            assert_eq!(shared, sharing.shared_entries, "number of shared entries");
        }
        if inode.links == 0 {
            return; // Its entries are being removed incrementally.
        }
        if let Some(quota) = &sharing.quota
            && !sharing.is_quota_copied
        {
            let Totals { names, blocks, .. } = self.recount(ino);
            assert_eq!(quota.counted, QuotaUsage { names, blocks }, "quota usage");
            let above = self.parent(ino).filter(|above| *above != ino);
            let above = above.and_then(|above| self.store.quota_of(above));
            assert_eq!(above, None, "quotas do not nest");
        }
        if sharing.sums.as_ref().is_some_and(|sums| sums.is_finished) {
            assert_eq!(
                self.cached_totals(ino),
                Some(self.recount(ino)),
                "a directory's cached totals match a recount"
            );
            assert!(
                self.recount_owner_access(ino).allows(self.cached_owner_access(ino)),
                "the cached summary of a subtree's modes promises no more than they allow"
            );
        }
        let image = self.store.directory(sharing.image).and_then(Inode::frozen);
        if image.is_some_and(|image| image.is_finished) {
            self.check_image(ino, sharing.image);
        }
    }

    fn recount_owner_access(&self, ino: InodeId) -> OwnerAccess {
        let inode = self.store.inode(ino).expect("a name has an inode");
        if !inode.is_directory() {
            return inode.owner_access();
        }

        let entries = self.store.entries_after(ino, b"").map(|dirent| dirent.entry.ino);
        let counted = entries.filter(|ino| !self.is_snap_dir(*ino));
        counted.fold(inode.owner_access(), |access, ino| access & self.recount_owner_access(ino))
    }

    /// Recomputes a subtree's totals without using cached sums.
    fn recount(&self, ino: InodeId) -> Totals {
        let owner = self.store.inode(ino).expect("the directory exists").uid;
        let mut totals = Totals { owner: Some(owner), ..Totals::default() };
        let names = self.store.entries_after(ino, b"").map(|dirent| dirent.entry.ino);
        for ino in names.filter(|ino| !self.is_snap_dir(*ino)) {
            let inode = self.store.inode(ino).expect("a name has an inode");
            let added = match inode.is_directory() {
                true => totals_of_directory(&inode, self.recount(ino)),
                false => totals_of_file(&inode),
            };
            add_entry(&mut totals, added);
        }
        totals
    }

    /// Checks that the directory's image (the immutable copy that forks share) matches the
    /// directory, ignoring ctimes and versions.
    fn check_image(&self, directory: InodeId, image: InodeId) {
        let normalize = |ino: InodeId| {
            let mut inode = self.store.inode(ino).expect("a name has an inode").into_owned();
            (inode.ctime, inode.version, inode.backref) =
                (Default::default(), 0, Default::default());
            let slots = self.store.slots_from(ino, 0).filter_map(|(index, slot)| {
                let is_hidden = inode
                    .file()
                    .is_some_and(|file| file.is_slot_truncated(index, slot.created_layout));
                slot.without_reservations().filter(|_| !is_hidden).map(|slot| (index, slot))
            });
            let slots: Vec<_> = slots.collect();
            match &mut inode.body {
                Body::File(file) => (file.truncations, file.blocks) = (Box::default(), 0),
                Body::Directory(directory) => *directory = Default::default(),
                _ => {}
            }
            inode.links = 0;
            (inode, slots, self.store.xattrs(ino).map(|(a, b)| (a.to_vec(), b.to_vec())).collect())
        };
        let assert_same = |a, b| {
            let (a, b): ((_, _, Vec<_>), (_, _, Vec<_>)) = (normalize(a), normalize(b));
            assert_eq!(a, b, "an image matches its source");
        };
        assert_same(directory, image);
        let names = self.store.entries_after(directory, b"");
        let mut names = names.filter(|dirent| !self.is_snap_dir(dirent.backing_ino));
        for (name, frozen) in self.store.private_entries(image) {
            let dirent = names.next().expect("an image has no extra entries");
            assert_eq!(*dirent.name, name, "an image has the same names as its source");
            if is_frozen(dirent.backing_ino) {
                assert_eq!(dirent.backing_ino, frozen, "an image reuses shared inodes");
            } else if self.is_directory(dirent.backing_ino) {
                let numbers = [dirent.backing_ino, frozen].map(|ino| self.origin(ino).number);
                assert_eq!(numbers[0], numbers[1], "subdirectories match their images");
                if self.store.image(dirent.backing_ino) != Some(frozen) {
                    self.check_image(dirent.backing_ino, frozen);
                }
            } else {
                assert_same(dirent.backing_ino, frozen);
            }
        }
        assert!(names.next().is_none(), "an image has all entries of its source");
    }
}

fn check(namespace: &Namespace) {
    let mut counts: BTreeMap<InodeId, InodeCounts> = BTreeMap::new();
    let mut references: BTreeMap<ChunkHash, u64> = BTreeMap::new();
    let mut outcomes = BTreeMap::new();
    for (key, record) in namespace.store.records() {
        match (key, record) {
            (Key::Entry(directory, name), Record::Entry(entry)) => {
                dfs_proto::types::Name::new(name.to_vec()).expect("a stored name is valid");
                let inode = namespace.store.inode(entry.ino).expect("an entry has an inode");
                let body = &inode.body;
                let parent = namespace.store.directory(directory).and_then(Inode::directory);
                let parent = parent.expect("an entry is in a directory");
                assert!(
                    entry.cookie.0 <= parent.cookie && entry.cookie.0 > 0,
                    "cookies come from the directory's counter"
                );
                counts.entry(entry.ino).or_default().names += 1;
                if let Body::Directory(child) = body {
                    let parent = if is_frozen(directory) { InodeId(0) } else { directory };
                    assert_eq!(child.parent, parent, "a directory stores its parent");
                }
                if namespace.is_snap_dir(entry.ino) {
                    continue;
                }
                counts.entry(directory).or_default().entries += 1;
                if let Body::Directory(_) = body {
                    counts.entry(directory).or_default().subdirectories += 1;
                }
            }
            (Key::Inode(_), Record::Inode(inode)) => {
                let sharing = inode.sharing().cloned().unwrap_or_default();
                let base = if sharing.shared_up_to > 0 { sharing.base } else { InodeId(0) };
                let pending = inode.frozen().map_or(InodeId(0), |frozen| frozen.pending);
                for frozen in [base, sharing.image, pending] {
                    counts.entry(frozen).or_default().names += 1;
                }
            }
            (Key::Slot(ino, index), Record::Slot(slot)) => {
                let file = namespace.file(ino).expect("a slot is in a file");
                assert!(
                    !slot.extents().is_empty() && slot.is_well_formed(),
                    "a stored slot is well formed and not empty"
                );
                assert!(
                    slot.version <= file.layout && slot.created_layout <= slot.version,
                    "slot versions come from the file's layout counter"
                );
                // Only preallocated space and data waiting to be freed may be past the end of the
                // file.
                let end = index * limits::SLOT_BYTES + u64::from(slot.content_end());
                assert!(
                    slot.content_end() == 0
                        || end <= file.size
                        || file.is_slot_truncated(index, slot.created_layout)
                        || namespace.is_orphan(ino),
                    "content beyond the end of the file"
                );
                let mut recomputed = slot.clone();
                recomputed.recompute_sums();
                assert_eq!(recomputed, slot, "a slot's cached sums match its extents");
                counts.entry(ino).or_default().blocks += slot.blocks();
                for extent in slot.extents() {
                    if let Content::Chunk { hash, .. } = extent.content {
                        *references.entry(hash).or_default() += 1;
                    }
                }
            }
            (Key::Outcome(id, number), Record::Outcome(_)) => {
                let session = namespace.store.session(id).expect("an outcome belongs to a session");
                let window = session.answered_below
                    ..session.answered_below.saturating_add(limits::SESSION_WINDOW);
                assert!(window.contains(&number), "outcomes are within the session's window");
                *outcomes.entry(id).or_default() += 1;
            }
            (Key::Xattr(ino, name), Record::Xattr(value)) => {
                assert!(namespace.exists(ino), "an extended attribute of an inode that is gone");
                let name = dfs_proto::posix::xattr::XattrName::new(name.to_vec())
                    .expect("a stored name is valid");
                assert!(
                    name.class().is_ok() && value.len() <= limits::XATTR_VALUE_BYTES_MAX,
                    "stored extended attributes are valid"
                );
            }
            _ => {}
        }
    }
    let mut delegations = BTreeMap::new();
    for (key, record) in namespace.store.records() {
        match (key, record) {
            (Key::Inode(ino), Record::Inode(inode)) => {
                assert_eq!(
                    inode.xattrs,
                    namespace.store.xattr_flags(ino),
                    "flags of extended attributes"
                );
                check_inode(ino, &inode, &counts.remove(&ino).unwrap_or_default());
                namespace.check_sharing(ino, &inode);
                assert!(
                    namespace.header.has_assigned(ino),
                    "inode numbers come from the counter or from the range of a session"
                );
            }
            (Key::Chunk(hash), Record::Chunk(chunk)) => {
                assert_eq!(
                    references.remove(&hash),
                    Some(chunk.references),
                    "references of a chunk"
                );
                assert!(chunk.holders.len() <= limits::HOLDERS_MAX, "holders are bounded");
                assert!(
                    chunk.holders.windows(2).all(|pair| pair[0] < pair[1]),
                    "holders are sorted"
                );
            }
            (Key::Session(id), Record::Session(session)) => {
                assert_eq!(
                    outcomes.remove(&id).unwrap_or(0),
                    session.outcomes,
                    "a session's outcome count matches its cached outcomes"
                );
            }
            (Key::Credit(session, _) | Key::Revocation(session, _), _) => {
                assert!(
                    namespace.store.session(session).is_some(),
                    "quota credit and revocations belong to an existing session"
                )
            }
            (Key::Writer(ino), Record::Writer(Writer { session, .. })) => {
                assert!(
                    namespace.store.has_record(ino)
                        && namespace.store.last_shared_entry(ino).is_none(),
                    "write delegation on a missing or shared inode"
                );
                assert!(
                    namespace.store.session(session).is_some_and(|session| session.is_caching),
                    "only caching sessions hold write delegations"
                );
                *delegations.entry(session).or_default() += 1;
            }
            _ => {}
        }
    }
    assert!(
        delegations.values().all(|count: &usize| *count <= limits::SESSION_WRITERS_MAX),
        "write delegations per session are bounded"
    );
    assert!(references.is_empty(), "an extent refers to a chunk without a record");
    counts.remove(&InodeId(0));
    // Copy-on-write copies a file's slots before it creates the inode record, so such slots may
    // exist without an inode.
    counts.retain(|ino, counts| !namespace.is_being_unshared(*ino) || counts.names > 0);
    assert!(counts.is_empty(), "entries or slots refer to a missing inode");
}

fn check_inode(ino: InodeId, inode: &Inode, counts: &InodeCounts) {
    match &inode.body {
        Body::Directory(directory) => {
            let sharing = inode.sharing().cloned().unwrap_or_default();
            let names = match inode.frozen() {
                Some(frozen) => (frozen.references + frozen.images) as u32,
                None => u32::from(inode.links > 0 && ino != ROOT),
            };
            assert_eq!(counts.names, names, "number of references to a directory");
            let subdirectories = counts.subdirectories + sharing.shared_directories;
            let links = if inode.links == 0 { 0 } else { 2 + subdirectories };
            assert_eq!(inode.links, links, "links of a directory");
            let entries = counts.entries + sharing.shared_entries;
            assert_eq!(entries, directory.entries, "entries of a directory");
        }
        Body::File(file) => {
            assert_eq!(inode.links, counts.names, "links of a file");
            assert_eq!(file.blocks, counts.blocks, "blocks of a file");
            assert!(
                file.truncations.len() <= limits::PENDING_TRUNCATIONS_MAX,
                "truncations are bounded"
            );
            let ordered = |pair: &[PendingTruncation]| {
                pair[0].from < pair[1].from && pair[0].layout < pair[1].layout
            };
            assert!(file.truncations.windows(2).all(ordered), "truncations are ordered");
        }
        _ => assert_eq!(inode.links, counts.names, "links of an inode"),
    }
}
