//! Forks a directory (makes a copy-on-write clone) while clients modify it, and checks that each
//! fork is a point-in-time copy. A fork must contain every change acknowledged before the fork
//! began. If it contains a change, it must also contain all changes acknowledged before that change
//! began.

use std::collections::BTreeSet;

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::types::{ByteRange, Cookie, InodeId, Name, ROOT};
use dfs_proto::wire::namespace::{
    Fork, NewKind, Op, OpReply, Query, QueryReply, RemoveTree, RenameMode,
};
use dfs_proto::wire::quota::{QuotaLimits, SetQuota};

use crate::calls::{create, create_delegated, name, write};
use crate::plan::{Fault, LEADER, Plan};
use crate::run::Run;
use crate::run::checks::why_not_converged;
use crate::with_seeds;
use crate::world::network::{Pid, Speed};
use crate::world::{Death, MILLISECOND, SECOND};

const WRITERS: usize = 3;
const FORKS: u64 = 14;

/// Each change is identified by its index in the writer's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ActionKind {
    /// Writes the index to the counter file.
    Write,
    /// Creates a file named after the index.
    Create,
    /// Moves the writer's directory out of the fork source, or back.
    Move,
}

/// A change, with the logical times of its call and its reply.
#[derive(Clone, Copy, Debug)]
struct Action {
    kind: ActionKind,
    began: u64,
    acknowledged: Option<u64>,
}

struct Writer {
    client: Pid,
    /// The parent and name of `directory`.
    place: (InodeId, Name),
    directory: InodeId,
    number: InodeId,
    actions: Vec<Action>,
    /// The call in flight.
    pending: Option<u64>,
}

struct ForkTest {
    run: Run,
    source: InodeId,
    writers: Vec<Writer>,
    clock: u64,
}

impl ForkTest {
    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Gives each idle writer a chance to start a change, then advances time.
    fn work(&mut self) {
        for index in 0..self.writers.len() {
            let writer = &mut self.writers[index];
            if let Some(token) = writer.pending {
                if !self.run.is_complete(token) {
                    continue;
                }
                writer.pending = None;
                // A failed call may still have taken effect.
                let is_done = self.run.wait(token).is_ok();
                let at = self.tick();
                let action = self.writers[index].actions.last_mut().expect("a change is in flight");
                action.acknowledged = is_done.then_some(at);
            }
            if self.run.world.random.chance(1, 3) {
                self.begin(index);
            }
        }
        let pause = 20_000 + self.run.world.random.below(200_000);
        self.run.run_for(pause);
    }

    fn begin(&mut self, index: usize) {
        let began = self.tick();
        let source = self.source;
        let writer = &mut self.writers[index];
        let action = writer.actions.len();
        let (kind, call) = match self.run.world.random.below(12) {
            // Only the first writer moves its directory.
            0 if index == 0 => {
                let (from_parent, from_name) = writer.place.clone();
                let to_parent = if from_parent == ROOT { source } else { ROOT };
                let to_name = name(&format!("moved{action}"));
                writer.place = (to_parent, to_name.clone());
                let mode = RenameMode::Replace;
                let op = Op::Rename { from_parent, from_name, to_parent, to_name, mode };
                (ActionKind::Move, Call::Op(op))
            }
            0..=3 => {
                let call = create(writer.directory, &format!("{action}"), NewKind::File, 0);
                (ActionKind::Create, call)
            }
            _ => {
                let bytes = Bytes::copy_from_slice(&(action as u64).to_be_bytes());
                (ActionKind::Write, write(writer.number, &bytes))
            }
        };
        writer.actions.push(Action { kind, began, acknowledged: None });
        writer.pending = Some(self.run.send(writer.client, call));
    }

    fn list(&mut self, reader: Pid, ino: InodeId) -> Vec<(Name, InodeId)> {
        let query = Query::ReadDirectory { ino, after: Cookie(0), limit: 500 };
        match self.run.call(reader, Call::Query(query)) {
            Ok(Reply::Query(QueryReply::Directory { entries, end: true, .. })) => {
                entries.into_iter().map(|entry| (entry.name, entry.attributes.ino)).collect()
            }
            other => panic!("a listing returned {other:?}"),
        }
    }

