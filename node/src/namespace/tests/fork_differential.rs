//! Differential test of copy-on-write forks. Runs the same random operations on two namespaces, one
//! of which implements forks as eager deep copies. The two must be indistinguishable.

use std::collections::BTreeMap;

use dfs_proto::level::Level;
use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::random::Random;
use dfs_proto::wire::quota::{QuotaLimits, QuotaPolicy, QuotaUsage, SetQuota};

use super::*;
use crate::namespace::tables::{Body, Entry, OwnQuota};

/// Above this many directory entries, the test removes some.
const NAMES_MAX: usize = 120;

impl Namespace {
    /// Deep-copies a directory to the inode `to`, numbering its descendants consecutively after it.
    /// Returns the number of descendants.
    pub(in crate::namespace) fn copy_eagerly(
        &mut self,
        from: InodeId,
        to: InodeId,
        parent: InodeId,
    ) -> u64 {
        let mut inode = self.store.inode(from).unwrap().into_owned();
        let names: Vec<_> = self.store.private_entries(from).collect();
        let mut last = 0;
        let mut entries = 0;
        let mut subdirectories = 0;
        for (name, child) in names {
            if self.is_snap_dir(child) {
                continue;
            }
            let ino = InodeId(to.0 + last + 1);
            let cookie = Cookie(last + 1);
            last += 1;
            entries += 1;
            if self.is_directory(child) {
                last += self.copy_eagerly(child, ino, to);
                subdirectories += 1;
            } else {
                self.copy_file_eagerly(child, ino);
            }
            self.store.put_entry(to, &name, Some(Entry { ino, cookie }));
        }
        (inode.links, inode.backref) = (2 + subdirectories, Default::default());
        if let Body::Directory(directory) = &mut inode.body {
            (directory.parent, directory.cookie, directory.entries) = (parent, last, entries);
            directory.sharing = None;
        }
        self.store.put_inode(to, inode);
        let quota = self.quota_policy(from);
        self.store.change_sharing(to, |sharing| sharing.copy_quota(quota));
        self.copy_xattrs(from, to);
        last
    }

    fn subdirectories(&self, ino: InodeId) -> Vec<InodeId> {
        let children = self.store.private_entries(ino).map(|(_, child)| child);
        children.filter(|child| self.is_directory(*child) && !self.is_snap_dir(*child)).collect()
    }

    pub(in crate::namespace) fn has_quotas_below_eagerly(&self, ino: InodeId) -> bool {
        let has_quotas =
            |ino| self.quota_policy(ino).is_some() || self.has_quotas_below_eagerly(ino);
        self.subdirectories(ino).into_iter().any(has_quotas)
    }

    /// Activates the quotas whose settings were copied into this subtree. Skips snapshots, and
    /// drops any quota that would be nested in another.
    pub(in crate::namespace) fn activate_quotas_eagerly(&mut self, ino: InodeId) {
        if self.is_snapshot(ino) {
            return;
        }
        if let Some(QuotaPolicy { limits, user }) = self.quota_policy(ino) {
            while self.measure(ino) == Err(Status::Unfinished) {}
            let Totals { names, blocks, .. } = self.measure(ino).unwrap();
            let quota = OwnQuota { limits, user, counted: QuotaUsage { names, blocks } };
            let quota = self.store.quota_of(ino).is_none().then(|| Box::new(quota));
            self.store.change_sharing(ino, |sharing| {
                (sharing.quota, sharing.is_quota_copied) = (quota, false)
            });
        }
        self.subdirectories(ino).into_iter().for_each(|child| self.activate_quotas_eagerly(child));
    }
}

/// The path component that this test uses for a snapshot directory. The real name, `.snap`, would
/// be ambiguous, because ordinary entries may have that name too.
const SNAPSHOTS_OF: &str = "snapshots";
const SEEDS: u64 = 28;

impl Namespace {
    fn copy_file_eagerly(&mut self, from: InodeId, to: InodeId) {
        let mut inode = self.store.inode(from).unwrap().into_owned();
        (inode.links, inode.backref) = (1, Default::default());
        if let Body::File(file) = &mut inode.body {
            let slots = self.store.slots_from(from, 0);
            let slots =
                slots.filter(|(index, slot)| !file.is_slot_truncated(*index, slot.created_layout));
            let slots: Vec<_> = slots.map(|(index, slot)| (index, slot.into_owned())).collect();
            (file.truncations, file.blocks) = (Box::default(), 0);
            for (index, slot) in slots {
                let Some(slot) = slot.without_reservations() else { continue };
                file.blocks += slot.blocks();
                slot.chunks().for_each(|hash| self.store.add_reference(hash));
                self.store.put_slot(to, index, Some(slot));
            }
        }
        self.store.put_inode(to, inode);
        self.copy_xattrs(from, to);
    }
}

