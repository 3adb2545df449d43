//! The fake leader's model of a file: a size, a list of extents and a version.

use super::*;

#[derive(Default)]
pub(super) struct File {
    pub(super) size: u64,
    pub(super) extents: Vec<Extent>,
    pub(super) version: LayoutVersion,
}

impl File {
    /// Applies a patch, filling any gap before it with a hole. Returns the patch's offset.
    pub(super) fn patch(&mut self, patch: Patch) -> u64 {
        let at = match patch.at {
            WriteAt::Offset(offset) => offset,
            WriteAt::End => self.size,
        };
        let end = at + patch.length;
        if at > self.size {
            self.extents.push(Extent {
                offset: self.size,
                length: at - self.size,
                source: Source::Hole,
            });
        }
        let mut extents = Vec::new();
        for extent in &self.extents {
            let extent_end = extent.offset + extent.length;
            if extent.offset < at {
                extents.push(cut(extent, extent.offset, extent_end.min(at)));
            }
            if extent_end > end {
                extents.push(cut(extent, extent.offset.max(end), extent_end));
            }
        }
        extents.push(Extent { offset: at, length: patch.length, source: patch.source });
        extents.sort_by_key(|extent| extent.offset);
        self.extents = extents;
        self.size = self.size.max(end);
        at
    }

    /// The extents in the range, up to the limit for one reply.
    pub(super) fn within(&self, range: ByteRange) -> Vec<Extent> {
        let overlaps = |extent: &&Extent| {
            extent.offset < range.end() && extent.offset + extent.length > range.offset
        };
        self.extents.iter().filter(overlaps).take(limits::EXTENTS_ANSWER_MAX).cloned().collect()
    }
}

fn cut(extent: &Extent, from: u64, until: u64) -> Extent {
    let skip = from - extent.offset;
    let source = match &extent.source {
        Source::Hole => Source::Hole,
        Source::Inline(bytes) => {
            Source::Inline(bytes.slice(skip as usize..(until - extent.offset) as usize))
        }
        Source::Chunk { hash, offset } => {
            Source::Chunk { hash: *hash, offset: offset + skip as u32 }
        }
    };
    Extent { offset: from, length: until - from, source }
}

/// The one inode that has an extended attribute.
const WITH_CAPABILITY: InodeId = InodeId(12);

pub(crate) fn blank_for_test(ino: InodeId) -> Attributes {
    let zero = Timestamp::default();
    Attributes {
        ino,
        kind: FileKind::File,
        mode: 0,
        uid: 0,
        gid: 0,
        links: 1,
        size: 0,
        blocks: 0,
        atime: zero,
        mtime: zero,
        ctime: zero,
        rdev: 0,
        version: 0,
        data_version: 0,
        parent: InodeId(1),
        xattrs: Default::default(),
        replicas: Default::default(),
    }
}

pub(super) fn attributes(ino: InodeId, file: &File) -> Attributes {
    Attributes {
        mode: 0o644,
        size: file.size,
        version: file.version.data,
        data_version: file.version.data,
        parent: InodeId(0), // Any other value would put the file under a quota.
        xattrs: if ino == WITH_CAPABILITY {
            XattrFlags::of_name(CAPABILITY)
        } else {
            XattrFlags::default()
        },
        ..blank_for_test(ino)
    }
}