    /// Returns, for each of a writer's changes, whether it is in the fork of its directory.
    fn found(&mut self, reader: Pid, copy: InodeId, actions: &[Action], place: &Name) -> Vec<bool> {
        let names = self.list(reader, copy);
        let number = names.iter().find(|(of, _)| *of == name("number")).map(|(_, ino)| *ino);
        let range = ByteRange { offset: 0, length: 100 };
        let read = number.map(|ino| self.run.call(reader, Call::Read { ino, range }));
        let last = match read {
            Some(Ok(Reply::Bytes(bytes))) if !bytes.is_empty() => {
                Some(u64::from_be_bytes(bytes[..].try_into().expect("a number")))
            }
            Some(Ok(_)) | None => None,
            Some(Err(status)) => panic!("cannot read the fork: {status}"),
        };
        let names: BTreeSet<Name> = names.into_iter().map(|(name, _)| name).collect();
        let is_found = |(number, action): (usize, &Action)| match action.kind {
            ActionKind::Write => last.is_some_and(|last| number as u64 <= last),
            ActionKind::Create => names.contains(&name(&format!("{number}"))),
            ActionKind::Move => *place == name(&format!("moved{number}")),
        };
        actions.iter().enumerate().map(is_found).collect()
    }

    /// Checks a fork, given the logical times of its call and its reply.
    fn check(&mut self, reader: Pid, copy: InodeId, began: u64, acknowledged: u64) {
        let mut seen: Vec<(usize, usize, Action, bool)> = Vec::new();
        for (place, ino) in self.list(reader, copy) {
            let text = place.to_string();
            let index = text.strip_prefix("writer").map_or(0, |index| index.parse().unwrap());
            let actions = self.writers[index].actions.clone();
            let found = self.found(reader, ino, &actions, &place);
            let all = actions.into_iter().zip(found).enumerate();
            seen.extend(all.map(|(number, (action, is_found))| (index, number, action, is_found)));
        }
        let moved = |index: usize| !seen.iter().any(|(of, ..)| *of == index);
        assert!(!(1..WRITERS).any(moved), "a fork lacks directories that never move");
        let there = |(_, _, action, is_found): &&(usize, usize, Action, bool)| {
            *is_found && action.began < acknowledged
        };
        let last = seen.iter().filter(there).max_by_key(|(_, _, action, _)| action.began);
        for one @ (_, _, action, is_found) in &seen {
            let is_before = |time: u64| action.acknowledged.is_some_and(|at| at < time);
            // Only the latest move is visible in a fork.
            if *is_found || action.kind == ActionKind::Move {
                assert!(!*is_found || action.began < acknowledged, "{one:?} began after the fork");
                continue;
            }
            assert!(!is_before(began), "a fork lacks {one:?}, which was acknowledged before");
            if let Some(last) = last {
                assert!(!is_before(last.2.began), "a fork has {last:?} without {one:?}");
            }
        }
    }
}