/// The state of one path that an application can observe.
#[derive(Debug, PartialEq)]
struct Observed {
    attributes: Attributes,
    cookie: Cookie,
    extents: Vec<Extent>,
    xattrs: Vec<u8>,
}

impl Observed {
    /// Clears the fields that differ between forks of the same source.
    fn normalized(observed: &Observed) -> Observed {
        let Observed { extents, xattrs, .. } = observed;
        let nowhere = InodeId(0);
        let attributes =
            Attributes { ino: nowhere, parent: nowhere, links: 0, ..observed.attributes };
        // Forks do not inherit preallocated space, and may drop the quota of their root.
        let flags = Default::default();
        let attributes = Attributes { blocks: 0, xattrs: flags, ..attributes };
        let extents = extents.clone();
        let xattrs = xattrs.clone();
        Observed { attributes, cookie: Cookie(0), extents, xattrs }
    }
}

fn without_versions(attributes: Attributes) -> Attributes {
    // Set `IN_SNAPSHOT` everywhere, so that comparisons ignore it. The files in a deep copy never
    // get this flag.
    let xattrs = attributes.xattrs.with(XattrFlags::IN_SNAPSHOT);
    Attributes { version: 0, data_version: 0, ctime: Timestamp::default(), xattrs, ..attributes }
}

fn observe(
    world: &World,
    directory: InodeId,
    path: &str,
    observed: &mut BTreeMap<String, Observed>,
) {
    let mut after = Cookie(0);
    loop {
        let query = Query::ReadDirectory { ino: directory, after, limit: 7 };
        let Ok(QueryReply::Directory { entries, end, .. }) = world.namespace.query(&query) else {
            panic!("{path} cannot be listed")
        };
        for DirectoryEntry { name, cookie, attributes, .. } in entries {
            assert!(cookie > after, "readdir cookies must increase in {path}");
            after = cookie;
            let path = format!("{path}/{name}");
            let ino = attributes.ino;
            let found = world.namespace.query(&Query::Lookup { parent: directory, name });
            assert_eq!(found, Ok(QueryReply::Attributes(attributes)), "{path}");
            let is_file = attributes.kind == FileKind::File;
            let extents = if is_file { world.layout(ino).0 } else { Vec::new() };
            let xattrs = world.namespace.query(&Query::Xattrs { ino });
            let Ok(QueryReply::Xattrs(xattrs)) = xattrs else { panic!() };
            let attributes = without_versions(attributes);
            observed.insert(
                path.clone(),
                Observed { attributes, cookie, extents, xattrs: xattrs.to_vec() },
            );
            if attributes.kind == FileKind::Directory {
                assert_eq!(attributes.parent, directory, "the parent of {path}");
                observe(world, ino, &path, observed);
            }
        }
        if end {
            break;
        }
    }
    if let Some(snapshots) = world.namespace.snap_dir(directory) {
        observe(world, snapshots, &format!("{path}/{SNAPSHOTS_OF}"), observed);
    }
}

/// Two worlds with the same history. In `eager`, forks are deep copies.
struct Pair {
    real: World,
    eager: World,
    random: Random,
    observed: BTreeMap<String, Observed>,
    uploads: u64,
    /// Number of `Unfinished` results.
    unfinished: u64,
    /// Number of forks whose source was itself a fork.
    nested: u64,
    /// A file that is treated as open.
    open: Option<InodeId>,
    /// How often the open file was a shared inode in a removed fork.
    open_in_removed_fork: u64,
    /// Number of hard links in forked subtrees.
    linked: u64,
    /// The content first observed for each `(origin number, version)`. An origin number identifies
    /// a file or subtree across forks; see [`Origin`]. Directories use version 0.
    numbers: BTreeMap<(u64, u64), String>,
    /// Number of quotas set.
    quotas: u64,
}

impl Pair {
    fn new(seed: u64) -> Pair {
        let real = World::new();
        let mut eager = World::new();
        eager.namespace.parts.forks_eagerly = true;
        let random = Random::new(seed);
        Pair {
            real,
            eager,
            random,
            observed: BTreeMap::new(),
            uploads: 0,
            unfinished: 0,
            nested: 0,
            open: None,
            open_in_removed_fork: 0,
            linked: 0,
            numbers: BTreeMap::new(),
            quotas: 0,
        }
    }

