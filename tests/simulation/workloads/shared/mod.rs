//! The shared workload: actors on all clients contend for the same files and directory entries, one
//! call at a time each. Their histories are recorded for the consistency checks.

mod audit;
pub mod files;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, Cookie, FileKind, InodeId};
use dfs_proto::wire::namespace::{
    NewKind, Op, OpReply, Query, QueryReply, RenameMode, SetAttributes, WriteAt,
};
use dfs_test_support::linearizability::{
    self, Directory, DirectoryCall, DirectoryResponse, DirectoryState, Operation, Register,
    RegisterCall, Verdict,
};

use crate::calls::{create, name};
use crate::kernel::is_mapped_write;
use crate::plan::Plan;
use files::File;

pub const REGISTERS: usize = 3;
pub const NAMES: [&str; 4] = ["w", "x", "y", "z"];
/// Length of a record in the log: a number and its complement.
const RECORD: usize = 16;

/// Files and directories that all clients use. They exist before the workload begins.
#[derive(Clone, Copy, Debug, Default)]
pub struct SharedFiles {
    /// Files that contain one number each.
    pub registers: [InodeId; REGISTERS],
    /// The directory in which all clients create, rename and remove the entries in [`NAMES`].
    pub names: InodeId,
    /// The file to which all clients append records.
    pub log: InodeId,
    /// The file that gets hard links in the directory `links`.
    pub linked: InodeId,
    pub links: InodeId,
    /// The directory of the files that have a single writer.
    pub files: InodeId,
}

/// A call in flight, with the context needed to check its reply.
#[derive(Clone, Debug)]
enum PendingCall {
    CreateFile {
        name: String,
    },
    ChangeFile {
        file: usize,
    },
    RenameFile {
        file: usize,
        name: String,
    },
    UnlinkFile {
        file: usize,
    },
    /// Looks up a file of another client. A client reads only files that it has found.
    FindFile {
        file: usize,
    },
    ReadFile {
        file: usize,
        began: u64,
        range: ByteRange,
    },
    Register {
        register: usize,
        operation: usize,
    },
    Directory {
        operation: usize,
    },
    Append {
        record: u64,
    },
    /// `began` is the number of replies received before this call.
    Link {
        name: String,
        began: usize,
    },
    ReadLog {
        known: usize,
    },
    /// `covers_until` is the number of replies received before the sync began. It covers only
    /// changes acknowledged by then.
    Sync {
        covers_until: usize,
        ino: InodeId,
    },
}

/// An acknowledged change that may be lost if its client dies before the next sync.
#[derive(Clone, Copy, Debug)]
enum Unsynced {
    /// Register index and operation index. Includes reads, which may have observed a lost write.
    Register(usize, usize),
    File(usize),
    Append(u64),
}

/// The client that last used a directory, initially its creator. It may hold the delegation, so its
/// changes since the last access by another client can be lost.
#[derive(Clone, Copy, Debug, Default)]
struct LastUser {
    client: usize,
    /// Index of the first item that the client may lose, in `Workload::names` or `Workload::files`.
    from: usize,
}

impl LastUser {
    fn on_used(&mut self, client: usize, number: usize) {
        let from = if client == self.client { self.from.min(number) } else { number };
        *self = LastUser { client, from };
    }
}

/// One thread of a client.
pub struct Actor {
    pub client: usize,
    pending: Option<(u64, PendingCall)>,
    /// The file that only this actor writes.
    own: Option<usize>,
}

/// The outcome of an append.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Appended {
    InFlight,
    /// Done, at this offset.
    At(u64),
    /// Done, at an unknown offset.
    Somewhere,
    /// The outcome is unknown: the record is there once or not at all.
    Unknown,
    /// The append failed without effect.
    Rejected,
}

/// Counts for the report.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stats {
    pub operations: u64,
    /// Failed calls that may have had an effect.
    pub unknown: u64,
    pub no_space: u64,
    /// Calls that failed for another reason, without effect.
    pub refused: u64,
    /// Histories with too many possible orders to check.
    pub gave_up: u64,
    pub slowest_ns: u64,
}

