//! The directory tree workload, which exercises directory delegations. Each client works in its own
//! tree, and occasionally visits another client's tree to read and then modify it.
//!
//! Each tree has at most one change in flight, so an in-memory model predicts every reply. A read
//! that overlaps a change may see the state before or after it.

use std::collections::BTreeSet;
use std::rc::Rc;

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{FileKind, InodeId, Name, ROOT, Timestamp};
use dfs_proto::wire::namespace::{
    NewKind, Op, OpReply, Query, QueryReply, RenameMode, SetAttributes, SetTime, WriteAt,
};

use super::shared::is_definite;
use crate::calls::name;
use history::Tree;
use model::{Change, State};
use reads::TreeRead;

mod audit;
mod history;
mod model;
mod reads;
mod xattrs;

/// Tokens of this workload's calls start here.
pub const TOKENS: u64 = 1 << 59;
const NAMES: [&str; 7] = ["a", "b", "c", "d", "e", "f", "g"];
/// Maximum file size. It fits in one page, so the kernel reads a file with one request.
const FILE_BYTES_MAX: usize = 4000;
/// A client begins a new tree after this many changes.
const CHANGES_MAX: usize = 250;

/// A call in flight, with the context needed to check its reply.
#[derive(Debug)]
enum PendingCall {
    CreateRoot {
        name: Name,
        delegated: bool,
    },
    Change {
        tree: usize,
        change: Change,
    },
    /// `since` is the number of changes of the tree when the read began.
    Read {
        tree: usize,
        since: usize,
        read: TreeRead,
    },
    Enter {
        tree: usize,
    },
    Flush {
        lengths: Vec<usize>,
    },
    Sync {
        tree: usize,
        length: usize,
        ino: InodeId,
    },
    /// The client's session ended during the call, so the reply is not checked.
    Ignored,
}

/// A visit to another client's tree. Counts the remaining reads, and the changes that follow them.
#[derive(Clone, Copy, Debug)]
struct Visit {
    tree: usize,
    reads: u64,
    changes: u64,
}

/// The state of one client.
struct Actor {
    is_mount: bool,
    pending: Option<(u64, PendingCall)>,
    /// The tree of this client.
    own: Option<usize>,
    visit: Option<Visit>,
    /// A partial directory listing: the tree, its number of changes when the listing began, and the
    /// entries so far.
    listing: Option<(usize, usize, TreeRead)>,
    /// Sequence number of the last open or close.
    opens: u64,
}

/// The reply to a read. Checking is deferred until the tree has no change in flight, so that every
/// state the client could have seen is known.
struct ReadReply {
    reader: usize,
    tree: usize,
    since: usize,
    read: TreeRead,
    result: Result<Reply, Status>,
}

/// Counts for the report of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub changes: u64,
    /// Changes made locally under a delegation.
    pub local: u64,
    /// Those of them that changed an extended attribute or ACL.
    pub local_xattrs: u64,
    pub reads: u64,
    pub visits: u64,
    pub losses: u64,
    /// Trees with too many possible states to check them at the end.
    pub gave_up: u64,
}

impl Counts {
    pub fn add(&mut self, other: &Counts) {
        self.changes += other.changes;
        self.local += other.local;
        self.local_xattrs += other.local_xattrs;
        self.reads += other.reads;
        self.visits += other.visits;
        self.losses += other.losses;
        self.gave_up += other.gave_up;
    }
}

/// All trees, and the clients that work in them.
pub struct Trees {
    random: Random,
    actors: Vec<Actor>,
    trees: Vec<Tree>,
    waiting: Vec<ReadReply>,
    next_token: u64,
    next_name: u64,
    /// Whether clients may hold directory delegations.
    may_delegate: bool,
    /// The nodes have little memory, so changes may be refused.
    may_lack_space: bool,
    /// Whether clients also use extended attributes and ACLs.
    pub has_xattrs: bool,
    pub counts: Counts,
}

