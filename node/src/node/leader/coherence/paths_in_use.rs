//! Keeps write delegations off the directories through which other sessions reach theirs.
//!
//! Every path lookup needs each directory on the way. If the holder of `jobs` vanished, all work in
//! `jobs/other` would stop for its grace period. So the leader remembers which sessions have worked
//! in or below each directory, and makes others' changes to such a parent itself.
//!
//! A session that has the path cached uses it unseen. But each change recalls the directory's
//! attributes, so a session that stays away for long after a change has stopped using it.
//!
//! Two exceptions keep bulk work from needing a Raft round for every file that has a subdirectory
//! beside it:
//!
//! - A *visitor*, such as `find`, has changed nothing below the directory, and has not come back
//!   after a change. It stops counting after many changes.
//! - A *sweep*, such as `rm -r` or `git checkout` in a tree that another machine has made or read,
//!   takes over that machine's directories anyway. The top of the tree may be a shared parent,
//!   as in `rm -r jobs/old*`, so its users still count, as visitors. Below the top, a sweep takes
//!   only the subtrees in which it has changed something, because it also acquires by prediction.
//!
//! The table is not replicated. A new leader fills it from the sessions' reclaims.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::level::Needs;
use dfs_proto::time::Time;
use dfs_proto::types::{Delegation, FileKind, InodeId, ROOT, SessionId};
use dfs_proto::wire::batch::Change;
use dfs_proto::wire::internal::search::SEARCH_DELEGATION;
use dfs_proto::wire::namespace::{NewKind, Op, OpReply, Query, QueryReply};

use super::delegations::DelegationTable;
use crate::namespace::Namespace;

/// Beyond this, deep directories are forgotten first, because fewer paths lead through them.
const USED_DIRECTORIES_MAX: usize = 1 << 16;
/// How many directories are compared for an eviction, and up to which depth.
const EVICTION_SAMPLE: usize = 8;
const EVICTION_DEPTH: usize = 16;
/// One other user is enough for a refusal. The rest take its place when its session ends.
const DIRECTORY_USERS_MAX: usize = 8;
/// A use is passed on to the parent at most this often, so most requests touch one entry.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// For how long a session may stay away after a change, and still count as a user.
const UNUSED_AFTER: Duration = Duration::from_secs(600);
/// How many changes a visitor may miss. This bounds the round trips that it costs others.
const VISITOR_CHANGES: u32 = 100;
/// A sweep has taken this many directories from other users, with gaps of less than `SWEEP_GAP`.
const SWEEP_DIRECTORIES: usize = 4;
const SWEEP_GAP: Duration = Duration::from_secs(2);
/// The delegations under which a session passes through a directory unseen.
const PERMISSIONS: Delegation = Delegation(Delegation::READ.0 | SEARCH_DELEGATION.0);

#[derive(Clone, Copy, Debug)]
struct User {
    session: SessionId,
    /// Whether it has used a subdirectory, not only the directory itself.
    passes_through: bool,
    role: Role,
    last_seen: Time,
    /// The first change of the directory since then, and their number.
    missed_change: Option<Time>,
    missed_changes: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Visitor,
    Resident,
}

#[derive(Debug, Default)]
struct Sweep {
    began: Time,
    last: Time,
    /// The first `SWEEP_DIRECTORIES` directories.
    taken: BTreeSet<InodeId>,
    /// The directories other than the root that contain all those taken, innermost first.
    common_path: Vec<InodeId>,
    /// The directories that its latest request has changed, and those above them.
    changed_paths: BTreeSet<InodeId>,
}

impl Sweep {
    /// How far the directory is below the top. `None` if it is not part of the sweep.
    fn depth_of(&self, namespace: &Namespace, directory: InodeId) -> Option<usize> {
        let top = self.common_path.first()?;
        let depth = namespace.path_to_root(directory).position(|above| above == *top)?;
        let subtree = namespace.path_to_root(directory).take(depth).last();
        subtree.is_none_or(|it| self.changed_paths.contains(&it)).then_some(depth)
    }

    fn on_applied(&mut self, namespace: &Namespace, op: &Op) {
        let mut changed = BTreeSet::new();
        if let Op::Batch(batch) | Op::XattrBatch(Needs((batch, _))) = op {
            for step in &batch.steps {
                changed.extend(step.change.directories());
                if let Change::SetAttributes { ino, .. } = step.change {
                    changed.insert(ino);
                }
            }
        } else {
            let footprint = op.footprint();
            changed.extend(footprint.directories().chain(footprint.changed));
        }

        // Files and removed directories have no path.
        changed.retain(|ino| namespace.path_to_root(*ino).nth(1).is_some());
        if !changed.is_empty() {
            let paths = changed.into_iter().flat_map(|ino| namespace.path_to_root(ino));
            self.changed_paths = paths.collect();
        }
    }
}

