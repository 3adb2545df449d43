//! Reads local source files for `dfs put -r`. Small files are prefetched in parallel to hide disk
//! or network latency. Large files are streamed.

use std::cell::Cell;
use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::rc::Rc;
use std::thread;

use bytes::Bytes;
use dfs_proto::limits;
use dfs_proto::types::Timestamp;
use dfs_proto::wire::namespace::NewKind;
use nix::unistd::{Whence, lseek};

use super::{local, sparse};
use crate::interrupt;
use crate::tree::content::SMALL_FILE_BYTES_MAX;
use crate::tree::metadata::EntryMetadata;
use crate::tree::staged_writer::Content;

/// Maximum number of threads that read small files.
const READERS: usize = 8;
/// Maximum number of attempts to read a small file that keeps changing.
const ATTEMPTS_MAX: u32 = 3;

/// Whether the file was modified while it was being read. Valid once all data has been consumed.
pub(crate) type IsTorn = Rc<Cell<bool>>;

/// Opens the files in parallel and reads the small ones. Anything but a regular file yields no
/// data.
pub(crate) fn open_all(
    mut files: Vec<(&mut EntryMetadata, &Path)>,
) -> Vec<io::Result<(Content<'static>, IsTorn)>> {
    let per_thread = files.len().div_ceil(READERS).max(READERS);
    thread::scope(|scope| {
        let read = |files: &mut [(&mut EntryMetadata, &Path)]| {
            files.iter_mut().map(|(metadata, path)| open(metadata, path)).collect::<Vec<_>>()
        };
        let readers = files.chunks_mut(per_thread);
        let readers: Vec<_> = readers.map(|files| scope.spawn(move || read(files))).collect();
        let all = readers.into_iter().flat_map(|reader| reader.join().expect("reader panicked"));
        all.map(|opened| opened.map(Opened::content)).collect()
    })
}

/// The data of a source file.
enum Opened {
    Read {
        pieces: Vec<(u64, Bytes)>,
        is_torn: bool,
    },
    /// Read on demand during the upload.
    Large(DataReader),
}

impl Opened {
    fn content(self) -> (Content<'static>, IsTorn) {
        match self {
            Opened::Read { pieces, is_torn } => {
                (Box::new(pieces.into_iter().map(Ok)), Rc::new(Cell::new(is_torn)))
            }
            Opened::Large(mut pieces) => {
                let is_torn = IsTorn::default();
                let flag = is_torn.clone();
                let content = std::iter::from_fn(move || {
                    let next = pieces.next();
                    flag.set(next.is_none() && pieces.has_changed());
                    next
                });
                (Box::new(content), is_torn)
            }
        }
    }
}

/// Opens a file, and updates the size and mtime in `metadata` to match the data that is read.
fn open(metadata: &mut EntryMetadata, path: &Path) -> io::Result<Opened> {
    if metadata.kind != NewKind::File {
        return Ok(Opened::Read { pieces: Vec::new(), is_torn: false });
    }
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = File::options().read(true).custom_flags(flags).open(path)?;
    let mut attempt = 1;
    loop {
        let stat = file.metadata()?;
        (metadata.size, metadata.mtime) = (stat.size(), local::mtime(&stat));
        let pieces = DataReader::new(file.try_clone()?, &stat);
        if stat.size() > SMALL_FILE_BYTES_MAX {
            return Ok(Opened::Large(pieces));
        }
        let read = pieces.collect::<io::Result<Vec<_>>>();
        let now = file.metadata()?;
        let is_same = (now.size(), local::mtime(&now)) == (metadata.size, metadata.mtime);
        if is_same || attempt == ATTEMPTS_MAX {
            return read.map(|pieces| Opened::Read { pieces, is_torn: !is_same });
        }
        attempt += 1;
    }
}

/// Iterates over a file's data in pieces that never cross a 1 MiB boundary. Skips holes, and
/// pieces that contain only zeros.
pub(crate) struct DataReader {
    file: File,
    /// Size and mtime when the file was opened.
    initial: (u64, Timestamp),
    size: u64,
    offset: u64,
    /// The end of the current data range: the next hole, or the end of the file.
    data_end: u64,
}

impl DataReader {
    pub(crate) fn new(file: File, stat: &Metadata) -> Self {
        let has_holes = stat.blocks().saturating_mul(512) < stat.size();
        let data_end = if has_holes { 0 } else { stat.size() };
        let initial = (stat.size(), local::mtime(stat));
        DataReader { file, initial, size: stat.size(), offset: 0, data_end }
    }

    fn has_changed(&self) -> bool {
        let now = self.file.metadata();
        now.is_ok_and(|now| (now.size(), local::mtime(&now)) != self.initial)
    }

    fn read(&mut self) -> io::Result<Option<(u64, Bytes)>> {
        if self.offset >= self.data_end && self.offset < self.size {
            self.offset = match lseek(&self.file, self.offset as i64, Whence::SeekData) {
                Err(nix::errno::Errno::ENXIO) => self.size, // The rest is a hole.
                stat => stat? as u64,
            };
            if self.offset < self.size {
                self.data_end = lseek(&self.file, self.offset as i64, Whence::SeekHole)? as u64;
            }
        }
        let end = (self.offset / limits::SLOT_BYTES + 1) * limits::SLOT_BYTES;
        let end = end.min(self.data_end).min(self.size);
        if self.offset >= end {
            return Ok(None);
        }
        // Read into unfilled capacity. Zeroing the buffer first would cost about 5% of the time.
        let length = end - self.offset;
        let mut bytes = Vec::with_capacity(length as usize);
        lseek(&self.file, self.offset as i64, Whence::SeekSet)?;
        (&self.file).take(length).read_to_end(&mut bytes)?;
        if bytes.len() as u64 != length {
            return Err(io::Error::other("truncated during the copy"));
        }
        let begin = std::mem::replace(&mut self.offset, end);
        Ok(Some((begin, bytes.into())))
    }
}

impl Iterator for DataReader {
    type Item = io::Result<(u64, Bytes)>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut read = self.read().transpose();
        while matches!(&read, Some(Ok((_, bytes))) if sparse::is_zero(bytes)) {
            read = interrupt::check_io().and_then(|()| self.read()).transpose();
        }
        if matches!(read, Some(Err(_))) {
            self.size = 0;
        }
        read
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn holes_are_not_read() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(b"begin", 0).unwrap();
        file.write_all_at(b"end", 5 << 20).unwrap();
        file.set_len(9 << 20).unwrap();
        let stat = file.metadata().unwrap();
        let pieces: Vec<_> = DataReader::new(file, &stat).map(Result::unwrap).collect();
        let length: usize = pieces.iter().map(|(_, bytes)| bytes.len()).sum();
        assert!(length < 1 << 20, "{length}");
        assert!(pieces[0].0 == 0 && pieces[0].1.starts_with(b"begin"));
        assert!(
            pieces.iter().any(|(offset, bytes)| *offset == 5 << 20 && bytes.starts_with(b"end"))
        );
    }
}
