//! `dfs get --tar`: writes a subtree of the cluster as an archive.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dfs_client::{Call, Client, Reply};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId};
use dfs_proto::wire::namespace::{NewKind, Query, QueryReply};

use super::encode::{Stored, align_to_blocks, write_headers};
use super::header::{BLOCK, padding};
use crate::failure::Failure;
use crate::host::local_file::LocalFile;
use crate::interrupt;
use crate::output;
use crate::output::progress::Progress;
use crate::pipelined::{CtrlC, pipelined};
use crate::store::{Store, TreePath};
use crate::tree::content::{DataRanges, batch_weight, data_ranges, read_files};
use crate::tree::metadata::EntryMetadata;
use crate::tree::read::{self, Details};

/// A batch is written when it reaches either of these limits.
const BATCH_ENTRIES: usize = 512;
const BATCH_BYTES: u64 = 32 << 20;
/// By default, a file is stored as a sparse archive member only if its holes total at least this
/// many bytes, because BusyBox and npm cannot extract sparse members.
const HOLE_BYTES_MIN: u64 = 8 << 20;

/// How to store files with holes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holes {
    /// As sparse members if that saves at least [`HOLE_BYTES_MIN`], and otherwise with zeros.
    Auto,
    Sparse,
    Zeros,
}

/// An archive member waiting to be written.
struct Item {
    path: PathBuf,
    attributes: Attributes,
    metadata: EntryMetadata,
    data: DataRanges,
    /// For a hard link, the path of the member that has the data.
    link: Option<PathBuf>,
}

struct Packer<'a, W: Write> {
    client: &'a Client,
    out: W,
    holes: Holes,
    batch: Vec<Item>,
    bytes: u64,
    /// The first archived path of each hard-linked file.
    links: HashMap<InodeId, PathBuf>,
    progress: Progress,
    /// Warnings to print at the end.
    notes: Vec<String>,
    has_sparse_members: bool,
    /// Whether a read error cut the archive off in the middle of a file.
    is_truncated: bool,
}

/// Archives `path` to the file `target`, or to standard output for `-`.
pub(crate) fn run(
    store: &Store,
    path: &TreePath,
    target: &Path,
    holes: Holes,
) -> Result<(), Failure> {
    let found = store.find(path)?;
    if target == Path::new("-") {
        let out = io::BufWriter::with_capacity(1 << 20, io::stdout().lock());
        return pack(store, path, found, holes, out, "standard output").map(drop);
    }
    let display_path = target.display().to_string();
    let failed = |error: io::Error| Failure::local(format!("cannot write {display_path}"), &error);
    let local = LocalFile::create(target, 0o644).map_err(failed)?;
    let out = io::BufWriter::with_capacity(1 << 20, local);
    let out = pack(store, path, found, holes, out, &display_path)?;
    out.into_inner().map_err(|error| failed(error.into_error()))?.finish().map_err(failed)
}

fn pack<W: Write>(
    store: &Store,
    path: &TreePath,
    root: Attributes,
    holes: Holes,
    out: W,
    display_path: &str,
) -> Result<W, Failure> {
    let failed = |error: io::Error| Failure::local(format!("cannot write {display_path}"), &error);
    let client = store.client();
    let mut packer = Packer {
        client,
        out,
        holes,
        batch: Vec::new(),
        bytes: 0,
        links: HashMap::new(),
        progress: Progress::new(None),
        notes: Vec::new(),
        has_sparse_members: false,
        is_truncated: false,
    };
    let details = read::details_of(client, root);
    let details = details.map_err(|status| Failure::status(path.display(), status))?;
    // Like `tar -C PATH -c .`, omit the directory's own name from the member paths.
    let is_tree = root.kind == FileKind::Directory;
    let name =
        path.written_name().filter(|_| !is_tree).map(|name| OsStr::from_bytes(name.as_bytes()));
    let name = PathBuf::from(name.unwrap_or(OsStr::new(".")));
    let packed = packer.add_tree(name, details, &failed);
    if packed.is_err() && !packer.is_truncated {
        // `tar` does not notice that an archive is truncated between two members. Append an invalid
        // header so that extraction fails.
        let _ = packer.out.write_all(&[0xff; BLOCK]);
    }
    packed?;
    let Packer { mut out, mut notes, has_sparse_members, .. } = packer;
    out.write_all(&[0; 2 * BLOCK]).and_then(|()| out.flush()).map_err(failed)?;
    if has_sparse_members && holes == Holes::Auto {
        notes.push("the archive has sparse files; use --no-sparse for BusyBox or npm".to_string());
    }
    for note in &notes {
        output::note(note.to_string());
    }
    Ok(out)
}

type Failed<'f> = &'f dyn Fn(io::Error) -> Failure;

