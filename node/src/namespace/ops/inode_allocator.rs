//! Allocates inode numbers, which are never reused.
//!
//! The cluster counts up from 1. A session that creates files locally takes *blocks* of numbers
//! from the same counter. This keeps numbers small: old 32-bit applications fail on inode numbers
//! above 32 bits, and some languages above 53 bits.
//!
//! A session that asks for no numbers gets a *range* instead: all numbers with the same upper 32
//! bits. The first releases knew only those. It gives up the range when it first requests a block.

use std::collections::BTreeMap;

use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::namespace::InodeBlock;

use crate::namespace::state::{Header, Namespace};
use crate::namespace::tables::{Session, frozen_inode, is_frozen};

/// Maximum size of a block.
const BLOCK_MAX: u32 = 1 << 16;
/// Maximum number of blocks per session. A session may need several: it requests the next block
/// before it has flushed the creates that used up the previous one.
const BLOCKS_MAX: usize = 8;

impl Header {
    /// Takes `count` numbers from the cluster's counter. Errors: `NoSpace` if none are left.
    pub(in crate::namespace) fn take_block(&mut self, count: u32) -> Result<InodeBlock, Status> {
        if self.last_inode as u32 > u32::MAX - count {
            // The block would cross a multiple of 2^32 into a range that may belong to a session.
            // Continue in a fresh range instead.
            self.last_inode = self.begin_range()?.0;
        }
        let after = InodeId(self.last_inode);
        self.last_inode += u64::from(count);
        Ok(InodeBlock { after, last: InodeId(self.last_inode) })
    }

    /// Allocates a single inode number. Errors: `NoSpace`.
    pub(in crate::namespace) fn assign_inode(&mut self) -> Result<InodeId, Status> {
        self.take_block(1).map(|block| block.last)
    }

    /// Allocates a new range and returns its base. Usable numbers start at `base + 1`.
    fn begin_range(&mut self) -> Result<InodeId, Status> {
        self.last_range = self.last_range.checked_add(1).ok_or(Status::NoSpace)?;
        Ok(InodeId(u64::from(self.last_range) << 32))
    }

    /// Whether the cluster or a session may have allocated this inode number.
    pub(in crate::namespace) fn has_assigned(&self, ino: InodeId) -> bool {
        match ino.0 >> 32 {
            _ if is_frozen(ino) => ino <= frozen_inode(self.last_frozen),
            0 => ino.0 <= self.last_inode,
            range => range <= u64::from(self.last_range),
        }
    }
}

/// The inode numbers available to a session.
#[derive(Clone, Debug)]
pub struct SessionInodeNumbers {
    /// The highest number used so far.
    pub last: InodeId,
    pub blocks: Vec<InodeBlock>,
}

impl SessionInodeNumbers {
    /// Whether the session may use this number for its next inode.
    pub fn may_choose(&self, ino: InodeId) -> bool {
        let range = self.last.0 >> 32;
        let is_own = match &self.blocks[..] {
            [] => range > 0 && ino.0 >> 32 == range,
            blocks => blocks.iter().any(|block| block.contains(ino)),
        };
        ino > self.last && is_own
    }
}

impl Namespace {
    /// Grants a block of up to `wanted` numbers. If `wanted` is 0, a session without any numbers
    /// gets a range instead. Returns the session's `last_inode`, and the block, which is empty if
    /// none was granted.
    pub(super) fn grant_inode_numbers(
        &mut self,
        id: SessionId,
        wanted: u32,
    ) -> (InodeId, InodeBlock) {
        let nothing = (InodeId(0), InodeBlock::default());
        let Some(Session { last_inode, blocks, .. }) = self.store.session(id) else {
            return nothing;
        };
        let mut last = *last_inode;
        let mut blocks = blocks.clone();
        let has_range = blocks.is_empty() && last.0 > 0;
        if wanted == 0 && last.0 == 0 && blocks.is_empty() {
            let Ok(range) = self.header.begin_range() else { return nothing };
            self.change_session(id, |session| session.last_inode = range);
            return (range, InodeBlock::default());
        }
        if wanted == 0 {
            return (last, InodeBlock::default());
        }
        if has_range {
            last = InodeId(0);
        }
        blocks.retain(|block| block.last > last);
        if blocks.len() >= BLOCKS_MAX {
            return (last, InodeBlock::default());
        }
        let Ok(block) = self.header.take_block(wanted.min(BLOCK_MAX)) else { return nothing };
        blocks.push(block);
        self.change_session(id, |session| (session.last_inode, session.blocks) = (last, blocks));
        (last, block)
    }

    /// Captures the current high-water marks of inode allocation.
    pub fn last_inodes(&self) -> LastInodes {
        let mut ranges = BTreeMap::new();
        let mut blocks = BTreeMap::new();
        for (_, Session { last_inode, blocks: session_blocks, .. }) in self.sessions() {
            if session_blocks.is_empty() {
                ranges.insert(last_inode.0 >> 32, *last_inode);
            }
            blocks.extend(
                session_blocks.iter().map(|block| (block.last, block.after.max(*last_inode))),
            );
        }
        let last = InodeId(self.header.last_inode);
        ranges.insert(last.0 >> 32, last);
        // `precede` treats all inodes above the highest listed range as created later, so list the
        // newest range even if its session has ended. The mark `u64::MAX` makes every inode in that
        // range count as created earlier.
        ranges.entry(u64::from(self.header.last_range)).or_insert(InodeId(u64::MAX));
        LastInodes { ranges, blocks }
    }
}

/// High-water marks of inode allocation, used to recognize inodes created later.
#[derive(Debug, Default)]
pub struct LastInodes {
    /// The last number used in each range, keyed by the upper 32 bits.
    ranges: BTreeMap<u64, InodeId>,
    /// The last number used in each session's block, keyed by the end of the block.
    blocks: BTreeMap<InodeId, InodeId>,
}

impl LastInodes {
    /// Whether the inode was created after these marks were taken. Returns false if uncertain.
    pub fn precede(&self, ino: InodeId) -> bool {
        if self.blocks.range(ino..).next().is_some_and(|(_, last)| ino > *last) {
            return true;
        }
        let range = ino.0 >> 32;
        match self.ranges.get(&range) {
            Some(last) => ino > *last,
            None => self.ranges.last_key_value().is_some_and(|(newest, _)| range > *newest),
        }
    }
}
