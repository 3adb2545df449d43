//! The history of the shared directories, against which each result is checked.

use std::collections::{BTreeMap, BTreeSet};

use dfs_node::namespace::Namespace;
use dfs_proto::types::{Attributes, InodeId, Name, SessionId, Timestamp};

use crate::calls::name;
use crate::run::coverage::Coverage;
use crate::world::SECOND;

/// The indexes of the two directories. The inner one is an entry of the outer one.
pub const OUTER: usize = 0;
pub const INNER: usize = 1;
pub const NAMES_PER_DIRECTORY: usize = 8;

/// A directory is no longer busy this long after its last change, and after the last fault.
pub const QUIET_TIME: u64 = 3 * SECOND;
/// Threads set mtimes below this second, which tells them from those of changes.
const SET_TIMES_END: i64 = 1_000_000;

/// A value with one writer at a time. A read may return any value that it has overlapped.
pub struct Register<T> {
    values: Vec<T>,
    /// The index of the last value whose write has returned.
    pub settled: usize,
}

impl<T: Copy> Register<T> {
    pub fn new(value: T) -> Self {
        Register { values: vec![value], settled: 0 }
    }

    pub fn get(&self) -> T {
        self.values[self.settled]
    }

    pub fn is_changing(&self) -> bool {
        self.settled + 1 < self.values.len()
    }

    /// The values that a read may return, given [`Self::settled`] when it began.
    pub fn since(&self, settled: usize) -> &[T] {
        &self.values[settled..]
    }

    pub fn begin(&mut self, value: T) {
        assert!(!self.is_changing());
        self.values.push(value);
    }

    pub fn end(&mut self) {
        self.settled += 1;
    }
}

/// What a name refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    Absent,
    File(InodeId),
    Directory(InodeId),
    /// A create has not returned the inode number yet.
    New,
}

impl Target {
    pub fn ino(self) -> Option<InodeId> {
        match self {
            Target::File(ino) | Target::Directory(ino) => Some(ino),
            Target::Absent | Target::New => None,
        }
    }
}

pub struct Entry {
    pub directory: usize,
    pub name: Name,
    pub target: Register<Target>,
    pub changed_at: u64,
    /// The time that the cluster gave the change in progress, once it has applied it.
    stamp: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permissions {
    pub owner: u32,
    pub mode: u16,
    /// The user that the ACL names, if there is one.
    pub acl_user: Option<u32>,
}

/// Numbers changes, which may overlap.
#[derive(Clone, Copy, Default)]
struct Changes {
    begun: u64,
    in_progress: u64,
    /// The highest number of a change that has returned.
    newest_ended: u64,
}

/// Identifies a period without changes. `None` stands for a moment during a change.
type Lull = Option<u64>;

impl Changes {
    fn begin(&mut self) -> u64 {
        self.begun += 1;
        self.in_progress += 1;
        self.begun
    }

    fn end(&mut self, number: u64) {
        self.in_progress -= 1;
        self.newest_ended = self.newest_ended.max(number);
    }

    fn lull(&self) -> Lull {
        (self.in_progress == 0).then_some(self.begun)
    }

    fn is_still(&self, lull: Lull) -> bool {
        lull == Some(self.begun)
    }
}

/// The attributes that a search delegation does not cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Volatile {
    mtime: Timestamp,
    ctime: Timestamp,
    links: u32,
}

impl Volatile {
    fn of(&Attributes { mtime, ctime, links, .. }: &Attributes) -> Volatile {
        Volatile { mtime, ctime, links }
    }
}

pub struct Directory {
    pub ino: InodeId,
    pub permissions: Register<Permissions>,
    entry_changes: Changes,
    /// Includes the changes of attributes.
    all_changes: Changes,
    /// The newest known time of a change of entries that has returned.
    newest_stamp: Timestamp,
    /// For each mtime that was set, how many changes of entries had begun when that call returned.
    set_times: BTreeMap<Timestamp, u64>,
    /// The last result that no change overlapped.
    last_exact: Option<(Lull, Volatile)>,
    /// The cluster's attributes, unless a mount may have newer ones.
    committed: Option<Volatile>,
    /// When a permission check was last answered from a search delegation.
    pub searched_at: u64,
}

/// A change of entries in progress.
pub struct Change {
    entries: Vec<usize>,
    /// Its numbers among each directory's changes of entries, and among all of its changes.
    entry_numbers: BTreeMap<usize, u64>,
    numbers: BTreeMap<usize, u64>,
}

/// What was known when a `stat` began.
pub struct Stat {
    client: usize,
    directory: usize,
    permissions: usize,
    entry_changes: Changes,
    lull: Lull,
    newest_stamp: Timestamp,
}

/// A thread's previous `stat` of a directory.
#[derive(Clone, Copy)]
pub struct Seen {
    attributes: Volatile,
    /// How many changes of entries had begun when it returned.
    begun: u64,
}

