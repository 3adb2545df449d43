//! Transfers file data for `dfs get -r`, in batches. Each file is written under a temporary name
//! and renamed into place when it is complete.

use std::collections::HashMap;
use std::io;
use std::io::ErrorKind::{QuotaExceeded, ReadOnlyFilesystem, StorageFull};
use std::path::{Path, PathBuf};
use std::thread;

use bytes::Bytes;
use dfs_client::{Call, Client, Reply};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId};
use dfs_proto::wire::namespace::{NewKind, Query, QueryReply};

use super::local::Unset;
use super::report::Report;
use super::sparse;
use super::temporary::TempFile;
use crate::failure::{Failure, network_advice};
use crate::output::progress::Progress;
use crate::pipelined::{CtrlC, pipelined};
use crate::tree::content::{SMALL_FILE_BYTES_MAX, batch_weight, data_ranges, read_files};
use crate::tree::metadata::EntryMetadata;

/// A batch is fetched when it reaches either of these limits.
const BATCH_FILES: usize = 512;
const BATCH_BYTES: u64 = 32 << 20;
/// Maximum number of threads that write small files.
const WRITERS: usize = 8;
/// Maximum number of attempts to read a file that keeps changing.
const ATTEMPTS_MAX: u32 = 3;

/// A file to download.
pub(crate) struct FileRequest {
    pub attributes: Attributes,
    pub metadata: EntryMetadata,
    pub local: PathBuf,
}

/// A download in progress. Small files are buffered in `pieces`.
struct PartialFile {
    request: FileRequest,
    pieces: Vec<(u64, Bytes)>,
    /// The temporary file that a large file is streamed to, or the first error in writing it.
    temp_file: Option<io::Result<TempFile>>,
    /// Set if any read failed.
    read_error: Option<Status>,
}

pub(crate) struct Fetcher<'a> {
    client: &'a Client,
    files: Vec<FileRequest>,
    bytes: u64,
    /// The local path of the first copy of each hard-linked file.
    pub links: HashMap<InodeId, PathBuf>,
    /// Hard links to create after the batch: inode, local path and file size.
    hard_links: Vec<(InodeId, PathBuf, u64)>,
}

impl<'a> Fetcher<'a> {
    pub(crate) fn new(client: &'a Client) -> Self {
        Fetcher {
            client,
            files: Vec::new(),
            bytes: 0,
            links: HashMap::new(),
            hard_links: Vec::new(),
        }
    }

    /// Adds a non-directory to the current batch.
    pub(crate) fn add(&mut self, request: FileRequest) {
        let Attributes { ino, links, .. } = request.attributes;
        if links > 1 {
            if self.links.contains_key(&ino) {
                return self.hard_links.push((ino, request.local, request.metadata.size));
            }
            self.links.insert(ino, request.local.clone());
        }
        self.bytes += batch_weight(request.metadata.size);
        self.files.push(request);
    }

    /// Updates the recorded hard link paths before the local subtree `from` is renamed to `to`.
    pub(crate) fn rename(&mut self, from: &Path, to: &Path) {
        for first in self.links.values_mut() {
            if let Ok(rest) = first.strip_prefix(from) {
                *first = to.components().chain(rest.components()).collect();
            }
        }
    }

    /// Stops using the files at or below `local` as targets of hard links.
    pub(crate) fn forget(&mut self, local: &Path) {
        self.links.retain(|_, first| !first.starts_with(local));
    }

    /// Whether it is time to call [`Fetcher::fetch`].
    pub(crate) fn is_full(&self) -> bool {
        self.files.len() >= BATCH_FILES || self.bytes >= BATCH_BYTES
    }

    /// Downloads the current batch.
    pub(crate) fn fetch(
        &mut self,
        report: &mut Report,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        self.bytes = 0;
        let mut requests = std::mem::take(&mut self.files);
        for attempt in 1..=ATTEMPTS_MAX {
            requests = self.try_fetch(requests, attempt == ATTEMPTS_MAX, report, progress)?;
            if requests.is_empty() {
                break;
            }
        }
        for (ino, local, size) in std::mem::take(&mut self.hard_links) {
            let linked = match self.links.get(&ino) {
                Some(first) => TempFile::link(first, &local),
                None => Err(io::Error::other("hard link to a file that was not copied")),
            };
            match linked {
                Ok(()) => report.record_copied(size),
                Err(error) => report.record_error(&local, Err(error)),
            }
        }
        Ok(())
    }