impl Stats {
    pub fn add(&mut self, other: &Stats) {
        self.operations += other.operations;
        self.unknown += other.unknown;
        self.no_space += other.no_space;
        self.refused += other.refused;
        self.gave_up += other.gave_up;
        self.slowest_ns = self.slowest_ns.max(other.slowest_ns);
    }
}

pub struct Workload {
    random: Random,
    pub shared: SharedFiles,
    pub actors: Vec<Actor>,
    /// Maximum length of a write.
    write_max: u64,
    /// Logical clock that orders all calls and replies.
    clock: u64,
    next_token: u64,
    next_unique: u64,
    files: Vec<File>,
    last_in_files: LastUser,
    /// (file index, client) pairs for which the client has created or looked up the file.
    found: BTreeSet<(usize, usize)>,
    registers: [Vec<Operation<RegisterCall, u64>>; REGISTERS],
    /// Whether client 0 has lost a session. It initializes the registers without a sync, so they
    /// may then be empty.
    registers_may_be_empty: bool,
    names: Vec<Operation<DirectoryCall, DirectoryResponse>>,
    last_in_names: LastUser,
    appends: BTreeMap<u64, Appended>,
    /// Acknowledged records, in order of acknowledgment.
    appended: Vec<u64>,
    /// Hard links by name: `None` while in flight, then whether the call definitely succeeded.
    links: BTreeMap<String, Option<bool>>,
    /// Links that may still be in a client's journal: the client and the reply's sequence number.
    unflushed_links: BTreeMap<String, (usize, usize)>,
    /// Each client's unsynced changes, with the inode and the reply's sequence number.
    unsynced: BTreeMap<usize, Vec<(InodeId, usize, Unsynced)>>,
    /// Number of replies so far.
    replies: usize,
    pub stats: Stats,
    /// Whether clients read through kernels, page by page.
    pages: bool,
    /// Whether a sync may fail because no node has space for a chunk, see `Plan::may_lack_space`.
    may_lack_space: bool,
}

/// Whether a failed call definitely had no effect. Status codes below 40 are file system errors
/// such as `NotFound`. After any other error, the call may have succeeded.
pub fn is_definite(status: Status) -> bool {
    status.number() < 40 && !matches!(status, Status::Interrupted | Status::WouldBlock)
}

impl Workload {
    pub fn new(plan: &Plan, shared: SharedFiles) -> Self {
        let actors = (0..plan.clients * plan.actors_per_client).map(|index| Actor {
            client: index % plan.clients,
            pending: None,
            own: None,
        });
        Workload {
            random: Random::new(plan.seed ^ 0x0b5e),
            shared,
            actors: actors.collect(),
            write_max: plan.write_max,
            clock: 0,
            next_token: 1,
            next_unique: 1,
            files: Vec::new(),
            last_in_files: LastUser::default(),
            found: BTreeSet::new(),
            registers: Default::default(),
            registers_may_be_empty: false,
            names: Vec::new(),
            last_in_names: LastUser::default(),
            appends: BTreeMap::new(),
            appended: Vec::new(),
            links: BTreeMap::new(),
            unflushed_links: BTreeMap::new(),
            unsynced: BTreeMap::new(),
            replies: 0,
            stats: Stats::default(),
            pages: plan.mounts,
            may_lack_space: plan.may_lack_space(),
        }
    }

    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    fn unique(&mut self) -> u64 {
        self.next_unique += 1;
        self.next_unique
    }

    /// Number of actors with a call in flight.
    pub fn busy(&self) -> usize {
        self.actors.iter().filter(|actor| actor.pending.is_some()).count()
    }

    /// Whether the actor has a call in flight.
    pub fn is_busy(&self, actor: usize) -> bool {
        self.actors[actor].pending.is_some()
    }

    /// Chooses the next call of an actor.
    pub fn next_call(&mut self, index: usize) -> (u64, Call) {
        let (pending, call) = match self.random.below(20) {
            0..=6 => self.own_file(index),
            7..=9 => self.read_some_file(index).unwrap_or_else(|| self.own_file(index)),
            10..=13 => self.register(),
            14..=16 => self.name(),
            17 => self.append(),
            18 if self.random.chance(1, 2) => self.sync(index),
            18 => self.read_log(),
            _ => self.link(),
        };
        let token = self.next_token;
        self.next_token += 1;
        self.actors[index].pending = Some((token, pending));
        (token, call)
    }

