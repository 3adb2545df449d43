//! Splits an archive into members, in one pass and in bounded memory.
//!
//! The `tar` crate is used only for the header layout. Its reader splits pax records at newlines,
//! which paths and extended attributes may contain, rejects blank numbers, and supports neither
//! global records nor the pax sparse formats.

use std::io::{self, Read};
use std::rc::Rc;

use bytes::Bytes;
use dfs_proto::limits;
use tar::{EntryType, Header};

use super::compression::decompress;
use super::header::{self, BLOCK, SOLARIS_PAX_HEADER, field_number, invalid};
use super::pax::{self, RecordMap, Records};
use super::sparse::DataMap;
use crate::failure::error_text;

/// Maximum size of a long path or of a pax header, which may hold extended attributes and a sparse
/// map.
const EXTENSION_BYTES_MAX: u64 = 8 << 20;

pub(crate) enum Item {
    Member(Box<Member>),
    /// Describes a part of the archive that had to be skipped.
    Skipped(String),
}

/// An archive member, with its extension headers applied.
pub(crate) struct Member {
    pub header: Header,
    pub path: Vec<u8>,
    pub link: Vec<u8>,
    pub records: Records,
    /// The file size including holes, or why the data is unusable.
    pub size: Result<u64, String>,
    /// Why some of the member's pax records were ignored.
    pub defect: Option<String>,
}

/// The extension headers that precede a member. If a type is repeated, the last header wins.
#[derive(Default)]
struct Extensions {
    path: Option<Vec<u8>>,
    link: Option<Vec<u8>>,
    pax: Option<Vec<u8>>,
}

/// The uncompressed archive. After an error, all reads fail with the same message, because a
/// decoder cannot resume.
struct Source<'a> {
    input: Box<dyn Read + 'a>,
    offset: u64,
    error: Option<String>,
}

impl Read for Source<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(error) = &self.error {
            return Err(invalid(error));
        }
        let result = self.input.read(buffer);
        match &result {
            Ok(count) => self.offset += *count as u64,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => self.error = Some(error_text(error)),
        }
        result
    }
}

pub(crate) struct Reader<'a> {
    /// Limited to the unread data of the current member.
    data: io::Take<Source<'a>>,
    /// The unread ranges of the current member.
    map: DataMap,
    global: Rc<RecordMap>,
    /// Set from a damaged header until the next valid one.
    is_resynchronizing: bool,
    has_ended: bool,
}

fn truncated() -> io::Error {
    invalid("unexpected end of archive")
}

impl<'a> Reader<'a> {
    pub(crate) fn new(input: impl Read + 'a) -> io::Result<Self> {
        Ok(Reader {
            data: Source { input: decompress(input)?, offset: 0, error: None }.take(0),
            map: DataMap::default(),
            global: Rc::default(),
            is_resynchronizing: false,
            has_ended: false,
        })
    }

    /// Returns the next item, or `None` at the end. Skips any unread data of the previous member.
    /// After an error, the rest of the archive is unreadable.
    pub(crate) fn next(&mut self) -> io::Result<Option<Item>> {
        let mut extensions: Option<Extensions> = None;
        while !self.has_ended {
            self.skip_data()?;
            let offset = self.offset();
            let (block, length) = self.read_block()?;
            if block == [0; BLOCK] {
                match length {
                    0 if offset == 0 => {
                        return Err(invalid("the input is empty, not a tar archive"));
                    }
                    _ if extensions.is_some() => return Err(truncated()),
                    // While skipping a damaged member, a zero block may be file data rather than
                    // the end marker.
                    BLOCK if self.is_resynchronizing => continue,
                    _ => return self.read_trailer(offset),
                }
            }
            let header = match header::parse(&block) {
                None if offset == 0 => {
                    return Err(invalid("not a tar archive, or the archive is damaged"));
                }
                _ if length < BLOCK => return Err(truncated()),
                Some(header) => header,
                None if self.is_resynchronizing => continue,
                None => return Ok(Some(self.resynchronize(offset, "checksum mismatch"))),
            };
            self.is_resynchronizing = false;
            let size = match field_number("size", &header.as_old().size) {
                Ok(size) => size.unwrap_or(0),
                Err(_) if header.entry_type().is_hard_link() => 0,
                Err(_) => {
                    let reason = format!("invalid size of {}", header.path_bytes().escape_ascii());
                    return Ok(Some(self.resynchronize(offset, &reason)));
                }
            };
            let extension = match header.entry_type().as_byte() {
                b'x' | SOLARIS_PAX_HEADER => &mut extensions.get_or_insert_default().pax,
                b'L' => &mut extensions.get_or_insert_default().path,
                b'K' => &mut extensions.get_or_insert_default().link,
                b'g' => match self.read_global(size)? {
                    Some(skipped) => return Ok(Some(Item::Skipped(skipped))),
                    None => continue,
                },
                _ => {
                    let member = self.begin_member(header, size, extensions.unwrap_or_default());
                    return Ok(Some(Item::Member(member.into())));
                }
            };
            *extension = Some(self.read_extension(size)?);
        }
        Ok(None)
    }