fn pick<'a, T>(random: &mut Random, choices: &'a [T]) -> Option<&'a T> {
    choices.get(random.below(choices.len().max(1) as u64) as usize)
}

impl Trees {
    /// `mounts[i]` is true if client `i` is a mount.
    pub fn new(seed: u64, mounts: &[bool], may_delegate: bool, may_lack_space: bool) -> Self {
        let actor = |is_mount: &bool| Actor {
            is_mount: *is_mount,
            pending: None,
            own: None,
            visit: None,
            listing: None,
            opens: 0,
        };
        Trees {
            random: Random::new(seed ^ 0x7ee5),
            actors: mounts.iter().map(actor).collect(),
            trees: Vec::new(),
            waiting: Vec::new(),
            next_token: TOKENS,
            next_name: 0,
            may_delegate,
            may_lack_space,
            has_xattrs: false,
            counts: Counts::default(),
        }
    }

    /// Whether the client has a call in flight.
    pub fn is_busy(&self, client: usize) -> bool {
        self.actors[client].pending.is_some()
    }

    /// Number of clients with a call in flight.
    pub fn busy(&self) -> usize {
        self.actors.iter().filter(|actor| actor.pending.is_some()).count()
    }

    /// Think time before a client's next call, in nanoseconds. It usually ends before the client
    /// flushes its journal. Without directory delegations, clients make fewer calls.
    pub fn pause(&mut self) -> u64 {
        let most = match self.random.below(if self.may_delegate { 24 } else { 5 }) {
            0 => 2_000_000_000,
            1..=3 => 20_000_000,
            _ => 1_000_000,
        };
        self.random.below(most)
    }

    // --- generating calls

    /// Chooses the next call of a client. `None` if it has to wait for another client.
    pub fn next_call(&mut self, client: usize) -> Option<(u64, Call)> {
        let (pending, call) = self.choose(client)?;
        if let PendingCall::Change { tree, .. } = &pending {
            self.trees[*tree].changing = Some(client);
        }
        self.next_token += 1;
        self.actors[client].pending = Some((self.next_token, pending));
        Some((self.next_token, call))
    }

    fn choose(&mut self, client: usize) -> Option<(PendingCall, Call)> {
        if let Some((tree, since, read)) = self.actors[client].listing.take() {
            let call = read.call();
            return Some((PendingCall::Read { tree, since, read }, call));
        }
        let own = self.actors[client].own.filter(|tree| {
            !self.trees[*tree].is_abandoned && self.trees[*tree].length() < CHANGES_MAX
        });
        let Some(own) = own else { return Some(self.create_root(true)) };
        if self.trees[own].roots.len() == 1 {
            return Some(self.create_root(false));
        }
        if let Some(visit) = self.actors[client].visit.take()
            && !self.trees[visit.tree].is_abandoned
        {
            return self.continue_visit(client, visit);
        }
        match self.random.below(60) {
            // Visits are rare, because they cost the owner its directory delegations for a while.
            0 => {
                let others: Vec<usize> = (0..self.trees.len())
                    .filter(|tree| *tree != own && !self.trees[*tree].is_abandoned)
                    .collect();
                let tree = *pick(&mut self.random, &others)?;
                let root = pick(&mut self.random, &self.trees[tree].roots)?.0.clone();
                let call = Call::Query(Query::Lookup { parent: ROOT, name: root });
                Some((PendingCall::Enter { tree }, call))
            }
            3 => {
                let lengths = self.trees.iter().map(Tree::length).collect();
                Some((PendingCall::Flush { lengths }, Call::Flush))
            }
            4 | 5 => {
                let ino = self.random_inode(client, own, |kind| kind == FileKind::File)?;
                let length = self.trees[own].length();
                Some((PendingCall::Sync { tree: own, length, ino }, Call::Sync { ino }))
            }
            6..=16 => self.read(client, own),
            _ => self.change(client, own),
        }
    }

