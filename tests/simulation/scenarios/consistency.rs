//! Races between clients: cache coherence, delegation recalls, deduplication and crash atomicity.

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_node::node::Node;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::level::Level;
use dfs_proto::limits;
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, Cookie, InodeId, ROOT};
use dfs_proto::wire::namespace::{
    LockWait, NewKind, Op, Query, QueryReply, RenameMode, SetAttributes, SetLock, WriteAt,
};
use dfs_test_support::linearizability::{self, Operation, Register, RegisterCall, Verdict};

use crate::calls::{create, create_delegated, create_file, name, read, unlink, write};
use crate::plan::Plan;
use crate::run::Run;
use crate::run::checks::why_not_converged;
use crate::with_seeds;
use crate::world::network::{Pid, Speed};
use crate::world::{Death, MILLISECOND, SECOND};

/// A deduplicated write races with the removal of the chunk's last reference. Every deletion
/// request is duplicated, up to three seconds late. Each round starts the write slightly later
/// after the removal.
fn upload_races_deletion(plan: Plan) {
    let mut run = Run::new(plan.without_faults(), None);
    run.world.duplicate_rate = 4;
    // Writeback would delay the uploads.
    run.world.caches = false;
    run.form();
    let one = run.start_client(0);
    let other = run.start_client(1);
    let bytes = Bytes::from(vec![0x5a; 50_000]);
    for round in 0..40u64 {
        let first = format!("first{round}");
        let second = format!("second{round}");
        let third = format!("third{round}");
        // Both clients learn that the nodes have the chunk.
        let a = create_file(&mut run, one, &first);
        let b = create_file(&mut run, other, &second);
        run.call(one, write(a, &bytes)).expect("a write");
        run.call(other, write(b, &bytes)).expect("a write");
        run.call(other, unlink(&second)).expect("an unlink");
        let c = create_file(&mut run, other, &third);
        // Remove the last reference. The other client writes the same data at about the time that
        // the chunk is deleted.
        let gone = run.send(one, unlink(&first));
        run.run_for(round * 15 * MILLISECOND);
        let again = run.send(other, write(c, &bytes));
        run.wait(gone).expect("an unlink");
        run.wait(again).expect("a write");
        for _ in 0..4 {
            assert_eq!(read(&mut run, one, c), bytes, "round {round}");
            run.run_for(400 * MILLISECOND);
        }
        run.call(other, unlink(&third)).expect("an unlink");
        if round % 2 == 0 {
            run.run_for(SECOND);
        }
    }
    assert!(run.world.traffic.contains_key(&(other, "PutExisting")), "no upload was deduplicated");
    run.run_until(60 * SECOND, "collecting the garbage", |run| {
        let stored: u64 = run.world.nodes().map(|(_, node)| node.chunks().usage().stored).sum();
        let left = (stored > 0)
            .then(|| format!("{stored} bytes are stored though everything was deleted"));
        why_not_converged(&run.world, &run.expected_after_expiry()).or(left)
    });
}

/// One mount appends to a file. Another reads it repeatedly, including during appends, and must see
/// all acknowledged data.
pub fn tail_growing_file(plan: Plan, bug: Option<InjectedBug>) {
    let is_old = !plan.seed.is_multiple_of(2);
    let speed = Speed { latency_ns: 200_000, jitter_ns: 2 * MILLISECOND, ns_per_byte: 8 };
    let mut run = Run::new(Plan { clients: 2, mounts: true, speed, ..plan.without_faults() }, bug);
    run.form();
    let writer = run.start_client(0);
    let watcher = run.start_client(1);
    if is_old {
        run.world.emulate_old_kernel(watcher);
    }
    run.run_for(3 * SECOND);
    let ino = create_file(&mut run, writer, "growing");
    let mut expected = Vec::new();
    for round in 0..150u8 {
        let bytes = Bytes::from(vec![round; 100]);
        expected.extend_from_slice(&bytes);
        let append =
            run.send(writer, Call::Write { ino, at: WriteAt::End, bytes, kill_privileges: false });
        let reads: Vec<u64> = (0..6)
            .map(|turn| {
                let pause = run.world.random.below(3 * MILLISECOND);
                run.run_for(pause);
                let whole = ByteRange { offset: 0, length: 1 << 20 };
                run.send(
                    watcher,
                    if turn % 2 == 0 {
                        Call::Query(Query::Attributes { ino })
                    } else {
                        Call::Read { ino, range: whole }
                    },
                )
            })
            .collect();
        run.wait(append).expect("an append");
        for read in reads {
            run.wait(read).expect("a read");
        }
        let seen = read(&mut run, watcher, ino);
        assert!(
            seen == expected,
            "round {round}: a read saw {} bytes, {} had been written",
            seen.len(),
            expected.len()
        );
    }
}

