//! Iterators over a directory ([`ReadDir`]) and over a subtree ([`Walk`]). Both fetch entries from
//! the leader one page at a time.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fmt;
use std::mem;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Cookie, FileKind, InodeId};
use dfs_proto::wire::listing::ListingBound;
use dfs_proto::wire::namespace::{DirectoryEntry, Query, QueryReply};
use dfs_runtime::clock;

use super::error::{Error, context};
use super::{Client, Pending};
use crate::interface::{Call, Reply};

/// A prefetched page older than this is discarded and requested again.
const PREFETCH_AGE_MAX: Duration = Duration::from_secs(1);
/// Maximum number of lookups in flight for one listing.
const REFRESHES_MAX: usize = 64;

impl Client {
    /// Returns all entries of a directory, in cookie order. [`ReadDir`] streams them instead.
    pub fn read_dir(&self, path: &[u8]) -> Result<Vec<DirectoryEntry>, Error> {
        let context = context("list", path);
        let ino = self.resolve(path).map_err(&context)?.ino;
        ReadDir::new(self, ino).allow_unlinked().map(|entry| entry.map_err(&context)).collect()
    }
}

/// Iterates over the entries of a directory, in cookie order.
///
/// Entries created after the first page was read are omitted, so the listing terminates even if
/// the directory keeps growing. A removed directory yields `Stale` or `NotFound`. The iterator ends
/// after any error.
///
/// Attributes are current: they include what mounts have buffered.
pub struct ReadDir<'a> {
    client: &'a Client,
    ino: InodeId,
    /// The cookie of the last entry fetched.
    after: Cookie,
    bound: ListingBound,
    /// The request for the first page, and when it was sent.
    prefetched: Option<(Time, Pending)>,
    /// Entries fetched but not yet yielded.
    buffered: VecDeque<DirectoryEntry>,
    include_recreated: bool,
    allow_unlinked: bool,
    is_done: bool,
}

impl fmt::Debug for ReadDir<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ReadDir").field("ino", &self.ino).finish_non_exhaustive()
    }
}

impl<'a> ReadDir<'a> {
    /// Lists the directory `ino`; [`Client::resolve`] finds the inode of a path. No request is sent
    /// until the first entry is needed.
    pub fn new(client: &'a Client, ino: InodeId) -> Self {
        ReadDir {
            client,
            ino,
            after: Cookie(0),
            bound: ListingBound::default(),
            prefetched: None,
            buffered: VecDeque::new(),
            include_recreated: false,
            allow_unlinked: false,
            is_done: false,
        }
    }

    /// Lists the directory even if it has been removed but not yet freed, for example because this
    /// session holds it open.
    pub fn allow_unlinked(self) -> Self {
        ReadDir { allow_unlinked: true, ..self }
    }

    /// Also yields the entries created during the listing, in one extra pass at the end. This
    /// catches names that were removed and recreated concurrently, but may yield them twice.
    pub fn include_recreated(self) -> Self {
        ReadDir { include_recreated: true, ..self }
    }

    /// The directory being listed.
    pub fn ino(&self) -> InodeId {
        self.ino
    }

    /// Requests the first page without waiting for it, unless it has been requested already.
    pub fn prefetch(&mut self) {
        if self.prefetched.is_none() && self.after == Cookie(0) {
            // If this fails, `next_page` repeats the request and reports the error.
            self.prefetched = self.request().ok().map(|pending| (clock::now(), pending));
        }
    }

    /// Returns the next page of entries, which may be empty, or `None` at the end. Useful for
    /// batching further calls on the entries.
    pub fn next_page(&mut self) -> Result<Option<Vec<DirectoryEntry>>, Status> {
        if !self.buffered.is_empty() {
            return Ok(Some(mem::take(&mut self.buffered).into()));
        }
        if self.is_done {
            return Ok(None);
        }
        let pending = match self.prefetched.take().filter(|(_, it)| !it.is_inherited()) {
            Some((sent, pending)) if clock::now().since(sent) < PREFETCH_AGE_MAX => pending,
            _ => self.request()?,
        };
        let Reply::Query(QueryReply::Directory { mut entries, newest_cookie, end, attributes }) =
            pending.wait()?
        else {
            return Err(Status::Malformed);
        };
        if attributes.links == 0 && !self.allow_unlinked {
            return Err(Status::Stale);
        }
        // Commands refresh only the entries that they need, and report each failure by itself.
        let is_command = self.client.connection.opening.is_command();
        if !is_command {
            self.refresh(&mut entries)?;
        }
        let received = entries.len();
        self.is_done = self.bound.cut(&mut entries, newest_cookie, end);
        self.after = entries.last().map_or(self.after, |last| last.cookie);
        let has_more = !end || entries.len() < received;
        if self.is_done && has_more && mem::take(&mut self.include_recreated) {
            self.bound = ListingBound::default();
            self.is_done = false;
        }
        entries.retain(|entry| is_command || entry.attributes_valid);
        Ok(Some(entries))
    }

