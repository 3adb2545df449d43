//! A packed page of the small files in a directory: their names, attributes and layouts.
//!
//! Clients keep pages as they arrive, and decode a row when it is used. A row takes about 80 bytes
//! plus the name: its numbers are XORed with those of the page's first row, which makes most of
//! them zero, and are then stored as variable-length integers. Files usually inherit the same ACL,
//! so a page has each ACL once.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::codec;
use super::namespace::{ChunkLocation, Extent, FileLayout, FilePage, LayoutVersion, Source};
use crate::limits;
use crate::posix::acl::CACHED_ACL_BYTES_MAX;
use crate::types::{
    Attributes, ChunkHash, Cookie, FileKind, InodeId, Name, NodeId, Replicas, SessionId, Timestamp,
    UploadId, XattrFlags,
};

/// A page takes no more rows once it has this size.
const FULL_BYTES: usize = 60 << 10;
/// A file with more extents gets no row.
const EXTENTS_MAX: usize = 8;

/// The fields of a row that are numbers; see [`numbers_of`].
type Numbers = [u64; 18];

#[derive(Serialize, Deserialize)]
struct PackedRow {
    name: Name,
    numbers: [u64; 18],
    extents: Vec<PackedExtent>,
}

#[derive(Serialize, Deserialize)]
enum PackedExtent {
    Hole(u32),
    Inline(Bytes),
    /// `rest` is the number of bytes in the chunk after the extent.
    Chunk {
        hash: ChunkHash,
        offset: u32,
        length: u32,
        rest: u32,
        holders: Vec<u32>,
    },
}

/// One decoded row. Chunk locations have no upload ID, which reading does not need.
#[derive(Debug, PartialEq, Eq)]
pub struct Row {
    pub name: Name,
    pub attributes: Attributes,
    pub layout: FileLayout,
}

/// A page under construction.
#[derive(Default)]
pub struct PageBuilder {
    page: FilePage,
    rows: Vec<u8>,
    /// The total size of the distinct ACLs.
    acl_bytes: usize,
}

/// Whether a file with these attributes may get a row. A file with one link has one directory,
/// through which its row can be recalled.
pub fn may_have_row(file: &Attributes) -> bool {
    file.kind == FileKind::File && file.links == 1 && file.size <= limits::SLOT_BYTES
}

impl PageBuilder {
    pub fn is_full(&self) -> bool {
        self.rows.len() + self.acl_bytes >= FULL_BYTES
            || self.page.entries as usize >= limits::READDIR_ENTRIES_MAX
    }

    /// Counts the next entry.
    pub fn visit(&mut self, cookie: Cookie) {
        self.page.last = cookie;
        self.page.entries += 1;
    }

    /// Adds a row, unless the file is fragmented.
    pub fn push(&mut self, Row { name, attributes, layout }: Row) {
        if layout.is_compactable || layout.extents.len() > EXTENTS_MAX {
            return;
        }
        let extents = layout.extents.iter().map(|extent| self.pack_extent(extent, &layout.chunks));
        let Some(extents) = extents.collect() else { return };
        let numbers = numbers_of(&attributes, layout.version.layout);
        if self.rows.is_empty() {
            self.page.base = numbers;
        }
        let numbers = xor(numbers, &self.page.base);
        codec::pack(&mut self.rows, &PackedRow { name, numbers, extents });
    }

    /// Like [`Self::push`], with the file's access ACL if it has one.
    pub fn push_with_acl(&mut self, row: Row, acl: Option<&[u8]>) {
        let offset = self.rows.len();
        self.push(row);
        let acl = acl.filter(|acl| acl.len() <= CACHED_ACL_BYTES_MAX && self.rows.len() > offset);
        let (Some(acl), Ok(offset)) = (acl, u16::try_from(offset)) else { return };
        let acls = &mut self.page.acls;
        match acls.iter_mut().find(|(known, _)| known[..] == *acl) {
            Some((_, rows)) => rows.push(offset),
            None => {
                self.acl_bytes += acl.len();
                acls.push((Bytes::copy_from_slice(acl), vec![offset]));
            }
        }
    }