    /// Creates the first or second root directory of a tree. A plain client requests a delegation
    /// only for the first, so renames between the two cross a delegation boundary.
    fn create_root(&mut self, delegated: bool) -> (PendingCall, Call) {
        self.next_name += 1;
        let text = format!("{}{}", if delegated { "tree" } else { "side" }, self.next_name);
        let op = Op::Create {
            parent: ROOT,
            name: name(&text),
            kind: NewKind::Directory,
            mode: 0o755,
            uid: 0,
            gid: 0,
            exclusive: true,
            keep_open: false,
            acquire_write: delegated,
            umask: 0,
        };
        (PendingCall::CreateRoot { name: name(&text), delegated }, Call::Op(op))
    }

    fn continue_visit(&mut self, client: usize, mut visit: Visit) -> Option<(PendingCall, Call)> {
        let tree = visit.tree;
        if visit.reads > 0 {
            visit.reads -= 1;
            self.actors[client].visit = Some(visit);
            return self.read(client, tree);
        }
        if visit.changes > 0 {
            visit.changes -= 1;
            self.actors[client].visit = Some(visit);
            return self.change(client, tree);
        }
        self.read(client, tree)
    }

    /// Chooses an inode of the tree that the client has created or looked up.
    fn random_inode(
        &mut self,
        client: usize,
        tree: usize,
        is_wanted: impl Fn(FileKind) -> bool,
    ) -> Option<InodeId> {
        let tree = &self.trees[tree];
        let known: Vec<InodeId> = (tree.state().inodes.iter())
            .filter(|(ino, inode)| is_wanted(inode.kind) && tree.known.contains(&(client, **ino)))
            .map(|(ino, _)| *ino)
            .collect();
        pick(&mut self.random, &known).copied()
    }

    fn read(&mut self, client: usize, tree: usize) -> Option<(PendingCall, Call)> {
        let directory = self.random_inode(client, tree, |kind| kind == FileKind::Directory)?;
        let read = match self.random.below(if self.has_xattrs { 13 } else { 8 }) {
            choice @ 8.. => {
                let ino = self.random_inode(client, tree, |kind| kind != FileKind::Symlink)?;
                let name = xattrs::NAMES.get(choice as usize - 8);
                name.map_or(TreeRead::Xattrs { ino }, |name| TreeRead::Xattr { ino, name })
            }
            0..=2 => {
                TreeRead::Name { parent: directory, name: self.random_name(tree, directory, 6) }
            }
            3 | 4 => {
                let limit = [1, 3, 100][self.random.below(3) as usize];
                TreeRead::Directory { ino: directory, limit, listed: Vec::new(), parts: 0 }
            }
            5 => TreeRead::Attributes { ino: self.random_inode(client, tree, |_| true)? },
            6 => TreeRead::Target {
                ino: self.random_inode(client, tree, |kind| kind == FileKind::Symlink)?,
            },
            _ => TreeRead::Content {
                ino: self.random_inode(client, tree, |kind| kind == FileKind::File)?,
            },
        };
        let since = self.trees[tree].length();
        let call = read.call();
        Some((PendingCall::Read { tree, since, read }, call))
    }

    /// Chooses a name, picking an existing entry with probability `existing_odds` / 8.
    fn random_name(&mut self, tree: usize, directory: InodeId, existing_odds: u64) -> Name {
        let entries: Vec<Name> =
            self.trees[tree].state().inodes[&directory].entries.keys().cloned().collect();
        if self.random.chance(existing_odds, 8)
            && let Some(name) = pick(&mut self.random, &entries)
        {
            return name.clone();
        }
        name(NAMES[self.random.below(NAMES.len() as u64) as usize])
    }