    /// Looks up the entries that mounts may have changed. Those that are gone stay invalid.
    fn refresh(&self, entries: &mut [DirectoryEntry]) -> Result<(), Status> {
        let mut outdated = Vec::from_iter(entries.iter_mut().filter(|it| !it.attributes_valid));
        for group in outdated.chunks_mut(REFRESHES_MAX) {
            let lookups = Vec::from_iter(group.iter().map(|entry| {
                let lookup = Query::Lookup { parent: self.ino, name: entry.name.clone() };
                self.client.submit(Call::Query(lookup))
            }));
            for (entry, lookup) in group.iter_mut().zip(lookups) {
                match lookup?.wait() {
                    Ok(Reply::Query(QueryReply::Attributes(current))) => {
                        (entry.attributes, entry.attributes_valid) = (current, true);
                    }
                    Ok(_) => return Err(Status::Malformed),
                    Err(Status::NotFound | Status::Stale) => {}
                    Err(status) => return Err(status),
                }
            }
        }
        Ok(())
    }

    fn request(&self) -> Result<Pending, Status> {
        let limit = limits::READDIR_ENTRIES_MAX as u32;
        let query = Query::ReadDirectory { ino: self.ino, after: self.after, limit };
        self.client.submit(Call::Query(query))
    }
}

impl Iterator for ReadDir<'_> {
    type Item = Result<DirectoryEntry, Status>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.buffered.is_empty() {
            match self.next_page() {
                Ok(page) => self.buffered = page?.into(),
                Err(status) => {
                    self.is_done = true;
                    return Some(Err(status));
                }
            }
        }
        self.buffered.pop_front().map(Ok)
    }
}

/// Iterates depth-first over the descendants of a directory, yielding each directory before its
/// contents. Symbolic links are not followed.
///
/// If a directory cannot be listed, the walk yields the error and continues with the next entry of
/// its parent. The walk is not atomic; walk a snapshot for a consistent view.
#[derive(Debug)]
pub struct Walk<'a> {
    /// The listing and relative path of each directory being visited, outermost first.
    stack: Vec<(ReadDir<'a>, PathBuf)>,
    /// The directory yielded last, which is entered next unless it is skipped.
    next_directory: Option<(ReadDir<'a>, PathBuf)>,
}

/// An entry found by [`Walk`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct WalkEntry {
    /// The directory that contains the entry.
    pub parent: InodeId,
    /// The path relative to the directory where the walk started.
    pub path: PathBuf,
    /// The name and attributes, as listed in `parent`.
    pub entry: DirectoryEntry,
}

impl<'a> Walk<'a> {
    /// Walks everything below the directory `ino`, excluding the directory itself.
    pub fn new(client: &'a Client, ino: InodeId) -> Self {
        Walk { stack: vec![(ReadDir::new(client, ino), PathBuf::new())], next_directory: None }
    }

    /// Skips the contents of the entry yielded last. Does nothing if that was not a directory.
    pub fn skip_subtree(&mut self) {
        self.next_directory = None;
    }
}

impl Iterator for Walk<'_> {
    type Item = Result<WalkEntry, Status>;

    fn next(&mut self) -> Option<Self::Item> {
        self.stack.extend(self.next_directory.take());
        loop {
            let (listing, directory) = self.stack.last_mut()?;
            let Some(result) = listing.next() else {
                self.stack.pop();
                continue;
            };
            return Some(result.map(|entry| {
                let path = directory.join(OsStr::from_bytes(entry.name.as_bytes()));
                if entry.attributes.kind == FileKind::Directory {
                    let children = ReadDir::new(listing.client, entry.attributes.ino);
                    self.next_directory = Some((children, path.clone()));
                }
                WalkEntry { parent: listing.ino, path, entry }
            }));
        }
    }
}
