//! Model-based test: runs random operations against the namespace and against a simple in-memory
//! file system, and compares them. Some requests are duplicated. Raft snapshots are streamed
//! between operations, then loaded and caught up from the log.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dfs_proto::cluster::map::Member;
use dfs_proto::level::Level;
use dfs_proto::limits::SLOT_BYTES;
use dfs_proto::posix::xattr::{CAPABILITY, XattrCondition, XattrFlags, XattrName};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{
    ByteRange, ChunkHash, FileKind, InodeId, Name, NodeId, SessionId, Timestamp, UploadId,
};
use dfs_proto::wire::namespace::*;

mod data;
mod delegations;
mod directories;
mod fsck;
mod listing;
mod space;
mod xattrs;

use super::{SESSION, World, member};
use crate::namespace::*;
use crate::random_tests::{Replay, seeds};

#[derive(Clone, Debug)]
enum Kind {
    Directory {
        parent: u64,
        entries: BTreeMap<Vec<u8>, u64>,
    },
    /// The nonzero bytes, the size, and the preallocated ranges.
    File {
        bytes: BTreeMap<u64, u8>,
        size: u64,
        reserved: Ranges,
    },
}

/// Disjoint, non-adjacent byte ranges, as a map from start to end.
#[derive(Clone, Debug, Default, PartialEq)]
struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    fn contains(&self, at: u64) -> bool {
        self.0.range(..=at).next_back().is_some_and(|(_, end)| at < *end)
    }

    fn remove(&mut self, start: u64, end: u64) {
        let hit: Vec<(u64, u64)> = self
            .0
            .range(..end)
            .filter(|(_, until)| **until > start)
            .map(|(from, until)| (*from, *until))
            .collect();
        for (from, until) in hit {
            self.0.remove(&from);
            self.0.extend(
                [(from, start.min(until)), (end.max(from), until)]
                    .into_iter()
                    .filter(|(from, until)| from < until),
            );
        }
    }

    fn add(&mut self, mut start: u64, mut end: u64) {
        while let Some((&from, &until)) =
            self.0.range(..=end).next_back().filter(|(_, until)| **until >= start)
        {
            (start, end) = (start.min(from), end.max(until));
            self.0.remove(&from);
        }
        self.0.insert(start, end);
    }
}

#[derive(Clone, Debug)]
struct Inode {
    kind: Kind,
    links: u32,
    xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Inode {
    fn new(kind: Kind, links: u32) -> Inode {
        Inode { kind, links, xattrs: BTreeMap::new() }
    }

    fn entries(&self) -> Option<&BTreeMap<Vec<u8>, u64>> {
        if let Kind::Directory { entries, .. } = &self.kind { Some(entries) } else { None }
    }
}

/// One run of the random test: the namespace, and the model that it is compared with.
struct ModelTest {
    world: World,
    random: Random,
    inodes: BTreeMap<u64, Inode>,
    /// The chunks on the storage nodes: all uploads that were not deleted.
    chunks: BTreeMap<ChunkHash, Vec<u8>>,
    /// The number of the last upload.
    last_upload: u64,
    /// Number of operations sent as journal batches.
    batches: u64,
    /// Inodes on which the session holds a write delegation.
    delegations: BTreeSet<u64>,
    /// The Raft snapshot in progress, as `(loader, state hash at its start, log length at its
    /// start)`.
    snapshot: Option<(SnapshotLoader, u64, usize)>,
    // Coverage counters. The test asserts that each rare case occurred.
    /// Raft snapshots that were loaded.
    loaded: u64,
    /// Truncations that left slots to be freed later.
    truncations: u64,
    /// Operations that processed only a part of their range.
    partial_operations: u64,
    /// Preallocations that failed because the cluster was full.
    failed_reservations: u64,
}

impl ModelTest {
    fn new(seed: u64) -> ModelTest {
        let root = Inode::new(Kind::Directory { parent: 1, entries: BTreeMap::new() }, 2);
        let inodes = BTreeMap::from([(1, root)]);
        // Small enough for some preallocations to fail.
        let mut world = World::new();
        for node in [1, 2] {
            let member = Member { memory: 700 << 20, ..member(node, node as u16) };
            world.apply(Command::SetMember(member)).unwrap();
        }

        ModelTest {
            world,
            random: Random::new(seed),
            inodes,
            chunks: BTreeMap::new(),
            last_upload: 0,
            batches: 0,
            delegations: BTreeSet::new(),
            snapshot: None,
            loaded: 0,
            truncations: 0,
            partial_operations: 0,
            failed_reservations: 0,
        }
    }

