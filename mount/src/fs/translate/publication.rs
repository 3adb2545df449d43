//! Keeps a job that never syncs from publishing a result that has lost changes.
//!
//! A result is published by moving it, or by putting a marker file beside or above it. While a file
//! is [damaged](super::damage):
//!
//! - Nobody can rename or link it, or a directory above it. A job that has tried cannot copy it
//!   instead: it can neither create the target nor open damaged files for reading.
//! - The job that changed it gets no new file in those directories, except in the root if the
//!   damage is deeper. Any other job may be a later step or unrelated, so one such call fails.
//!
//! The damage ends when the file is removed, replaced, emptied, or written and synced. Other
//! mounts' removals are noticed by checking the path to a damaged file before each refusal. A
//! temporary file is no marker, and fails only once, so that a job can replace a file by a rename.
//! A job that appends to its file after a refusal has not finished it, but keeps a log. That ends
//! the damage too, or a service could never create a file again.
//!
//! A file whose creation was lost cannot be removed. All that the mount sees of `rm -f out/data` is
//! a lookup, and of `rm -f out/*` a listing. Such a *search* therefore counts as the removal, as
//! does emptying the directory. A job that has had no error yet is not starting again, so it cannot
//! end its own damage in these ways. Two cases show no search at all:
//!
//! - A thread that has had an error starts again by recreating a missing directory. Its search
//!   cannot be told from the lookup that `mkdir` makes.
//! - Once a job has had an error itself, its missing files do not stop another job's rename. They
//!   may have been cleaned up on another machine.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dfs_proto::internal::IdMap;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, ROOT};
use dfs_proto::wire::namespace::{NewKind, RenameMode};

use super::damage::Damage;
use super::parents::{Parents, UNKNOWN};
use super::pending_errors::{PendingErrors, SOME_LOSS};
use crate::fs::ledger::{DamagedLink, Entry, Job, Link, Mark};
use crate::fs::requests::{Reply, Request, Token, WriteKind};

/// Maximum number of remembered refusals. A copy follows its refused rename at once.
const REFUSED_MOVES_MAX: usize = 1024;
/// Maximum number of threads whose errors are remembered, and of jobs whose searches are.
const JOBS_MAX: usize = 1024;