#[derive(Default)]
pub struct Model {
    pub now: u64,
    pub directories: Vec<Directory>,
    pub entries: Vec<Entry>,
    pub coverage: Coverage,
    known_inodes: BTreeSet<InodeId>,
    applied: u64,
}

impl Model {
    /// The inner directory has the first name of the outer one. All other names are unused.
    pub fn new(directories: [Attributes; 2], now: u64) -> Model {
        let mut model = Model { now, ..Model::default() };
        for (directory, attributes) in directories.iter().enumerate() {
            let Attributes { ino, uid: owner, mode, .. } = *attributes;
            model.directories.push(Directory {
                ino,
                permissions: Register::new(Permissions { owner, mode, acl_user: None }),
                entry_changes: Changes::default(),
                all_changes: Changes::default(),
                newest_stamp: attributes.mtime,
                set_times: BTreeMap::new(),
                last_exact: None,
                committed: None,
                searched_at: 0,
            });
            model.entries.extend((0..NAMES_PER_DIRECTORY).map(|number| Entry {
                directory,
                name: name(&number.to_string()),
                target: Register::new(Target::Absent),
                changed_at: now,
                stamp: None,
            }));
        }

        model.entries[0].target = Register::new(model.inner());
        model.known_inodes.insert(directories[INNER].ino);
        model
    }

    pub fn inner(&self) -> Target {
        Target::Directory(self.directories[INNER].ino)
    }

    /// The entry's directory and name.
    pub fn path(&self, entry: usize) -> (InodeId, Name) {
        let Entry { directory, name, .. } = &self.entries[entry];
        (self.directories[*directory].ino, name.clone())
    }

    /// Must see each state of the namespace before any mount hears of it.
    pub fn observe(&mut self, namespace: &Namespace, sessions: impl Iterator<Item = SessionId>) {
        if namespace.applied() <= self.applied {
            return;
        }
        self.applied = namespace.applied();

        let sessions = Vec::from_iter(sessions);
        for (index, directory) in self.directories.iter_mut().enumerate() {
            let ino = directory.ino;
            let attributes = namespace.attributes(ino).expect("it is never removed");
            let may_buffer = |session: &_| namespace.may_buffer(*session, ino);
            let is_committed = !sessions.iter().any(may_buffer);
            if !is_committed && directory.committed.is_some() {
                let was_busy = self.now < directory.searched_at + SECOND / 2;
                self.coverage.count("directories acquired while busy", was_busy);
            }
            directory.committed = is_committed.then(|| Volatile::of(&attributes));

            for entry in self.entries.iter_mut().filter(|entry| entry.directory == index) {
                let is_applied = entry.target.is_changing()
                    && namespace.child(ino, &entry.name) != entry.target.get().ino();
                if is_applied {
                    entry.stamp.get_or_insert(attributes.mtime);
                }
            }
        }
    }

    pub fn begin_change(&mut self, targets: &[(usize, Target)]) -> Change {
        let parents = BTreeSet::from_iter(targets.iter().map(|it| self.entries[it.0].directory));
        let mut changed = parents.clone();
        for &(entry, target) in targets {
            self.entries[entry].target.begin(target);
            // A rename changes the ctime of what it moves.
            if target == self.inner() {
                changed.insert(INNER);
            }
        }

        let all = &mut self.directories;
        Change {
            entries: targets.iter().map(|(entry, _)| *entry).collect(),
            entry_numbers: parents.iter().map(|&it| (it, all[it].entry_changes.begin())).collect(),
            numbers: changed.iter().map(|&it| (it, all[it].all_changes.begin())).collect(),
        }
    }

    /// Keeps other threads from changing the entry until [`Self::release`].
    pub fn reserve(&mut self, entry: usize) {
        let target = &mut self.entries[entry].target;
        target.begin(target.get());
    }

    pub fn release(&mut self, entry: usize) {
        self.entries[entry].target.end();
        self.entries[entry].stamp = None;
    }

    /// A new inode has the time of its creation, even if the cluster has not applied that yet.
    pub fn on_created(&mut self, entry: usize, target: Target, at: Timestamp) {
        let entry = &mut self.entries[entry];
        *entry.target.values.last_mut().expect("the create has begun") = target;
        entry.stamp = Some(at);
        self.known_inodes.extend(target.ino());
    }

    pub fn end_change(&mut self, change: Change) {
        for entry in change.entries {
            let entry = &mut self.entries[entry];
            entry.target.end();
            entry.changed_at = self.now;
            let newest = &mut self.directories[entry.directory].newest_stamp;
            *newest = entry.stamp.take().unwrap_or_default().max(*newest);
        }
        for (directory, number) in change.entry_numbers {
            self.directories[directory].entry_changes.end(number);
        }
        for (directory, number) in change.numbers {
            self.directories[directory].all_changes.end(number);
        }
    }