/// Three processes on each of two mounts continuously read and write one register, mostly through
/// long-lived descriptors. The history must be linearizable.
fn share_register(plan: Plan) {
    const ACTORS: u64 = 6;
    const OPERATIONS: usize = 900;
    let speed = Speed { latency_ns: 50_000, jitter_ns: 300_000, ns_per_byte: 1 };
    let mut run = Run::new(Plan { clients: 2, mounts: true, speed, ..plan.without_faults() }, None);
    run.form();
    let mounts = [run.start_client(0), run.start_client(1)];
    let ino = create_file(&mut run, mounts[0], "register");
    let record = |value: u64| Bytes::copy_from_slice(&value.to_le_bytes());
    run.call(mounts[0], write(ino, &record(0))).expect("a write");
    let read_record = || Call::Read { ino, range: ByteRange { offset: 0, length: 8 } };
    for mount in mounts {
        // There is no contention yet, so these descriptors use the page cache.
        run.run_for(3 * SECOND);
        run.world.keep_open(mount);
        let reads: Vec<u64> = (0..ACTORS / 2).map(|_| run.send(mount, read_record())).collect();
        reads.into_iter().for_each(|token| _ = run.wait(token).expect("a read"));
    }
    let mut seen = Vec::new();
    let mut value = 0;
    // The call of each actor, when it began, and its token; `None` during a pause.
    let mut pending: Vec<Option<(RegisterCall, u64, u64)>> = vec![None; ACTORS as usize];
    let mut idle_until = vec![run.world.now; ACTORS as usize];
    while seen.len() < OPERATIONS || pending.iter().any(Option::is_some) {
        for actor in 0..ACTORS as usize {
            let mount = mounts[actor % 2];
            if let Some((call, called, token)) =
                pending[actor].take_if(|(_, _, token)| run.is_complete(*token))
            {
                let response = match run.wait(token) {
                    Ok(Reply::Bytes(bytes)) => u64::from_le_bytes(
                        bytes[..].try_into().unwrap_or_else(|_| panic!("a read saw {bytes:?}")),
                    ),
                    Ok(_) => 0,
                    Err(status) => panic!("{call:?} returned {status}"),
                };
                seen.push(Operation { call, called, response: Some((run.world.now, response)) });
                idle_until[actor] = run.world.now + run.world.random.below(3 * MILLISECOND);
            }
            if pending[actor].is_none()
                && idle_until[actor] <= run.world.now
                && seen.len() < OPERATIONS
            {
                let call = if run.world.random.chance(1, 4) {
                    value += 1;
                    (RegisterCall::Write(value), write(ino, &record(value)))
                } else {
                    (RegisterCall::Read, read_record())
                };
                let now = run.world.now;
                pending[actor] = Some((call.0, now, run.send(mount, call.1)));
            }
        }
        run.run_for(20_000);
    }
    let verdict = linearizability::check(&Register, 0, &seen);
    assert_eq!(
        verdict,
        Verdict::Linearizable,
        "not linearizable:\n{}",
        linearizability::violation_text(&Register, 0, &seen)
    );
}

