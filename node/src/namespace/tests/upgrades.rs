//! Tests that the state which earlier protocol levels have left behind stays whole and usable.
//!
//! A cluster keeps such state for as long as it runs, so these tests outlive the rules that made
//! it. `tests/frozen/LEVEL.grown/` has Raft snapshots at that level, each with a description of its
//! contents. Those at level 31 are of clusters that grew from level 12, and stored all that they
//! could on the way. Today's code cannot record them again.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs;
use std::path::PathBuf;

use dfs_proto::posix::xattr::XattrName;

use super::*;

fn recordings() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../tests/frozen")
}

impl World {
    /// The directory's entries in the order of their names, including `.snap`.
    fn entries(&self, ino: InodeId) -> Vec<(Name, InodeId)> {
        let query = Query::ReadDirectory { ino, after: Cookie::default(), limit: 500 };
        let Ok(QueryReply::Directory { entries, end: true, .. }) = self.namespace.query(&query)
        else {
            panic!("cannot list {ino}")
        };

        let mut names = BTreeSet::from_iter(entries.into_iter().map(|entry| entry.name));
        names.insert(name(".snap"));
        let found = |name: Name| Some((self.namespace.child(ino, &name)?, name));
        names.into_iter().filter_map(found).map(|(child, name)| (name, child)).collect()
    }

    /// All paths, each after its parent.
    fn paths(&self) -> Vec<(String, InodeId)> {
        let mut paths = Vec::new();
        let mut left = vec![(String::new(), ROOT)];
        while let Some((path, ino)) = left.pop() {
            if self.attributes(ino).kind == FileKind::Directory {
                let below = |(name, child): (Name, _)| {
                    (format!("{path}/{}", name.as_bytes().escape_ascii()), child)
                };
                left.extend(self.entries(ino).into_iter().rev().map(below));
            }
            paths.push((path, ino));
        }
        paths
    }

    /// Everything that a user can find out about the files, in one line per path.
    fn describe(&self) -> String {
        let mut text = String::new();
        for (path, ino) in self.paths() {
            let Attributes { mode, uid, gid, links, size, blocks, mtime, rdev, replicas, .. } =
                self.attributes(ino);
            let (number, time, replicas) = (ino.0, mtime.seconds, replicas.chosen());
            let copies = replicas.map_or(String::new(), |count| format!(" replicas={count}"));
            let contents = self.describe_contents(ino) + &self.describe_xattrs(ino);
            writeln!(
                text,
                "{path}/ {number:x} {mode:o} {uid}:{gid} {links} {size} {blocks} {time} \
                 {rdev}{copies}{contents}"
            )
            .unwrap();
        }
        text
    }

    fn describe_contents(&self, ino: InodeId) -> String {
        let query = |query| self.namespace.query(&query).unwrap();
        match self.attributes(ino).kind {
            FileKind::File => {
                let (extents, chunks, _) = self.layout(ino);
                let extents = extents.iter().map(|extent| match &extent.source {
                    Source::Hole => format!(" hole:{}", extent.length),
                    Source::Inline(bytes) => format!(" \"{}\"", bytes.escape_ascii()),
                    Source::Chunk { hash, offset } => {
                        let location = chunks.iter().find(|it| it.hash == *hash).unwrap();
                        let holders = Vec::from_iter(location.holders.iter().map(|node| node.0));
                        format!(" {:.8}+{offset}:{}@{holders:?}", hash.to_string(), extent.length)
                    }
                });
                extents.collect()
            }
            FileKind::Symlink => match query(Query::ReadLink { ino }) {
                QueryReply::LinkTarget(target) => format!(" to {}", target.escape_ascii()),
                other => panic!("{other:?}"),
            },
            FileKind::Directory => match self.namespace.quota(ino).unwrap() {
                Some(quota) if quota.directory == ino => {
                    let (limits, counted) = (quota.limits, quota.counted);
                    let (names, blocks) = (counted.names, counted.blocks);
                    format!(" quota={names}/{:?},{blocks}/{:?}", limits.files, limits.bytes)
                }
                _ => " directory".into(),
            },
            _ => " special".into(),
        }
    }

    fn describe_xattrs(&self, ino: InodeId) -> String {
        let Ok(QueryReply::Xattrs(names)) = self.namespace.query(&Query::Xattrs { ino }) else {
            panic!("cannot list the attributes of {ino}")
        };
        let describe = |text: &[u8]| {
            let name = XattrName::new(text).unwrap();
            let value = match self.namespace.query(&Query::Xattr { ino, name }) {
                Ok(QueryReply::Xattr(value)) => ChunkHash::of(&value).to_string(),
                other => format!("{:?}", other.map(drop)),
            };
            format!(" {}={value:.12}", text.escape_ascii())
        };
        names.split(|byte| *byte == 0).filter(|name| !name.is_empty()).map(describe).collect()
    }

    /// Forks everything, changes every file, and removes it all. Nothing may remain.
    fn use_up(&mut self) {
        let sessions = Vec::from_iter(self.namespace.sessions().map(|(id, _)| id));
        for session in sessions.into_iter().filter(|id| *id != SESSION) {
            self.apply(Command::EndSession { session }).unwrap();
            self.apply(Command::DropLocks { session }).unwrap();
        }

        for (name, ino) in self.entries(ROOT) {
            self.fork(ino, ROOT, &format!("fork-of-{}", name.as_bytes().escape_ascii())).unwrap();
        }
        self.assert_consistent();

        for (path, ino) in self.paths() {
            if self.attributes(ino).kind == FileKind::File && !path.contains("/.snap/") {
                let size = self.attributes(ino).size;
                let written = self.write(ino, WriteAt::End, b"more");
                assert_eq!(written.map(|attributes| attributes.size), Ok(size + 4), "{path}");
            }
        }
        self.assert_consistent();

        for (name, _) in self.entries(ROOT) {
            self.remove_tree(ROOT, str::from_utf8(name.as_bytes()).unwrap()).unwrap();
        }
        self.reap_all();
        let usage = self.namespace.usage();
        assert_eq!(
            (usage.inodes, usage.referenced_chunks, usage.inline_bytes, usage.charged_bytes),
            (1, 0, 0, 0)
        );
    }

    fn assert_consistent(&mut self) {
        self.namespace.check_invariants();
        let report = fsck::check(self);
        assert!(report.is_clean(), "{report:?}");
    }
}

#[test]
fn recorded_clusters_open_whole_and_stay_usable() {
    let list = |directory| fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let mut count = 0;
    for directory in list(recordings()).filter(|it| it.extension().is_some_and(|it| it == "grown"))
    {
        let level = directory.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
        let level = Level::new(level.expect("the directory is named after its level"));

        for path in list(directory).filter(|it| it.extension().is_some_and(|it| it == "snapshot")) {
            let mut world = World::new();
            world.namespace = load_snapshot(level, &fs::read(&path).unwrap());
            // The log does not lead to this state, and the session has used lower numbers.
            (world.log, world.number) = (Vec::new(), 1 << 20);
            world.progress(world.number, 1);
            if level < Level::OWN {
                world.raise_level();
            }

            let expected = fs::read_to_string(path.with_extension("txt")).unwrap();
            let found = world.describe();
            let difference = expected.lines().zip(found.lines()).find(|(old, new)| old != new);
            assert!(found == expected, "{}: {difference:#?}", path.display());
            world.assert_consistent();
            world.use_up();
            count += 1;
        }
    }
    assert!(count >= 3, "only {count} snapshots were found");
}