    /// Begins a change of attributes. Returns its number.
    pub fn begin_update(&mut self, directory: usize, new: Permissions) -> u64 {
        self.directories[directory].permissions.begin(new);
        self.directories[directory].all_changes.begin()
    }

    pub fn end_update(&mut self, directory: usize, number: u64, mtime: Option<Timestamp>) {
        let directory = &mut self.directories[directory];
        directory.permissions.end();
        directory.all_changes.end(number);
        directory.set_times.extend(mtime.map(|mtime| (mtime, directory.entry_changes.begun)));
    }

    /// Rule 1. `settled` is from when the call began.
    pub fn check_name(&self, client: usize, entry: usize, settled: usize, found: Option<InodeId>) {
        let allowed = self.entries[entry].target.since(settled);
        let is_new = found.is_some_and(|ino| !self.known_inodes.contains(&ino));
        let matches = |target: &Target| match target {
            Target::New => is_new,
            _ => target.ino() == found,
        };
        assert!(
            allowed.iter().any(matches),
            "stale name at {}: client {client} found {found:?} in {:?}, instead of {allowed:?}",
            self.now,
            self.path(entry)
        );
    }

    /// Rule 2. `matches` says whether the result fits these permissions.
    pub fn check_permissions(
        &self,
        client: usize,
        directory: usize,
        settled: usize,
        matches: impl Fn(&Permissions) -> bool,
    ) {
        let Directory { ino, permissions, .. } = &self.directories[directory];
        let allowed = permissions.since(settled);
        assert!(
            allowed.iter().any(matches),
            "stale permissions at {}: client {client} has none of {allowed:?} for {ino}",
            self.now
        );
    }

    pub fn begin_stat(&self, client: usize, index: usize) -> Stat {
        let directory = &self.directories[index];
        Stat {
            client,
            directory: index,
            permissions: directory.permissions.settled,
            entry_changes: directory.entry_changes,
            lull: directory.all_changes.lull(),
            newest_stamp: directory.newest_stamp,
        }
    }

    /// Rules 2 to 4.
    pub fn end_stat(&mut self, stat: Stat, found: &Attributes, previous: Option<Seen>) -> Seen {
        let matches = |it: &Permissions| (it.owner, it.mode) == (found.uid, found.mode);
        self.check_permissions(stat.client, stat.directory, stat.permissions, matches);

        let attributes = Volatile::of(found);
        let checked = self
            .check_age(&stat, attributes, previous)
            .and_then(|()| self.check_exactness(&stat, attributes));
        if let Err(why) = checked {
            let (now, client, ino) = (self.now, stat.client, found.ino);
            panic!("{why}: at {now}, client {client} has {attributes:?} for {ino}");
        }
        Seen { attributes, begun: self.directories[stat.directory].entry_changes.begun }
    }

    /// Rule 3.
    fn check_age(&self, stat: &Stat, found: Volatile, seen: Option<Seen>) -> Result<(), String> {
        let Stat { newest_stamp, entry_changes: Changes { newest_ended, .. }, .. } = *stat;
        let is_mtime_old = match found.mtime.seconds < SET_TIMES_END {
            true => {
                let begun = self.directories[stat.directory].set_times.get(&found.mtime);
                begun.is_some_and(|begun| *begun < newest_ended)
            }
            false => found.mtime < newest_stamp,
        };
        if is_mtime_old || found.ctime < newest_stamp {
            return Err(format!("a time is too old, after a change at {newest_stamp:?}"));
        }

        let Some(Seen { attributes: before, begun }) = seen else { return Ok(()) };
        let is_repeated = found.mtime == before.mtime || found.ctime == before.ctime;
        if is_repeated && begun < newest_ended {
            return Err(format!("a time is too old to show a change since {before:?}"));
        }
        Ok(())
    }

    /// Rule 4.
    fn check_exactness(&mut self, stat: &Stat, found: Volatile) -> Result<(), String> {
        let directory = &mut self.directories[stat.directory];
        let is_unchanged = directory.all_changes.is_still(stat.lull);
        let is_busy = self.now < directory.searched_at + SECOND / 2;
        self.coverage.count("stats between changes in a busy directory", is_unchanged && is_busy);
        if !is_unchanged {
            return Ok(());
        }

        let is_subdirectory = |entry: &&Entry| {
            entry.directory == stat.directory && matches!(entry.target.get(), Target::Directory(_))
        };
        let links = 2 + self.entries.iter().filter(is_subdirectory).count() as u32;
        let earlier = directory.last_exact.replace((stat.lull, found));
        let earlier = earlier.filter(|(lull, _)| *lull == stat.lull).map(|(_, it)| it);
        let expected = [Some(Volatile { links, ..found }), directory.committed, earlier];
        match expected.into_iter().flatten().find(|it| *it != found) {
            Some(exact) => Err(format!("inexact attributes, instead of {exact:?}")),
            None => Ok(()),
        }
    }
}