/// The users of each directory.
#[derive(Debug, Default)]
pub struct PathsInUse {
    users: BTreeMap<InodeId, Vec<User>>,
    /// Where the search for the next eviction starts.
    cursor: InodeId,
    sweeps: BTreeMap<SessionId, Sweep>,
}

impl PathsInUse {
    /// Whether another session's path rules out a write delegation for `session`.
    pub fn denies_delegation(
        &self,
        now: Time,
        namespace: &Namespace,
        delegations: &DelegationTable,
        session: SessionId,
        directory: InodeId,
    ) -> bool {
        if !namespace.attributes(directory).is_ok_and(|it| it.links > 2) {
            return false;
        }

        let is_current = |user: &User| {
            user.missed_change.is_none_or(|change| now.since(change) < UNUSED_AFTER)
                || delegations.held(user.session, directory).intersects(PERMISSIONS)
        };
        let sweep = self.sweeps.get(&session).filter(|it| it.taken.len() == SWEEP_DIRECTORIES);
        let depth_in_sweep = |user: &User| {
            sweep.filter(|it| user.last_seen < it.began)?.depth_of(namespace, directory)
        };

        let others = self.other_users(namespace, session, directory);
        others.filter(|user| user.passes_through && is_current(user)).any(|user| {
            match (depth_in_sweep(user), user.role) {
                (None, Role::Resident) => true,
                (None, Role::Visitor) | (Some(0), _) => user.missed_changes < VISITOR_CHANGES,
                (Some(_), _) => false,
            }
        })
    }

    /// Learns from an answered query.
    pub fn on_query(
        &mut self,
        now: Time,
        namespace: &Namespace,
        session: SessionId,
        query: &Query,
        answer: &QueryReply,
    ) {
        let searched = match query {
            Query::Lookup { parent, .. } | Query::LookupFile(Needs((parent, _))) => Some(*parent),
            Query::ReadDirectory { ino, .. } => Some(*ino),
            Query::Resolve { path } | Query::Find(Needs(path)) => {
                let mut parents = path.iter().take(path.len().saturating_sub(1));
                parents.try_fold(ROOT, |parent, name| namespace.child(parent, name))
            }
            _ => None,
        };
        if let Some(directory) = searched {
            self.record(now, namespace, session, directory, Role::Visitor);
        }

        // A lookup through cached entries asks only for the attributes. So does `stat`, which
        // therefore makes nobody a user.
        if let QueryReply::Attributes(found) = answer
            && found.kind == FileKind::Directory
            && self.users_of(found.ino).any(|user| user.session == session)
        {
            self.record(now, namespace, session, found.ino, Role::Visitor);
        }
    }

    /// Learns from an applied operation. A session can use its new directories without a query.
    pub fn on_applied(
        &mut self,
        now: Time,
        namespace: &Namespace,
        session: SessionId,
        op: &Op,
        replied: &OpReply,
    ) {
        match (op, replied) {
            (Op::Batch(batch) | Op::XattrBatch(Needs((batch, _))), _) => {
                for step in &batch.steps {
                    if let Change::Create { ino, kind: NewKind::Directory, .. } = step.change {
                        self.on_use(now, namespace, session, ino);
                    }
                }
            }
            (Op::Create { kind: NewKind::Directory, .. }, OpReply::Entry { attributes, .. }) => {
                self.on_use(now, namespace, session, attributes.ino)
            }
            (Op::AcquireWrites(_), OpReply::Committed { attributes, .. }) => {
                for acquired in attributes {
                    if self.other_users(namespace, session, acquired.ino).next().is_some() {
                        self.extend_sweep(now, namespace, session, acquired.ino);
                    }
                }
            }
            _ => {}
        }

        if let Some(sweep) = self.sweeps.get_mut(&session) {
            sweep.on_applied(namespace, op);
        }
        for directory in op.footprint().directories() {
            self.on_use(now, namespace, session, directory);
            for user in self.users.get_mut(&directory).into_iter().flatten() {
                user.missed_change.get_or_insert(now);
                user.missed_changes = user.missed_changes.saturating_add(1);
            }
        }
    }