    fn own_file(&mut self, index: usize) -> (PendingCall, Call) {
        let Some(file) = self.actors[index]
            .own
            .filter(|&file| !self.files[file].tainted && !self.files[file].unlinked)
        else {
            let text = format!("f{}", self.unique());
            return (
                PendingCall::CreateFile { name: text.clone() },
                create(self.shared.files, &text, NewKind::File, 0),
            );
        };
        let ino = self.files[file].ino;
        match self.random.below(12) {
            0 => {
                let size = self.random.below(self.write_max * 2);
                let mut content = self.files[file].content().to_vec();
                content.resize(size as usize, 0);
                self.files[file].begin(content);
                let set = SetAttributes { size: Some(size), ..SetAttributes::default() };
                let op = Op::SetAttributes { ino, set, required_owner: None };
                (PendingCall::ChangeFile { file }, Call::Op(op))
            }
            1 => {
                let text = format!("f{}", self.unique());
                self.files[file].renamed = true;
                let op = Op::Rename {
                    from_parent: self.shared.files,
                    from_name: name(&self.files[file].name),
                    to_parent: self.shared.files,
                    to_name: name(&text),
                    mode: RenameMode::NoReplace,
                };
                (PendingCall::RenameFile { file, name: text }, Call::Op(op))
            }
            2 => {
                self.files[file].unlinked = true;
                let op =
                    Op::Unlink { parent: self.shared.files, name: name(&self.files[file].name) };
                (PendingCall::UnlinkFile { file }, Call::Op(op))
            }
            _ => self.write(file),
        }
    }

    fn write(&mut self, file: usize) -> (PendingCall, Call) {
        let random = &mut self.random;
        let length = if random.chance(1, 2) {
            1 + random.below(3000)
        } else {
            1 + random.below(self.write_max)
        } as usize;
        let mut content = self.files[file].content().to_vec();
        let offset = match random.below(3) {
            0 => content.len(),
            1 => random.below(content.len() as u64 + 1) as usize,
            _ => random.below(self.write_max) as usize,
        };
        // Half of the writes use bytes that others write too, so that chunks are shared and their
        // uploads race.
        let same = random.chance(1, 2);
        let (length, mut source) = if same {
            let length = [20_000, 40_000][random.below(2) as usize];
            (length, Random::new(random.below(3)))
        } else {
            (length, random.fork())
        };
        let bytes = dfs_test_support::mixed_bytes(source.next(), length);
        let end = offset + length;
        if content.len() < end {
            content.resize(end, 0);
        }
        content[offset..end].copy_from_slice(&bytes);
        self.files[file].begin(content);
        if is_mapped_write(offset as u64, length) {
            self.files[file].mark_mapped();
        }
        let at = WriteAt::Offset(offset as u64);
        let ino = self.files[file].ino;
        (
            PendingCall::ChangeFile { file },
            Call::Write { ino, at, bytes: Bytes::from(bytes), kill_privileges: false },
        )
    }

    fn read_some_file(&mut self, index: usize) -> Option<(PendingCall, Call)> {
        let good: Vec<usize> = (0..self.files.len())
            .filter(|&file| !self.files[file].tainted && !self.files[file].unlinked)
            .collect();
        if good.is_empty() {
            return None;
        }
        let file = good[self.random.below(good.len() as u64) as usize];
        if !self.found.contains(&(file, self.actors[index].client)) {
            let query =
                Query::Lookup { parent: self.shared.files, name: name(&self.files[file].name) };
            return Some((PendingCall::FindFile { file }, Call::Query(query)));
        }
        let size = self.files[file].content().len() as u64;
        let range = if self.random.chance(1, 2) {
            ByteRange { offset: 0, length: 4 << 20 }
        } else {
            ByteRange { offset: self.random.below(size + 1), length: 1 + self.random.below(20_000) }
        };
        let began = self.files[file].begin_read();
        Some((
            PendingCall::ReadFile { file, began, range },
            Call::Read { ino: self.files[file].ino, range },
        ))
    }

