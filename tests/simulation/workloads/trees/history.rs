//! Records the changes to one directory tree, and checks that they explain its final contents.
//!
//! If a client dies or loses its session, its latest local changes may be lost. A change must
//! survive if it was flushed, observed by another client, or executed by the leader. So must the
//! rename of a directory, with all that its client had changed below it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use dfs_client::Reply;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, InodeId, Name};
use dfs_proto::wire::namespace::Op;

use super::model::{Change, State};
use super::reads::TreeRead;

/// A client number that represents the leader, or no client.
const NO_CLIENT: usize = usize::MAX;

/// A change that was acknowledged or has an unknown outcome.
#[derive(Debug)]
pub struct Entry {
    pub client: usize,
    pub change: Change,
    /// The inode that the change created; 0 if none.
    pub new_ino: InodeId,
    /// The client made the change under a delegation, to be flushed later.
    pub is_local: bool,
    /// The outcome is unknown.
    pub is_uncertain: bool,
    /// Inodes that the change affects.
    touched: Vec<InodeId>,
    /// Inodes that were renamed or linked, and those below them.
    published: Vec<InodeId>,
}

/// The content of a whole tree at the end of a run.
#[derive(Debug, Default)]
pub struct Observed {
    pub inodes: BTreeMap<InodeId, Attributes>,
    pub entries: BTreeMap<InodeId, BTreeMap<Name, InodeId>>,
    pub contents: BTreeMap<InodeId, Vec<u8>>,
    pub xattrs: Vec<(TreeRead, Result<Reply, Status>)>,
}

/// One tree, with all its states and changes.
#[derive(Debug, Default)]
pub struct Tree {
    /// The tree's top-level directories, which are in the file system's root.
    pub roots: Vec<(Name, InodeId)>,
    /// `states[n]` is the state after n changes.
    pub states: Vec<Rc<State>>,
    log: Vec<Entry>,
    /// The client whose change is in flight.
    pub changing: Option<usize>,
    /// The tree's state is uncertain, so clients no longer use it.
    pub is_abandoned: bool,
    /// The inodes that each client has created or looked up.
    pub known: BTreeSet<(usize, InodeId)>,
    /// Clients that have died or whose session has ended.
    lost: BTreeSet<usize>,
    /// Per client, the log position before which all its changes are committed, including file
    /// data.
    flushed: BTreeMap<usize, usize>,
    /// Like `flushed`, for metadata only.
    metadata_flushed: BTreeMap<usize, usize>,
    /// Per file, the log position before which all writes are committed.
    synced: BTreeMap<InodeId, usize>,
}

fn raise<K: Ord>(marks: &mut BTreeMap<K, usize>, key: K, to: usize) {
    let mark = marks.entry(key).or_default();
    *mark = (*mark).max(to);
}

impl Tree {
    pub fn new(owner: usize, name: Name, ino: InodeId, mode: u16) -> Self {
        let mut tree = Tree { states: vec![Rc::default()], ..Tree::default() };
        tree.add_root(owner, name, ino, mode);
        tree
    }

    pub fn add_root(&mut self, owner: usize, name: Name, ino: InodeId, mode: u16) {
        for state in &mut self.states {
            Rc::make_mut(state).add_root(ino, mode);
        }
        self.known.insert((owner, ino));
        self.roots.push((name, ino));
    }

    pub fn state(&self) -> &Rc<State> {
        self.states.last().expect("a tree has a state")
    }

    /// Number of changes so far.
    pub fn length(&self) -> usize {
        self.log.len()
    }

    /// Records a change. `state` is the state after it; `None` if the outcome is unknown.
    pub fn add(
        &mut self,
        client: usize,
        change: Change,
        new_ino: InodeId,
        is_local: bool,
        state: Option<State>,
    ) {
        let before = self.state();
        let mut touched = before.touched(&change);
        // Skip the placeholder 0, or all changes that create nothing would appear to affect the
        // same inode.
        touched.extend((new_ino != InodeId(0)).then_some(new_ino));
        let published = before.published(&change);
        let renames_directory = published.iter().any(|ino| before.is_directory(*ino));
        let published = Vec::from_iter(published.iter().flat_map(|ino| before.subtree(*ino)));
        let is_uncertain = state.is_none();
        if renames_directory && !is_uncertain && !self.lost.contains(&client) {
            raise(&mut self.metadata_flushed, client, self.log.len() + 1);
        }
        if !is_local && !is_uncertain {
            self.note_seen(NO_CLIENT, self.log.len(), &touched);
        }
        let entry = Entry { client, change, new_ino, is_local, is_uncertain, touched, published };
        let state = state.map(Rc::new);
        self.log.push(entry);
        self.states.extend(state);
        self.is_abandoned |= is_uncertain;
    }

    // --- changes that must not be lost

    /// Records a completed flush that began when the log had `length` entries.
    pub fn note_flushed(&mut self, client: usize, length: usize) {
        if self.lost.contains(&client) {
            return; // A later session's flush does not cover the lost changes.
        }
        raise(&mut self.flushed, client, length);
        raise(&mut self.metadata_flushed, client, length);
    }

