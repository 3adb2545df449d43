//! The subtree workload: an extra client creates forks (copy-on-write clones) and snapshots of
//! directories, removes them, sets quotas on them, and modifies their files. It syncs each change,
//! so the model knows their exact contents. A directory is dropped from the model when a change has
//! an unknown outcome.

use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_proto::limits;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, FileKind, InodeId, Name, ROOT};
use dfs_proto::wire::namespace::{NewKind, Op, OpReply, Query, QueryReply};
use dfs_proto::wire::quota::{QuotaLimits, SetQuota};

use super::shared::is_definite;
use crate::calls::{create, fork, name, remove_tree, write};
use crate::run::Run;
use crate::world::network::Pid;
use crate::world::{Death, MILLISECOND};

const DIRECTORIES_MAX: usize = 6;
/// This client's number, as an offset from `plan.clients`.
const CLIENT: usize = 5;

/// A directory, fork or snapshot, with its expected contents.
#[derive(Clone)]
struct Directory {
    parent: InodeId,
    name: Name,
    ino: InodeId,
    files: BTreeMap<Name, Bytes>,
    files_max: Option<u64>,
    snapshot_of: Option<InodeId>,
}

pub struct Subtrees {
    pub client: Pid,
    random: Random,
    directories: Vec<Directory>,
    /// Directories in the root that are only waiting to be removed.
    unchecked: Vec<Name>,
    names: u64,
}

impl Subtrees {
    pub fn new(run: &mut Run) -> Self {
        let mut random = Random::new(run.plan.seed ^ 0x5b7e);
        let client = run.start_client(run.plan.clients + CLIENT);
        let mut unchecked = Vec::new();
        if random.chance(1, 12) && !run.plan.may_lack_space() && run.plan.fill_percent == 0 {
            // Too large to copy or free in one log entry.
            let large = run.create(client, ROOT, "large", NewKind::Directory);
            let count = limits::COMMAND_VISITS_MAX as u64 + random.below(3);
            let file = |index: u64| create(large, &index.to_string(), NewKind::File, 0);
            run.call_all(client, (0..count).map(file));
            unchecked.push(name("large"));
            run.coverage.count("subtree operations", "large directory");
        }
        Subtrees { client, random, directories: Vec::new(), unchecked, names: 0 }
    }

    /// Makes one change or check, and pauses. The other workloads run meanwhile.
    pub fn act(&mut self, run: &mut Run) {
        match self.change(run) {
            Ok(what) => run.coverage.count("subtree operations", what),
            Err(Status::NoSpace) if run.plan.may_lack_space() || run.plan.fill_percent > 0 => {}
            Err(Status::SessionGone) => {
                run.killed_sessions.extend(run.world.session_of(self.client));
                run.world.kill(self.client, Death::Killed);
                self.client = run.start_client(run.plan.clients + CLIENT);
            }
            Err(status) => assert!(!is_definite(status), "a subtree operation failed: {status:?}"),
        }
        run.run_for(self.random.below(800 * MILLISECOND));
    }