impl<W: Write> Packer<'_, W> {
    fn add_tree(&mut self, root: PathBuf, details: Details, failed: Failed) -> Result<(), Failure> {
        // Depth-first order lets `tar` set a directory's mtime when it leaves the directory.
        let mut stack = vec![(root, details)];
        while let Some((path, details)) = stack.pop() {
            interrupt::check().map_err(|_| Failure::Interrupted)?;
            let Attributes { ino, kind, .. } = details.attributes;
            if kind == FileKind::Directory {
                let names = match read::directory(self.client, ino) {
                    Err(Status::NotFound | Status::Stale) => continue, // Removed concurrently.
                    names => names.map_err(|status| cannot_read(&path, status))?,
                };
                // Omit `./` consistently, because `tar` treats paths with and without it as
                // unrelated.
                let parent = if path == Path::new(".") { Path::new("") } else { &path };
                stack.extend(names.into_iter().rev().map(|(name, details)| {
                    (parent.join(OsStr::from_bytes(name.as_bytes())), details)
                }));
            }
            self.add(path, &details, failed)?;
        }
        self.flush(failed)
    }

    fn add(&mut self, path: PathBuf, details: &Details, failed: Failed) -> Result<(), Failure> {
        let metadata = EntryMetadata::from(details);
        let attributes = details.attributes;
        if metadata.kind == NewKind::Socket {
            // The format has no type for sockets.
            self.notes.push(format!("skipped: {} (a socket)", path.display()));
            return Ok(());
        }
        let data = match attributes.kind {
            FileKind::File => self.ranges_to_store(&attributes),
            _ => Some(Vec::new()),
        };
        self.bytes += batch_weight(metadata.size);
        self.batch.push(Item { path, attributes, metadata, data, link: None });
        if self.batch.len() >= BATCH_ENTRIES || self.bytes >= BATCH_BYTES {
            self.flush(failed)?;
        }
        Ok(())
    }

    fn ranges_to_store(&self, file: &Attributes) -> DataRanges {
        let hole_bytes_min = match self.holes {
            Holes::Auto if file.size >= HOLE_BYTES_MIN => HOLE_BYTES_MIN,
            Holes::Auto | Holes::Zeros => return None,
            Holes::Sparse => 1,
        };
        let ranges = align_to_blocks(&data_ranges(self.client, file).ok()??, file.size);
        let stored: u64 = ranges.iter().map(|range| range.length).sum();
        (file.size - stored >= hole_bytes_min).then_some(ranges)
    }

    /// Writes the current batch.
    fn flush(&mut self, failed: Failed) -> Result<(), Failure> {
        self.bytes = 0;
        let batch = std::mem::take(&mut self.batch);
        // Decide now what to close, because `open` updates the sizes and drops deleted files.
        let closes: Vec<_> = batch
            .iter()
            .filter(|item| item.metadata.size > 0)
            .map(|item| ((), 0, Call::Close { ino: item.attributes.ino }))
            .collect();
        let items = self.open(batch)?;
        self.has_sparse_members |= items.iter().any(|item| item.length() < item.metadata.size);
        let files: Vec<_> = items.iter().map(|item| (item.attributes, item.data.clone())).collect();
        let out = &mut self.out;
        let progress = &mut self.progress;
        let is_truncated = &mut self.is_truncated;
        // Interleave padding and headers with the file data as it arrives.
        let mut next = 0;
        let mut advance_to = |out: &mut W, index: usize| {
            while next < index {
                if let Some(last) = next.checked_sub(1) {
                    out.write_all(padding(items[last].length()))?;
                }
                if let Some(item) = items.get(next) {
                    write_headers(out, &item.path, &item.metadata, item.stored())?;
                }
                next += 1;
            }
            Ok(())
        };
        let changed = read_files(self.client, &files, |index, _, read| {
            advance_to(out, index + 1).map_err(failed)?;
            let bytes = read.map_err(|status| {
                *is_truncated = true;
                cannot_read(&items[index].path, status)
            })?;
            progress.add(0, bytes.len() as u64);
            out.write_all(&bytes).map_err(failed)
        })?;
        // Go one past the end to pad the last member.
        advance_to(out, items.len() + 1).map_err(failed)?;
        pipelined(self.client, CtrlC::Cancels, closes.into_iter()).for_each(drop);
        for index in changed {
            self.notes.push(format!("written meanwhile: {}", items[index].path.display()));
        }
        Ok(())
    }

    /// Opens the files, so that they stay readable if they are unlinked. Drops those already
    /// deleted.
    fn open(&mut self, items: Vec<Item>) -> Result<Vec<Item>, Failure> {
        let opens = items.into_iter().map(|item| {
            let ino = item.attributes.ino;
            let call = match item.metadata.size {
                0 => Call::Query(Query::Attributes { ino }),
                _ => Call::Open { ino },
            };
            (item, 0, call)
        });
        let mut opened = Vec::new();
        for (mut item, reply) in pipelined(self.client, CtrlC::Cancels, opens) {
            match reply {
                Ok(Reply::Query(QueryReply::Attributes(now))) if now.links > 0 => {
                    if now.data_version != item.attributes.data_version {
                        item.attributes = now;
                        item.metadata.size = if now.kind == FileKind::File { now.size } else { 0 };
                        item.metadata.mtime = now.mtime;
                        item.data = None;
                    }
                    if now.links > 1 && now.kind != FileKind::Directory {
                        match self.links.get(&now.ino) {
                            Some(first) => item.link_to(first.clone()),
                            None => drop(self.links.insert(now.ino, item.path.clone())),
                        }
                    }
                    opened.push(item);
                }
                Ok(_) | Err(Status::NotFound | Status::Stale) => {}
                Err(status) => return Err(cannot_read(&item.path, status)),
            }
        }
        Ok(opened)
    }
}

impl Item {
    fn link_to(&mut self, first: PathBuf) {
        (self.link, self.metadata.size, self.data) = (Some(first), 0, Some(Vec::new()));
    }

    fn stored(&self) -> Stored<'_> {
        match (&self.link, &self.data) {
            (Some(first), _) => Stored::Link(first),
            (None, Some(ranges)) if self.length() < self.metadata.size => Stored::Sparse(ranges),
            (None, _) => Stored::Whole,
        }
    }

    /// The number of data bytes in the archive, which excludes holes.
    fn length(&self) -> u64 {
        let data_bytes = self.data.as_ref().map(|data| data.iter().map(|range| range.length).sum());
        data_bytes.unwrap_or(self.metadata.size)
    }
}

fn cannot_read(path: &Path, status: Status) -> Failure {
    match status {
        Status::Interrupted => Failure::Interrupted,
        status => Failure::status(format!("cannot read {}", path.display()), status),
    }
}
