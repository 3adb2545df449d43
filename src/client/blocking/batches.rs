//! Reads and writes many files at once. Small files advance together, one round trip per step.
//! Anything else, such as a large file or a link, then goes the way of a single file.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Range;
use std::path::Path;

use bytes::Bytes;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, Name};
use dfs_proto::wire::library::TOO_MANY_SESSIONS;
use dfs_proto::wire::namespace::{Query, QueryReply, WriteAt};

use super::access::Access;
use super::error::{Error, context};
use super::file_system::{FileSystem, bytes};
use super::links::is_plain;
use super::lookup::{path_components, requires_directory};
use super::machine::Request;
use super::reading::SmallRead;
use super::staged::Staged;
use super::{Client, Pending, STREAM_PIECE_BYTES};
use crate::interface::{Call, Reply};

/// The number of files that advance together.
const WINDOW_FILES: usize = 64;
/// Calls are submitted in groups that transfer at most one piece. This many are in flight.
const GROUPS_IN_FLIGHT: usize = 16;
/// Takes a file out of its window, to be handled singly. So does a file that was just replaced.
const SINGLY: Status = Status::Stale;

/// The state of each file in a window. A file that has failed takes no further steps.
type Window<T> = Vec<Result<T, Status>>;

impl FileSystem {
    /// Like [`FileSystem::read`] for each path, but much faster for files below 1 MiB. Returns the
    /// results in order.
    ///
    /// At most 16 MiB of such files are in flight. Once the cluster has failed to respond, the
    /// remaining items fail at once.
    pub fn read_many(&self, paths: &[impl AsRef<Path>]) -> Vec<io::Result<Vec<u8>>> {
        self.read_ranges(&Vec::from_iter(paths.iter().map(|path| (path, 0..u64::MAX))))
    }

    /// Like [`FileSystem::read_many`], for parts of files. A range is cut at the end of its file.
    pub fn read_ranges(
        &self,
        ranges: &[(impl AsRef<Path>, Range<u64>)],
    ) -> Vec<io::Result<Vec<u8>>> {
        let mut batch = Batch { client: self.client(), outage: None };
        let mut results = Vec::with_capacity(ranges.len());
        for window in ranges.chunks(WINDOW_FILES) {
            let found = batch.resolve(window.iter().map(|(path, _)| file_path(bytes(path))));
            let reads: Window<_> = (found.into_iter().zip(window))
                .map(|(found, (_, range))| SmallRead::plan(&found?, range).ok_or(SINGLY))
                .collect();
            let replies = batch.run(&reads, |read| (Request::new(read.call()), read.bytes));
            for ((read, reply), (path, range)) in reads.into_iter().zip(replies).zip(window) {
                let result = read.and_then(|read| read.finish(reply?));
                let singly = || self.read_range(bytes(path), range);
                results.push(batch.finish(result, context("get", bytes(path)), singly));
            }
        }
        results
    }

    /// Like [`FileSystem::write`] for each file, with the bounds of [`FileSystem::read_many`].
    ///
    /// Each file is atomic, and they appear in any order. If a path is repeated, its last contents
    /// win. That does not hold for different paths to one file, through symbolic links.
    pub fn write_many(
        &self,
        files: &[(impl AsRef<Path>, impl AsRef<[u8]>)],
    ) -> Vec<io::Result<()>> {
        let mut batch = Batch { client: self.client(), outage: None };
        let access = Access::of_new_file(self.file_mode);
        let mut results = Vec::with_capacity(files.len());
        for window in files.chunks(WINDOW_FILES) {
            let window = Vec::from_iter(window.iter().map(|(to, data)| (bytes(to), data.as_ref())));
            let puts = batch.plan_puts(&window);
            for (result, (path, data)) in batch.put(puts, &access).into_iter().zip(window) {
                let singly = || self.replace(path, data);
                results.push(batch.finish(result.map(drop), context("put", path), singly));
            }
        }
        results
    }
}

fn file_path(path: &[u8]) -> Result<Vec<Name>, Status> {
    if is_plain(path) && !requires_directory(path) { path_components(path) } else { Err(SINGLY) }
}

/// The atomic write of a small file.
struct Put<'a> {
    file: Staged,
    data: &'a [u8],
}

struct Batch<'a> {
    client: &'a Client,
    /// Fails all further calls, whose timeouts would otherwise add up.
    outage: Option<Status>,
}