    fn change(&mut self, run: &mut Run) -> Result<&'static str, Status> {
        self.names += 1;
        let new = name(&format!("sub{}", self.names));
        if self.directories.is_empty() {
            let call = create(ROOT, &new.to_string(), NewKind::Directory, 0);
            let ino = self.call_for_inode(run, call)?;
            let files = BTreeMap::new();
            let files_max = None;
            let snapshot_of = None;
            let made = Directory { parent: ROOT, name: new, ino, files, files_max, snapshot_of };
            self.directories.push(made);
            return Ok("mkdir");
        }
        let index = self.random.below(self.directories.len() as u64) as usize;
        let chosen = self.directories[index].clone();
        let is_writable = chosen.snapshot_of.is_none();
        let may_add = self.directories.len() < DIRECTORIES_MAX;
        match self.random.below(16) {
            0..=5 if is_writable => {
                let mut changed = self.directories.swap_remove(index);
                let what = self.change_file(run, &mut changed)?;
                self.directories.push(changed);
                Ok(what)
            }
            7 | 8 if may_add => {
                let ino = self.call_for_inode(run, fork(chosen.ino, ROOT, new.clone()))?;
                let copy = Directory { parent: ROOT, name: new, ino, ..chosen };
                self.directories.push(Directory { files_max: None, snapshot_of: None, ..copy });
                Ok("fork")
            }
            9 | 10 if may_add && is_writable => {
                let parent = self.call_for_inode(run, Call::Op(Op::OpenSnapshots(chosen.ino)))?;
                let has_others = self.directories.iter().any(|one| one.parent == parent);
                let ino = match self.call_for_inode(run, fork(chosen.ino, parent, new.clone())) {
                    // The snapshot directory (`.snap`) may be removed while it is empty. That is
                    // not a bug: `Client::snapshot` would retry.
                    Err(Status::NotFound | Status::Stale) if !has_others => return Ok("retry"),
                    made => made?,
                };
                let snapshot_of = Some(chosen.ino);
                self.directories.push(Directory { parent, name: new, ino, snapshot_of, ..chosen });
                Ok("snapshot")
            }
            11 if is_writable => {
                self.directories.swap_remove(index);
                let files_max = Some(chosen.files.len() as u64 + 1);
                self.set_quota(run, chosen.ino, files_max)?;
                self.directories.push(Directory { files_max, ..chosen });
                Ok("quota")
            }
            12 => {
                let ino = chosen.ino;
                self.directories.retain(|one| one.ino != ino && one.snapshot_of != Some(ino));
                run.call(self.client, remove_tree(chosen.parent, chosen.name)).map(|_| "removal")
            }
            13..=15 => self.disturb_others(run, new),
            _ => chosen.verify(run, self.client).map(|()| "verification"),
        }
    }

    /// Forks, or sets a quota on, a directory that the other workloads use. They must be
    /// unaffected.
    fn disturb_others(&mut self, run: &mut Run, new: Name) -> Result<&'static str, Status> {
        if self.random.chance(2, 3)
            && let Some(name) = self.unchecked.pop()
        {
            return run.call(self.client, remove_tree(ROOT, name)).map(|_| "removal");
        }
        if self.random.chance(1, 6) {
            let files = run.workload.as_ref().expect("the workload has started").shared.files;
            return self.set_quota(run, files, None).map(|()| "quota");
        }
        let mut entries = run.list(self.client, ROOT)?;
        entries.retain(|entry| {
            entry.attributes.kind == FileKind::Directory
                && !entry.name.as_bytes().starts_with(b"sub")
                && (entry.name != name("large") || self.unchecked.contains(&entry.name))
        });
        let source = entries[self.random.below(entries.len() as u64) as usize].attributes.ino;
        self.call_for_inode(run, fork(source, ROOT, new.clone()))?;
        self.unchecked.push(new);
        Ok("fork in use")
    }

    fn change_file(&mut self, run: &mut Run, of: &mut Directory) -> Result<&'static str, Status> {
        let parent = of.ino;
        let text = self.random.below(6).to_string();
        let name = name(&text);
        let old = of.files.remove(&name);
        let ino = if old.is_none() {
            let made = self.call_for_inode(run, create(parent, &text, NewKind::File, 0));
            if of.files_max == Some(of.files.len() as u64) {
                let status = made.expect_err("a create must fail at the quota's file limit");
                let is_refused = status == Status::QuotaExceeded;
                return if is_refused { Ok("quota exceeded") } else { Err(status) };
            }
            made?
        } else if self.random.chance(1, 3) {
            run.call(self.client, Call::Op(Op::Unlink { parent, name }))?;
            return run.call(self.client, Call::Flush).map(|_| "unlink");
        } else {
            self.call_for_inode(run, Call::Query(Query::Lookup { parent, name: name.clone() }))?
        };
        let length = [100, 3_000, 20_000][self.random.below(3) as usize];
        let bytes = Bytes::from(dfs_test_support::mixed_bytes(self.random.next(), length));
        run.call(self.client, write(ino, &bytes))?;
        run.call(self.client, Call::Sync { ino })?;
        let rest = old.as_ref().and_then(|old| old.get(length..)).unwrap_or_default();
        of.files.insert(name, [&bytes[..], rest].concat().into());
        Ok("write")
    }

    fn set_quota(&self, run: &mut Run, ino: InodeId, files: Option<u64>) -> Result<(), Status> {
        let set = SetQuota { ino, limits: Some(QuotaLimits { bytes: None, files }), user: None };
        run.call(self.client, Call::Op(Op::SetQuota(set))).map(drop)
    }

    /// Makes a call that creates or finds an inode, and syncs it.
    fn call_for_inode(&self, run: &mut Run, call: Call) -> Result<InodeId, Status> {
        match run.call(self.client, call)? {
            Reply::Op(OpReply::Entry { attributes, .. })
            | Reply::Query(QueryReply::Attributes(attributes)) => {
                run.call(self.client, Call::Flush).map(|_| attributes.ino)
            }
            other => panic!("no inode in {other:?}"),
        }
    }

    pub fn audit(&self, run: &mut Run, reader: Pid) {
        for directory in &self.directories {
            directory.verify(run, reader).expect("a subtree is readable after healing");
        }
    }
}

impl Directory {
    fn verify(&self, run: &mut Run, reader: Pid) -> Result<(), Status> {
        let lookup = Query::Lookup { parent: self.parent, name: self.name.clone() };
        run.call(reader, Call::Query(lookup))?;
        let entries = run.list(reader, self.ino)?;
        assert_eq!(entries.len(), self.files.len(), "names in {}", self.name);
        for entry in entries {
            let range = ByteRange { offset: 0, length: 1 << 20 };
            let read = run.call(reader, Call::Read { ino: entry.attributes.ino, range })?;
            let expected = self.files.get(&entry.name);
            let is_correct = matches!(&read, Reply::Bytes(bytes) if Some(bytes) == expected);
            assert!(is_correct, "{}/{} has the wrong content", self.name, entry.name);
        }
        Ok(())
    }
}