/// Two processes on each of two mounts increment counters in one mapped page. Each counter has its
/// own lock. No increment may be lost.
pub fn increment_mapped_counters(plan: Plan, bug: Option<InjectedBug>) {
    const ACTORS: usize = 4;
    const COUNTERS: u64 = 3;
    const INCREMENTS: u64 = 300;
    let speed = Speed { latency_ns: 50_000, jitter_ns: 300_000, ns_per_byte: 1 };
    let mut run = Run::new(Plan { clients: 2, mounts: true, speed, ..plan.without_faults() }, bug);
    run.form();
    let mounts = [run.start_client(0), run.start_client(1)];
    let ino = create_file(&mut run, mounts[0], "numbers");
    run.call(mounts[0], write(ino, &Bytes::from(vec![0; 8 * COUNTERS as usize]))).expect("a write");
    let quiet = run.world.random.below(3) * SECOND;
    run.run_for(quiet);
    mounts.into_iter().for_each(|mount| run.world.keep_open(mount));
    let mut expected = [0; COUNTERS as usize];
    let mut pending: Vec<Option<u64>> = vec![None; ACTORS];
    let mut increments = 0;
    while increments < INCREMENTS || pending.iter().any(Option::is_some) {
        for actor in 0..ACTORS {
            if let Some(token) = pending[actor].take_if(|token| run.is_complete(*token)) {
                run.wait(token).expect("an increment");
            }
            if pending[actor].is_none() && increments < INCREMENTS && run.world.random.chance(1, 20)
            {
                let number = run.world.random.below(COUNTERS);
                expected[number as usize] += 1;
                increments += 1;
                let range = LockRange { first: 8 * number, last: 8 * number + 7 };
                let kind = LockKind::Fcntl;
                let mode = Some(LockMode::Exclusive);
                let key = actor as u64;
                let wait = LockWait::UnlessDeadlock;
                let lock = SetLock { kind, key, range, mode, wait, pid: 1 };
                // The kernel model runs this call as lock, increment, unlock.
                pending[actor] = Some(run.send(mounts[actor % 2], Call::Lock { ino, lock }));
            }
        }
        run.run_for(20_000);
    }
    for mount in mounts {
        let bytes = read(&mut run, mount, ino);
        let numbers = bytes.chunks(8).map(|number| u64::from_le_bytes(number.try_into().unwrap()));
        let numbers: Vec<u64> = numbers.collect();
        assert_eq!(numbers, expected, "lost increments");
    }
}

/// One mount repeatedly creates and removes a file. Another, on a slow connection, keeps looking up
/// other names in that directory. Its kernel must never use a stale dentry for the file.
pub fn watch_changing_entry(plan: Plan, bug: Option<InjectedBug>) {
    let speed = Speed { latency_ns: 50_000, jitter_ns: 50_000, ns_per_byte: 1 };
    let mut run = Run::new(Plan { clients: 2, mounts: true, speed, ..plan.without_faults() }, bug);
    run.form();
    let changer = run.start_client(0);
    let watcher = run.start_client(1);
    let far = run.plan.client_host(1);
    run.world.network.slow.insert(far, 4 * MILLISECOND);
    run.run_for(3 * SECOND);
    let directory = run.create(changer, ROOT, "directory", NewKind::Directory);
    let lookup = |text: &str| Call::Query(Query::Lookup { parent: directory, name: name(text) });
    for round in 0..60 {
        _ = run.call(watcher, lookup("x"));
        let there = round % 2 == 0;
        let removal = Call::Op(Op::Unlink { parent: directory, name: name("x") });
        let change = run
            .send(changer, if there { create(directory, "x", NewKind::File, 0) } else { removal });
        let mut others = Vec::new();
        while !run.is_complete(change) {
            others.push(run.send(watcher, lookup(&format!("{round}-{}", others.len()))));
            run.run_for(MILLISECOND);
        }
        run.wait(change).expect("a change");
        let seen = run.call(watcher, lookup("x"));
        assert_eq!(seen.is_ok(), there, "round {round}: stale dentry: {seen:?}");
        for other in others {
            _ = run.wait(other);
        }
        run.run_for(200 * MILLISECOND);
    }
}

/// The FUSE daemon is stopped after it replies, but before the waiting application is scheduled.
/// The application must still proceed.
fn stop_daemon_after_reply(plan: Plan) {
    let mut run = Run::new(Plan { clients: 2, mounts: true, ..plan.without_faults() }, None);
    run.form();
    let mount = run.start_client(0);
    // The root is not a symlink, but each call sends exactly one request to the daemon.
    let ask = || Call::Query(Query::ReadLink { ino: ROOT });
    _ = run.call(mount, ask());
    for _ in 0..200 {
        let token = run.send(mount, ask());
        while !run.is_complete(token) {
            run.world.pause(mount);
            // A stopped mount has a deadline only if an application already has its reply.
            if run.world.processes[&mount].next_deadline() < u64::MAX {
                run.run_for(SECOND);
                assert!(run.is_complete(token), "the call waits for the stopped daemon");
                return;
            }
            run.world.resume(mount);
            run.run_for(50_000);
        }
    }
    panic!("no reply was ever delayed");
}

