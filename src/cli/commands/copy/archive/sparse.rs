//! Parses the maps of sparse members: the old GNU and star formats, and pax formats 0.0, 0.1 and
//! 1.0.

use std::collections::VecDeque;
use std::io::{self, Read};

use dfs_proto::types::ByteRange;
use tar::Header;

use super::header::{BLOCK, field_number, invalid};
use super::pax::{self, Records};

/// Maximum number of data ranges in a file, which limits the map to 32 MiB.
const RANGES_MAX: usize = 1 << 21;
/// The width of a number in the old formats. A map entry has two.
const FIELD_BYTES: usize = 12;
/// In the old formats, a long map continues in extra blocks of 21 entries each. The byte at this
/// offset in such a block says whether another block follows.
const IS_CONTINUED: usize = 21 * 2 * FIELD_BYTES;

/// Where the data of a member belongs in its file.
#[derive(Default)]
pub(crate) struct DataMap {
    /// The file size, including holes.
    pub size: u64,
    /// Nonempty ranges in ascending order. The archive stores their data back to back.
    pub ranges: VecDeque<ByteRange>,
}

fn malformed() -> io::Error {
    invalid("invalid sparse file map")
}

impl DataMap {
    /// Reads the map of a member. `data` starts after the header, and is limited to the member's
    /// stored size. Afterwards, it holds exactly the data of the ranges.
    pub(crate) fn read(
        header: &Header,
        records: &Records,
        data: &mut io::Take<impl Read>,
    ) -> io::Result<DataMap> {
        let mut map = DataMap::default();
        let size = records.number("GNU.sparse.realsize")?.or(records.number("GNU.sparse.size")?);
        let listed = records.get("GNU.sparse.map");
        map.size = size.unwrap_or(data.limit());
        match (records.number::<u64>("GNU.sparse.major")?, listed) {
            // Bypass the limit on `data`, because the stored size excludes continuation blocks.
            _ if header.entry_type().is_gnu_sparse() => map.read_old(header, data.get_mut())?,
            (Some(2..), _) => return Err(invalid("unsupported sparse file format")),
            (Some(1), _) => map.read_lines(data)?,
            (_, Some(listed)) => {
                let mut numbers = listed.split(|&byte| byte == b',').map(pax::decimal);
                while let Some(offset) = numbers.next() {
                    let pair = offset.zip(numbers.next().flatten());
                    let (offset, length) = pair.ok_or_else(malformed)?;
                    map.push(offset, length)?;
                }
            }
            (_, None) => map.push(0, data.limit())?,
        }
        let stored: u64 = map.ranges.iter().map(|range| range.length).sum();
        if stored == data.limit() { Ok(map) } else { Err(malformed()) }
    }

    fn push(&mut self, offset: u64, length: u64) -> io::Result<()> {
        if length == 0 {
            return Ok(());
        }
        let previous_end = self.ranges.back().map_or(0, |last| last.offset + last.length);
        if offset < previous_end || offset.checked_add(length).is_none_or(|end| end > self.size) {
            return Err(malformed());
        }
        if self.ranges.len() == RANGES_MAX {
            return Err(invalid(format!("sparse file with more than {RANGES_MAX} data ranges")));
        }
        self.ranges.push_back(ByteRange { offset, length });
        Ok(())
    }

    /// The old formats have four entries in the header, and the rest in continuation blocks.
    fn read_old(&mut self, header: &Header, input: &mut impl Read) -> io::Result<()> {
        let bytes = header.as_bytes();
        let (entries, size, mut is_continued) = match header.as_gnu() {
            Some(gnu) => (&bytes[386..482], &gnu.realsize[..], gnu.isextended[0] != 0),
            // Newer versions of star put all entries in continuation blocks.
            None => (&bytes[356..452], &bytes[452..464], bytes[355] != 0 || bytes[366] == 0),
        };
        let mut result = field_number("size", size).and_then(|size| {
            self.size = size.unwrap_or(0);
            self.push_entries(entries)
        });
        // Consume all blocks even if the map is invalid, so that the next header is found.
        while is_continued {
            let mut block = [0; BLOCK];
            input.read_exact(&mut block).map_err(|_| malformed())?;
            result = result.and_then(|()| self.push_entries(&block[..IS_CONTINUED]));
            is_continued = block[IS_CONTINUED] != 0;
        }
        result
    }

    fn push_entries(&mut self, entries: &[u8]) -> io::Result<()> {
        for entry in entries.as_chunks::<{ 2 * FIELD_BYTES }>().0 {
            let (offset, length) = entry.split_at(FIELD_BYTES);
            let Some(length) = field_number("sparse map", length)? else { break };
            self.push(field_number("sparse map", offset)?.unwrap_or(0), length)?;
        }
        Ok(())
    }

    /// In format 1.0, the data starts with one number per line, padded to a block boundary.
    fn read_lines(&mut self, data: &mut impl Read) -> io::Result<()> {
        let blocks = std::iter::from_fn(|| {
            let mut block = [0; BLOCK];
            data.read_exact(&mut block).ok().map(|()| block)
        });
        let mut bytes = blocks.flatten();
        let mut number = || take_line(&mut bytes).ok_or_else(malformed);
        for _ in 0..number()? {
            self.push(number()?, number()?)?;
        }
        Ok(())
    }
}

/// Parses a decimal number and the newline after it.
fn take_line(bytes: &mut impl Iterator<Item = u8>) -> Option<u64> {
    let mut value = 0u64;
    loop {
        match char::from(bytes.next()?) {
            '\n' => return Some(value),
            digit => value = value.checked_mul(10)?.checked_add(digit.to_digit(10)?.into())?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_ordered_and_limited() {
        let mut map = DataMap { size: 1 << 40, ..DataMap::default() };
        map.push(0, 1).unwrap();
        for (offset, length) in [(0, 1), (1 << 40, 1), (2, u64::MAX)] {
            assert!(map.push(offset, length).is_err());
        }
        (1..RANGES_MAX as u64).for_each(|index| map.push(2 * index, 1).unwrap());
        assert!(map.push(1 << 30, 1).is_err());
    }
}