    /// Records that the session works in the directory.
    pub fn on_use(&mut self, now: Time, namespace: &Namespace, session: SessionId, ino: InodeId) {
        self.record(now, namespace, session, ino, Role::Resident);
    }

    fn record(
        &mut self,
        now: Time,
        namespace: &Namespace,
        session: SessionId,
        ino: InodeId,
        role: Role,
    ) {
        for directory in namespace.path_to_root(ino).take_while(|it| *it != ROOT) {
            let passes_through = directory != ino;
            let user = User {
                session,
                passes_through,
                role,
                last_seen: now,
                missed_change: None,
                missed_changes: 0,
            };
            if !self.add_user(namespace, directory, user) {
                return;
            }
        }
    }

    /// Ends the sweeps that have stopped.
    pub fn expire(&mut self, now: Time) {
        self.sweeps.retain(|_, sweep| now.since(sweep.last) < SWEEP_GAP);
    }

    /// Returns whether the parent must learn of this use.
    fn add_user(&mut self, namespace: &Namespace, directory: InodeId, new: User) -> bool {
        if self.users.len() >= USED_DIRECTORIES_MAX && !self.users.contains_key(&directory) {
            self.evict(namespace);
        }
        let users = self.users.entry(directory).or_insert_with(|| Vec::with_capacity(1));
        let is_recent = |user: &User| new.last_seen.since(user.last_seen) < REFRESH_INTERVAL;

        if let Some(known) = users.iter_mut().find(|user| user.session == new.session) {
            known.passes_through |= new.passes_through;
            let has_returned = known.missed_change.take().is_some();
            let is_news = new.role > known.role || !is_recent(known);
            known.role = if has_returned { Role::Resident } else { known.role.max(new.role) };
            known.missed_changes = 0;
            if !is_news {
                return false;
            }
            known.last_seen = new.last_seen;
        } else if users.len() < DIRECTORY_USERS_MAX {
            users.push(new);
        } else {
            let worth = |user: &&mut User| {
                let exists = namespace.session(user.session).is_some();
                (exists, user.passes_through, user.role, user.last_seen)
            };
            *users.iter_mut().min_by_key(worth).expect("the list is full") = new;
        }
        true
    }

    fn evict(&mut self, namespace: &Namespace) {
        let rotated = self.users.range(self.cursor..).chain(&self.users);
        let sample = Vec::from_iter(rotated.map(|(ino, _)| *ino).take(EVICTION_SAMPLE));
        self.cursor = sample[EVICTION_SAMPLE - 1];

        let depth = |ino| namespace.path_to_root(ino).take(EVICTION_DEPTH).count();
        let victim = sample.into_iter().max_by_key(|ino| (!namespace.exists(*ino), depth(*ino)));
        self.users.remove(&victim.expect("the table is full"));
    }

    fn extend_sweep(&mut self, now: Time, namespace: &Namespace, session: SessionId, ino: InodeId) {
        let path = || namespace.path_to_root(ino).filter(|it| *it != ROOT);
        let sweep = self.sweeps.entry(session).or_default();
        let above = BTreeSet::from_iter(path());
        sweep.common_path.retain(|directory| above.contains(directory));
        if sweep.common_path.is_empty() {
            *sweep = Sweep { began: now, common_path: path().collect(), ..Sweep::default() };
        }

        sweep.last = now;
        if sweep.taken.len() < SWEEP_DIRECTORIES {
            sweep.taken.insert(ino);
        }
    }

    fn users_of(&self, directory: InodeId) -> impl Iterator<Item = &User> {
        self.users.get(&directory).into_iter().flatten()
    }