    fn pick_file(&mut self) -> u64 {
        self.pick(false)
    }

    fn pick_directory(&mut self) -> u64 {
        self.pick(true)
    }

    /// Picks a random directory or file, or an unused inode number if there is none.
    fn pick(&mut self, directory: bool) -> u64 {
        let all: Vec<u64> = self
            .inodes
            .iter()
            .filter(|(_, inode)| inode.entries().is_some() == directory)
            .map(|(ino, _)| *ino)
            .collect();
        match all.len() {
            0 => 999_999,
            length => all[self.random.below(length as u64) as usize],
        }
    }

    fn name(&mut self) -> Name {
        Name::new(vec![b'a' + self.random.below(5) as u8]).unwrap()
    }

    fn entry(&self, directory: u64, name: &Name) -> Option<u64> {
        self.inodes[&directory].entries().unwrap().get(name.as_bytes()).copied()
    }

    fn set_entry(&mut self, directory: u64, name: &Name, ino: Option<u64>) {
        let Kind::Directory { entries, .. } = &mut self.inodes.get_mut(&directory).unwrap().kind
        else {
            panic!()
        };
        let old = match ino {
            Some(ino) => entries.insert(name.as_bytes().to_vec(), ino),
            None => entries.remove(name.as_bytes()),
        };
        for (ino, step) in [(ino, 1), (old, -1)] {
            let Some(inode) = ino.map(|ino| self.inodes.get_mut(&ino).unwrap()) else { continue };
            if let Kind::Directory { parent, .. } = &mut inode.kind {
                if step > 0 {
                    *parent = directory;
                }
                self.inodes.get_mut(&directory).unwrap().links =
                    self.inodes[&directory].links.wrapping_add_signed(step);
            } else {
                inode.links = inode.links.wrapping_add_signed(step);
            }
        }
    }

    /// Zeroes the link count of a removed directory. `set_entry` maintains the link counts of
    /// files.
    fn clear_directory_links(&mut self, ino: u64) {
        let inode = self.inodes.get_mut(&ino).unwrap();
        if inode.entries().is_some() {
            inode.links = 0;
        }
    }

    fn is_ancestor(&self, ino: u64, mut directory: u64) -> bool {
        while directory != ino {
            let Kind::Directory { parent, .. } = self.inodes[&directory].kind else { panic!() };
            if parent == directory || self.inodes[&directory].links == 0 {
                return false;
            }
            directory = parent;
        }
        true
    }

    fn step(&mut self) {
        match self.random.below(31) {
            0..4 => self.create(),
            4 => self.link(),
            5 => self.remove(false),
            6 => self.remove(true),
            7..10 => self.rename(),
            10..14 => self.write(),
            14 => self.write_many_slots(),
            15 => self.truncate(),
            16 | 17 => self.compact(),
            18 => self.clean(),
            19 | 20 => {
                self.allocate();
                self.lose_capabilities();
            }
            21 | 22 => {
                self.copy();
                self.lose_capabilities();
            }
            23 => self.seek(),
            24 | 25 => self.set_xattr(),
            26 => self.remove_xattr(),
            27 | 28 => {
                self.exercise_delegation();
                self.lose_capabilities();
            }
            _ => self.snapshot(),
        }
        for effect in self.world.namespace.drain_effects() {
            if let Effect::Deleted { hash, .. } = effect {
                assert!(self.chunks.remove(&hash).is_some(), "a chunk was deleted twice");
            }
        }
    }