    fn change(&mut self, client: usize, tree: usize) -> Option<(PendingCall, Call)> {
        if self.trees[tree].changing.is_some() {
            return self.read(client, tree);
        }
        let state = self.trees[tree].state().clone();
        let is_large = state.inodes.len() > if self.may_lack_space { 12 } else { 40 };
        let directory =
            |trees: &mut Self| trees.random_inode(client, tree, |kind| kind == FileKind::Directory);
        let parent = directory(self)?;
        let (change, call) = match self.random.below(if self.has_xattrs { 38 } else { 32 }) {
            32.. => {
                let ino = self.random_inode(client, tree, |kind| kind != FileKind::Symlink)?;
                let inode = &state.inodes[&ino];
                let op = inode.xattrs.random_change(&mut self.random, ino, inode.kind);
                (Change::Op(op.clone()), Call::Op(op))
            }
            0..=9 if !is_large => self.create(client, tree, parent),
            0..=14 => {
                let name = self.random_name(tree, parent, 7);
                let is_directory =
                    state.child(parent, &name).is_some_and(|ino| state.is_directory(ino));
                // Sometimes use rmdir on a file or unlink on a directory, which must fail.
                let op = match is_directory != self.random.chance(1, 8) {
                    true => Op::Rmdir { parent, name },
                    false => Op::Unlink { parent, name },
                };
                (Change::Op(op.clone()), Call::Op(op))
            }
            15..=20 => {
                let to_parent = if self.random.chance(1, 2) { parent } else { directory(self)? };
                let mode = match self.random.below(12) {
                    0 => RenameMode::Exchange,
                    1 | 2 => RenameMode::NoReplace,
                    _ => RenameMode::Replace,
                };
                let op = Op::Rename {
                    from_parent: parent,
                    from_name: self.random_name(tree, parent, 7),
                    to_parent,
                    to_name: self.random_name(tree, to_parent, 4),
                    mode,
                };
                (Change::Op(op.clone()), Call::Op(op))
            }
            21..=23 => self.set_attributes(client, tree)?,
            24 => {
                let ino = self.random_inode(client, tree, |kind| kind == FileKind::File)?;
                if state.inodes[&ino].links == 0 {
                    return None;
                }
                let op = Op::Link { ino, parent, name: self.random_name(tree, parent, 1) };
                (Change::Op(op.clone()), Call::Op(op))
            }
            25 | 26 if !self.actors[client].is_mount => self.open_or_close(client, tree)?,
            _ => self.write(client, tree)?,
        };
        Some((PendingCall::Change { tree, change }, call))
    }

    fn create(&mut self, client: usize, tree: usize, parent: InodeId) -> (Change, Call) {
        let name = self.random_name(tree, parent, 1);
        let is_mount = self.actors[client].is_mount;
        let (kind, mode) = match self.random.below(8) {
            0 | 1 => (NewKind::Directory, 0o755),
            2 => {
                let target = vec![b't'; 1 + self.random.below(60) as usize];
                (NewKind::Symlink { target }, 0o777)
            }
            _ => (NewKind::File, 0o644),
        };
        let is_file = kind == NewKind::File;
        let exclusive = is_mount || !is_file || self.random.chance(3, 4);
        let op = Op::Create {
            parent,
            name,
            exclusive,
            keep_open: is_file
                && exclusive
                && !is_mount
                && self.actors[client].own == Some(tree)
                && self.random.chance(1, 4),
            acquire_write: kind == NewKind::Directory || (is_file && self.random.chance(1, 2)),
            kind,
            mode,
            uid: 0,
            gid: 0,
            umask: 0,
        };
        (Change::Op(op.clone()), Call::Op(op))
    }

    fn set_attributes(&mut self, client: usize, tree: usize) -> Option<(Change, Call)> {
        let ino = self.random_inode(client, tree, |kind| kind != FileKind::Symlink)?;
        let random = &mut self.random;
        let time = |random: &mut Random| {
            let seconds = random.below(1 << 31) as i64;
            let nanos = random.below(1_000_000_000) as u32;
            Some(SetTime::At(Timestamp { seconds, nanos }))
        };
        let mut set = SetAttributes::default();
        match random.below(5) {
            0 => set.mode = Some(0o600 | random.below(0o200) as u16),
            1 => (set.uid, set.gid) = (Some(random.below(9) as u32), Some(random.below(9) as u32)),
            2 => set.mtime = time(random),
            3 => (set.atime, set.mtime) = (time(random), time(random)),
            _ if self.trees[tree].state().is_directory(ino) => set.mode = Some(0o700),
            _ => set.size = Some(random.below(FILE_BYTES_MAX as u64)),
        }
        let op = Op::SetAttributes { ino, set, required_owner: None };
        Some((Change::Op(op.clone()), Call::Op(op)))
    }