/// The holder of a write delegation is paused, so another client's append blocks for seconds. That
/// client must be able to complete thousands of other changes meanwhile.
fn block_on_paused_client(plan: Plan) {
    let nodes = vec![256 << 20; 3];
    let zones = vec![""; 3];
    let mut run =
        Run::new(Plan { nodes, zones, clients: 2, mounts: false, ..plan.without_faults() }, None);
    run.form();
    (run.world.caches, run.world.writeback) = (true, true);
    let owner = run.start_client(0);
    run.world.caches = false;
    let other = run.start_client(1);
    let ino = create_delegated(&mut run, owner, ROOT, "owned", NewKind::File);
    let free = create_file(&mut run, other, "free");
    run.world.pause(owner);
    let at = WriteAt::End;
    let bytes = Bytes::from_static(b"once");
    let append = run.send(other, Call::Write { ino, at, bytes, kill_privileges: false });
    for _ in 0..3 {
        let set = SetAttributes::default();
        let change = || Call::Op(Op::SetAttributes { ino: free, set, required_owner: None });
        let changes = (0..limits::SESSION_WINDOW).map(|_| run.send(other, change()));
        let changes: Vec<u64> = changes.collect();
        changes.into_iter().for_each(|change| _ = run.wait(change).expect("a change"));
    }
    assert!(!run.is_complete(append), "the append blocked the other changes");
    run.wait(append).expect("an append");
    assert_eq!(read(&mut run, other, ino), "once");
}

/// One client has log files open while another appends to them and immediately unlinks them. The
/// reader must see all data, including the last append.
pub fn unlink_open_logs(plan: Plan, bug: Option<InjectedBug>) {
    let nodes = vec![256 << 20; 3];
    let zones = vec![""; 3];
    let plan =
        Plan { nodes, zones, clients: 2, mounts: false, older_nodes: 0, ..plan.without_faults() };
    let mut run = Run::new(plan, bug);
    run.form();
    run.run_until(60 * SECOND, "raising the level", |run| {
        let is_low = |(_, node): (Pid, &Node)| node.map().level < Level::OWN;
        run.world.nodes().any(is_low).then(|| "a node is at an older level".into())
    });
    (run.world.caches, run.world.writeback) = (true, true);
    let reader = run.start_client(0);
    let remover = run.start_client(1);
    let logs = run.create(reader, ROOT, "logs", NewKind::Directory);
    let names: Vec<String> = (0..8).map(|number| format!("log{number}")).collect();
    let files: Vec<InodeId> =
        names.iter().map(|text| run.create(reader, logs, text, NewKind::File)).collect();
    for (sequence, ino) in (1..).zip(files.iter().copied()) {
        run.call(reader, write(ino, &Bytes::from_static(b"old "))).expect("a write");
        run.call(reader, Call::Query(Query::Open { ino, sequence })).expect("an open");
    }
    run.run_for(3 * SECOND);
    let list = Query::ReadDirectory { ino: logs, after: Cookie(0), limit: 100 };
    run.call(remover, Call::Query(list)).expect("a listing");
    for (text, ino) in names.iter().zip(files) {
        let mut expected = b"old ".to_vec();
        for _ in 0..4 {
            let at = WriteAt::End;
            let bytes = Bytes::from_static(b"new ");
            expected.extend_from_slice(&bytes);
            let append = Call::Write { ino, at, bytes, kill_privileges: false };
            run.call(remover, append).expect("an append");
            run.run_for(MILLISECOND);
        }
        let unlink = Op::Unlink { parent: logs, name: name(text) };
        run.call(remover, Call::Op(unlink)).expect("a removal");
        let pause = run.world.random.below(3 * SECOND);
        run.run_for(pause);
        assert_eq!(read(&mut run, reader, ino), expected, "bytes of a removed {text} are lost");
    }
}

