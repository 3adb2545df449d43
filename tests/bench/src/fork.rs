//! Measures the CPU time and memory that forks cost the namespace, without a network. By default,
//! creates 10,000 forks of a tree of 100,000 small files, half inline and half in chunks.
//!
//! A million files of 100 bytes take 349 bytes of metadata each (`--trees 10`), or 329 if each tree
//! is replaced by its fork (`--forks 10`).

use std::time::Instant;

use dfs_node::namespace::Command;
use dfs_proto::status::Status;
use dfs_proto::types::{ChunkHash, InodeId, Name, NodeId, ROOT, UploadId};
use dfs_proto::wire::namespace::{
    ChunkClaim, Fork, NewKind, Op, OpReply, Patch, RemoveTree, Source, WriteAt,
};
use dfs_test_support::resident_bytes;

use crate::world::{SESSION, World};

const DIRECTORIES: u64 = 2_000;
const FILES: u64 = 50;
const ENTRIES: u64 = DIRECTORIES * (FILES + 1);
const FORKS: u64 = 10_000;

#[derive(clap::Args)]
pub struct Options {
    /// Only measure the cost of this many separate trees.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    trees: Option<u64>,
    /// Like --trees, but replace each tree with a fork of itself.
    #[arg(long, conflicts_with = "trees", value_parser = clap::value_parser!(u64).range(1..))]
    forks: Option<u64>,
}

impl World {
    fn write(&mut self, ino: InodeId, number: u64) -> Result<OpReply, Status> {
        let (source, chunks) = if number.is_multiple_of(2) {
            (Source::Inline(vec![1; 100].into()), Vec::new())
        } else {
            let hash = ChunkHash::of(&number.to_le_bytes());
            let upload_id = UploadId { session: SESSION, counter: number };
            let receipts = vec![NodeId(1)];
            let claim = ChunkClaim { hash, length: 100, upload_id, receipts };
            (Source::Chunk { hash, offset: 0 }, vec![claim])
        };
        let patches = vec![Patch { at: WriteAt::Offset(0), length: 100, source }];
        self.op(Op::Write { ino, patches, chunks, kill_privileges: false })
    }

    fn fork(&mut self, source: InodeId, name: &str) -> Result<InodeId, Status> {
        let fork = Fork::new(source, (ROOT, Name::new(name)?), None);
        match self.op(Op::Fork(fork))? {
            OpReply::Entry { attributes, .. } => Ok(attributes.ino),
            _ => Err(Status::Internal),
        }
    }

    fn child(&self, parent: InodeId, name: &str) -> Result<InodeId, Status> {
        self.namespace.child(parent, &Name::new(name)?).ok_or(Status::NotFound)
    }

    /// Creates a directory tree. Trees with different numbers share no chunks.
    fn create_tree(&mut self, name: &str, number: u64) -> Result<InodeId, Status> {
        let top = self.create(ROOT, name, NewKind::Directory)?;
        for directory in 0..DIRECTORIES {
            let parent = self.create(top, &format!("{directory}"), NewKind::Directory)?;
            for file in 0..FILES {
                let ino = self.create(parent, &format!("{file}"), NewKind::File)?;
                self.write(ino, (number * DIRECTORIES + directory) * FILES + file + 1)?;
            }
        }
        Ok(top)
    }

    fn remove(&mut self, name: &str) -> Result<(), Status> {
        let removed = RemoveTree { parent: ROOT, name: Name::new(name)?, required_owner: None };
        self.op(Op::RemoveTree(removed)).map(drop)
    }

    /// Reaps all orphans. Returns the number of log entries that this took.
    fn reap_orphans(&mut self) -> Result<u64, Status> {
        for count in 0.. {
            let inos: Vec<InodeId> = self.namespace.orphans().take(64).collect();
            if inos.is_empty() {
                return Ok(count);
            }
            self.apply(Command::Reap { inos })?;
            self.namespace.drain_effects();
        }
        Ok(0)
    }
}

/// Runs `work` and prints its time and memory growth, divided by `count`.
fn measure<R>(
    world: &mut World,
    name: &str,
    count: u64,
    work: impl FnOnce(&mut World) -> Result<R, Status>,
) -> Result<R, Status> {
    let resident = resident_bytes(std::process::id());
    let accounted = world.namespace.usage().namespace_bytes;
    let started = Instant::now();
    let result = work(world)?;
    let each = started.elapsed().as_secs_f64() * 1e6 / count as f64;
    let resident = (resident_bytes(std::process::id()) as i64 - resident as i64) / count as i64;
    let accounted =
        (world.namespace.usage().namespace_bytes as i64 - accounted as i64) / count as i64;
    println!(
        "{name:<32}{each:9.2} us, {resident:6} bytes resident, {accounted:6} accounted; last \
        operation: {} entries, the longest {:.2} ms",
        world.entries, world.slowest_entry_ms
    );
    Ok(result)
}

pub fn run(options: &Options) -> Result<(), Status> {
    let mut world = World::new()?;
    if let Some(count) = options.trees.or(options.forks) {
        return measure(&mut world, "per file", count * ENTRIES, |world| {
            (0..count).try_for_each(|number| {
                let name = format!("tree-{number}");
                let top = world.create_tree(&name, number)?;
                if options.forks.is_some() {
                    world.fork(top, &format!("fork-{number}"))?;
                    world.remove(&name)?;
                }
                world.reap_orphans().map(drop)
            })
        });
    }
    let make = |world: &mut World| world.create_tree("source", 0);
    let source = measure(&mut world, "create a file of 100 bytes", ENTRIES, make)?;
    measure(&mut world, "first fork, per file", ENTRIES, |world| world.fork(source, "first"))?;
    let first = world.child(ROOT, "first")?;
    measure(&mut world, "fork of a fork", 1, |world| world.fork(first, "second"))?;
    let changed = world.child(world.child(source, "7")?, "7")?;
    world.write(changed, 0)?;
    measure(&mut world, "fork after a change", 1, |world| world.fork(source, "third"))?;
    measure(&mut world, "each additional fork", FORKS, |world| {
        (0..FORKS).try_for_each(|fork| world.fork(first, &format!("fork-{fork}")).map(drop))
    })?;
    measure(&mut world, "look up a file in a fork", FORKS, |world| {
        (0..FORKS).try_for_each(|fork| {
            let top = world.child(ROOT, &format!("fork-{fork}"))?;
            let ino = world.child(world.child(top, "1234")?, "7")?;
            world.namespace.attributes(ino).map(drop)
        })
    })?;
    measure(&mut world, "first change in a fork", 100, |world| {
        (0..100).try_for_each(|fork| {
            let top = world.child(ROOT, &format!("fork-{fork}"))?;
            let ino = world.child(world.child(top, "1234")?, "7")?;
            world.write(ino, 0).map(drop)
        })
    })?;
    measure(&mut world, "remove a fork", FORKS, |world| {
        (0..FORKS).try_for_each(|fork| world.remove(&format!("fork-{fork}")))
    })?;
    measure(&mut world, "free a fork", FORKS, World::reap_orphans)?;
    Ok(())
}