    /// Closes a file that is open, or opens another one.
    fn open_or_close(&mut self, client: usize, tree: usize) -> Option<(Change, Call)> {
        let state = self.trees[tree].state().clone();
        let ino = self.random_inode(client, tree, |kind| kind == FileKind::File)?;
        self.actors[client].opens += 1;
        let sequence = self.actors[client].opens;
        if self.actors[client].own != Some(tree) {
            return None; // The model tracks only the owner's open files.
        }
        if let Some(ino) = state.open.iter().next().copied().filter(|_| self.random.chance(2, 3)) {
            return Some((Change::Close { ino }, Call::Query(Query::Release { ino, sequence })));
        }
        if state.open.contains(&ino) {
            return None;
        }
        Some((Change::Open { ino }, Call::Query(Query::Open { ino, sequence })))
    }

    fn write(&mut self, client: usize, tree: usize) -> Option<(Change, Call)> {
        let ino = self.random_inode(client, tree, |kind| kind == FileKind::File)?;
        let mut content = self.trees[tree].state().inodes[&ino].content.to_vec();
        let most = if self.may_lack_space { 200 } else { 2000 };
        let length = 1 + self.random.below(most) as usize;
        let at = self.random.below(content.len() as u64 + 1) as usize;
        let at = if at + length > FILE_BYTES_MAX { 0 } else { at };
        content.resize(content.len().max(at + length), 0);
        let bytes: Vec<u8> = (0..length).map(|_| self.random.next() as u8).collect();
        content[at..at + length].copy_from_slice(&bytes);
        let call = Call::Write {
            ino,
            at: WriteAt::Offset(at as u64),
            bytes: Bytes::from(bytes),
            kill_privileges: false,
        };
        let content = Rc::new(content);
        let written = at..at + length;
        Some((Change::Write { ino, content, written }, call))
    }

    // --- checking replies

    /// Handles a reply, and returns the client that made the call. `sent` has the inodes that the
    /// client asked the leader to change during the call.
    pub fn on_reply(
        &mut self,
        token: u64,
        result: Result<Reply, Status>,
        sent: &BTreeSet<InodeId>,
    ) -> Option<usize> {
        let of = |actor: &Actor| actor.pending.as_ref().is_some_and(|(own, _)| *own == token);
        let client = self.actors.iter().position(of)?;
        let (_, pending) = self.actors[client].pending.take()?;
        match pending {
            PendingCall::Ignored => {}
            PendingCall::CreateRoot { name, delegated } => {
                self.on_root(client, name, delegated, result)
            }
            PendingCall::Change { tree, change } => {
                self.on_changed(client, tree, change, result, sent)
            }
            PendingCall::Read { tree, since, mut read } => {
                if read.take_part(&result, self.actors[client].is_mount) {
                    self.actors[client].listing = Some((tree, since, read));
                    return Some(client);
                }
                self.counts.reads += 1;
                let reply = ReadReply { reader: client, tree, since, read, result };
                if self.trees[tree].changing.is_some() {
                    self.waiting.push(reply);
                } else {
                    self.check_read(reply);
                }
            }
            PendingCall::Enter { tree } => match result {
                Ok(Reply::Query(QueryReply::Attributes(root))) => {
                    self.trees[tree].known.insert((client, root.ino));
                    self.counts.visits += 1;
                    let reads = 2 + self.random.below(8);
                    let changes = self.random.below(12);
                    self.actors[client].visit = Some(Visit { tree, reads, changes });
                }
                result => assert!(
                    result.as_ref().is_err_and(|status| !is_definite(*status)),
                    "the root of a tree exists, but its lookup returned {result:?}"
                ),
            },
            PendingCall::Flush { lengths } if result.is_ok() => {
                for (tree, length) in self.trees.iter_mut().zip(lengths) {
                    tree.note_flushed(client, length);
                }
            }
            PendingCall::Sync { tree, length, ino } if result.is_ok() => {
                self.trees[tree].note_synced(client, length, ino);
            }
            PendingCall::Flush { .. } | PendingCall::Sync { .. } => {
                let status = result.expect_err("the arms above handle success");
                let is_allowed = self.may_lack_space && status == Status::NoSpace;
                assert!(is_allowed || !is_definite(status), "a flush returned {status:?}");
            }
        }
        Some(client)
    }