    fn op(&mut self, op: Op) -> Result<OpReply, Status> {
        let mut outcome = self.real.op_once(op.clone());
        while outcome == Err(Status::Unfinished) {
            self.unfinished += 1;
            self.eager.apply(Command::Noop).unwrap();
            if self.random.chance(1, 10) {
                self.reload();
            }
            outcome = self.real.repeat();
        }
        if outcome == Err(Status::ReadOnly) {
            self.eager.apply(Command::Noop).unwrap();
            return outcome;
        }
        let mut expected = self.eager.op_once(op.clone());
        while expected == Err(Status::Unfinished) {
            self.real.apply(Command::Noop).unwrap();
            expected = self.eager.repeat();
        }
        let shown = |outcome: &Result<OpReply, Status>| match outcome {
            Ok(OpReply::Entry { attributes, .. } | OpReply::Attributes(attributes)) => {
                Ok(Some(without_versions(*attributes)))
            }
            Ok(_) => Ok(None),
            Err(status) => Err(*status),
        };
        assert_eq!(shown(&outcome), shown(&expected), "{op:?}");
        outcome
    }

    /// Round-trips the real namespace through a Raft snapshot.
    fn reload(&mut self) {
        let namespace = &mut self.real.namespace;
        namespace.begin_snapshot();
        let mut loader = SnapshotLoader::new(Level::OWN);
        while let Some((slice, _)) = namespace.next_snapshot_slice(1 << 16) {
            loader.push(&slice).unwrap();
        }
        namespace.end_snapshot();
        self.real.namespace = with_small_budget(loader.finish().unwrap());
    }

    fn pick(&mut self, kind: Option<FileKind>) -> (InodeId, String) {
        let fits = |observed: &Observed| kind.is_none_or(|kind| observed.attributes.kind == kind);
        let all: Vec<_> = self.observed.iter().filter(|(_, observed)| fits(observed)).collect();
        match self.random.below(all.len() as u64 + 1) {
            0 => (ROOT, String::new()),
            at => (all[at as usize - 1].1.attributes.ino, all[at as usize - 1].0.clone()),
        }
    }

    fn directory(&mut self) -> InodeId {
        self.pick(Some(FileKind::Directory)).0
    }

    /// A directory and a name that often exists there.
    fn pick_name(&mut self) -> (InodeId, Name) {
        if self.random.chance(1, 4)
            && let (_, path) = self.pick(None)
            && let Some((above, name)) = path.rsplit_once('/')
            && let Some(above) = self.observed.get(above)
        {
            return (above.attributes.ino, Name::new(name).unwrap());
        }
        let directory = self.directory();
        let name = match self.random.below(25) {
            0 => b".snap".to_vec(),
            _ => vec![b'a' + self.random.below(6) as u8],
        };
        (directory, Name::new(name).unwrap())
    }

    /// Picks a file. Also returns the parent and name of its directory.
    fn file_and_directory(&mut self) -> Option<(InodeId, (InodeId, Name))> {
        let (file, path) = self.pick(Some(FileKind::File));
        let (above, name) = path.rsplit_once('/')?.0.rsplit_once('/')?;
        let parent = if above.is_empty() { ROOT } else { self.observed.get(above)?.attributes.ino };
        let is_there = self.real.namespace.exists(file);
        is_there.then(|| (file, (parent, Name::new(name).unwrap())))
    }