    fn register(&mut self) -> (PendingCall, Call) {
        let register = self.random.below(REGISTERS as u64) as usize;
        let ino = self.shared.registers[register];
        let (call, wire) = if self.random.chance(1, 2) {
            (RegisterCall::Read, Call::Read { ino, range: ByteRange { offset: 0, length: 100 } })
        } else {
            let value = self.unique();
            let bytes = Bytes::from(value.to_le_bytes().to_vec());
            (
                RegisterCall::Write(value),
                Call::Write { ino, at: WriteAt::Offset(0), bytes, kill_privileges: false },
            )
        };
        let called = self.tick();
        self.registers[register].push(Operation { call, called, response: None });
        (PendingCall::Register { register, operation: self.registers[register].len() - 1 }, wire)
    }

    fn name(&mut self) -> (PendingCall, Call) {
        let parent = self.shared.names;
        let at = self.random.below(NAMES.len() as u64) as usize;
        let to = (at + 1 + self.random.below(NAMES.len() as u64 - 1) as usize) % NAMES.len();
        let rename = |mode| {
            let from_name = name(NAMES[at]);
            let to_name = name(NAMES[to]);
            Call::Op(Op::Rename {
                from_parent: parent,
                from_name,
                to_parent: parent,
                to_name,
                mode,
            })
        };
        let (call, wire) = match self.random.below(13) {
            0..=3 => {
                let file = self.unique() as u32;
                (DirectoryCall::Create(at, file), create(parent, NAMES[at], NewKind::File, file))
            }
            4 | 5 => {
                (DirectoryCall::Unlink(at), Call::Op(Op::Unlink { parent, name: name(NAMES[at]) }))
            }
            6 | 7 => (
                DirectoryCall::Lookup(at),
                Call::Query(Query::Lookup { parent, name: name(NAMES[at]) }),
            ),
            8 | 9 => (DirectoryCall::Rename(at, to), rename(RenameMode::Replace)),
            10 => (DirectoryCall::RenameNoReplace(at, to), rename(RenameMode::NoReplace)),
            11 => (DirectoryCall::Exchange(at, to), rename(RenameMode::Exchange)),
            _ => (
                DirectoryCall::List,
                Call::Query(Query::ReadDirectory { ino: parent, after: Cookie(0), limit: 100 }),
            ),
        };
        let called = self.tick();
        self.names.push(Operation { call, called, response: None });
        (PendingCall::Directory { operation: self.names.len() - 1 }, wire)
    }

    fn append(&mut self) -> (PendingCall, Call) {
        let record = self.unique();
        self.appends.insert(record, Appended::InFlight);
        let bytes = Bytes::from([record.to_le_bytes(), (!record).to_le_bytes()].concat());
        (
            PendingCall::Append { record },
            Call::Write { ino: self.shared.log, at: WriteAt::End, bytes, kill_privileges: false },
        )
    }

    fn read_log(&mut self) -> (PendingCall, Call) {
        let range = ByteRange { offset: 0, length: 1 << 20 };
        (
            PendingCall::ReadLog { known: self.appended.len() },
            Call::Read { ino: self.shared.log, range },
        )
    }

    fn sync(&mut self, index: usize) -> (PendingCall, Call) {
        let own = self.actors[index].own.map_or(self.shared.log, |file| self.files[file].ino);
        let which = self.random.below(3) as usize;
        let ino =
            [self.shared.registers[which], self.shared.log, own][self.random.below(3) as usize];
        (PendingCall::Sync { covers_until: self.replies, ino }, Call::Sync { ino })
    }

    fn link(&mut self) -> (PendingCall, Call) {
        let text = format!("l{}", self.unique());
        self.links.insert(text.clone(), None);
        let op = Op::Link { ino: self.shared.linked, parent: self.shared.links, name: name(&text) };
        (PendingCall::Link { name: text, began: self.replies }, Call::Op(op))
    }

