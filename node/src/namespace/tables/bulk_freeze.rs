//! Fast path for *freezing* small files: creating the immutable copies of their metadata that forks
//! share, in the compact form of `packed.rs`.
//!
//! It has the same result as calling `put_slot`, `put_inode` and `put_entry` for each file, in
//! less time. The first fork of a subtree spends nearly all its time here.

use std::hint::black_box;

use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::types::{ChunkHash, Cookie, InodeId};

use super::inode::{Backref, Inode, is_frozen};
use super::packed::{self, PackedFile, PackedSlot};
use super::packed_map::Packed;
use super::record::{Entry, Key, NameBytes, Record, digest_of_slot};
use super::store::Store;

impl Store {
    /// Loads the records of these chunks into the CPU cache.
    pub(crate) fn prefetch_chunks(&self, hashes: &[ChunkHash]) {
        self.chunks.prefetch(hashes);
        let chunks: Vec<_> = hashes.iter().filter_map(|hash| self.chunks.get(hash)).collect();
        chunks.into_iter().for_each(|chunk| _ = black_box(chunk.holders.first().copied()));
    }

    /// Freezes `files` in order until one cannot be packed, appends them to the frozen `directory`,
    /// and returns how many it froze. Inode numbers and readdir cookies count up from `first`.
    /// `on_added` receives each inode, and the chunk to which the caller must add a reference.
    pub(crate) fn put_packed(
        &mut self,
        directory: InodeId,
        first: Entry,
        files: &[(NameBytes, InodeId)],
        mut on_added: impl FnMut(&Inode, Option<ChunkHash>),
    ) -> usize {
        let entry = |index: usize| Entry {
            ino: InodeId(first.ino.0 + index as u64),
            cookie: Cookie(first.cookie.0 + index as u64),
        };
        let mut count = 0;
        for (name, source) in files {
            let Some((inode, chunk)) = self.pack(*source, entry(count).ino) else { break };
            let key = Key::Entry(directory, name.clone());
            let record = Record::Entry(entry(count));
            let digest = record.digest(&key);
            let charge = record.usage(&key).namespace_bytes;
            self.discount += record.discount(&key);
            self.account_packed(key, digest, charge);
            on_added(&inode, chunk);
            count += 1;
        }
        let names = files[..count].iter().enumerate();
        self.entries
            .append(directory, names.map(|(index, (name, _))| (name.clone(), entry(index))));
        count
    }

    /// Freezes `source` under the inode number `ino`. Returns `None` unless the inode can be packed
    /// and all its data is in one packable slot (a 1 MiB section of the file).
    fn pack(&mut self, source: InodeId, ino: InodeId) -> Option<(Inode, Option<ChunkHash>)> {
        let source_inode = self.inodes.get(source).filter(|_| !is_frozen(source))?;
        let blocks = source_inode.file()?.blocks;
        if source_inode.xattrs != XattrFlags::default() || !packed::is_packed(ino) {
            return None;
        }
        let has_links = source_inode.links > 1;
        let mut inode = Inode { links: 1, ..source_inode.into_owned() };
        inode.backref = Backref::frozen_from(source, has_links);
        let file = PackedFile::of(ino, &inode)?;
        let mut chunk = None;
        if blocks > 0 {
            // If the first slot accounts for all blocks, it is the only slot.
            let slot = self.slots.first.get(source).filter(|slot| slot.blocks() == blocks)?;
            let packed_slot = PackedSlot::of(ino, &slot)?;
            let digest = digest_of_slot(ino, 0, &slot);
            let inline_bytes = slot.inline_bytes();
            let charge = packed::slot_charge(&slot);
            chunk = slot.chunks().next();
            self.slots.first.insert_packed(ino, packed_slot);
            self.usage.inline_bytes += inline_bytes;
            self.account_packed(Key::Slot(ino, 0), digest, charge);
        }
        self.inodes.insert_packed(ino, file);
        self.usage.inodes += 1;
        self.account_packed(Key::Inode(ino), inode.digest(ino), packed::FILE_BYTES);
        Some((inode, chunk))
    }
}