    fn step(&mut self) {
        let (parent, name) = self.pick_name();
        let ino = self.pick(Some(FileKind::File)).0;
        _ = match self.random.below(25) {
            0..5 => {
                let kind =
                    [NewKind::File, NewKind::Directory, NewKind::Symlink { target: b"x".into() }]
                        [self.random.below(5).saturating_sub(2) as usize]
                        .clone();
                self.op(Op::create((parent, name), kind, (0o755, 0), (10, 20)))
            }
            5..8 => {
                let fill = self.random.below(3) as u8 + 1;
                self.uploads += 1;
                let claim = claim(fill, self.uploads, &[1, 2]);
                let at = WriteAt::Offset(self.random.below(3) * 1000);
                let (patch, chunks) = match self.random.chance(1, 2) {
                    true => (chunk_patch(at, &claim), vec![claim]),
                    false => (inline_patch(at, &[fill; 70]), Vec::new()),
                };
                let mut patches = vec![patch];
                if self.random.chance(1, 4) {
                    // More slots than one log entry can copy.
                    let at = |slot| WriteAt::Offset(slot * SLOT);
                    patches = (0..30).map(|slot| inline_patch(at(slot), &[fill])).collect();
                }
                self.op(Op::Write { ino, patches, chunks, kill_privileges: false })
            }
            8 => {
                let mode = Some(self.random.below(0o1000) as u16);
                let ino = self.pick(None).0;
                let set = SetAttributes { mode, size: None, ..SetAttributes::default() };
                self.op(Op::SetAttributes { ino, set, required_owner: None })
            }
            9 => {
                let size = Some(self.random.below(3000) * self.random.below(3000));
                let set = SetAttributes { size, ..SetAttributes::default() };
                self.op(Op::SetAttributes { ino, set, required_owner: None })
            }
            10 => {
                let ino = self.pick(None).0;
                let name = dfs_proto::posix::xattr::XattrName::new("user.a").unwrap();
                let value = vec![self.random.below(9) as u8].into();
                self.op(Op::SetXattr {
                    ino,
                    name,
                    value,
                    condition: Default::default(),
                    kill_setgid: false,
                    required_owner: None,
                })
            }
            11 => self.op(Op::Link { ino, parent, name }),
            12 => self.op(Op::Unlink { parent, name }),
            13 => self.op(Op::Rmdir { parent, name }),
            14..17 => {
                let (to_parent, to_name) = self.pick_name();
                let mode = [RenameMode::Replace, RenameMode::NoReplace, RenameMode::Exchange]
                    [self.random.below(3) as usize];
                self.op(Op::Rename {
                    from_parent: parent,
                    from_name: name,
                    to_parent,
                    to_name,
                    mode,
                })
            }
            17..20 => {
                let source = self.directory();
                self.nested +=
                    u64::from(self.real.namespace.store.last_shared_entry(source).is_some());
                let copied = self.op(Op::Fork(Fork::new(source, (parent, name), None)));
                if let Ok(OpReply::Entry { attributes, .. }) = &copied {
                    self.compare_links(source, attributes.ino);
                }
                copied
            }
            20 => {
                let opened = self.file_and_directory().filter(|_| self.random.chance(1, 2));
                self.open = opened.as_ref().map(|(open, _)| *open);
                let (parent, name) = opened.map_or((parent, name), |(_, directory)| directory);
                let removed = RemoveTree { parent, name, required_owner: None };
                let outcome = self.op(Op::RemoveTree(removed));
                self.close();
                // Refresh `observed`, so that later steps avoid the removed subtree.
                self.compare();
                outcome
            }
            21 if self.random.chance(1, 2) => {
                let totals = self.op(Op::Measure(parent));
                self.compare_totals(parent, totals);
                Ok(OpReply::Done)
            }
            21 => self.op(Op::OpenSnapshots(parent)),
            22 => {
                self.cycle_delegation();
                Ok(OpReply::Done)
            }
            23 if self.random.chance(1, 3) => {
                // Create more files than copy-on-write can copy in one log entry.
                for at in 0..20 {
                    let place = (parent, Name::new(format!("large-{at}")).unwrap());
                    let create = Op::create(place, NewKind::File, (0o755, 0), (10, 20));
                    self.op(create).ok();
                }
                Ok(OpReply::Done)
            }
            24 => {
                let limits = self.random.chance(2, 3).then(QuotaLimits::default);
                let ino = self.directory();
                let outcome = self.op(Op::SetQuota(SetQuota { ino, limits, user: None }));
                self.quotas += u64::from(outcome.is_ok() && limits.is_some());
                outcome
            }
            _ => {
                self.reap();
                Ok(OpReply::Done)
            }
        };
        while self.observed.len() > NAMES_MAX {
            let mut root_entries = self.observed.keys().filter(|path| !path[1..].contains('/'));
            let Some(root_entry) = root_entries.next().cloned() else { break };
            let name = Name::new(&root_entry.as_bytes()[1..]).unwrap();
            let removed = RemoveTree { parent: ROOT, name: name.clone(), required_owner: None };
            if self.op(Op::RemoveTree(removed)).is_err() {
                self.op(Op::Unlink { parent: ROOT, name }).unwrap();
            }
            self.compare();
        }
    }