    /// Sends a request and sometimes duplicates it, which must change nothing. Where delegations
    /// allow, sometimes sends the operation as a journal entry instead, which must give the same
    /// outcome.
    fn op(&mut self, op: Op) -> Result<OpReply, Status> {
        if let Some(change) = self.as_change(&op)
            && self.random.chance(1, 2)
        {
            self.batches += 1;
            return self.batch(change);
        }
        let parents: Vec<u64> = match &op {
            Op::Create { parent, .. }
            | Op::Link { parent, .. }
            | Op::Unlink { parent, .. }
            | Op::Rmdir { parent, .. } => vec![parent.0],
            Op::Rename { from_parent, to_parent, .. } => vec![from_parent.0, to_parent.0],
            _ => Vec::new(),
        };
        let outcome = self.world.op(op);
        if !matches!(outcome, Err(_) | Ok(OpReply::Entry { created: false, .. })) {
            parents.iter().for_each(|parent| _ = self.delegations.remove(parent));
        }
        if self.random.chance(1, 4) {
            let before = self.world.namespace.tables_hash();
            let first = match outcome.clone() {
                Ok(OpReply::Committed { outcomes, .. }) => {
                    Ok(OpReply::Committed { outcomes, attributes: Vec::new() })
                }
                outcome => outcome,
            };
            assert_eq!(self.world.repeat(), first);
            assert_eq!(self.world.namespace.tables_hash(), before);
        }
        outcome
    }

    /// Frees truncated slots and orphans.
    fn clean(&mut self) {
        let truncations: Vec<InodeId> = self.world.namespace.truncations_pending().collect();
        self.world.apply(Command::Trim { inos: truncations }).unwrap();
        let orphans: Vec<InodeId> = self.world.namespace.orphans().collect();
        self.world.apply(Command::Reap { inos: orphans.clone() }).unwrap();
        for ino in orphans {
            // One command frees only a part of a large file.
            while self.world.namespace.exists(ino) {
                self.world.apply(Command::Reap { inos: vec![ino] }).unwrap();
            }
            self.delegations.remove(&ino.0);
            assert_eq!(self.inodes.remove(&ino.0).unwrap().links, 0);
        }
    }

    /// Advances a Raft snapshot by one step: starts it, reads a slice, or loads it and replays the
    /// log on top.
    fn snapshot(&mut self) {
        let Some((loader, hash, log)) = &mut self.snapshot else {
            self.snapshot = Some((
                SnapshotLoader::new(Level::OWN),
                self.world.namespace.state_hash(),
                self.world.log.len(),
            ));
            self.world.namespace.begin_snapshot();
            return;
        };
        let bytes_max = 1 + self.random.below(9000) as usize;
        let (slice, last) = self
            .world
            .namespace
            .next_snapshot_slice(bytes_max)
            .expect("the snapshot has more slices");
        assert!(slice.len() <= bytes_max);
        loader.push(&slice).unwrap();
        if !last {
            return;
        }
        let hash = *hash;
        let log = *log;
        let (loader, _, _) = self.snapshot.take().unwrap();
        self.loaded += 1;
        assert!(self.world.namespace.next_snapshot_slice(1).is_none());
        self.world.namespace.end_snapshot();
        let mut restored = loader.finish().unwrap();
        restored.check_invariants();
        assert_eq!(restored.state_hash(), hash);
        for (index, entry) in &self.world.log[log..] {
            let _ = restored.apply(*index, entry);
        }
        assert_eq!(restored.state_hash(), self.world.namespace.state_hash());
    }

    /// Reads a range through layout queries and returns its nonzero bytes.
    fn read(&self, ino: u64, offset: u64, length: u64) -> BTreeMap<u64, u8> {
        let mut bytes = BTreeMap::new();
        let mut at = offset;
        let end = offset + length;
        while at < end {
            let query = Query::Extents {
                ino: InodeId(ino),
                range: ByteRange { offset: at, length: end - at },
                known_version: None,
            };
            let Ok(QueryReply::Extents { extents, chunks, truncated, .. }) =
                self.world.namespace.query(&query)
            else {
                panic!()
            };
            for extent in extents {
                assert_eq!(extent.offset, at);
                at += extent.length;
                let run =
                    match extent.source {
                        Source::Hole => continue,
                        Source::Inline(bytes) => bytes.to_vec(),
                        Source::Chunk { hash, offset } => {
                            assert!(chunks.iter().any(|place| place.hash == hash
                                && place.holders == [NodeId(1), NodeId(2)]));
                            self.chunks[&hash]
                                [offset as usize..offset as usize + extent.length as usize]
                                .to_vec()
                        }
                    };
                let placed = run
                    .into_iter()
                    .enumerate()
                    .map(|(index, byte)| (extent.offset + index as u64, byte));
                bytes.extend(placed.filter(|(_, byte)| *byte != 0));
            }
            if !truncated {
                break;
            }
        }
        bytes
    }