    fn begin_member(&mut self, mut header: Header, size: u64, extensions: Extensions) -> Member {
        use EntryType::{Block, Char, Continuous, Directory, Fifo, Link, Regular, Symlink};
        let mut records = Records { local: RecordMap::new(), global: self.global.clone() };
        let mut defect = pax::parse(&extensions.pax.unwrap_or_default(), &mut records.local).err();
        let path = records.get("GNU.sparse.name").or(records.get("path"));
        let path = until_nul(path.or(extensions.path.as_deref()).unwrap_or(&header.path_bytes()));
        let link = records.get("linkpath").or(extensions.link.as_deref());
        let link = until_nul(link.unwrap_or(&header.as_old().linkname));
        // Old archives mark directories only with a trailing slash.
        if matches!(header.entry_type(), Regular | Continuous) && path.ends_with(b"/") {
            header.set_entry_type(Directory);
        }
        self.map = DataMap::default();
        let size = match header.entry_type() {
            // These have no data, but some archivers record a size. Skipping that many bytes would
            // drop the next members.
            Link | Symlink | Char | Block | Directory | Fifo => Ok(0),
            _ => {
                let pax_size = records.number("size").unwrap_or_else(|error| {
                    defect = Some(error);
                    None
                });
                self.data.set_limit(pax_size.unwrap_or(size));
                DataMap::read(&header, &records, &mut self.data).map(|map| {
                    self.map = map;
                    self.map.size
                })
            }
        };
        let size = size.map_err(|error| error.to_string());
        Member { header, path, link, records, size, defect: defect.map(|error| error.to_string()) }
    }

    /// The number of unread data ranges in the current member.
    pub(crate) fn ranges(&self) -> usize {
        self.map.ranges.len()
    }

    /// Reads the current member up to the next hole or 1 MiB boundary. Returns the file offset and
    /// the data, or `None` at the end of the member or after an error.
    pub(crate) fn read_piece(&mut self) -> Option<io::Result<(u64, Bytes)>> {
        let range = self.map.ranges.front_mut()?;
        let offset = range.offset;
        let length = (limits::SLOT_BYTES - offset % limits::SLOT_BYTES).min(range.length);
        range.offset += length;
        range.length -= length;
        if range.length == 0 {
            self.map.ranges.pop_front();
        }
        let read = self.read_data(length).inspect_err(|_| self.map.ranges.clear());
        Some(read.map(|bytes| (offset, bytes.into())))
    }

    fn offset(&self) -> u64 {
        self.data.get_ref().offset
    }

    fn resynchronize(&mut self, offset: u64, reason: &str) -> Item {
        self.is_resynchronizing = true;
        Item::Skipped(format!("the member at byte {offset}: damaged header ({reason})"))
    }

    /// Replaces the global records. Returns a message if they are malformed, or describe a file
    /// that is continued from another volume.
    fn read_global(&mut self, size: u64) -> io::Result<Option<String>> {
        let mut global = RecordMap::new();
        let parsed = pax::parse(&self.read_extension(size)?, &mut global);
        let continued = global.get(&b"GNU.volume.filename"[..]).map(|name| {
            format!("{:.4096}: continued from another volume", String::from_utf8_lossy(name))
        });
        self.global = global.into();
        Ok(parsed.err().map(|error| format!("the global attributes: {error}")).or(continued))
    }

