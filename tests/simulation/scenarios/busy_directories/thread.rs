//! A thread that makes random system calls in the shared directories, and checks their results.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use dfs_client::Reply;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, InodeId, Name, ROOT, Timestamp};
use dfs_proto::wire::namespace::{
    NewKind, OpReply, QueryReply, RenameMode, SetAttributes, SetTime,
};

use super::model::{Model, NAMES_PER_DIRECTORY, OUTER, Permissions, Seen, Target};
use crate::calls::{acl, create, minimal_acl};
use crate::kernel::Kernel;

/// How often a call is repeated after `ESTALE`, which renames on other mounts can cause.
const STALE_RETRIES: usize = 20;
/// See `mount/src/fs/kernel_cache/names/rename_race.rs`.
const FIRST_DECOY: u64 = 1 << 63;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// A create, mkdir, link, rename, unlink or rmdir.
    Change,
    /// An unlink or rmdir.
    Remove,
    /// A chmod, chown or setfacl.
    Restrict,
    SetTimes,
    Lookup,
    /// Looks up only names that exist, which needs no delegation on the directory's entries.
    LookupPresent,
    LookupAll,
    List,
    Stat,
    /// Opens the directory, and calls `stat` before or after closing it.
    Open,
    /// A permission check.
    Access,
}

pub struct Thread {
    pub kernel: Kernel,
    pub random: Random,
    pub client: usize,
    pub model: Rc<RefCell<Model>>,
    /// The path of the outer directory.
    pub path: Vec<Name>,
    pub seen: [Option<Seen>; 2],
}

async fn retry_stale<T>(call: impl AsyncFn() -> Result<T, Status>) -> Result<T, Status> {
    for _ in 0..STALE_RETRIES {
        match call().await {
            Err(Status::Stale) => {}
            result => return result,
        }
    }
    Err(Status::Stale)
}

impl Thread {
    fn model<T>(&self, work: impl FnOnce(&mut Model) -> T) -> T {
        work(&mut self.model.borrow_mut())
    }

    fn ino(&self, directory: usize) -> InodeId {
        self.model(|model| model.directories[directory].ino)
    }

    fn pick<T: Copy>(&mut self, items: &[T]) -> Option<T> {
        items.get(self.random.below(items.len().max(1) as u64) as usize).copied()
    }

    fn entries(directory: usize) -> std::ops::Range<usize> {
        directory * NAMES_PER_DIRECTORY..(directory + 1) * NAMES_PER_DIRECTORY
    }

    fn target(&self, entry: usize) -> Target {
        self.model(|model| model.entries[entry].target.get())
    }

    /// Walks to the directory, so that the kernel has its inode.
    async fn enter(&mut self, directory: usize) {
        assert_eq!(self.kernel.walk(ROOT, &self.path).await, Ok(self.ino(OUTER)));
        if directory == OUTER {
            return;
        }

        let inner = self.model(|model| model.inner());
        loop {
            let entry = Self::entries(OUTER).find(|entry| self.target(*entry) == inner);
            if self.look_up(entry.expect("it is never removed")).await == inner.ino() {
                return;
            }
            // It is being renamed.
            self.kernel.sleep(Duration::from_millis(5)).await;
        }
    }

    pub async fn act(&mut self, action: Action, directory: usize) {
        self.kernel.trace(format_args!("client {}: {action:?} in {directory}", self.client));
        // The kernel keeps the inode until all threads have ended, as for a working directory.
        if self.seen[directory].is_none() || self.random.chance(1, 2) {
            self.enter(directory).await;
        }

        match action {
            Action::Change => self.change(directory).await,
            Action::Remove => {
                let inner = self.model(|model| model.inner());
                let is_removable = |target| target != Target::Absent && target != inner;
                if let Some(entry) = self.pick_entry(directory, is_removable) {
                    self.remove(entry).await;
                }
            }
            Action::Restrict | Action::SetTimes => self.update(directory, action).await,
            Action::Lookup => {
                let entry = self.pick(&Vec::from_iter(Self::entries(directory)));
                self.look_up(entry.expect("a name")).await;
            }
            Action::LookupPresent => {
                if let Some(entry) = self.pick_entry(directory, |it| it != Target::Absent) {
                    self.look_up(entry).await;
                }
            }
            Action::LookupAll => self.look_up_all(directory).await,
            Action::List => self.list(directory).await,
            Action::Stat => self.stat(directory).await,
            Action::Open => self.open(directory).await,
            Action::Access => self.access(directory).await,
        }
    }

    /// Looks up all names, those with the latest changes first. A query for another name could
    /// refresh a stale cache.
    async fn look_up_all(&mut self, directory: usize) {
        let mut entries = Vec::from_iter(Self::entries(directory));
        entries.sort_by_key(|entry| self.model(|model| model.entries[*entry].changed_at));
        for entry in entries.into_iter().rev() {
            self.look_up(entry).await;
        }
    }