    /// Records a completed sync of `ino` that began when the log had `length` entries.
    pub fn note_synced(&mut self, client: usize, length: usize, ino: InodeId) {
        if let Some(last) = self.last_local(client, length, &[ino]) {
            raise(&mut self.metadata_flushed, client, last + 1);
        }
        raise(&mut self.synced, ino, length);
    }

    /// Records that `reader` observed these inodes when the log had at least `length` entries.
    /// Other clients must have flushed their earlier metadata changes to these inodes, so those
    /// changes can no longer be lost.
    pub fn note_seen(&mut self, reader: usize, length: usize, inos: &[InodeId]) {
        let clients: BTreeSet<usize> = self.log.iter().map(|entry| entry.client).collect();
        for client in clients.into_iter().filter(|client| *client != reader) {
            if let Some(last) = self.last_local(client, length, inos) {
                raise(&mut self.metadata_flushed, client, last + 1);
            }
        }
    }

    /// Records a read by `reader`, which implies that earlier writes by other clients are
    /// committed.
    pub fn note_read(&mut self, reader: usize, length: usize, ino: InodeId) {
        let others = self.log[..length].iter().rposition(|entry| {
            entry.client != reader
                && matches!(entry.change, Change::Write { ino: of, .. } if of == ino)
        });
        if let Some(last) = others {
            raise(&mut self.synced, ino, last + 1);
        }
    }

    /// Position of the client's last local change before `length` that affects one of these inodes.
    fn last_local(&self, client: usize, length: usize, inos: &[InodeId]) -> Option<usize> {
        self.log[..length].iter().rposition(|entry| {
            entry.client == client
                && entry.is_local
                && entry.touched.iter().any(|ino| inos.contains(ino))
        })
    }

    /// Called when a client has died or its session has ended.
    pub fn on_session_loss(&mut self, client: usize) {
        if self.log.iter().any(|entry| entry.client == client) {
            self.lost.insert(client);
            self.is_abandoned = true;
        }
    }

    // --- final check

    /// Checks that some possible state of the tree matches `observed`. Returns `false` if there are
    /// too many states to try. The error describes the first few mismatches.
    pub fn explain(&self, observed: &Observed) -> Result<bool, String> {
        let mut search =
            Search { tree: self, observed, cuts: BTreeMap::new(), left: 300_000, why: Vec::new() };
        let mut state = State::clone(&self.states[0]);
        if search.replay(0, &mut state, false) || search.left == 0 {
            return Ok(search.left > 0);
        }
        let from = self.log.len().saturating_sub(40);
        let steps = self.log.iter().enumerate().skip(from).map(|(number, entry)| {
            let how = match (entry.is_local, entry.is_uncertain) {
                (_, true) => "perhaps",
                (true, _) => "local",
                (false, _) => "leader",
            };
            format!(
                "{number} {} {how} {:?} {:.300}",
                entry.client,
                entry.new_ino,
                format!("{:?}", entry.change)
            )
        });
        Err(format!(
            "no state explains {:?}, where {:?} were lost, reported {:?}, flushed {:?}: {:#?}\n\
            after {:#?}",
            self.roots,
            self.lost,
            self.metadata_flushed,
            self.flushed,
            search.why,
            steps.collect::<Vec<_>>()
        ))
    }

    /// All contents that the file may have, if the changes for which `is_missing` returns `true`
    /// are lost.
    fn contents(&self, ino: InodeId, is_missing: impl Fn(usize) -> bool) -> Vec<Rc<Vec<u8>>> {
        let mut versions: Vec<(usize, Rc<Vec<u8>>)> = vec![(NO_CLIENT, Rc::default())];
        let mut oldest = 0;
        let synced = self.synced.get(&ino).copied().unwrap_or(0);
        for (number, entry) in self.log.iter().enumerate() {
            // If the outcome is unknown, earlier unsynced writes may have been lost first. Apply
            // the change to every version that is still possible, not just the newest.
            let before = if entry.is_uncertain { oldest } else { versions.len() - 1 };
            let after: Vec<_> = versions[before..]
                .iter()
                .filter_map(|(_, content)| content_after(&entry.change, ino, content))
                .collect();
            if !after.is_empty() {
                versions.extend(after.into_iter().map(|content| (entry.client, Rc::new(content))));
                let is_safe = !entry.is_local
                    || !self.lost.contains(&entry.client)
                    || number < self.flushed.get(&entry.client).copied().unwrap_or(0)
                    || number < synced;
                if is_safe && !entry.is_uncertain {
                    oldest = versions.len() - 1;
                }
            }
            // A client commits a file's data before it flushes a rename or link of that file.
            if entry.published.contains(&ino) && !entry.is_uncertain && !is_missing(number) {
                let last = versions.iter().rposition(|(client, _)| *client == entry.client);
                oldest = oldest.max(last.unwrap_or(0));
            }
        }
        versions.drain(oldest..).map(|(_, content)| content).collect()
    }
}