    fn compare(&self) {
        self.world.namespace.check_invariants();
        assert_eq!(self.world.namespace.usage().inodes, self.inodes.len() as u64);
        for (ino, inode) in &self.inodes {
            let attributes = self.world.namespace.attributes(InodeId(*ino)).unwrap();
            assert_eq!(attributes.links, inode.links);
            assert_eq!(
                self.world.namespace.writer(InodeId(*ino)).is_some(),
                self.delegations.contains(ino)
            );
            self.compare_xattrs(*ino, inode);
            match &inode.kind {
                Kind::File { bytes, size, reserved } => {
                    assert_eq!((attributes.kind, attributes.size), (FileKind::File, *size));
                    assert_eq!(self.read(*ino, 0, *size), *bytes, "inode {ino}");
                    assert_eq!(self.reserved(*ino), *reserved, "inode {ino}");
                }
                Kind::Directory { entries, .. } => {
                    let query = Query::ReadDirectory {
                        ino: InodeId(*ino),
                        after: Default::default(),
                        limit: 500,
                    };
                    let Ok(QueryReply::Directory { entries: seen, end: true, .. }) =
                        self.world.namespace.query(&query)
                    else {
                        panic!()
                    };
                    let seen: BTreeMap<Vec<u8>, u64> = seen
                        .into_iter()
                        .map(|entry| (entry.name.as_bytes().to_vec(), entry.attributes.ino.0))
                        .collect();
                    assert_eq!(seen, *entries);
                }
            }
        }
    }

    /// Removes all entries, frees all inodes, and asserts that nothing leaked.
    fn empty(&mut self) {
        while let Some((parent, name, ino)) = self.leaf() {
            let directory = self.inodes[&ino].entries().is_some();
            let parent = InodeId(parent);
            let name = Name::new(name).unwrap();
            let op = if directory {
                Op::Rmdir { parent, name: name.clone() }
            } else {
                Op::Unlink { parent, name: name.clone() }
            };
            self.world.op(op).unwrap();
            self.set_entry(parent.0, &name, None);
            self.clear_directory_links(ino);
        }
        while self.world.namespace.orphans().count() > 0 {
            self.clean();
        }
        self.world.namespace.check_invariants();
        let usage = self.world.namespace.usage();
        assert_eq!(
            (usage.inodes, usage.referenced_chunks, usage.inline_bytes, usage.charged_bytes),
            (1, 0, 0, 0)
        );
    }

    /// Finds a removable entry. Returns its parent, name and inode.
    fn leaf(&self) -> Option<(u64, Vec<u8>, u64)> {
        self.inodes.iter().find_map(|(parent, inode)| {
            let is_leaf = |ino: u64| self.inodes[&ino].entries().is_none_or(BTreeMap::is_empty);
            let (name, ino) = inode.entries()?.iter().find(|(_, ino)| is_leaf(**ino))?;
            Some((*parent, name.clone(), *ino))
        })
    }
}

#[test]
fn matches_reference_model() {
    let mut counts = [0u64; 7];
    let seeds = seeds(0..120);
    for seed in seeds.clone() {
        let _replay = Replay("namespace::tests::model::matches", seed);
        let mut test = ModelTest::new(seed);
        let mut lister = listing::Lister::new(seed);
        for step in 0..250 {
            test.step();
            lister.step(&test);
            if step % 50 == 49 {
                test.compare();
            }
        }
        test.empty();
        let found = [
            test.loaded,
            test.truncations,
            test.partial_operations,
            test.failed_reservations,
            lister.ended,
            lister.renamed,
            test.batches,
        ];
        counts.iter_mut().zip(found).for_each(|(sum, count)| *sum += count);
    }
    let [loaded, truncations, partial, failed, listed, renamed, batches] = counts;
    let seeds = seeds.end - seeds.start;
    let enough = loaded > seeds / 4
        && truncations > seeds / 4
        && partial > seeds / 4
        && failed > 0
        && listed > seeds
        && renamed > seeds / 8
        && batches > seeds;
    assert!(
        seeds == 1 || enough,
        "{loaded} snapshots, {truncations} truncations, {partial} partial operations, \
         {failed} failed reservations, {listed} listings, {renamed} renamed meanwhile, \
         {batches} batches"
    );
}