    async fn look_up(&mut self, entry: usize) -> Option<InodeId> {
        let (parent, name) = self.model(|model| model.path(entry));
        let settled = self.model(|model| model.entries[entry].target.settled);
        let find = async || {
            let found = self.kernel.open_path(parent, &name).await?;
            // Only `O_PATH` keeps a decoy. Any other call asks for its attributes, and starts over.
            if let Some(decoy) = found.filter(|ino| ino.0 >= FIRST_DECOY) {
                let is_renamed =
                    self.model(|model| model.entries[entry].target.since(settled).len() > 1);
                assert!(is_renamed || self.kernel.hides_threads(), "a decoy after the rename");
                assert_eq!(self.kernel.getattr(decoy).await, Err(Status::Stale));
                return Err(Status::Stale);
            }
            Ok(found)
        };

        let found = retry_stale(find).await.expect("a lookup");
        self.model(|model| model.check_name(self.client, entry, settled, found));
        found
    }

    async fn list(&mut self, directory: usize) {
        let settled = |entry: usize| self.model(|model| model.entries[entry].target.settled);
        let before = Vec::from_iter(Self::entries(directory).map(|it| (it, settled(it))));
        let listing = self.kernel.list(self.ino(directory)).await;
        let Ok(Reply::Query(QueryReply::Directory { entries, .. })) = listing else {
            panic!("a listing returned {listing:?}")
        };

        self.model(|model| {
            for (entry, settled) in before {
                let listed = entries.iter().find(|it| it.name == model.entries[entry].name);
                // POSIX allows a listing to omit a name that changes meanwhile.
                if listed.is_some() || model.entries[entry].target.since(settled).len() == 1 {
                    let found = listed.map(|it| it.attributes.ino);
                    model.check_name(self.client, entry, settled, found);
                }
            }
        });
    }

    async fn stat(&mut self, directory: usize) {
        let stat = self.model(|model| model.begin_stat(self.client, directory));
        let found = self.kernel.getattr(self.ino(directory)).await.expect("a stat");
        let seen = self.model(|model| model.end_stat(stat, &found, self.seen[directory]));
        self.seen[directory] = Some(seen);
    }

    async fn open(&mut self, directory: usize) {
        let ino = self.ino(directory);
        self.kernel.permissions(ino).await.expect("a permission check");
        let descriptor = self.kernel.open_directory(ino).await.expect("an open");

        if self.random.chance(2, 3) {
            self.stat(directory).await;
        }
        self.kernel.close_directory(descriptor).await;
        self.stat(directory).await;
    }

    async fn access(&mut self, directory: usize) {
        let (client, ino) = (self.client, self.ino(directory));
        let settled = self.model(|model| model.directories[directory].permissions.settled);
        let path_calls = self.kernel.path_calls();
        let Attributes { uid, mode, .. } = self.kernel.permissions(ino).await.expect("a check");
        if self.kernel.path_calls() > path_calls {
            self.model(|model| model.directories[directory].searched_at = model.now);
        }
        let found = self.kernel.effective_acl(ino).await.expect("an ACL");

        let has_mode = |it: &Permissions| (it.owner, it.mode) == (uid, mode);
        let has_acl = |it: &Permissions| {
            found == it.acl_user.map(|user| acl(it.mode, user)).unwrap_or_default()
        };
        self.model(|model| model.check_permissions(client, directory, settled, has_mode));
        self.model(|model| model.check_permissions(client, directory, settled, has_acl));
    }

    /// Changes the directory's attributes, unless another thread is doing that.
    async fn update(&mut self, directory: usize, action: Action) {
        let (ino, mode) = (self.ino(directory), self.random.below(0o1000) as u16);
        let user = 1 + self.random.below(60_000) as u32;
        let choice = self.random.below(6);
        let Some((mut new, serial)) = self.model(|model| {
            let permissions = &model.directories[directory].permissions;
            (!permissions.is_changing()).then(|| (permissions.get(), permissions.settled))
        }) else {
            return;
        };

        let (mut set, mut new_acl, mut mtime) = (SetAttributes::default(), None, None);
        match choice {
            _ if action == Action::SetTimes => {
                mtime = Some(Timestamp { seconds: 1 + serial as i64, nanos: 0 });
                set.mtime = mtime.map(SetTime::At);
            }
            0 | 1 => (new.mode, set.mode) = (mode, Some(mode)),
            2 => (new.owner, set.uid) = (user, Some(user)),
            3 => (new.mode, new.acl_user, new_acl) = (mode, None, Some(minimal_acl(mode))),
            // Only the ACL shows this change.
            _ => (new.acl_user, new_acl) = (Some(user), Some(acl(new.mode, user))),
        }

        let number = self.model(|model| model.begin_update(directory, new));
        match new_acl {
            Some(value) => self.kernel.set_acl(ino, value).await.expect("a new ACL"),
            None => _ = self.kernel.setattr(ino, set).await.expect("new attributes"),
        }
        self.model(|model| model.end_update(directory, number, mtime));
    }