    fn on_root(
        &mut self,
        client: usize,
        name: Name,
        delegated: bool,
        result: Result<Reply, Status>,
    ) {
        match result {
            Ok(Reply::Op(OpReply::Entry { attributes, created: true, .. })) => {
                if delegated {
                    self.trees.push(Tree::new(client, name, attributes.ino, 0o755));
                    self.actors[client].own = Some(self.trees.len() - 1);
                } else if let Some(own) = self.actors[client].own {
                    self.trees[own].add_root(client, name, attributes.ino, 0o755);
                }
            }
            Err(status) if status == Status::NoSpace || !is_definite(status) => {}
            other => panic!("creating {name} returned {other:?}"),
        }
    }

    fn on_changed(
        &mut self,
        client: usize,
        number: usize,
        change: Change,
        result: Result<Reply, Status>,
        sent: &BTreeSet<InodeId>,
    ) {
        self.counts.changes += 1;
        let tree = &mut self.trees[number];
        tree.changing = None;
        let new_ino = match &result {
            Ok(Reply::Op(OpReply::Entry { attributes, .. })) => attributes.ino,
            _ => InodeId(0),
        };
        let refused = result.as_ref().err().copied();
        let is_write = matches!(change, Change::Write { .. });
        let no_space = refused == Some(Status::NoSpace);
        if tree.is_abandoned
            || refused.is_some_and(|status| !is_definite(status))
            || (no_space && is_write)
        {
            tree.add(client, change, new_ino, false, None);
            return self.waiting.retain(|reply| reply.tree != number);
        }
        if !no_space {
            let mut state = State::clone(tree.state());
            let expected = state.apply(&change, new_ino);
            let actual = result.as_ref().map(|_| ()).map_err(|status| *status);
            // Either error is valid when a file would replace one of its ancestors.
            let is_equivalent_error =
                (actual, expected) == (Err(Status::IsDirectory), Err(Status::NotEmpty));
            assert!(
                actual == expected || is_equivalent_error,
                "{actual:?} instead of {expected:?}: {client}: {change:?} in {:?}",
                tree.roots
            );
            if actual.is_ok() {
                let attributes = match &result {
                    Ok(Reply::Op(
                        OpReply::Entry { attributes, .. }
                        | OpReply::Attributes(attributes)
                        | OpReply::Written { attributes, .. },
                    )) => Some(attributes),
                    _ => None,
                };
                if let Some(Err(why)) = attributes.map(|attributes| state.check(attributes)) {
                    panic!("{client}: {change:?} returned {why}");
                }
                let is_local = !changed_inodes(&change).iter().any(|ino| sent.contains(ino));
                self.counts.local += u64::from(is_local);
                let is_xattr =
                    matches!(change, Change::Op(Op::SetXattr { .. } | Op::RemoveXattr { .. }));
                self.counts.local_xattrs += u64::from(is_local && is_xattr);
                tree.known.extend((new_ino.0 != 0).then_some((client, new_ino)));
                // A create that only opened an existing file changed nothing.
                if !matches!(result, Ok(Reply::Op(OpReply::Entry { created: false, .. }))) {
                    tree.add(client, change, new_ino, is_local, Some(state));
                }
            }
        }
        let (due, others) =
            std::mem::take(&mut self.waiting).into_iter().partition(|reply| reply.tree == number);
        self.waiting = others;
        Vec::into_iter(due).for_each(|reply| self.check_read(reply));
    }