    fn pack_extent(&mut self, extent: &Extent, chunks: &[ChunkLocation]) -> Option<PackedExtent> {
        let length = u32::try_from(extent.length).ok()?;
        Some(match extent.source {
            Source::Hole => PackedExtent::Hole(length),
            Source::Inline(ref bytes) => PackedExtent::Inline(bytes.clone()),
            Source::Chunk { hash, offset } => {
                let chunk = chunks.iter().find(|chunk| chunk.hash == hash)?;
                let rest = chunk.length.checked_sub(offset)?.checked_sub(length)?;
                let holders = chunk.holders.iter().map(|node| self.index_of(*node)).collect();
                PackedExtent::Chunk { hash, offset, length, rest, holders }
            }
        })
    }

    fn index_of(&mut self, node: NodeId) -> u32 {
        let nodes = &mut self.page.nodes;
        let index = nodes.iter().position(|known| *known == node).unwrap_or(nodes.len());
        nodes.extend((index == nodes.len()).then_some(node));
        index as u32
    }

    pub fn finish(self, end: bool) -> FilePage {
        FilePage { end, rows: self.rows.into_boxed_slice().into(), ..self.page }
    }
}

impl FilePage {
    /// The access ACL of the row at this offset, if the page has it.
    pub fn acl_of_row(&self, offset: u16) -> Option<&Bytes> {
        let mut acls = self.acls.iter();
        acls.find(|(_, rows)| rows.binary_search(&offset).is_ok()).map(|(acl, _)| acl)
    }

    /// Memory use.
    pub fn bytes(&self) -> usize {
        let acls = self.acls.iter().map(|(acl, rows)| acl.len() + size_of_val(&rows[..]));
        let acl_bytes = size_of_val(&self.acls[..]) + acls.sum::<usize>();
        size_of::<FilePage>() + size_of_val(&self.nodes[..]) + self.rows.len() + acl_bytes
    }

    /// The rows with their offsets, up to the first malformed one.
    pub fn rows(&self) -> impl Iterator<Item = (u16, Row)> {
        let mut next = 0;
        let rows = std::iter::from_fn(move || {
            let offset = u16::try_from(next).ok()?;
            let (row, length) = self.decode(offset)?;
            next += length;
            Some((offset, row))
        });
        rows.take(self.entries as usize)
    }

    /// The row at an offset that [`Self::rows`] returned.
    pub fn row(&self, offset: u16) -> Option<Row> {
        self.decode(offset).map(|(row, _)| row)
    }

    fn decode(&self, offset: u16) -> Option<(Row, usize)> {
        let (PackedRow { name, numbers, extents: packed }, length) =
            codec::unpack(self.rows.get(usize::from(offset)..)?)?;
        let (attributes, layout) = attributes_of(xor(numbers, &self.base));
        let mut extents = Vec::with_capacity(packed.len());
        let mut chunks = Vec::new();
        let mut end = 0;
        for extent in packed {
            let (length, source) = match extent {
                PackedExtent::Hole(length) => (length.into(), Source::Hole),
                PackedExtent::Inline(bytes) => (bytes.len() as u64, Source::Inline(bytes)),
                PackedExtent::Chunk { hash, offset, length, rest, holders } => {
                    let holders = holders.iter().map(|index| self.nodes.get(*index as usize));
                    chunks.push(ChunkLocation {
                        hash,
                        length: offset.checked_add(length)?.checked_add(rest)?,
                        upload_id: UploadId { session: SessionId(0), counter: 0 },
                        holders: holders.map(|node| node.copied()).collect::<Option<_>>()?,
                    });
                    (length.into(), Source::Chunk { hash, offset })
                }
            };
            extents.push(Extent { offset: end, length, source });
            end += length;
        }
        chunks.sort_by_key(|chunk| chunk.hash);
        chunks.dedup_by_key(|chunk| chunk.hash);
        let version = LayoutVersion { data: attributes.data_version, layout };
        let layout =
            FileLayout { ino: attributes.ino, version, extents, chunks, is_compactable: false };
        let is_valid = end == attributes.size && super::check::file_layout(&layout).is_ok();
        is_valid.then_some((Row { name, attributes, layout }, length))
    }
}

fn xor(numbers: Numbers, base: &Numbers) -> Numbers {
    std::array::from_fn(|at| numbers[at] ^ base[at])
}