    /// Picks an entry that no other thread is changing.
    fn pick_entry(&mut self, directory: usize, fits: impl Fn(Target) -> bool) -> Option<usize> {
        let candidates = self.model(|model| {
            let target = |entry: &usize| &model.entries[*entry].target;
            let is_free = |entry: &usize| !target(entry).is_changing() && fits(target(entry).get());
            Vec::from_iter(Self::entries(directory).filter(is_free))
        });
        self.pick(&candidates)
    }

    async fn change(&mut self, directory: usize) {
        let other = if self.random.chance(1, 6) { 1 - directory } else { directory };
        if other != directory {
            self.enter(other).await;
        }
        let inner = self.model(|model| model.inner());
        let Some(from) = self.pick_entry(directory, |_| true) else { return };
        let source = self.target(from);
        if source == Target::Absent {
            return self.create(from).await;
        }

        let Some(to) = self.pick_entry(other, |it| it != source) else { return };
        let target = self.target(to);
        let moves_inner_away = other != directory && [source, target].contains(&inner);
        let is_same_kind = std::mem::discriminant(&source) == std::mem::discriminant(&target);
        match (self.random.below(6), source, target) {
            (0 | 1, ..) if source != inner => self.remove(from).await,
            (2, Target::File(ino), Target::Absent) => self.link(ino, from, to).await,
            _ if moves_inner_away => {}
            (3, _, Target::Absent) => self.rename(from, to, RenameMode::NoReplace).await,
            (_, _, Target::Absent) => self.rename(from, to, RenameMode::Replace).await,
            (3 | 4, ..) if is_same_kind && target != inner => {
                self.rename(from, to, RenameMode::Replace).await
            }
            _ => self.rename(from, to, RenameMode::Exchange).await,
        }
    }

    async fn create(&mut self, entry: usize) {
        let (parent, name) = self.model(|model| model.path(entry));
        let is_file = self.random.chance(2, 3);
        let kind = if is_file { NewKind::File } else { NewKind::Directory };
        // The kernel creates the file with or without opening it.
        let choice = 1 + self.random.below(2);

        let change = self.model(|model| model.begin_change(&[(entry, Target::New)]));
        assert_eq!(self.look_up(entry).await, None, "stale name before a create");
        let reply = self.kernel.call(create(parent, &name.to_string(), kind, 0), choice).await;
        let Ok(Reply::Op(OpReply::Entry { attributes: Attributes { ino, ctime, .. }, .. })) = reply
        else {
            panic!("a create returned {reply:?}")
        };

        let target = if is_file { Target::File(ino) } else { Target::Directory(ino) };
        self.model(|model| model.on_created(entry, target, ctime));
        self.model(|model| model.end_change(change));
    }

    async fn remove(&mut self, entry: usize) {
        let ((parent, name), target) = (self.model(|model| model.path(entry)), self.target(entry));
        let change = self.model(|model| model.begin_change(&[(entry, Target::Absent)]));
        let remove = async || match target {
            Target::File(_) => self.kernel.unlink(parent, &name).await,
            _ => self.kernel.rmdir(parent, &name).await,
        };
        retry_stale(remove).await.expect("a removal");
        self.model(|model| model.end_change(change));
    }

    async fn link(&mut self, ino: InodeId, from: usize, to: usize) {
        let (parent, name) = self.model(|model| model.path(to));
        // No other thread may remove the source meanwhile.
        self.model(|model| model.reserve(from));
        let change = self.model(|model| model.begin_change(&[(to, Target::File(ino))]));

        self.look_up(from).await;
        self.look_up(to).await;
        self.kernel.link(ino, parent, &name).await.expect("a link");

        self.model(|model| model.end_change(change));
        self.model(|model| model.release(from));
    }

    async fn rename(&mut self, from: usize, to: usize, mode: RenameMode) {
        let (old, new) = self.model(|model| (model.path(from), model.path(to)));
        let left = if mode == RenameMode::Exchange { self.target(to) } else { Target::Absent };
        let targets = [(from, left), (to, self.target(from))];

        let change = self.model(|model| model.begin_change(&targets));
        let rename = async || self.kernel.rename(old.0, &old.1, new.0, &new.1, mode).await;
        retry_stale(rename).await.expect("a rename");
        self.model(|model| model.end_change(change));
    }
}