    /// Checks that a client has seen one of the states that the tree had during the read.
    fn check_read(&mut self, reply: ReadReply) {
        let ReadReply { reader, tree, since, read, result } = reply;
        let tree = &mut self.trees[tree];
        let is_mount = self.actors[reader].is_mount;
        if tree.is_abandoned || result.as_ref().is_err_and(|status| !is_definite(*status)) {
            return;
        }
        let states = &tree.states[since..];
        // The kernel fetches size and pages, or an entry and its attributes, in separate requests.
        // The tree may change in between.
        let is_torn = is_mount
            && states.len() > 1
            && matches!(read, TreeRead::Content { .. } | TreeRead::Name { .. });
        // A query may still find an inode that just lost its last link.
        let is_orphan = matches!(&result, Ok(Reply::Query(QueryReply::Attributes(actual)))
            if actual.links == 0
                && states.iter().any(|state| !state.inodes.contains_key(&actual.ino)));
        let check = |state: &Rc<State>| read.check(state, &result, states.len() == 1);
        let wrong: Vec<String> = states.iter().map_while(|state| check(state).err()).collect();
        if wrong.len() == states.len() && !is_torn && !is_orphan {
            let older = tree.states[..since].iter().rposition(|state| check(state).is_ok());
            panic!(
                "{reader} saw a state that {:?} did not have (as after {older:?} of {since} \
                changes): {read:?} returned {result:?}: {wrong:?}",
                tree.roots
            );
        }
        if result.is_ok() {
            let inodes = &states[0].inodes;
            let is_directory =
                |ino| inodes.get(&ino).is_none_or(|it| it.kind == FileKind::Directory);
            let seen = read.seen(&result, is_directory);
            tree.note_seen(reader, since, &seen);
            if let TreeRead::Content { ino } = read {
                tree.note_read(reader, since, ino);
            }
            tree.known.extend(seen.into_iter().map(|ino| (reader, ino)));
        }
    }

    // --- session loss

    /// Called when the session of a client has ended. Its latest changes may be lost.
    pub fn on_session_loss(&mut self, client: usize) {
        self.counts.losses += 1;
        if let Some((_, pending)) = &mut self.actors[client].pending {
            let pending = std::mem::replace(pending, PendingCall::Ignored);
            if let PendingCall::Change { tree, change } = pending {
                self.trees[tree].changing = None;
                self.trees[tree].add(client, change, InodeId(0), false, None);
            }
        }
        self.trees.iter_mut().for_each(|tree| tree.on_session_loss(client));
        let trees = &self.trees;
        self.waiting.retain(|reply| !trees[reply.tree].is_abandoned);
        let actor = &mut self.actors[client];
        (actor.own, actor.visit, actor.listing) = (None, None, None);
    }

    /// Called when a client process dies. Its pending call gets no reply.
    pub fn on_death(&mut self, client: usize) {
        self.on_session_loss(client);
        self.actors[client].pending = None;
    }
}

/// The inodes that a request to the leader for this change would refer to.
fn changed_inodes(change: &Change) -> Vec<InodeId> {
    match change {
        Change::Op(op) => inodes_of(op),
        Change::Write { ino, .. } | Change::Open { ino } | Change::Close { ino } => vec![*ino],
    }
}

/// The inodes that an operation refers to. Empty for background operations such as writeback.
pub fn inodes_of(op: &Op) -> Vec<InodeId> {
    match op {
        Op::Create { parent, .. }
        | Op::Link { parent, .. }
        | Op::Unlink { parent, .. }
        | Op::Rmdir { parent, .. } => vec![*parent],
        Op::Rename { from_parent, to_parent, .. } => vec![*from_parent, *to_parent],
        Op::SetAttributes { ino, .. }
        | Op::SetXattr { ino, .. }
        | Op::RemoveXattr { ino, .. }
        | Op::Write { ino, .. } => vec![*ino],
        _ => Vec::new(),
    }
}