/// What a request could do to a damaged result.
#[derive(Clone, Copy, Debug)]
enum Action {
    Create {
        entry: Entry,
        kind: Creation,
    },
    Link {
        ino: InodeId,
        to: Entry,
    },
    Rename {
        from: Entry,
        to: Entry,
        mode: RenameMode,
    },
    Read(InodeId),
    Search(Search),
    Remove(Entry),
    /// Makes the file's content what its program wants it to be.
    Rewrite(InodeId),
    Sync(InodeId),
    Write(InodeId),
    Append(InodeId),
    /// Can only tell its job about a loss.
    Close,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Search {
    Lookup(Entry),
    Listing(InodeId),
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Creation {
    Directory,
    NewFile,
    /// Its name contains "tmp", or it is created as by mkstemp(3).
    TemporaryFile,
    /// Without `O_TRUNC` or `O_EXCL`, the program may expect what it has written before.
    ContinuedFile,
}

#[derive(Debug)]
struct Attempt {
    action: Action,
    job: Job,
    /// 0 if the thread is outside the mount's PID namespace.
    thread: u32,
    /// The path to a damaged file, as far as it has been checked.
    path: Vec<DamagedLink>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct RefusedMove {
    job: Job,
    source: DamagedLink,
    to: Entry,
}

#[derive(Debug)]
pub(super) enum Admission {
    Start,
    Refuse(Status),
    /// Find out whether this inode exists, and call [`Publication::on_checked`].
    Check(InodeId),
}

#[derive(Debug, Default)]
pub(crate) struct Publication {
    pub damage: Damage,
    attempts: IdMap<Token, Attempt>,
    refused_moves: VecDeque<RefusedMove>,
    /// The jobs that have had an error since their last loss, with its thread. Oldest first.
    informed: VecDeque<(Job, u32)>,
    /// Those of them that have had a call refused.
    refused_jobs: BTreeSet<Job>,
    /// Each job's searches that have not been applied yet, with the first thread that made each.
    searches: BTreeMap<Job, BTreeMap<Search, u32>>,
    /// The damaged files that have been written since.
    rewritten: BTreeSet<InodeId>,
}

impl Publication {
    /// Records a damaged inode. `may_be_missing` tells whether an inode's creation may be lost.
    pub(super) fn record(
        &mut self,
        ino: InodeId,
        may_be_missing: impl Fn(InodeId) -> bool,
        parents: &Parents,
        errors: &mut PendingErrors,
    ) {
        self.rewritten.remove(&ino);
        self.informed.retain(|(job, _)| *job != parents.writer(ino));
        self.refused_jobs.remove(&parents.writer(ino));
        self.searches.clear();
        for link in parents.links_of(ino).filter(|it| parents.inode_at(it.entry) == Some(ino)) {
            self.add_path(link, parents.writer(ino), &may_be_missing, parents, errors);
        }
    }

    /// Follows a damaged inode to the entry in which the kernel has found it.
    pub(super) fn on_found(
        &mut self,
        entry: Entry,
        found: &Attributes,
        parents: &Parents,
        errors: &mut PendingErrors,
    ) {
        if self.damage.is_empty() {
            return;
        }

        let (ino, is_directory) = (found.ino, found.kind == FileKind::Directory);
        let known = Vec::from_iter(self.damage.links_of(ino));
        let jobs = known.iter().map(|link| link.job).chain(self.damage.jobs(ino));
        for job in BTreeSet::from_iter(jobs) {
            if !known.iter().any(|link| (link.entry, link.job) == (entry, job)) {
                self.add_path(Link { ino, entry, is_directory }, job, |_| false, parents, errors);
            }
        }

        for link in known {
            if link.entry == entry {
                self.damage.insert(DamagedLink { may_be_removed: true, ..link });
            } else if !is_directory && found.links <= 1 && !link.may_be_removed {
                // The new name may be lost, and removing the old one would not make up for that.
                self.damage.insert(DamagedLink { ino: UNKNOWN, ..link });
            } else if is_directory || found.links <= 1 {
                self.damage.remove(link);
            }
        }
    }

    pub(super) fn on_written(&mut self, ino: InodeId) {
        if self.damage.contains(ino) {
            self.rewritten.insert(ino);
        }
    }

    pub(super) fn on_request(
        &mut self,
        token: Token,
        thread: u32,
        job: impl FnOnce() -> Job,
        request: &Request,
        parents: &Parents,
        errors: &mut PendingErrors,
    ) -> Admission {
        let Some(action) = self.action_of(request) else { return Admission::Start };
        let job = job();
        self.apply_searches(action, job, thread);

        self.attempts.insert(token, Attempt { action, job, thread, path: Vec::new() });
        if errors.has_ever_lost() { self.admit(token, parents, errors) } else { Admission::Start }
    }

    /// Continues after [`Admission::Check`].
    pub(super) fn on_checked(
        &mut self,
        token: Token,
        exists: bool,
        parents: &Parents,
        errors: &mut PendingErrors,
    ) -> Admission {
        let Attempt { action, job, ref path, .. } = self.attempts[&token];
        let link = *path.last().expect("a link was checked");
        if self.damage.get(link.entry, link.job) != Some(link) {
            return self.admit(token, parents, errors);
        }

        let is_moved = matches!(action, Action::Rename { from, .. } if from == path[0].entry);
        let is_moved_by_later_job = is_moved && job != link.job && self.has_failed(link.job);
        let next = self.damage.of_job(link.ino, link.job).next();
        match next {
            _ if !exists && (link.may_be_removed || is_moved_by_later_job) => {
                self.repair(vec![link], errors)
            }
            // Outdated links can form a cycle.
            Some(next) if exists && !path.contains(&next) => {
                self.attempts.get_mut(&token).expect("it is in progress").path.push(next);
                return Admission::Check(next.ino);
            }
            // The directory lacks nothing, but the lost change is still reported once.
            None if exists && link.is_directory => _ = self.damage.remove(link),
            _ => return self.decide(token, parents, errors),
        }
        self.admit(token, parents, errors)
    }

    /// The directory from which this request removes an entry, if it has other damage.
    pub(super) fn cleaned_directory(&self, token: Token) -> Option<InodeId> {
        let Action::Remove(entry) = self.attempts.get(&token)?.action else { return None };
        self.damage.below(entry.directory).any(|it| it.entry != entry).then_some(entry.directory)
    }

    pub(super) fn on_emptied(
        &mut self,
        token: Token,
        directory: InodeId,
        errors: &mut PendingErrors,
    ) {
        let job = self.attempts[&token].job;
        let is_informed = self.is_informed(job);
        let links = self.damage.below(directory).filter(|link| is_informed || link.job != job);
        self.repair(links.collect(), errors);
    }

    pub(super) fn on_reply(
        &mut self,
        token: Token,
        reply: &Reply,
        parents: &Parents,
        errors: &mut PendingErrors,
    ) {
        // The request may have been in flight during the loss, and is then the one to report it.
        if let Reply::Error(Status::SessionGone | Status::RightLost | Status::Damaged) = reply
            && let Some(attempt) = self.attempts.get(&token)
        {
            self.inform(attempt.job, attempt.thread);
            self.decide(token, parents, errors);
        }
        let Some(Attempt { action, job, thread, .. }) = self.attempts.remove(&token) else {
            return;
        };
        if self.damage.is_empty() {
            return;
        }

        let mut repaired = Vec::new();
        match (action, reply) {
            (_, Reply::Error(_)) | (Action::Rename { mode: RenameMode::Exchange, .. }, _) => {}
            (Action::Create { entry, kind }, Reply::Entry(new) | Reply::Created(_, new)) => {
                // A task that has noticed nothing recreates what is missing, as `mkdir -p` does.
                let is_continued = match kind {
                    Creation::Directory => thread == 0 || !self.informed.contains(&(job, thread)),
                    Creation::ContinuedFile => true,
                    Creation::NewFile | Creation::TemporaryFile => false,
                };
                for link in Vec::from_iter(self.damage.at(entry)) {
                    if is_continued && link.job == job && !link.may_be_removed {
                        self.damage.pass_on(link, new.ino);
                    } else if link.ino != new.ino {
                        repaired.push(link);
                    }
                }
            }
            (Action::Link { to, .. } | Action::Rename { to, .. } | Action::Remove(to), _) => {
                repaired.extend(self.damage.at(to))
            }
            (Action::Search(search), _) => self.on_searched(search, job, thread),
            (Action::Append(ino), _) if self.refused_jobs.contains(&job) => {
                repaired.extend(self.damage.links_of(ino).filter(|link| link.job == job))
            }
            (Action::Write(ino) | Action::Append(ino), _) => self.on_written(ino),
            (Action::Rewrite(ino), _) => {
                repaired.extend(self.damage.links_of(ino));
                repaired.extend(parents.links_of(ino).flat_map(|link| self.damage.at(link.entry)));
            }
            _ => {}
        }
        self.repair(repaired, errors);
    }

    fn action_of(&self, request: &Request) -> Option<Action> {
        Some(match *request {
            Request::Create { parent, ref name, mode, permissions, .. } => {
                let is_mkstemp = mode.exclusive && permissions & 0o777 == 0o600;
                let kind = if !mode.truncate && !mode.exclusive {
                    Creation::ContinuedFile
                } else if is_mkstemp || name.windows(3).any(|part| part == b"tmp") {
                    Creation::TemporaryFile
                } else {
                    Creation::NewFile
                };
                Action::Create { entry: Entry::new(parent, name), kind }
            }
            Request::MakeNode { parent, ref name, ref kind, .. } => {
                let is_directory = matches!(kind, NewKind::Directory);
                let kind = if is_directory { Creation::Directory } else { Creation::NewFile };
                Action::Create { entry: Entry::new(parent, name), kind }
            }
            Request::Link { ino, parent, ref name } => {
                Action::Link { ino, to: Entry::new(parent, name) }
            }
            Request::Rename {
                from_parent, ref from_name, to_parent, ref to_name, mode, ..
            } => {
                let from = Entry::new(from_parent, from_name);
                Action::Rename { from, to: Entry::new(to_parent, to_name), mode }
            }
            Request::Sync { ino, .. } if self.rewritten.contains(&ino) => Action::Rewrite(ino),
            Request::Sync { ino, .. } => Action::Sync(ino),
            _ if self.damage.is_empty() => return None,
            Request::Lookup { parent, ref name } => Action::Search(Search::Lookup(
                self.damage.at(Entry::new(parent, name)).next()?.entry,
            )),
            // The kernel may have cached the listing itself.
            Request::OpenDirectory { ino } if self.damage.below(ino).next().is_some() => {
                Action::Search(Search::Listing(ino))
            }
            Request::Write { ino, kind, .. } if self.damage.contains(ino) => match kind {
                WriteKind::Append => Action::Append(ino),
                _ => Action::Write(ino),
            },
            Request::Flush { ino, .. } if self.damage.contains(ino) => Action::Close,
            Request::Open { ino, mode } if mode.truncate => Action::Rewrite(ino),
            Request::Open { ino, mode } if !mode.write => Action::Read(ino),
            Request::Unlink { parent, ref name }
            | Request::RemoveDirectory { parent, ref name } => {
                Action::Remove(Entry::new(parent, name))
            }
            Request::SetAttributes { ino, ref set } | Request::Truncate { ino, ref set, .. }
                if set.size == Some(0) =>
            {
                Action::Rewrite(ino)
            }
            _ => return None,
        })
    }

    /// Starts to check the damage that would fail the request.
    fn admit(&mut self, token: Token, parents: &Parents, errors: &mut PendingErrors) -> Admission {
        let Attempt { action, job, .. } = self.attempts[&token];
        let witness = self.obstacle(action, job, parents).or_else(|| {
            let directories = self.affected_directories(action, parents).into_iter();
            let mut marked = directories.filter(|it| errors.has(Mark::NewEntry(*it)));
            marked.find_map(|directory| self.damage.below(directory).next())
        });

        let Some(link) = witness else { return self.decide(token, parents, errors) };
        self.attempts.get_mut(&token).expect("it is in progress").path = vec![link];
        Admission::Check(link.ino)
    }

    fn decide(&mut self, token: Token, parents: &Parents, errors: &mut PendingErrors) -> Admission {
        let Attempt { action, job, thread, .. } = self.attempts[&token];
        let obstacle = self.obstacle(action, job, parents);
        let mut refusal = None;
        let directories = self.affected_directories(action, parents);
        for &directory in &directories {
            refusal = refusal.or(errors.take(Mark::NewEntry(directory)));
        }
        let Some(status) = refusal.or(obstacle.and(Some(SOME_LOSS))) else {
            return Admission::Start;
        };

        // Retries must not flood the log.
        if refusal.is_some() {
            let directories = Vec::from_iter(directories.iter().map(|ino| ino.0));
            tracing::warn!(
                ?directories,
                "failing a create or rename, because changes were lost below a directory; locate \
                 it with `find -inum`, and remove the damaged output"
            );
        }
        tracing::debug!(?action, ?job, ?obstacle, "refusing to publish lost changes");
        if let (Action::Link { to, .. } | Action::Rename { to, .. }, Some(source)) =
            (action, obstacle)
        {
            self.remember(RefusedMove { job, source, to });
        }
        self.inform(job, thread);
        self.refused_jobs.insert(job);
        self.attempts.remove(&token);
        Admission::Refuse(status)
    }

    fn inform(&mut self, job: Job, thread: u32) {
        self.informed.retain(|other| *other != (job, thread));
        if self.informed.len() == JOBS_MAX
            && let Some((oldest, _)) = self.informed.pop_front()
        {
            self.refused_jobs.remove(&oldest);
        }
        self.informed.push_back((job, thread));
    }

    fn has_failed(&self, job: Job) -> bool {
        self.informed.iter().any(|(other, _)| *other == job)
    }

    /// Whoever has tried to move a job's result is a later step of that job.
    fn is_informed(&self, job: Job) -> bool {
        let mut sources = self.refused_moves.iter().map(|refused| refused.source);
        self.has_failed(job)
            || sources.any(|it| it.job == job && self.damage.get(it.entry, job).is_some())
    }

    fn remember(&mut self, refused: RefusedMove) {
        self.refused_moves.retain(|other| *other != refused);
        self.refused_moves.push_front(refused);
        self.refused_moves.truncate(REFUSED_MOVES_MAX);
    }

    /// The damage that fails the request however often it is repeated.
    fn obstacle(&self, action: Action, job: Job, parents: &Parents) -> Option<DamagedLink> {
        let link_of = |ino| self.damage.links_of(ino).next();
        let link_at = |entry| match parents.inode_at(entry) {
            Some(ino) => link_of(ino),
            None => self.damage.at(entry).next(),
        };
        let refused = self.refused_moves.iter().filter(|it| it.job == job);
        let mut refused = refused
            .filter_map(|it| Some((it.to, self.damage.get(it.source.entry, it.source.job)?)));

        let moved = match action {
            Action::Create { entry, .. } => refused.find(|it| it.0 == entry).map(|it| it.1),
            Action::Link { ino, .. } => link_of(ino),
            Action::Rename { from, to, mode: RenameMode::Exchange } => {
                link_at(from).or(link_at(to))
            }
            Action::Rename { from, .. } => link_at(from),
            Action::Read(ino) => link_of(ino).filter(|_| refused.next().is_some()),
            _ => None,
        };
        let is_temporary = matches!(action, Action::Create { kind: Creation::TemporaryFile, .. });
        let may_be_marker =
            !is_temporary && !names_directory(action, parents) && !self.replaces_damage(action);
        if moved.is_some() || !may_be_marker {
            return moved;
        }

        let directories = self.affected_directories(action, parents).into_iter();
        let mut links = directories.flat_map(|directory| self.damage.of_job(directory, job));
        links.find(|link| link.entry.directory != ROOT || self.damage.is_leaf(*link))
    }

    fn replaces_damage(&self, action: Action) -> bool {
        match action {
            Action::Rename { mode: RenameMode::Exchange, .. } => false,
            Action::Create { entry: to, .. }
            | Action::Link { to, .. }
            | Action::Rename { to, .. } => self.damage.at(to).next().is_some(),
            _ => false,
        }
    }

    /// The directories whose losses the request could publish.
    fn affected_directories(&self, action: Action, parents: &Parents) -> Vec<InodeId> {
        let (mut directories, moved) = match action {
            Action::Create { entry, kind: Creation::ContinuedFile } => {
                (vec![entry.directory], None)
            }
            _ if self.replaces_damage(action) => return Vec::new(),
            Action::Create { entry: to, .. } | Action::Link { to, .. } => {
                (vec![to.directory], None)
            }
            Action::Rename { from, to, .. } => {
                (vec![from.directory, to.directory], parents.inode_at(from))
            }
            _ => return Vec::new(),
        };

        // Other jobs keep their own directories beside a damaged one.
        if names_directory(action, parents) {
            directories.retain(|directory| {
                let mut links = self.damage.below(*directory).peekable();
                links.peek().is_none() || links.any(|link| self.damage.is_leaf(link))
            });
        }
        directories.extend(moved);
        directories
    }

    /// Adds the link, and those above it as far as this mount knows them.
    fn add_path(
        &mut self,
        first: Link,
        job: Job,
        may_be_missing: impl Fn(InodeId) -> bool,
        parents: &Parents,
        errors: &mut PendingErrors,
    ) {
        for Link { ino, entry, is_directory } in parents.path_from(first) {
            let may_be_removed = !may_be_missing(ino);
            self.damage.insert(DamagedLink { ino, entry, job, is_directory, may_be_removed });
            if entry.directory != ROOT {
                errors.mark(Mark::NewEntry(entry.directory), SOME_LOSS);
            }
        }
    }

    fn on_searched(&mut self, search: Search, job: Job, thread: u32) {
        if self.searched_links(search).is_empty() && !self.is_early_lookup(search) {
            return;
        }

        if self.searches.len() == JOBS_MAX && !self.searches.contains_key(&job) {
            self.searches.pop_first();
        }
        self.searches.entry(job).or_default().entry(search).or_insert(thread);
    }

    /// The links that a search could end: those that may be missing, of jobs that have had an
    /// error.
    fn searched_links(&self, search: Search) -> Vec<DamagedLink> {
        let counts = |link: &DamagedLink| !link.may_be_removed && self.is_informed(link.job);
        match search {
            Search::Lookup(entry) => self.damage.at(entry).filter(counts).collect(),
            Search::Listing(directory) => self.damage.below(directory).filter(counts).collect(),
        }
    }

    /// Whether the search is for a missing file whose job has had no error yet. It counts after
    /// that error, because a job does not look for a temporary file again.
    fn is_early_lookup(&self, search: Search) -> bool {
        let Search::Lookup(entry) = search else { return false };
        self.damage.at(entry).any(|link| !link.may_be_removed && !self.is_informed(link.job))
    }

    /// Only a job's next call shows whether it has searched in order to start again.
    fn apply_searches(&mut self, action: Action, job: Job, thread: u32) {
        let Some(searches) = self.searches.get_mut(&job) else { return };
        let created = match action {
            Action::Create { entry, .. } => entry,
            // It has opened the directory only for this.
            Action::Sync(ino) => {
                searches.remove(&Search::Listing(ino));
                return;
            }
            _ => return,
        };

        let searches = self.searches.remove(&job).expect("it was just found");
        let is_copying = self.refused_moves.iter().any(|it| (it.job, it.to) == (job, created));
        for (search, searcher) in searches {
            // Linux also looks up the name that it is about to create.
            if is_copying || (search, searcher) == (Search::Lookup(created), thread) {
                continue;
            }
            for link in self.searched_links(search) {
                self.damage.insert(DamagedLink { may_be_removed: true, ..link });
            }
            if self.is_early_lookup(search) {
                self.searches.entry(job).or_default().insert(search, searcher);
            }
        }
    }

    fn repair(&mut self, links: Vec<DamagedLink>, errors: &mut PendingErrors) {
        for link in links {
            tracing::debug!(?link, "a damaged entry has been removed or replaced");
            self.rewritten.remove(&link.ino);
            for directory in self.damage.remove(link) {
                errors.take(Mark::NewEntry(directory));
                self.rewritten.retain(|ino| self.damage.contains(*ino));
            }
        }
    }
}

/// Whether the action gives a name to a directory, which is no marker.
fn names_directory(action: Action, parents: &Parents) -> bool {
    match action {
        Action::Create { kind, .. } => kind == Creation::Directory,
        Action::Rename { from, .. } => {
            parents.inode_at(from).is_some_and(|it| parents.is_directory(it))
        }
        _ => false,
    }
}