    /// Handles a reply. Returns the actor that made the call, or `None` if it is not part of this
    /// workload.
    pub fn on_reply(&mut self, token: u64, result: Result<Reply, Status>) -> Option<usize> {
        let index = self
            .actors
            .iter()
            .position(|actor| actor.pending.as_ref().is_some_and(|(own, _)| *own == token))?;
        let (_, pending) = self.actors[index].pending.take().expect("found above");
        self.stats.operations += 1;
        if let Err(status) = &result {
            let stats = &mut self.stats;
            match status {
                Status::NoSpace => stats.no_space += 1,
                status if is_definite(*status) => stats.refused += 1,
                _ => stats.unknown += 1,
            }
        }
        self.replies += 1;
        let client = self.actors[index].client;
        let succeeded = result.is_ok();
        match &pending {
            PendingCall::Directory { operation } if succeeded => {
                self.last_in_names.on_used(client, *operation)
            }
            PendingCall::CreateFile { .. }
            | PendingCall::RenameFile { .. }
            | PendingCall::UnlinkFile { .. }
            | PendingCall::FindFile { .. }
                if succeeded =>
            {
                self.last_in_files.on_used(client, self.files.len())
            }
            PendingCall::Link { name, began } if succeeded => {
                // Other clients had to flush their earlier links before this one could be created.
                self.unflushed_links
                    .retain(|_, (of, response)| *of == client || *response > *began);
                self.unflushed_links.insert(name.clone(), (client, self.replies));
            }
            _ => {}
        }
        let unsynced = match &pending {
            PendingCall::Register { register, operation } => {
                Some((self.shared.registers[*register], Unsynced::Register(*register, *operation)))
            }
            PendingCall::ChangeFile { file } => {
                Some((self.files[*file].ino, Unsynced::File(*file)))
            }
            PendingCall::Append { record } => Some((self.shared.log, Unsynced::Append(*record))),
            PendingCall::Sync { covers_until, ino } if succeeded => {
                let until = *covers_until;
                let ino = *ino;
                self.unsynced
                    .entry(client)
                    .or_default()
                    .retain(|(of, number, _)| *of != ino || *number > until);
                None
            }
            _ => None,
        };
        if let Some((ino, what)) = unsynced.filter(|_| succeeded) {
            self.unsynced.entry(client).or_default().push((ino, self.replies, what));
        }
        self.check_reply(index, pending, result);
        Some(index)
    }

    /// Marks a client's unsynced changes as possibly lost, and stops checking its reads of them.
    pub fn on_session_loss(&mut self, client: usize) {
        self.registers_may_be_empty |= client == 0;
        let lost = self.unflushed_links.iter().filter(|(_, (of, _))| *of == client);
        self.links.extend(lost.map(|(name, _)| (name.clone(), Some(false))));
        let LastUser { client: last, from } = self.last_in_names;
        if last == client {
            self.names[from..].iter_mut().for_each(|operation| operation.response = None);
        }
        let LastUser { client: last, from } = self.last_in_files;
        if last == client {
            self.files[from..].iter_mut().for_each(|file| file.tainted = true);
        }
        for (_, _, what) in self.unsynced.remove(&client).unwrap_or_default() {
            match what {
                Unsynced::Register(register, operation) => {
                    self.registers[register][operation].response = None
                }
                Unsynced::File(file) => self.files[file].tainted = true,
                Unsynced::Append(record) => _ = self.appends.insert(record, Appended::Unknown),
            }
        }
    }

    /// Called when the process of a client has died. The outcome of its calls stays unknown.
    pub fn on_death(&mut self, client: usize) {
        self.on_session_loss(client);
        for index in 0..self.actors.len() {
            if self.actors[index].client == client
                && let Some((_, pending)) = self.actors[index].pending.take()
            {
                self.check_reply(index, pending, Err(Status::Disconnected));
            }
        }
    }