    fn read_extension(&mut self, size: u64) -> io::Result<Vec<u8>> {
        if size > EXTENSION_BYTES_MAX {
            let limit = EXTENSION_BYTES_MAX >> 20;
            return Err(invalid(format!(
                "the archive has a header that is too long ({size} bytes; the limit is {limit} MiB)"
            )));
        }
        self.data.set_limit(size);
        self.read_data(size)
    }

    fn read_data(&mut self, length: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(length.min(limits::SLOT_BYTES) as usize);
        self.data.by_ref().take(length).read_to_end(&mut bytes)?;
        if bytes.len() as u64 == length { Ok(bytes) } else { Err(truncated()) }
    }

    /// Advances to the block after the current member.
    fn skip_data(&mut self) -> io::Result<()> {
        let padding = header::padding(self.offset().wrapping_add(self.data.limit()));
        self.data.set_limit(self.data.limit().saturating_add(padding.len() as u64));
        io::copy(&mut self.data, &mut io::sink())?;
        if self.data.limit() == 0 { Ok(()) } else { Err(truncated()) }
    }

    /// Returns the next block and the number of bytes read. A short block is padded with zeros.
    fn read_block(&mut self) -> io::Result<([u8; BLOCK], usize)> {
        let mut block = [0; BLOCK];
        let length = io::copy(&mut self.data.get_mut().take(BLOCK as u64), &mut &mut block[..])?;
        Ok((block, length as usize))
    }

    /// Consumes the input after the zero block at `end`. This verifies the checksum of compressed
    /// data, and prevents a SIGPIPE in the process that writes to our pipe.
    ///
    /// Garbage that old archivers leave here is ignored. Valid members are reported as skipped.
    fn read_trailer(&mut self, end: u64) -> io::Result<Option<Item>> {
        self.has_ended = true;
        let mut has_members = false;
        while !has_members && let (block, BLOCK) = self.read_block()? {
            has_members = header::parse(&block).is_some();
        }
        io::copy(self.data.get_mut(), &mut io::sink())?;
        Ok(has_members.then(|| {
            Item::Skipped(format!(
                "the members after the end marker at byte {end}: the archive is damaged, or \
                 several archives were concatenated"
            ))
        }))
    }
}

fn until_nul(text: &[u8]) -> Vec<u8> {
    text.split(|&byte| byte == 0).next().unwrap_or_default().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_of(bytes: &[u8]) -> String {
        Reader::new(bytes).and_then(|mut reader| reader.next()).err().unwrap().to_string()
    }

    #[test]
    fn rejects_non_archives() {
        let block = |begin: &[u8]| [begin, &[1; BLOCK]].concat();
        assert!(error_of(&block(b"\x1f\x8b")).contains("the gzip data is damaged"));
        assert!(error_of(&block(b"LZIP")).contains("`lzip -d`"));
        assert!(error_of(&block(b"text")).contains("not a tar archive"));
        assert!(error_of(b"short").contains("not a tar archive"));
        assert!(Reader::new(&[0; 1024][..]).unwrap().next().unwrap().is_none());
    }

    #[test]
    fn extension_size_is_limited() {
        let max = EXTENSION_BYTES_MAX;
        for size in [max - 1, max, max + 1, u64::MAX] {
            let mut header = Header::new_gnu();
            header.set_entry_type(EntryType::GNULongName);
            header.set_size(size);
            header.set_cksum();
            assert_eq!(error_of(header.as_bytes()).contains("too long"), size > max);
        }
    }

    #[test]
    fn zstd_window_is_limited() {
        for log in [26, 27, 28, 40] {
            let error = error_of(&[0x28, 0xb5, 0x2f, 0xfd, 0, (log - 10) << 3]);
            assert_eq!(error.contains("more than 128 MiB"), log > 27, "{error}");
        }
    }
}