/// A client replaces a file by rename or link, and dies soon after. A reader must find either the
/// complete old file or the complete new one.
pub fn replace_file_and_crash(plan: Plan, bug: Option<InjectedBug>) {
    let nodes = vec![256 << 20; 3];
    let zones = vec![""; 3];
    let plan =
        Plan { nodes, zones, clients: 2, mounts: false, older_nodes: 0, ..plan.without_faults() };
    let mut run = Run::new(plan, bug);
    run.form();
    run.run_until(60 * SECOND, "raising the level", |run| {
        let is_low = |(_, node): (Pid, &Node)| node.map().level < Level::OWN;
        run.world.nodes().any(is_low).then(|| "a node is at an older level".into())
    });
    (run.world.caches, run.world.writeback) = (true, true);
    let reader = run.start_client(0);
    for round in 0..6 {
        let writer = run.start_client(1);
        let own =
            create_delegated(&mut run, writer, ROOT, &format!("own{round}"), NewKind::Directory);
        let old = create_delegated(&mut run, writer, own, "file", NewKind::File);
        run.call(writer, write(old, &Bytes::from_static(b"old"))).expect("a write");
        run.call(writer, Call::Flush).expect("a flush");
        let length = 1 + run.world.random.below(20_000) as usize;
        let mut expected = vec![b'a' + round; length];
        let ino = create_delegated(&mut run, writer, own, "new", NewKind::File);
        run.call(writer, write(ino, &expected.clone().into())).expect("a write");
        let change = |op| Call::Op(op);
        let from_name = name("new");
        let to_name = name("file");
        let mode = RenameMode::Replace;
        let unlink = |text| Op::Unlink { parent: own, name: name(text) };
        if round % 2 == 0 {
            let rename = Op::Rename { from_parent: own, from_name, to_parent: own, to_name, mode };
            run.call(writer, change(rename)).expect("a rename");
            let pause = run.world.random.below(30 * MILLISECOND);
            run.run_for(pause);
        } else {
            run.call(writer, change(unlink("file"))).expect("a removal");
            let link = Op::Link { ino, parent: own, name: to_name };
            run.call(writer, change(link)).expect("a link");
            run.run_for(100 * MILLISECOND);
            let at = WriteAt::End;
            let bytes = Bytes::from_static(b"more");
            expected.extend_from_slice(&bytes);
            let append = Call::Write { ino, at, bytes, kill_privileges: false };
            run.call(writer, append).expect("an append");
            run.call(writer, change(unlink("new"))).expect("a removal");
            run.run_for(3 * SECOND);
        }
        run.world.kill(writer, Death::Killed);
        let lookup_file = || Call::Query(Query::Lookup { parent: own, name: name("file") });
        let found = loop {
            match run.call(reader, lookup_file()) {
                Ok(Reply::Query(QueryReply::Attributes(found))) => break found.ino,
                Err(Status::TimedOut | Status::SilentWriter) => {}
                other => panic!("a lookup returned {other:?}"),
            }
        };
        let bytes = read(&mut run, reader, found);
        let is_old = round % 2 == 0 && bytes == "old";
        assert!(
            is_old || bytes == expected,
            "incomplete file after rename or link: {} bytes",
            bytes.len()
        );
    }
}

/// Four users on two mounts create the same file concurrently, some without `O_EXCL`. Exactly one
/// succeeds. The kernel model checks that no other user gets a descriptor without permission.
fn race_creates(plan: Plan) {
    const ROUNDS: u32 = 300;
    let speed = Speed { latency_ns: 50_000, jitter_ns: 300_000, ns_per_byte: 1 };
    let mut run = Run::new(Plan { clients: 2, mounts: true, speed, ..plan.without_faults() }, None);
    run.form();
    let mounts = [run.start_client(0), run.start_client(1)];
    run.run_for(3 * SECOND);
    for round in 0..ROUNDS {
        let make = |user: u32| create(ROOT, "x", NewKind::File, 1 + 4 * round + user);
        let calls: Vec<u64> =
            (0..4).map(|user| run.send(mounts[user as usize % 2], make(user))).collect();
        let answers: Vec<_> = calls.into_iter().map(|call| run.wait(call).err()).collect();
        let made = answers.iter().filter(|answer| answer.is_none()).count();
        let existed = answers.iter().filter(|answer| **answer == Some(Status::Exists)).count();
        assert_eq!((made, existed), (1, 3), "round {round}: {answers:?}");
        run.call(mounts[round as usize % 2], unlink("x")).expect("an unlink");
    }
}