    /// Checks and records a reply.
    fn check_reply(&mut self, index: usize, pending: PendingCall, result: Result<Reply, Status>) {
        let at = self.tick();
        match pending {
            PendingCall::CreateFile { name } => match result {
                Ok(Reply::Op(OpReply::Entry { attributes, created, .. })) => {
                    assert!(
                        created && attributes.kind == FileKind::File,
                        "an exclusive create must return a new regular file"
                    );
                    self.files.push(File::new(name, attributes.ino));
                    self.found.insert((self.files.len() - 1, self.actors[index].client));
                    self.actors[index].own = Some(self.files.len() - 1);
                }
                Ok(other) => panic!("create returned {other:?}"),
                Err(Status::Exists) => panic!("the name {name} was never used before"),
                Err(_) => {}
            },
            PendingCall::ChangeFile { file } => match result {
                Ok(_) => self.files[file].complete(),
                Err(Status::NoSpace) => self.files[file].tainted = true,
                Err(status) => self.files[file].on_failure("a change", status),
            },
            PendingCall::RenameFile { file, name } => match result {
                Ok(_) => self.files[file].name = name,
                Err(status) => self.files[file].on_failure("a rename", status),
            },
            PendingCall::UnlinkFile { file } => {
                if let Err(status) = result {
                    self.files[file].on_failure("an unlink", status);
                }
            }
            PendingCall::FindFile { file } => match result {
                Ok(Reply::Query(QueryReply::Attributes(attributes))) => {
                    assert_eq!(
                        attributes.ino, self.files[file].ino,
                        "a lookup returned the wrong inode"
                    );
                    self.found.insert((file, self.actors[index].client));
                }
                Ok(other) => panic!("lookup returned {other:?}"),
                Err(status) => {
                    let File { name, unlinked, renamed, tainted, .. } = &self.files[file];
                    let may_be_gone = *unlinked || *renamed || *tainted;
                    assert!(!is_definite(status) || may_be_gone, "lookup of {name}: {status:?}");
                }
            },
            PendingCall::ReadFile { file, began, range } => {
                self.check_read(file, began, range, result)
            }
            PendingCall::Register { register, operation } => {
                self.record_register_reply(register, operation, at, result)
            }
            PendingCall::Directory { operation } => self.record_name_reply(operation, at, result),
            PendingCall::Append { record } => self.record_append_reply(record, result),
            PendingCall::Link { name, .. } => match result {
                Ok(_) => _ = self.links.insert(name, Some(true)),
                // Directory entries take space too, so a full cluster rejects them.
                Err(status) if is_definite(status) && status != Status::NoSpace => {
                    panic!("link {name}: {status:?}")
                }
                Err(_) => _ = self.links.insert(name, Some(false)),
            },
            PendingCall::Sync { .. } => {
                if let Err(status) = result {
                    let allowed = status == Status::Stale
                        || (self.may_lack_space && status == Status::NoSpace);
                    assert!(allowed || !is_definite(status), "sync: {status:?}");
                }
            }
            PendingCall::ReadLog { known } => match result {
                Ok(Reply::Bytes(bytes)) => self.check_log(&bytes, known),
                Ok(other) => panic!("a read of the log returned {other:?}"),
                Err(status) => assert!(!is_definite(status), "a read of the log: {status:?}"),
            },
        }
    }

    fn check_read(
        &mut self,
        file: usize,
        began: u64,
        range: ByteRange,
        result: Result<Reply, Status>,
    ) {
        match result {
            Ok(Reply::Bytes(bytes)) => {
                if let Err(why) = self.files[file].check_read(began, range, &bytes, self.pages) {
                    panic!("{why}");
                }
            }
            Ok(other) => panic!("read returned {other:?}"),
            Err(status) => {
                let file = &mut self.files[file];
                file.end_read(began);
                let gone = matches!(status, Status::NotFound | Status::Stale)
                    && (file.unlinked || file.tainted);
                assert!(gone || !is_definite(status), "read of {}: {status:?}", file.name);
                assert!(
                    !matches!(status, Status::Corrupt | Status::UnknownChunk | Status::Internal),
                    "read failed: {status:?}"
                );
            }
        }
    }