impl Batch<'_> {
    fn plan_puts<'a>(&mut self, files: &[(&[u8], &'a [u8])]) -> Window<Put<'a>> {
        let mut seen = BTreeSet::new();
        let paths = files.iter().map(|(path, data)| {
            let path = file_path(path)?;
            let is_usual = seen.insert(path.clone()) && data.len() <= STREAM_PIECE_BYTES;
            if is_usual && !path.is_empty() { Ok(path) } else { Err(SINGLY) }
        });
        let paths: Window<_> = paths.collect();
        let parents = paths.iter().cloned().map(|it| it.map(|it| it[..it.len() - 1].to_vec()));
        let parents = self.resolve(parents);
        let plan = |(index, path): (usize, Result<Vec<Name>, Status>)| {
            let (name, parent) = (path?.pop().ok_or(SINGLY)?, parents[index]?);
            Ok(Put { file: Staged::new(self.client, parent.ino, name), data: files[index].1 })
        };
        paths.into_iter().enumerate().map(plan).collect()
    }

    fn put(&mut self, puts: Window<Put>, access: &Access) -> Window<Reply> {
        let created = self.run(&puts, |put| (put.file.create_request(access), 0));
        let puts = with_replies(puts, created, |put, reply| match reply {
            // A symbolic link.
            Err(Status::Loop | Status::NotDirectory) => Err(SINGLY),
            reply => put.file.on_created(reply?).map(drop),
        });
        let written = self.run(&puts, |Put { file, data }| {
            let (ino, at, bytes) = (file.ino, WriteAt::Offset(0), Bytes::copy_from_slice(data));
            let write = Call::Write { ino, at, bytes, kill_privileges: false };
            (Request::new(if data.is_empty() { Call::Sync { ino } } else { write }), data.len())
        });
        let puts = with_replies(puts, written, |_, reply| reply.map(drop));
        self.run(&puts, |put| (put.file.publish_request(true), 0))
    }

    /// Looks up each distinct path once.
    fn resolve(
        &mut self,
        paths: impl Iterator<Item = Result<Vec<Name>, Status>>,
    ) -> Window<Attributes> {
        let paths: Window<_> = paths.collect();
        let distinct = Vec::from_iter(BTreeSet::from_iter(paths.iter().cloned()));
        let replies = self.run(&distinct, |path| {
            (Request::new(Call::Query(Query::Resolve { path: path.clone() })), 0)
        });
        let found = replies.into_iter().map(|reply| match reply {
            Ok(Reply::Query(QueryReply::Attributes(attributes))) => Ok(attributes),
            Ok(_) => Err(Status::Malformed),
            Err(Status::NotDirectory) => Err(SINGLY),
            Err(status) => Err(status),
        });
        let found = BTreeMap::from_iter(distinct.iter().zip(found));
        paths.iter().map(|path| found[path]).collect()
    }

    /// Makes one call for each file. `call` also returns how many bytes that transfers.
    fn run<T>(
        &mut self,
        files: &Window<T>,
        call: impl Fn(&T) -> (Request, usize),
    ) -> Window<Reply> {
        let mut calls = files.iter().flatten().map(call).peekable();
        let mut in_flight = VecDeque::new();
        let mut replies = VecDeque::new();
        loop {
            while in_flight.len() < GROUPS_IN_FLIGHT && calls.peek().is_some() {
                let (mut group, mut room) = (Vec::new(), STREAM_PIECE_BYTES);
                while group.len() < WINDOW_FILES
                    && let Some((request, bytes)) = calls.next_if(|(_, bytes)| *bytes <= room)
                {
                    group.push(request);
                    room -= bytes;
                }
                in_flight.push_back(self.submit(group));
            }
            let Some(group) = in_flight.pop_front() else { break };
            // Replies mostly arrive in order, so waiting for the last one first saves wakeups.
            let reversed = Vec::from_iter(group.into_iter().rev().map(|it| self.wait(it)));
            replies.extend(reversed.into_iter().rev());
        }
        let reply = |file: &Result<T, Status>| match file {
            Ok(_) => replies.pop_front().expect("each call has a result"),
            Err(status) => Err(*status),
        };
        files.iter().map(reply).collect()
    }

    fn submit(&self, group: Vec<Request>) -> Window<Pending> {
        let count = group.len();
        let permit = self.outage.map_or_else(|| self.client.permit(), Err);
        match permit.and_then(|permit| self.client.connection.submit_all(group, Some(permit))) {
            Ok(pending) => pending.into_iter().map(Ok).collect(),
            Err(status) => (0..count).map(|_| Err(status)).collect(),
        }
    }

    fn wait(&mut self, pending: Result<Pending, Status>) -> Result<Reply, Status> {
        let result = self.outage.map_or(pending, Err).and_then(Pending::wait);
        result.inspect_err(|status| self.on_failure(*status))
    }

    fn on_failure(&mut self, status: Status) {
        let is_outage = match status {
            // While the leader responds, the failure concerns one file, such as a lost one.
            Status::Unavailable | Status::Busy => !self.client.connection.is_leader_responsive(),
            _ => matches!(status, Status::TimedOut | Status::Interrupted | TOO_MANY_SESSIONS),
        };
        if is_outage {
            self.outage = Some(status);
        }
    }

    /// Returns a file's result. Calls `singly` if the file has left its window.
    fn finish<T>(
        &mut self,
        result: Result<T, Status>,
        context: impl Fn(Status) -> Error,
        singly: impl FnOnce() -> Result<T, Error>,
    ) -> io::Result<T> {
        Ok(match (result, self.outage) {
            (Err(SINGLY), None) => singly().inspect_err(|error| self.on_failure(error.status))?,
            (Err(SINGLY), Some(status)) | (Err(status), _) => return Err(context(status).into()),
            (Ok(value), _) => value,
        })
    }
}

fn with_replies<T>(
    files: Window<T>,
    replies: Window<Reply>,
    apply: impl Fn(&mut T, Result<Reply, Status>) -> Result<(), Status>,
) -> Window<T> {
    let pairs = files.into_iter().zip(replies);
    pairs.map(|(file, reply)| file.and_then(|mut it| apply(&mut it, reply).map(|()| it))).collect()
}