/// The ctime usually equals the mtime, so it is stored relative to it.
fn numbers_of(file: &Attributes, layout: u64) -> Numbers {
    [
        file.ino.0,
        file.mode.into(),
        file.uid.into(),
        file.gid.into(),
        file.size,
        file.blocks,
        file.atime.seconds as u64,
        file.atime.nanos.into(),
        file.mtime.seconds as u64,
        file.mtime.nanos.into(),
        (file.ctime.seconds ^ file.mtime.seconds) as u64,
        (file.ctime.nanos ^ file.mtime.nanos).into(),
        file.rdev.into(),
        file.version,
        file.data_version,
        file.parent.0,
        u16::from_le_bytes([file.xattrs.0, file.replicas.0]).into(),
        layout,
    ]
}

/// The inverse of [`numbers_of`].
fn attributes_of(numbers: Numbers) -> (Attributes, u64) {
    let [
        ino,
        mode,
        uid,
        gid,
        size,
        blocks,
        times @ ..,
        rdev,
        version,
        data_version,
        parent,
        flags,
        layout,
    ] = numbers;
    let time =
        |seconds: u64, nanos: u64| Timestamp { seconds: seconds as i64, nanos: nanos as u32 };
    let [xattrs, replicas] = (flags as u16).to_le_bytes();
    let attributes = Attributes {
        ino: InodeId(ino),
        kind: FileKind::File,
        mode: mode as u16,
        uid: uid as u32,
        gid: gid as u32,
        links: 1,
        size,
        blocks,
        atime: time(times[0], times[1]),
        mtime: time(times[2], times[3]),
        ctime: time(times[4] ^ times[2], times[5] ^ times[3]),
        rdev: rdev as u32,
        version,
        data_version,
        parent: InodeId(parent),
        xattrs: XattrFlags(xattrs),
        replicas: Replicas(replicas),
    };
    (attributes, layout)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    /// A file of one chunk. `noise` is the mask for the random bits in each attribute.
    fn row(number: u64, noise: u64) -> Row {
        let mut random = Random::new(number);
        let (mut attributes, layout) = attributes_of([(); 18].map(|()| random.next() & noise));
        let size = 1 + random.below(limits::SLOT_BYTES);
        let mut time = || Timestamp {
            seconds: 1_800_000_000 + random.below(100) as i64,
            nanos: random.below(1_000_000_000) as u32,
        };
        (attributes.atime, attributes.mtime) = (time(), time());
        attributes.ctime = if noise == 0 { attributes.mtime } else { time() };
        attributes.ino = InodeId(5_000_000 + 3 * number);
        (attributes.size, attributes.blocks) = (size, size.div_ceil(512));
        let hash = ChunkHash::of(&number.to_le_bytes());
        let chunk = ChunkLocation {
            hash,
            length: size as u32,
            upload_id: UploadId { session: SessionId(0), counter: 0 },
            holders: [(); 2].map(|()| NodeId(u64::MAX - random.below(100))).into(),
        };
        let layout = FileLayout {
            ino: attributes.ino,
            version: LayoutVersion { data: attributes.data_version, layout },
            extents: vec![Extent {
                offset: 0,
                length: size,
                source: Source::Chunk { hash, offset: 0 },
            }],
            chunks: vec![chunk],
            is_compactable: false,
        };
        Row { name: Name::new(format!("{number:025}")).unwrap(), attributes, layout }
    }

    fn page(noise: u64) -> FilePage {
        let mut builder = PageBuilder::default();
        for number in 0.. {
            if builder.is_full() {
                break;
            }
            builder.visit(Cookie(number));
            builder.push(row(number, noise));
        }
        builder.finish(false)
    }

    #[test]
    fn rows_round_trip() {
        let page = page(u64::MAX);
        assert_eq!(page.rows().count(), page.entries as usize);
        for (number, (offset, decoded)) in (0..).zip(page.rows()) {
            assert_eq!(decoded, row(number, u64::MAX));
            assert_eq!(page.row(offset), Some(decoded));
        }
    }

    #[test]
    fn typical_row_is_small() {
        let page = page(0);
        let bytes = page.bytes() / page.entries as usize;
        assert!(bytes <= 120, "{bytes} bytes per row with a name of 25");
    }

    #[test]
    fn corrupt_rows_do_not_panic() {
        let page = page(0);
        let mut random = Random::new(1);
        for _ in 0..2000 {
            let mut rows = page.rows[..500].to_vec();
            rows[random.below(500) as usize] = random.next() as u8;
            let corrupt = FilePage { rows: rows.into(), ..page.clone() };
            assert!(corrupt.rows().count() <= 5);
        }
    }
}