    /// Acquires a write delegation on a random inode, then returns it.
    fn cycle_delegation(&mut self) {
        let ino = self.pick(None).0;
        let acquire = |world: &mut World| {
            let outcome = world.op_once(Op::AcquireWrite { ino });
            matches!(outcome, Ok(OpReply::WriteDelegation { granted: true, .. }))
        };
        let expected = acquire(&mut self.eager);
        // The delegation is granted only once copy-on-write has finished, and each attempt does a
        // bounded part of that work.
        for _ in 0..20 {
            if acquire(&mut self.real) == expected {
                break;
            }
            self.eager.apply(Command::Noop).unwrap();
        }
        for world in [&mut self.real, &mut self.eager] {
            world.op_once(Op::ReturnWrite { ino }).ok();
        }
    }

    /// Checks that equal origin numbers always mean equal content.
    fn compare_origins(&mut self) {
        for (path, observed) in &self.observed {
            let Origin { number, .. } = self.real.namespace.origin(observed.attributes.ino);
            let is_directory = observed.attributes.kind == FileKind::Directory;
            if number == 0 || path.contains(SNAPSHOTS_OF) {
                continue;
            }
            let prefix = format!("{path}/");
            let below = self.observed.range(prefix.clone()..);
            let below = below.take_while(|(path, _)| path.starts_with(&prefix));
            let below = below.filter(|(path, _)| !path.contains(SNAPSHOTS_OF));
            let mut content = format!("{:?}", Observed::normalized(observed));
            for (path, observed) in below {
                content +=
                    &format!("{} {:?}", &path[prefix.len()..], Observed::normalized(observed));
            }
            let version = if is_directory {
                0
            } else {
                self.real.attributes(observed.attributes.ino).version
            };
            let first_content =
                self.numbers.entry((number, version)).or_insert_with(|| content.clone());
            assert_eq!(*first_content, content, "{path}");
        }
    }

    /// Checks that a new fork records the hard links of its source.
    fn compare_links(&mut self, source: InodeId, copy: InodeId) {
        let mut originals = BTreeMap::new();
        let mut copies = BTreeMap::new();
        observe(&self.real, source, "", &mut originals);
        observe(&self.real, copy, "", &mut copies);
        let mut inodes = BTreeMap::new();
        let mut numbers = BTreeMap::new();
        for (path, Observed { attributes, .. }) in originals {
            let Some(copied) = copies.get(&path).filter(|_| !path.contains(SNAPSHOTS_OF)) else {
                continue; // For example, the fork itself.
            };
            let origin = self.real.namespace.origin(copied.attributes.ino);
            if attributes.kind == FileKind::Directory {
                continue;
            }
            assert!(
                origin.had_links || attributes.links == 1,
                "the fork did not record that {path} had hard links"
            );
            if origin.had_links {
                let ino = *inodes.entry(origin.number).or_insert(attributes.ino);
                let number = *numbers.entry(attributes.ino).or_insert(origin.number);
                assert_eq!((ino, number), (attributes.ino, origin.number), "{path}");
                self.linked += u64::from(attributes.links > 1);
            }
        }
    }

    /// Checks a subtree's totals against a full listing.
    fn compare_totals(&self, directory: InodeId, totals: Result<OpReply, Status>) {
        let Ok(OpReply::Totals(totals)) = totals else { return };
        let mut below = BTreeMap::new();
        let mut observed = Totals::default();
        observe(&self.real, directory, "", &mut below);
        below.retain(|path, _| !path.contains(SNAPSHOTS_OF));
        observed.names = below.len() as u64;
        let owner = self.real.attributes(directory).uid;
        observed.owner = Some(owner);
        for Observed { attributes, .. } in below.values() {
            let is_file = attributes.kind == FileKind::File;
            observed.directories += u64::from(attributes.kind == FileKind::Directory);
            observed.bytes += if is_file { attributes.size } else { 0 };
            observed.blocks += attributes.blocks;
            observed.owner = observed.owner.filter(|owner| *owner == attributes.uid);
        }
        assert_eq!(totals, observed);
    }

    /// Checks that the open file outlives the rest of its removed subtree, then closes it.
    fn close(&mut self) {
        let Some(open) = self.open else { return };
        while self.reap() {}
        assert_eq!(
            self.real.layout(open).0,
            self.eager.layout(open).0,
            "an open file keeps its data after its directory is removed"
        );
        let enclosing_fork = self.real.namespace.enclosing_fork(open);
        self.open_in_removed_fork +=
            u64::from(enclosing_fork != open && self.real.namespace.is_orphan(enclosing_fork));
        self.real.namespace.check_invariants();
        let report = fsck::check(&mut self.real);
        assert!(report.is_clean(), "{report:?}");
        self.open = None;
    }