    fn other_users(
        &self,
        namespace: &Namespace,
        session: SessionId,
        directory: InodeId,
    ) -> impl Iterator<Item = &User> {
        self.users_of(directory).filter(move |user| {
            user.session != session && namespace.session(user.session).is_some()
        })
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::types::Name;

    use super::*;
    use crate::namespace::tests::{SESSION, World};

    const WRITER: SessionId = SessionId(1000);
    const START: Time = Time(1 << 40);

    struct Scene {
        world: World,
        paths: PathsInUse,
        jobs: InodeId,
        own: InodeId,
    }

    impl Scene {
        /// `SESSION` works in `jobs/own`.
        fn new() -> Scene {
            let (mut world, mut paths) = (World::new(), PathsInUse::default());
            let jobs = world.directory(ROOT, "jobs");
            let own = world.directory(jobs, "own");
            paths.on_use(START, &world.namespace, SESSION, own);
            Scene { world, paths, jobs, own }
        }

        fn denies(&self, now: Time, session: SessionId, directory: InodeId) -> bool {
            let delegations = DelegationTable::new(100);
            self.paths.denies_delegation(
                now,
                &self.world.namespace,
                &delegations,
                session,
                directory,
            )
        }

        fn change(&mut self, now: Time, parent: InodeId, count: u32) {
            let op = Op::Unlink { parent, name: Name::new("latest").unwrap() };
            for _ in 0..count {
                self.paths.on_applied(now, &self.world.namespace, WRITER, &op, &OpReply::Done);
            }
        }

        fn check_permission(&mut self, now: Time, ino: InodeId) {
            let query = Query::Attributes { ino };
            let answer = QueryReply::Attributes(self.world.attributes(ino));
            self.paths.on_query(now, &self.world.namespace, SESSION, &query, &answer);
        }
    }

    #[test]
    fn path_counts_until_its_user_stays_away_after_a_change() {
        let mut scene = Scene::new();
        let (jobs, changed) = (scene.jobs, START + 10 * UNUSED_AFTER);
        assert!(!scene.denies(START, SESSION, jobs) && !scene.denies(START, WRITER, scene.own));

        scene.change(changed, jobs, 2 * VISITOR_CHANGES);
        assert!(scene.denies(changed + UNUSED_AFTER / 2, WRITER, jobs));
        assert!(!scene.denies(changed + UNUSED_AFTER, WRITER, jobs));

        scene.check_permission(changed + UNUSED_AFTER, jobs);
        assert!(scene.denies(changed + UNUSED_AFTER, WRITER, jobs));
    }

    #[test]
    fn visitor_counts_for_few_changes_unless_it_comes_back() {
        let mut scene = Scene { paths: PathsInUse::default(), ..Scene::new() };
        let jobs = scene.jobs;
        scene.paths.record(START, &scene.world.namespace, SESSION, scene.own, Role::Visitor);

        scene.change(START, jobs, VISITOR_CHANGES - 1);
        assert!(scene.denies(START, WRITER, jobs));
        scene.change(START, jobs, 1);
        assert!(!scene.denies(START, WRITER, jobs));

        scene.check_permission(START, jobs);
        scene.change(START, jobs, VISITOR_CHANGES);
        assert!(scene.denies(START, WRITER, jobs));
    }

    #[test]
    fn sweep_takes_only_its_own_tree_and_yields_to_an_active_user() {
        let mut scene = Scene::new();
        let (own, now) = (scene.own, START + 2 * REFRESH_INTERVAL);
        for count in 1..=SWEEP_DIRECTORIES {
            let inner = scene.world.directory(own, &count.to_string());
            let leaf = scene.world.directory(inner, "leaf");
            scene.paths.on_use(START, &scene.world.namespace, SESSION, leaf);
            scene.paths.extend_sweep(now, &scene.world.namespace, WRITER, leaf);
            assert!(scene.denies(now, WRITER, inner), "the sweep has only predicted this subtree");

            scene.change(now, leaf, 1);
            assert_eq!(scene.denies(now, WRITER, inner), count < SWEEP_DIRECTORIES);
        }
        assert!(scene.denies(now, WRITER, own));

        [own, scene.jobs].into_iter().for_each(|ino| scene.change(now, ino, VISITOR_CHANGES));
        assert!(!scene.denies(now, WRITER, own) && scene.denies(now, WRITER, scene.jobs));

        scene.check_permission(now, own);
        assert!(scene.denies(now, WRITER, own));
    }

    #[test]
    fn full_table_forgets_ended_sessions_and_removed_directories() {
        let mut scene = Scene::new();
        let (namespace, later) = (&scene.world.namespace, START + REFRESH_INTERVAL);
        for ended in 0..=DIRECTORY_USERS_MAX as u64 {
            scene.paths.on_use(later, namespace, SessionId(2000 + ended), scene.own);
        }
        for removed in 0..USED_DIRECTORIES_MAX as u64 + 10 {
            scene.paths.on_use(later, namespace, SESSION, InodeId(1 << 20 | removed));
        }

        assert_eq!(scene.paths.users.len(), USED_DIRECTORIES_MAX);
        assert_eq!(scene.paths.users_of(scene.jobs).count(), DIRECTORY_USERS_MAX);
        assert!(scene.denies(later, WRITER, scene.jobs));
    }
}