/// Forks a directory repeatedly while three clients write, create files, and move a subdirectory in
/// and out. With some seeds one client is slow, so the others make many changes while the leader
/// waits for its flush. With odd seeds the leader dies midway.
pub fn fork_busy_directory(plan: Plan, bug: Option<InjectedBug>) {
    let speed = Speed { latency_ns: 100_000, jitter_ns: 2 * MILLISECOND, ns_per_byte: 8 };
    let seed = plan.seed;
    let nodes = vec![256 << 20; 3];
    let plan = Plan {
        nodes,
        zones: vec![""; 3],
        clients: WRITERS + 1,
        mounts: false,
        older_nodes: 0,
        speed,
        ..plan.without_faults()
    };
    let mut run = Run::new(plan, bug);
    (run.world.caches, run.world.writeback) = (true, true);
    run.form();
    let clients: Vec<Pid> = (0..=WRITERS).map(|client| run.start_client(client)).collect();
    run.run_for(14 * SECOND);
    let source = create_delegated(&mut run, clients[0], ROOT, "source", NewKind::Directory);
    // A quota enables usage accounting, so the invariant checks verify that too.
    let set = SetQuota { ino: ROOT, limits: Some(QuotaLimits::default()), user: None };
    run.call(clients[WRITERS], Call::Op(Op::SetQuota(set))).expect("a quota");
    let mut writers = Vec::new();
    for (index, &client) in clients[..WRITERS].iter().enumerate() {
        let text = format!("writer{index}");
        let directory = create_delegated(&mut run, client, source, &text, NewKind::Directory);
        let number = create_delegated(&mut run, client, directory, "number", NewKind::File);
        run.call(client, write(number, &Bytes::from_static(&[0; 8]))).expect("a write");
        let first = Action { kind: ActionKind::Write, began: 0, acknowledged: Some(0) };
        let place = (source, name(&text));
        let actions = vec![first];
        let pending = None;
        writers.push(Writer { client, place, directory, number, actions, pending });
    }
    if seed % 4 < 2 {
        let host = run.plan.client_host(WRITERS - 1);
        let by = 150 * MILLISECOND;
        run.begin(Fault::Slow { host, by, length: 600 * SECOND });
    }
    let mut world = ForkTest { run, source, writers, clock: 0 };
    let forker = clients[WRITERS];
    let mut forks = 0;
    for round in 0..FORKS {
        (0..world.run.world.random.below(60)).for_each(|_| world.work());
        if seed % 2 == 1 && round == FORKS / 2 {
            let restart_after = 2 * SECOND;
            world.run.begin(Fault::Crash { host: LEADER, death: Death::PowerLoss, restart_after });
        }
        let began = world.tick();
        let copy = name(&format!("copy{round}"));
        let fork = Fork::new(source, (ROOT, copy.clone()), None);
        let token = world.run.send(forker, Call::Op(Op::Fork(fork)));
        while !world.run.is_complete(token) {
            world.work();
        }
        let reply = world.run.wait(token);
        let acknowledged = world.tick();
        let Ok(Reply::Op(OpReply::Entry { attributes, .. })) = reply else {
            assert!(seed % 2 == 1, "fork returned {reply:?}");
            continue;
        };
        forks += 1;
        world.check(forker, attributes.ino, began, acknowledged);
        let removed = RemoveTree { parent: ROOT, name: copy, required_owner: None };
        let removed = world.run.call(forker, Call::Op(Op::RemoveTree(removed)));
        assert!(removed.is_ok() || seed % 2 == 1, "a removal returned {removed:?}");
    }
    assert!(forks > FORKS / 2, "only {forks} forks succeeded");
    while world.writers.iter().any(|writer| writer.pending.is_some()) {
        let busy = world.writers.iter().filter_map(|writer| writer.pending);
        let token = busy.into_iter().next().expect("a busy writer");
        _ = world.run.wait(token);
        let writer = world.writers.iter_mut().find(|writer| writer.pending == Some(token));
        writer.expect("the token belongs to a writer").pending = None;
    }
    world.run.run_until(90 * SECOND, "freeing the forks", |run| {
        why_not_converged(&run.world, &run.expected())
    });
}

#[test]
fn fork_of_busy_directory_is_atomic() {
    with_seeds(12, |seed| fork_busy_directory(Plan::basic(seed), None));
}

/// Each change would discard the work on its directory's image.
#[test]
fn fork_of_busy_directories_at_most_doubles_the_inodes() {
    const FILES: usize = 12_000;
    with_seeds(2, |seed| {
        let speed = Speed { latency_ns: 100_000, jitter_ns: 100_000, ns_per_byte: 1 };
        let drawn = Plan::basic(seed).without_faults();
        let (nodes, zones) = (vec![256 << 20; 3], vec![""; 3]);
        let plan = Plan { nodes, zones, clients: 2, mounts: false, older_nodes: 0, speed, ..drawn };
        let run = &mut Run::new(plan, None);
        run.world.caches = false;
        run.form();
        let [writer, forker] = [0, 1].map(|client| run.start_client(client));
        run.run_for(14 * SECOND);
        let source = run.create(writer, ROOT, "source", NewKind::Directory);
        // One large directory, or many small ones.
        let directories = (0..[1, 24][seed as usize % 2])
            .map(|number| run.create(writer, source, &format!("{number}"), NewKind::Directory));
        let mut files = Vec::from_iter(directories).into_iter().cycle().enumerate();
        let mut add_file = |run: &mut Run| {
            let (number, parent) = files.next().expect("an endless cycle");
            run.send(writer, create(parent, &number.to_string(), NewKind::File, 0))
        };
        for _ in 0..FILES / 200 {
            for token in [(); 200].map(|()| add_file(run)) {
                run.wait(token).expect("a new file");
            }
        }
        let fork = run.send(forker, crate::calls::fork(source, ROOT, name("copy")));
        let (mut changes, mut peak) = (Vec::new(), 0);
        while !run.is_complete(fork) {
            changes.push(add_file(run));
            run.run_for(MILLISECOND / 10);
            peak = peak.max(run.namespace().usage().inodes as usize - changes.len());
        }
        for token in changes.into_iter().chain([fork]) {
            run.wait(token).expect("every call succeeds");
        }
        // The first rounds are wasted before the leader reacts, whatever the size.
        assert!(peak <= 2 * FILES + 4096, "{peak} inodes");
    });
}