    /// Frees the images (immutable directory copies) that no fork uses. Both namespaces must then
    /// reference the same number of chunks.
    fn compare_space(&mut self) {
        loop {
            let inos: Vec<InodeId> = self.real.namespace.store.unused_images().take(20).collect();
            if inos.is_empty() {
                break;
            }
            for world in [&mut self.real, &mut self.eager] {
                world.apply(Command::Trim { inos: inos.clone() }).unwrap();
            }
            while self.reap() {}
        }
        let chunks = |world: &World| world.namespace.usage().referenced_chunks;
        assert_eq!(chunks(&self.real), chunks(&self.eager), "referenced chunks");
    }

    /// Frees some orphans. Returns whether there were any.
    fn reap(&mut self) -> bool {
        let mut is_any = false;
        let open = self.open;
        for world in [&mut self.real, &mut self.eager] {
            let namespace = &world.namespace;
            let is_open = |ino: &InodeId| {
                let shown = namespace.shared_inode_range(*ino).unwrap_or(*ino..=*ino);
                open.is_some_and(|open| shown.contains(&open))
            };
            let unused = namespace.orphans().filter(|ino| !is_open(ino));
            let inos: Vec<InodeId> = unused.take(20).collect();
            is_any |= !inos.is_empty();
            world.apply(Command::Reap { inos }).unwrap();
        }
        is_any
    }

    fn compare(&mut self) {
        // Reap first: entries in removed directories still contribute to link counts.
        while self.reap() {}
        if self.random.chance(1, 4) {
            self.compare_space();
        }
        let mut expected = BTreeMap::new();
        self.observed.clear();
        observe(&self.real, ROOT, "", &mut self.observed);
        observe(&self.eager, ROOT, "", &mut expected);
        for (path, observed) in &self.observed {
            assert_eq!(Some(observed), expected.remove(path).as_ref(), "{path}");
        }
        assert_eq!(expected.into_keys().next(), None, "a path is missing");
        self.compare_origins();
    }
}

#[test]
fn forks_behave_like_deep_copies() {
    let mut unfinished = 0;
    let mut nested = 0;
    let mut open_in_removed_fork = 0;
    let mut quotas = 0;
    let mut linked = 0;
    for seed in dfs_test_support::seeds(0..SEEDS) {
        println!("seed {seed}");
        let mut pair = Pair::new(seed);
        for step in 0..240 {
            pair.step();
            if step % 6 == 0 {
                pair.compare();
                pair.real.namespace.check_invariants();
            }
            if step % 30 == 7 {
                pair.reload();
                let report = fsck::check(&mut pair.real);
                assert!(report.is_clean() && report.sums_compared, "{report:?}");
            }
        }
        pair.compare();
        pair.real.namespace.check_invariants();
        pair.eager.namespace.check_invariants();
        (unfinished, nested) = (unfinished + pair.unfinished, nested + pair.nested);
        (open_in_removed_fork, quotas) =
            (open_in_removed_fork + pair.open_in_removed_fork, quotas + pair.quotas);
        linked += pair.linked;
        // Remove everything and check for leaks.
        let root_entries = pair.observed.keys().filter(|path| !path[1..].contains('/'));
        for name in root_entries.cloned().collect::<Vec<_>>() {
            let parent = ROOT;
            let name = Name::new(&name.as_bytes()[1..]).unwrap();
            let removed = RemoveTree { parent, name: name.clone(), required_owner: None };
            if pair.real.op(Op::RemoveTree(removed)).is_err() {
                pair.real.op(Op::Unlink { parent, name }).unwrap();
            }
        }
        if pair.real.namespace.snap_dir(ROOT).is_none() {
            pair.real.reap_all();
            let usage = pair.real.namespace.usage();
            assert_eq!((usage.inodes, usage.referenced_chunks), (1, 0), "seed {seed}");
        }
    }
    let is_enough =
        unfinished > 50 && nested > 30 && open_in_removed_fork > 0 && quotas > 50 && linked > 50;
    assert!(
        is_enough,
        "too rare: {unfinished}, {nested}, {open_in_removed_fork}, {quotas}, {linked}"
    );
}