/// A client writes to a file while its commit is in flight, renames it, and then sets its mode.
fn chmod_after_rename(plan: Plan) {
    let mut run = Run::new(plan.without_faults(), None);
    (run.world.caches, run.world.writeback) = (true, true);
    run.form();
    let client = run.start_client(0);
    let directory = create_delegated(&mut run, client, ROOT, "own", NewKind::Directory);
    let ino = create_delegated(&mut run, client, directory, "new", NewKind::File);
    run.call(client, write(ino, &Bytes::from_static(b"one"))).expect("a write");
    let sync = run.send(client, Call::Sync { ino });
    run.call(client, write(ino, &Bytes::from_static(b"two"))).expect("a write");
    let op = Op::Rename {
        from_parent: directory,
        from_name: name("new"),
        to_parent: directory,
        to_name: name("old"),
        mode: RenameMode::Replace,
    };
    run.call(client, Call::Op(op)).expect("a rename");
    run.wait(sync).expect("a sync");
    let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
    run.call(client, Call::Op(Op::SetAttributes { ino, set, required_owner: None }))
        .expect("a chmod");
    run.call(client, Call::Flush).expect("a flush");
    let other = run.start_client(1);
    assert_eq!(read(&mut run, other, ino), "two");
    match run.call(other, Call::Query(Query::Attributes { ino })) {
        Ok(Reply::Query(QueryReply::Attributes(attributes))) => assert_eq!(attributes.mode, 0o600),
        other => panic!("getattr returned {other:?}"),
    }
}

#[test]
fn deduplicated_upload_survives_concurrent_deletion() {
    with_seeds(3, |seed| upload_races_deletion(Plan::basic(seed)));
}

#[test]
fn appends_are_visible_on_other_mounts() {
    with_seeds(6, |seed| tail_growing_file(Plan::basic(seed), None));
}

/// Reads overlap later appends, whose recalls make the kernel ignore the sizes in replies.
#[test]
fn cached_reads_reach_the_end_of_a_growing_file() {
    with_seeds(20, |seed| {
        let speed = Speed { latency_ns: 50_000, jitter_ns: 300_000, ns_per_byte: 1 };
        let plan = Plan { clients: 2, mounts: true, speed, ..Plan::basic(seed).without_faults() };
        let mut run = Run::new(plan, None);
        run.form();
        let [writer, reader] = [run.start_client(0), run.start_client(1)];
        // This makes all descriptors use the page cache.
        run.world.emulate_old_kernel(reader);
        run.world.keep_open(reader);
        let ino = create_file(&mut run, writer, "growing");
        let record = |number: u8| Bytes::from(vec![number + 1; 100]);
        let mut reads = Vec::new();
        for number in 0..100 {
            let bytes = record(number);
            let append = Call::Write { ino, at: WriteAt::End, bytes, kill_privileges: false };
            run.call(writer, append).expect("an append");
            let range = ByteRange { offset: 100 * u64::from(number), length: 100 };
            reads.push((number, run.send(reader, Call::Read { ino, range })));
            let longest = if number % 10 == 0 { SECOND } else { 3 * MILLISECOND };
            let pause = run.world.random.below(longest);
            run.run_for(pause);
        }
        for (number, token) in reads {
            let Ok(Reply::Bytes(seen)) = run.wait(token) else { panic!("read {number} failed") };
            assert_eq!(seen, record(number), "record {number}");
        }
    });
}

#[test]
fn shared_register_is_linearizable() {
    with_seeds(100, |seed| share_register(Plan::basic(seed)));
}

#[test]
fn locked_mmap_stores_are_not_lost() {
    with_seeds(20, |seed| increment_mapped_counters(Plan::basic(seed), None));
}

#[test]
fn mount_never_uses_stale_dentry() {
    with_seeds(6, |seed| watch_changing_entry(Plan::basic(seed), None));
}

#[test]
fn unlinked_open_file_keeps_its_data() {
    with_seeds(6, |seed| unlink_open_logs(Plan::basic(seed), None));
}

#[test]
fn file_replacement_is_crash_atomic() {
    with_seeds(6, |seed| replace_file_and_crash(Plan::basic(seed), None));
}

#[test]
fn call_completes_if_daemon_stops_after_reply() {
    with_seeds(4, |seed| stop_daemon_after_reply(Plan::basic(seed)));
}

#[test]
fn blocked_change_does_not_block_others() {
    with_seeds(3, |seed| block_on_paused_client(Plan::basic(seed)));
}

#[test]
fn exactly_one_concurrent_create_succeeds() {
    with_seeds(4, |seed| race_creates(Plan::basic(seed)));
}

#[test]
fn chmod_after_rename_with_dirty_data() {
    with_seeds(4, |seed| chmod_after_rename(Plan::basic(seed)));
}

#[test]
fn caches_stay_coherent_with_workers() {
    with_seeds(3, |seed| {
        let plan = || Plan::basic(seed).with_workers();
        tail_growing_file(plan(), None);
        share_register(plan());
        increment_mapped_counters(plan(), None);
        replace_file_and_crash(plan(), None);
    });
}