/// The file's content after the change, or `None` if it is unaffected.
fn content_after(change: &Change, ino: InodeId, before: &[u8]) -> Option<Vec<u8>> {
    let mut after = before.to_vec();
    match change {
        Change::Write { ino: of, content, written } if *of == ino => {
            after.resize(after.len().max(written.end), 0);
            after[written.clone()].copy_from_slice(&content[written.clone()]);
        }
        Change::Op(Op::SetAttributes { ino: of, set, .. }) if *of == ino => {
            after.resize(set.size? as usize, 0);
        }
        _ => return None,
    }
    Some(after)
}

/// Maximum number of mismatches shown in an error.
const MISMATCHES_MAX: usize = 4;

/// A backtracking search for a state that matches the observed tree.
struct Search<'a> {
    tree: &'a Tree,
    observed: &'a Observed,
    /// Per failed client, the log position from which its local changes are assumed lost. Journals
    /// are flushed in order, so only a suffix can be lost.
    cuts: BTreeMap<usize, usize>,
    /// Number of steps that are left. At 0 the search gives up.
    left: usize,
    why: Vec<String>,
}

impl Search<'_> {
    /// Replays the log from position `from`, trying both outcomes wherever a change may be lost.
    /// `skips_last` means that the last entry, whose outcome is unknown, is omitted. Returns
    /// whether some outcome matches.
    fn replay(&mut self, from: usize, state: &mut State, skips_last: bool) -> bool {
        for number in from..self.tree.log.len() {
            let entry = &self.tree.log[number];
            // File data is committed separately from metadata, see `contents`.
            let may_be_lost = entry.is_local
                && self.tree.lost.contains(&entry.client)
                && matches!(entry.change, Change::Op(_));
            if may_be_lost && self.cuts.contains_key(&entry.client) {
                continue;
            }
            if self.left == 0 {
                return true;
            }
            self.left -= 1;
            let metadata_flushed =
                self.tree.metadata_flushed.get(&entry.client).copied().unwrap_or(0);
            if entry.is_uncertain {
                if self.replay(number + 1, &mut state.clone(), true) {
                    return true;
                }
            } else if may_be_lost && number >= metadata_flushed {
                let mut with = state.clone();
                if with.apply(&entry.change, entry.new_ino).is_ok()
                    && self.replay(number + 1, &mut with, skips_last)
                {
                    return true;
                }
                self.cuts.insert(entry.client, number);
                let is_match = self.replay(number + 1, state, skips_last);
                self.cuts.remove(&entry.client);
                return is_match;
            }
            let new_ino = if entry.is_uncertain { self.new_ino(entry) } else { entry.new_ino };
            if let Err(status) = state.apply(&entry.change, new_ino)
                && !entry.is_uncertain
            {
                self.note(|| format!("entry {number} would be refused: {status}"));
                return false;
            }
        }
        match self.compare(state, skips_last) {
            Ok(()) => true,
            Err(why) => {
                self.note(|| why);
                false
            }
        }
    }

    /// Records the first few mismatches.
    fn note(&mut self, why: impl FnOnce() -> String) {
        if self.why.len() < MISMATCHES_MAX {
            self.why.push(format!("{:?}: {}", self.cuts, why()));
        }
    }

    /// Looks up the inode of an unacknowledged create in the observed tree.
    fn new_ino(&self, entry: &Entry) -> InodeId {
        if let Change::Op(Op::Create { parent, name, .. }) = &entry.change
            && let Some(ino) =
                self.observed.entries.get(parent).and_then(|entries| entries.get(name))
        {
            return *ino;
        }
        entry.new_ino
    }

    fn compare(&self, state: &State, skips_last: bool) -> Result<(), String> {
        let last = self.tree.log.len() - usize::from(skips_last);
        let is_missing = |number: usize| {
            let entry = &self.tree.log[number];
            number >= last
                || (entry.is_local
                    && self.cuts.get(&entry.client).is_some_and(|cut| number >= *cut))
        };
        let mut state = state.clone();
        for (ino, entries) in &self.observed.entries {
            let expected = state.inodes.get(ino).map(|inode| &inode.entries);
            if expected != Some(entries) {
                if self.why.len() == MISMATCHES_MAX {
                    return Err(String::new());
                }
                return Err(format!("{ino} contains {entries:?} instead of {expected:?}"));
            }
        }
        for (ino, content) in &self.observed.contents {
            let versions = self.tree.contents(*ino, is_missing);
            let Some(version) = versions.iter().find(|version| ***version == *content) else {
                let lengths: Vec<usize> = versions.iter().map(|version| version.len()).collect();
                return Err(format!(
                    "{ino} has {} bytes that are none of the versions of {lengths:?} bytes",
                    content.len()
                ));
            };
            if let Some(inode) = state.inodes.get_mut(ino) {
                Rc::make_mut(inode).content = version.clone();
            }
        }
        for (read, result) in &self.observed.xattrs {
            read.check(&state, result, true).map_err(|why| format!("{read:?} is not {why}"))?;
        }
        self.observed.inodes.values().try_for_each(|attributes| state.check(attributes))
    }
}