    fn record_register_reply(
        &mut self,
        register: usize,
        operation: usize,
        at: u64,
        result: Result<Reply, Status>,
    ) {
        let operation = &mut self.registers[register][operation];
        match (&operation.call, result) {
            (RegisterCall::Read, Ok(Reply::Bytes(bytes))) => {
                let value = if bytes.is_empty() && self.registers_may_be_empty {
                    0
                } else {
                    u64::from_le_bytes(bytes[..].try_into().expect("a register holds eight bytes"))
                };
                operation.response = Some((at, value));
            }
            (RegisterCall::Write(_), Ok(_)) => operation.response = Some((at, 0)),
            (call, Ok(other)) => panic!("{call:?} returned {other:?}"),
            (call, Err(status)) => {
                assert!(
                    !is_definite(status) || status == Status::NoSpace,
                    "{call:?} of a register: {status:?}"
                )
            }
        }
    }

    fn record_name_reply(&mut self, operation: usize, at: u64, result: Result<Reply, Status>) {
        let operation = &mut self.names[operation];
        let response = match result {
            Ok(Reply::Query(QueryReply::Attributes(attributes))) => {
                DirectoryResponse::Found(attributes.uid)
            }
            Ok(Reply::Query(QueryReply::Directory { entries, end, .. })) => {
                assert!(end, "four names fit in one reply");
                let mut listed: DirectoryState = [None; 4];
                for entry in entries {
                    let slot = NAMES
                        .iter()
                        .position(|text| text.as_bytes() == entry.name.as_bytes())
                        .expect("a known name");
                    assert!(
                        listed[slot].replace(entry.attributes.uid).is_none(),
                        "a listing contains a duplicate name"
                    );
                }
                DirectoryResponse::Listed(listed)
            }
            Ok(Reply::Op(_)) => DirectoryResponse::Done,
            Ok(other) => panic!("{:?} returned {other:?}", operation.call),
            Err(Status::NotFound) => DirectoryResponse::NotFound,
            Err(Status::Exists) => DirectoryResponse::Exists,
            Err(status) => {
                let full = status == Status::NoSpace
                    && matches!(operation.call, DirectoryCall::Create(..));
                assert!(full || !is_definite(status), "{:?}: {status:?}", operation.call);
                return;
            }
        };
        operation.response = Some((at, response));
    }

    fn record_append_reply(&mut self, record: u64, result: Result<Reply, Status>) {
        let outcome = match result {
            Ok(Reply::Op(OpReply::Written { offset, .. })) => {
                self.appended.push(record);
                Appended::At(offset)
            }
            Ok(Reply::Done) => {
                self.appended.push(record);
                Appended::Somewhere
            }
            Ok(other) => panic!("append returned {other:?}"),
            Err(Status::NoSpace) => Appended::Rejected,
            Err(status) if is_definite(status) => panic!("append: {status:?}"),
            Err(_) => Appended::Unknown,
        };
        self.appends.insert(record, outcome);
    }

    /// Checks that the shared log file contains the first `known` acknowledged records at their
    /// offsets, and no torn, rejected or duplicate records.
    fn check_log(&self, bytes: &[u8], known: usize) {
        assert_eq!(bytes.len() % RECORD, 0, "the log consists of whole records");
        let mut found = BTreeMap::new();
        for (index, record) in bytes.chunks(RECORD).enumerate() {
            let number = u64::from_le_bytes(record[..8].try_into().expect("eight bytes"));
            assert_eq!(record[8..], (!number).to_le_bytes(), "torn record");
            let outcome = self
                .appends
                .get(&number)
                .unwrap_or_else(|| panic!("record {number} was never written"));
            assert_ne!(*outcome, Appended::Rejected, "a refused append had an effect");
            assert!(
                found.insert(number, (index * RECORD) as u64).is_none(),
                "record {number} was appended twice"
            );
        }
        for record in &self.appended[..known] {
            let at = match self.appends[record] {
                Appended::At(at) => Some(at),
                Appended::Somewhere => None,
                // The record was acknowledged, but its client lost its session before syncing it.
                Appended::Unknown => continue,
                other => panic!("record {record} was acknowledged, now it is {other:?}"),
            };
            let there = found.get(record).copied();
            assert!(
                there.is_some() && (at.is_none() || at == there),
                "record {record} was acknowledged and is not where it was put"
            );
        }
    }
}