    /// Makes one download attempt. Returns the files to retry, which are none if `is_last` is set.
    fn try_fetch(
        &mut self,
        requests: Vec<FileRequest>,
        is_last: bool,
        report: &mut Report,
        progress: &mut Progress,
    ) -> Result<Vec<FileRequest>, Failure> {
        let mut sources = Vec::new();
        for FileRequest { attributes, .. } in &requests {
            let data = match attributes.kind {
                FileKind::File => data_ranges(self.client, attributes).unwrap_or(None),
                _ => Some(Vec::new()),
            };
            sources.push((*attributes, data));
        }
        let begin = |request| PartialFile {
            request,
            pieces: Vec::new(),
            temp_file: None,
            read_error: None,
        };
        let mut files: Vec<PartialFile> = requests.into_iter().map(begin).collect();
        let changed = read_files(self.client, &sources, |index, offset, read| {
            let file = &mut files[index];
            let bytes = match read {
                Ok(bytes) => bytes,
                Err(Status::Interrupted) => return Err(Failure::Interrupted),
                Err(status) => {
                    file.read_error = Some(status);
                    return Ok(());
                }
            };
            progress.add(0, bytes.len() as u64);
            if file.request.metadata.size <= SMALL_FILE_BYTES_MAX {
                file.pieces.push((offset, bytes));
                return Ok(());
            }
            let local = &file.request.local;
            let temp_file = file.temp_file.get_or_insert_with(|| TempFile::create(local));
            if let Ok(open) = temp_file
                && let Err(error) = sparse::write_at(&open.file, &bytes, offset)
            {
                *temp_file = Err(unless_fatal(local, error)?);
            }
            Ok(())
        })?;
        let mut retry = Vec::new();
        let mut complete = Vec::new();
        for (index, file) in files.into_iter().enumerate() {
            let is_complete = file.read_error.is_none() && !changed.contains(&index);
            if is_complete { complete.push(file) } else { retry.push(file) }
        }
        let retry = self.recheck(retry, is_last, &mut complete, report)?;
        progress.add(complete.len() as u64, 0);
        let per_thread = complete.len().div_ceil(WRITERS).max(WRITERS);
        let installed: Vec<(PathBuf, u64, io::Result<Unset>)> = thread::scope(|scope| {
            let mut writers = Vec::new();
            while !complete.is_empty() {
                let files = complete.split_off(complete.len().saturating_sub(per_thread));
                writers.push(scope.spawn(move || {
                    let installed = files.into_iter().map(|file| {
                        let FileRequest { local, metadata, .. } = &file.request;
                        let local = local.clone();
                        let size = metadata.size;
                        (local, size, install(file))
                    });
                    installed.collect::<Vec<_>>()
                }));
            }
            writers.into_iter().flat_map(|writer| writer.join().expect("writer panicked")).collect()
        });
        for (local, size, installed) in installed {
            let error = match installed {
                Ok(unset) => {
                    report.record_copied(size);
                    report.record_unset_attributes(&local, &unset);
                    continue;
                }
                Err(error) => error,
            };
            self.forget(&local);
            report.record_error(&local, Err(unless_fatal(&local, error)?));
        }
        Ok(retry)
    }

    /// Refetches the attributes of files that changed or could not be read, and returns the files
    /// to retry. Deleted files are dropped. On the last attempt, a file that changed is added to
    /// `complete` with the data read so far, which may be inconsistent.
    fn recheck(
        &mut self,
        files: Vec<PartialFile>,
        is_last: bool,
        complete: &mut Vec<PartialFile>,
        report: &mut Report,
    ) -> Result<Vec<FileRequest>, Failure> {
        let queries = files.into_iter().map(|file| {
            let query = Query::Attributes { ino: file.request.attributes.ino };
            (file, 0, Call::Query(query))
        });
        let mut retry = Vec::new();
        for (mut file, reply) in pipelined(self.client, CtrlC::Cancels, queries) {
            let display_path = file.request.local.display().to_string();
            match reply {
                Ok(Reply::Query(QueryReply::Attributes(now))) if now.links > 0 => {
                    if let Some(status) = file.read_error.filter(|_| is_last) {
                        let advice = network_advice().unwrap_or("see `dfs fsck`".into());
                        let reason = format!("cannot read file data ({status}); {advice}");
                        report.failed.push(format!("{display_path}: {reason}"));
                        self.links.remove(&now.ino);
                    } else if is_last {
                        if now.data_version != file.request.attributes.data_version {
                            report.torn.push(display_path);
                        }
                        complete.push(file);
                    } else {
                        file.request.attributes = now;
                        (file.request.metadata.size, file.request.metadata.mtime) =
                            (now.size, now.mtime);
                        retry.push(file.request);
                    }
                }
                Ok(_) | Err(Status::NotFound | Status::Stale) => {
                    self.links.remove(&file.request.attributes.ino);
                }
                Err(status) => {
                    return Err(Failure::status(format!("cannot read {display_path}"), status));
                }
            }
        }
        Ok(retry)
    }
}

/// Returns `Ok(error)` if a write error affects only this entry. Fails if the destination is full,
/// over quota or read-only, which would affect all remaining entries too.
pub(crate) fn unless_fatal(local: &Path, error: io::Error) -> Result<io::Error, Failure> {
    if matches!(error.kind(), StorageFull | QuotaExceeded | ReadOnlyFilesystem) {
        return Err(Failure::local(format!("cannot write {}", local.display()), &error));
    }
    Ok(error)
}

/// Finishes writing a file and renames it into place. Returns the attributes that could not be set.
fn install(file: PartialFile) -> io::Result<Unset> {
    let PartialFile { request: FileRequest { metadata, local, .. }, pieces, temp_file, .. } = file;
    if metadata.kind != NewKind::File {
        return TempFile::create_special(&local, &metadata);
    }
    let temp_file = temp_file.unwrap_or_else(|| TempFile::create(&local))?;
    let mut end = 0;
    for (offset, bytes) in pieces {
        end = end.max(sparse::write_at(&temp_file.file, &bytes, offset)?);
    }
    if end != metadata.size {
        temp_file.file.set_len(metadata.size)?;
    }
    temp_file.finish(&metadata)
}
