//! Limits the growth of files in subtrees that were removed from under a quota.
//!
//! Such a file counts against the quota again once its directory is freed, but an open descriptor
//! can delay that indefinitely. Until then, the file gets no write delegation, and the leader
//! admits changes only while all changed files together fit into what is left of the quota.

use std::collections::BTreeMap;

use dfs_proto::posix::pages::PAGE_BYTES;
use dfs_proto::status::Status;
use dfs_proto::types::InodeId;
use dfs_proto::wire::namespace::{AllocateMode, Op, RemoveTree, WriteIf};
use dfs_proto::wire::quota::SetQuota;

use crate::namespace::Namespace;

/// Maximum number of inodes that may grow in the removed subtrees of one quota.
const GROWN_MAX: usize = 1024;

/// The inodes that have grown since their subtree was removed.
#[derive(Default)]
pub(crate) struct RemovedTrees {
    /// By quota and inode: the most blocks that the inode has after its latest admitted change.
    blocks: BTreeMap<InodeId, BTreeMap<InodeId, u64>>,
}

impl RemovedTrees {
    /// Checks an operation, and records the growth that it may cause. Errors: `QuotaExceeded`,
    /// `NotFound`.
    pub(crate) fn admit(&mut self, namespace: &Namespace, op: &Op) -> Result<(), Status> {
        let (ino, bytes) = match op {
            Op::Write { ino, patches, .. } | Op::WriteIf(WriteIf { ino, patches, .. }) => {
                let lengths = patches.iter().map(|patch| patch.length.max(PAGE_BYTES));
                (*ino, lengths.fold(0, u64::saturating_add))
            }
            Op::Allocate { ino, range, mode, .. } if *mode != AllocateMode::Punch => {
                (*ino, range.length)
            }
            Op::Copy { from, from_offset, to, length, .. } => {
                let size = namespace.attributes(*from).map_or(0, |source| source.size);
                (*to, size.saturating_sub(*from_offset).min(*length))
            }
            Op::SetXattr { ino, value, .. } => (*ino, value.len() as u64),
            // These would make inodes lose track of their former quota.
            Op::Unlink { parent, .. }
            | Op::Rmdir { parent, .. }
            | Op::RemoveTree(RemoveTree { parent, .. })
            | Op::SetQuota(SetQuota { ino: parent, .. })
                if namespace.former_quota(*parent).is_some() =>
            {
                return Err(Status::NotFound);
            }
            _ => return Ok(()),
        };
        let quota = namespace.former_quota(ino).filter(|_| !namespace.has_surviving_link(ino));
        let Some(quota) = quota.filter(|quota| namespace.quota_size(*quota).is_some()) else {
            return Ok(());
        };
        let grown = self.blocks.entry(quota).or_default();
        let blocks = namespace.counted_blocks(ino).saturating_add(bytes.div_ceil(512));
        let others = grown.iter().filter(|(other, _)| **other != ino);
        let total = others.fold(blocks, |sum, (_, blocks)| sum.saturating_add(*blocks));
        let is_full = grown.len() >= GROWN_MAX && !grown.contains_key(&ino);
        if is_full || total > namespace.quota_blocks_left(quota) {
            return Err(Status::QuotaExceeded);
        }
        grown.insert(ino, blocks);
        Ok(())
    }

    /// Called periodically. Forgets the inodes that are no longer in a removed subtree.
    pub(crate) fn refresh(&mut self, namespace: &Namespace) {
        self.blocks.retain(|quota, grown| {
            grown.retain(|ino, _| namespace.former_quota(*ino) == Some(*quota));
            !grown.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::{ByteRange, Name, ROOT};
    use dfs_proto::wire::namespace::NewKind;
    use dfs_proto::wire::quota::QuotaLimits;

    use super::*;
    use crate::namespace::Command;
    use crate::namespace::tests::World;

    const QUOTA_BYTES: u64 = 1 << 20;

    /// Creates files in `/top/tree/inner`, and removes `tree`. The first file has a link in `/`.
    /// Returns `[tree, inner]` and the files.
    fn removed_tree(world: &mut World, count: usize) -> ([InodeId; 2], Vec<InodeId>) {
        let top = world.directory(ROOT, "top");
        let limits = Some(QuotaLimits { bytes: Some(QUOTA_BYTES), files: None });
        world.op(Op::SetQuota(SetQuota { ino: top, limits, user: None })).unwrap();
        let tree = world.directory(top, "tree");
        let inner = world.directory(tree, "inner");
        let create = |n: usize| world.create_with(inner, &n.to_string(), NewKind::File, 0o644, 0);
        let files: Vec<InodeId> = (0..count).map(create).map(|file| file.unwrap().ino).collect();
        let name = Name::new("tree").unwrap();
        world.op(Op::Link { ino: files[0], parent: ROOT, name: name.clone() }).unwrap();
        let removal = RemoveTree { parent: top, name, required_owner: None };
        world.op(Op::RemoveTree(removal)).unwrap();
        ([tree, inner], files)
    }

    fn allocate(ino: InodeId, length: u64) -> Op {
        let mode = AllocateMode::Reserve { keep_size: false };
        Op::Allocate { ino, range: ByteRange { offset: 0, length }, mode, kill_privileges: false }
    }

    #[test]
    fn files_share_what_is_left_of_the_quota() {
        let mut world = World::new();
        let (directories, files) = removed_tree(&mut world, 3);
        let mut trees = RemovedTrees::default();
        let unlink = Op::Unlink { parent: directories[1], name: Name::new("1").unwrap() };
        assert_eq!(trees.admit(&world.namespace, &unlink), Err(Status::NotFound));
        trees.admit(&world.namespace, &allocate(files[1], QUOTA_BYTES - 512)).unwrap();
        for directory in directories {
            let mut admit = |ino, length| trees.admit(&world.namespace, &allocate(ino, length));
            assert_eq!(admit(files[0], 2 * QUOTA_BYTES), Ok(()), "it has left the quota");
            assert_eq!(admit(files[2], 513), Err(Status::QuotaExceeded));
            assert_eq!(admit(files[2], 512), Ok(()));
            world.apply(Command::Reap { inos: vec![directory] }).unwrap();
            trees.refresh(&world.namespace);
        }
        assert!(trees.blocks.is_empty());
    }

    #[test]
    fn grown_inodes_are_bounded() {
        let mut world = World::new();
        let (_, files) = removed_tree(&mut world, GROWN_MAX + 2);
        let mut trees = RemovedTrees::default();
        let mut grows = |ino| trees.admit(&world.namespace, &allocate(ino, 1)).is_ok();
        assert_eq!(files[1..].iter().filter(|ino| grows(**ino)).count(), GROWN_MAX);
        assert!(grows(files[1]));
    }
}
