//! With the default times, an outage of a minute fails no call and loses nothing, and nobody waits
//! for what is already known.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_proto::level::Level;
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, InodeId, ROOT, SessionId};
use dfs_proto::wire::namespace::{AllocateMode, LockWait, NewKind, Op, Query, QueryReply, SetLock};
use dfs_proto::wire::patience::AwaitedClient;

use super::revocation::plan_with_pauses;
use crate::calls::{create, create_delegated, create_file, name, read, unlink, write};
use crate::plan::{Fault, LEADER, Outage, Plan};
use crate::run::Run;
use crate::with_seeds;
use crate::world::links::Links;
use crate::world::network::Pid;
use crate::world::{Death, SECOND};

/// When a call that needs a silent client's state succeeds, in seconds after its last message.
const AFTER_GRACE: Range<u64> = 87..94;
const AFTER_LEASE: Range<u64> = 0..7;

struct Scene {
    run: Run,
    /// Has the write delegations on `directory` and `file`.
    holder: Pid,
    session: SessionId,
    directory: InodeId,
    file: InodeId,
    mount: Pid,
    command: Pid,
    silent_since: u64,
}

pub(super) fn quiet_plan(seed: u64) -> Plan {
    let (nodes, drawn) = (vec![256 << 20; 3], Plan::basic(seed).without_faults());
    Plan {
        nodes,
        replicas: 2,
        metadata_nodes: 3,
        clients: 0,
        mounts: false,
        older_nodes: 0,
        ..drawn
    }
}

pub(super) fn stat(ino: InodeId) -> Call {
    Call::Query(Query::Attributes { ino })
}

pub(super) fn flock(ino: InodeId, mode: Option<LockMode>, wait: LockWait) -> Call {
    let lock =
        SetLock { kind: LockKind::Flock, key: 1, range: LockRange::WHOLE, mode, wait, pid: 1 };
    Call::Lock { ino, lock }
}

impl Scene {
    fn new(seed: u64) -> Self {
        let mut run = Run::new(quiet_plan(seed), None);
        run.form();
        run.run_until(60 * SECOND, "the level", |run| (run.level() < Level::OWN).then(String::new));
        (run.world.caches, run.world.writeback) = (true, true);
        let holder = run.start_client(0);
        let nodes = Vec::from_iter((0..3).map(|host| run.plan.address(host)));
        let mount = run.world.start_mount(run.plan.client_host(1), nodes);
        run.world.caches = false;
        let command = run.start_client(2);
        run.run_for(10 * SECOND);

        let directory = create_delegated(&mut run, holder, ROOT, "job", NewKind::Directory);
        let file = create_delegated(&mut run, holder, ROOT, "log", NewKind::File);
        run.call_ok(holder, Call::Open { ino: file });
        let session = run.world.session_of(holder).unwrap();
        Scene { run, holder, session, directory, file, mount, command, silent_since: 0 }
    }

    /// Leaves the holder with buffered changes. The caller then silences it.
    fn buffer_changes(&mut self) {
        create_delegated(&mut self.run, self.holder, self.directory, "result", NewKind::File);
        self.run.call_ok(self.holder, write(self.file, &Bytes::from("buffered")));
        assert_eq!(self.run.namespace().attributes(self.file).unwrap().size, 0);
        self.silent_since = self.run.world.now;
    }

    /// Starts further clients, which are numbered from 3.
    fn clients_with_timeouts<const N: usize>(&mut self, seconds: [u64; N]) -> [Pid; N] {
        std::array::from_fn(|index| {
            self.run.world.op_timeout = Some(Duration::from_secs(seconds[index]));
            self.run.start_client(3 + index)
        })
    }

    fn pause_holder(&mut self) {
        self.buffer_changes();
        self.run.world.pause(self.holder);
    }

    /// Makes the holder replace its connections, with requests still queued on the old ones.
    fn abandon_connections(&mut self) {
        self.run.world.drop_connections(self.run.plan.client_host(0), 100);
        self.run.run_for(6 * SECOND);
    }

    fn deliver_abandoned_requests(&mut self) {
        let frames = self.run.world.retransmit_from(self.run.plan.client_host(0));
        assert!(frames > 0, "no request was late");
    }

    fn cut_off(&mut self, client: usize, seconds: u64) {
        let (from, to) = (vec![0, 1, 2], vec![self.run.plan.client_host(client)]);
        self.run.begin(Fault::Partition { from, to, both: true, length: seconds * SECOND });
    }

    fn fail_over(&mut self) {
        self.run.begin(Fault::Crash { host: LEADER, death: Death::Killed, restart_after: SECOND });
    }

    #[track_caller]
    fn assert_elapsed(&self, seconds: Range<u64>) {
        let elapsed = (self.run.world.now - self.silent_since) / SECOND;
        assert!(seconds.contains(&elapsed), "{elapsed} s, expected {seconds:?}");
    }

    fn assert_nothing_lost(&mut self) {
        assert_eq!(read(&mut self.run, self.command, self.file), "buffered");
        let entries = self.run.list(self.command, self.directory).unwrap();
        assert!(entries.iter().any(|entry| entry.name == name("result")));
        assert!(!self.run.namespace().has_ended(self.session));
    }

    fn assert_paused_holder_is_awaited(&mut self) {
        let call = self.run.send(self.command, stat(self.file));
        self.run.run_for(45 * SECOND);
        assert!(!self.run.is_complete(call), "the holder was taken for dead");

        self.run.world.resume(self.holder);
        self.run.wait(call).unwrap();
        self.assert_nothing_lost();
    }

    fn awaited(&mut self) -> Vec<AwaitedClient> {
        let Reply::Status(report) = self.run.call_ok(self.command, Call::Status(None)) else {
            panic!("no report")
        };
        report.findings.awaited
    }
}

#[test]
fn others_wait_for_a_client_that_returns_in_time() {
    with_seeds(12, |seed| {
        let mut scene = Scene::new(seed);
        let Scene { holder, directory, file, mount, command, .. } = scene;
        let (host, length) =
            (scene.run.plan.client_host(0), [5, 15, 60, 84][seed as usize % 4] * SECOND);
        scene.buffer_changes();
        scene.run.begin(match seed % 3 {
            0 => Fault::Pause { host, length },
            kind => {
                Fault::Partition { from: vec![0, 1, 2], to: vec![host], both: kind == 1, length }
            }
        });

        let mut calls = vec![
            scene.run.send(mount, stat(file)),
            scene.run.send(command, stat(file)),
            scene.run.send(command, create(directory, "new", NewKind::File, 0)),
        ];
        if seed % 3 > 0 {
            calls.push(scene.run.send(holder, Call::Flush));
        }
        for call in calls {
            scene.run.wait(call).unwrap();
        }
        scene.assert_nothing_lost();
    });
}

/// The holder may only have been unable to reach the cluster, so it gets its whole grace period.
#[test]
fn grace_period_follows_an_outage_of_the_cluster() {
    let mut scene = Scene::new(1);
    scene.pause_holder();
    let outage = Outage { length: 62 * SECOND, is_stopped: true };
    scene.run.begin(Fault::Outage { hosts: vec![0, 1, 2], outage });

    let call = scene.run.send(scene.mount, stat(scene.file));
    scene.run.run_for(145 * SECOND);
    scene.run.wait(call).unwrap();

    scene.assert_elapsed(62 + AFTER_GRACE.start..62 + AFTER_GRACE.end + AFTER_LEASE.end);
}

#[test]
fn calls_succeed_after_the_grace_period_despite_a_failover() {
    with_seeds(2, |seed| {
        let mut scene = Scene::new(seed);
        let Scene { holder, directory, file, mount, command, .. } = scene;
        let [locked, shared] =
            ["locked", "shared"].map(|it| create_file(&mut scene.run, command, it));
        let exclusive = Some(LockMode::Exclusive);
        scene.run.call_ok(holder, flock(locked, exclusive, LockWait::Never));
        for _ in 0..20 {
            // This earns a lock delegation.
            scene.run.call_ok(holder, flock(shared, Some(LockMode::Shared), LockWait::Never));
            scene.run.call_ok(holder, flock(shared, None, LockWait::Never));
        }
        scene.pause_holder();

        let calls = [
            (mount, stat(directory)),
            (command, write(file, &Bytes::from(vec![1; 200_000]))),
            (command, create(directory, "new", NewKind::File, 0)),
            (command, flock(locked, exclusive, LockWait::Always)),
            (command, flock(shared, exclusive, LockWait::Never)),
        ];
        let calls = calls.map(|(client, call)| scene.run.send(client, call));
        scene.run.run_for(40 * SECOND);
        if seed % 2 == 1 {
            scene.fail_over();
        }
        scene.run.run_for(45 * SECOND);
        assert_eq!(calls.map(|call| scene.run.is_complete(call)), [false; 5]);

        assert_eq!(calls.map(|call| scene.run.wait(call).err()), [None; 5]);
        scene.assert_elapsed(AFTER_GRACE);
    });
}

#[test]
fn nobody_waits_for_a_process_that_has_exited() {
    with_seeds(4, |seed| {
        let mut scene = Scene::new(seed);
        scene.buffer_changes();
        scene.run.world.kill(scene.holder, Death::Killed);
        if seed % 2 == 1 {
            scene.fail_over();
        }

        scene.run.call_ok(scene.command, stat(scene.file));
        scene.run.call_ok(scene.command, Call::Op(Op::OpenSnapshots(scene.directory)));
        scene.assert_elapsed(AFTER_LEASE);
    });
}

#[test]
fn late_end_of_an_abandoned_connection_does_not_end_the_grace_period() {
    with_seeds(6, |seed| {
        let mut scene = Scene::new(seed);
        scene.abandon_connections();
        scene.pause_holder();
        scene.run.run_for([0, 6, 12, 2, 4, 20][seed as usize % 6] * SECOND);
        scene.deliver_abandoned_requests();

        scene.assert_paused_holder_is_awaited();
    });
}

#[test]
fn reset_after_an_outage_does_not_end_the_grace_period() {
    with_seeds(4, |seed| {
        let mut scene = Scene::new(seed);
        let host = scene.run.plan.client_host(0);
        scene.pause_holder();
        scene.run.run_for(SECOND / 2);
        scene.run.world.drop_connections(host, 100);
        scene.run.run_for([35, 4, 15, 8][seed as usize % 4] * SECOND);
        scene.run.world.give_up_connections(host);

        scene.assert_paused_holder_is_awaited();
    });
}

#[test]
fn late_requests_make_nobody_wait_for_a_process_that_has_exited() {
    with_seeds(6, |seed| {
        let mut scene = Scene::new(seed);
        scene.abandon_connections();
        scene.buffer_changes();
        scene.run.world.kill(scene.holder, Death::Killed);
        let delay = [6, 1, 12, 3, 5, 8][seed as usize % 6];
        scene.run.run_for(delay * SECOND);
        scene.deliver_abandoned_requests();
        scene.run.run_for(SECOND);

        scene.run.call_ok(scene.command, stat(scene.file));
        scene.assert_elapsed(0..delay + 1 + AFTER_LEASE.end);
    });
}

#[test]
fn status_names_the_awaited_client_and_eviction_ends_the_wait() {
    let mut scene = Scene::new(1);
    scene.pause_holder();
    scene.run.run_for(10 * SECOND);
    assert_eq!(scene.awaited(), []);

    let waiting = scene.run.send(scene.mount, stat(scene.file));
    scene.run.run_for(20 * SECOND);
    let [awaited] = &scene.awaited()[..] else { panic!("not one client") };
    assert!((58_000..62_000).contains(&awaited.left_ms), "{awaited:?}");

    let eviction = scene.run.send(scene.command, Call::Evict(awaited.session.client));
    scene.run.wait(eviction).unwrap();
    scene.run.wait(waiting).unwrap();
    scene.assert_elapsed(30..32);
    assert_eq!(scene.awaited(), []);
}

#[test]
fn evicted_client_never_serves_stale_data() {
    let mut scene = Scene::new(1);
    let Scene { holder, file, command, session, .. } = scene;
    scene.buffer_changes();

    let eviction = scene.run.send(command, Call::Evict((session.0 >> 32) as u32));
    scene.run.wait(eviction).unwrap();
    scene.assert_elapsed(AFTER_LEASE);
    assert_eq!(scene.run.call(holder, stat(file)).err(), Some(Status::SessionGone));
    assert_eq!(read(&mut scene.run, command, file), "buffered");
}

#[test]
fn first_snapshot_outwaits_the_grace_period() {
    let mut scene = Scene::new(1);
    scene.pause_holder();
    let snapshot = scene.run.send(scene.command, Call::Op(Op::OpenSnapshots(scene.directory)));
    scene.run.run_for(200 * SECOND);

    scene.run.world.resume(scene.holder);
    scene.run.wait(snapshot).unwrap();
    scene.assert_nothing_lost();
}

/// The kernel keeps a directory locked while it looks up a name.
#[test]
fn waiting_program_does_not_block_its_directory() {
    with_seeds(6, |seed| {
        let mut scene = Scene::new(seed);
        scene.pause_holder();
        let lookup = Query::Lookup { parent: ROOT, name: name("log") };
        let waiting = scene.run.send(scene.mount, Call::Query(lookup));
        scene.run.run_for(10 * SECOND);

        scene.run.call_ok(scene.mount, create(ROOT, "other", NewKind::Directory, 0));
        scene.assert_elapsed(10..11);

        scene.run.world.resume(scene.holder);
        let found = scene.run.wait(waiting).unwrap();
        assert!(
            matches!(found, Reply::Query(QueryReply::Attributes(it)) if it.size == 8),
            "{found:?}"
        );
    });
}

#[test]
fn flush_does_not_wait_for_a_blocked_call() {
    let mut scene = Scene::new(1);
    scene.run.world.caches = true;
    let client = scene.run.start_client(3);
    scene.pause_holder();
    scene.run.send(client, write(scene.file, &Bytes::from("blocked")));
    scene.run.run_for(10 * SECOND);

    scene.run.call_ok(client, Call::Flush);
    scene.assert_elapsed(10..13);
}

#[test]
fn only_a_call_that_would_fit_waits_for_a_silent_clients_space() {
    let mut scene = Scene::new(1);
    let Scene { holder, command, .. } = scene;
    let allocate = |run: &mut Run, name, percent| {
        let ino = create_file(run, command, name);
        let range =
            ByteRange { offset: 0, length: run.namespace().space().capacity / 100 * percent };
        let mode = AllocateMode::Reserve { keep_size: false };
        run.call(command, Call::Allocate { ino, range, mode, kill_privileges: false }).map(|_| ino)
    };
    allocate(&mut scene.run, "kept", 30).unwrap();
    let ino = allocate(&mut scene.run, "unlinked", 50).unwrap();
    scene.run.call_ok(holder, Call::Open { ino });
    scene.run.call_ok(command, unlink("unlinked"));
    scene.pause_holder();
    scene.run.run_for(10 * SECOND);

    assert_eq!(allocate(&mut scene.run, "too large", 90), Err(Status::NoSpace));
    scene.assert_elapsed(10..14);
    allocate(&mut scene.run, "fits", 40).unwrap();
    scene.assert_elapsed(AFTER_GRACE);
}

/// A client cannot tell killed nodes from a firewall that rejects its connections.
#[test]
fn calls_time_out_together_once_the_cluster_is_gone() {
    for are_connections_refused in [false, true] {
        let mut scene = Scene::new(1);
        let Scene { holder, file, .. } = scene;
        scene.buffer_changes();
        if are_connections_refused {
            let nodes = Vec::from_iter(scene.run.world.nodes().map(|(pid, _)| pid));
            nodes.into_iter().for_each(|pid| scene.run.world.kill(pid, Death::Killed));
        } else {
            scene.cut_off(0, 150);
        }

        for call in [Call::Flush, stat(ROOT), write(file, &Bytes::from("late"))] {
            scene.run.call(holder, call).unwrap_err();
            scene.assert_elapsed(118..125);
        }
        if !are_connections_refused {
            scene.run.run_for(35 * SECOND);
            scene.run.call_ok(holder, Call::Flush);
            scene.assert_nothing_lost();
        }
    }
}

#[test]
fn every_timeout_from_ten_seconds_outwaits_a_silent_client() {
    for caches in [false, true] {
        let mut scene = Scene::new(1);
        scene.run.world.caches = caches;
        let clients = scene.clients_with_timeouts([7, 10, 11, 30, 120, 600]);
        scene.pause_holder();

        let calls = clients.map(|client| scene.run.send(client, stat(scene.file)));

        let succeeded = calls.map(|call| scene.run.wait(call).is_ok());
        assert_eq!(succeeded, [false, true, true, true, true, true]);
        scene.assert_elapsed(AFTER_GRACE);
    }
}

#[test]
fn longer_timeout_completes_what_a_shorter_one_does_in_an_outage() {
    for (outage, call_at) in [(25, 6), (100, 60), (140, 100), (140, 135)] {
        let mut scene = Scene::new(1);
        scene.run.world.caches = true;
        let clients = scene.clients_with_timeouts([10, 60, 119, 120, 121, 600]);
        scene.run.run_for(2 * SECOND);
        (0..clients.len()).for_each(|index| scene.cut_off(3 + index, outage));
        scene.run.run_for(call_at * SECOND);

        let calls = clients.map(|client| scene.run.send(client, stat(ROOT)));

        let succeeded = calls.map(|call| scene.run.wait(call).is_ok());
        assert!(succeeded.is_sorted() && succeeded[5], "{outage}, {call_at}: {succeeded:?}");
    }
}

#[test]
fn a_chunk_on_a_slow_link_gets_the_whole_timeout() {
    for op_timeout in [Some(Duration::from_secs(60)), None] {
        let mut scene = Scene::new(1);
        let run = &mut scene.run;
        (run.world.caches, run.world.op_timeout) = (true, op_timeout);
        let [writer, reader] = [3, 4].map(|client| run.start_client(client));
        let ino = create_file(run, writer, "data");
        // A node closes a connection whose first request takes this long, whatever the timeout.
        for byte in 1..=8 {
            run.call_ok(writer, write(ino, &Bytes::from(vec![byte; 1 << 20])));
            run.call_ok(writer, Call::Sync { ino });
        }
        let ino = create_file(run, writer, "slow");
        let data = Bytes::from(vec![9; 1 << 20]);

        // One copy takes 12.6 s.
        run.world.network.shared = Some(Links { ns_per_byte: 12_000, ..Links::default() });
        run.call_ok(writer, write(ino, &data));
        run.call_ok(writer, Call::Sync { ino });

        let range = ByteRange { offset: 0, length: data.len() as u64 };
        let reply = run.call_ok(reader, Call::Read { ino, range });
        assert!(matches!(reply, Reply::Bytes(bytes) if bytes == data));
    }
}

/// One host is away, and later all hosts are cut off from one another.
#[test]
fn workloads_see_no_error_in_outages() {
    with_seeds(6, |seed| {
        let length = [5, 15, 60][seed as usize % 3] * SECOND;
        let drawn = Plan::basic(2 * seed + 1).without_faults();
        let mut plan =
            Plan { older_nodes: 0, length: 2 * length + 12 * SECOND, victims: usize::MAX, ..drawn };
        let clients = (0..plan.clients).map(|client| plan.client_host(client));
        let all = Vec::from_iter((0..plan.nodes.len()).chain(clients));
        let isolate = |host| {
            let to = all.iter().copied().filter(|other| *other != host).collect();
            Fault::Partition { from: vec![host], to, both: true, length }
        };
        let host = plan.client_host(0);
        plan.faults.push((
            2 * SECOND,
            if seed % 2 == 0 { isolate(host) } else { Fault::Pause { host, length } },
        ));
        plan.faults.extend((0..plan.nodes.len()).map(|node| (length + 8 * SECOND, isolate(node))));

        let mut run = Run::new(plan, None);
        (run.world.op_timeout, run.world.revoke_after) = (None, None);
        run.form();
        run.run_until(60 * SECOND, "the level", |run| (run.level() < Level::OWN).then(String::new));
        assert_eq!(run.run_after_forming().stats.unknown, 0, "some calls failed");
    });
}

#[test]
fn killed_programs_stop_waiting() {
    with_seeds(6, |seed| {
        let mut scene = Scene::new(seed);
        let Scene { mount, command, .. } = scene;
        let ino = create_file(&mut scene.run, command, "data");
        scene.run.call_ok(command, write(ino, &Bytes::from(vec![1; 200_000])));
        scene.run.call_ok(mount, stat(ino));
        scene.run.world.mount(mount).kill_after = Some(Duration::from_millis(250));
        scene.cut_off(1, 60);

        let read = Call::Read { ino, range: ByteRange { offset: 0, length: 4096 } };
        for call in [read, create(ROOT, "new", NewKind::File, 0), unlink("data"), stat(scene.file)]
        {
            scene.silent_since = scene.run.world.now;
            scene.run.call(mount, call).unwrap_err();
            scene.assert_elapsed(0..1);
        }
    });
}

/// The shorter delays also end requests that were about to succeed.
#[test]
fn workloads_stay_consistent_when_programs_are_killed() {
    with_seeds(6, |seed| {
        let mut run = Run::new(Plan { mounts: true, ..plan_with_pauses(seed) }, None);
        run.world.kill_after = Some(Duration::from_millis([250, 20, 3][seed as usize % 3]));
        assert!(run.run_all_phases().stats.unknown > 0, "no request was abandoned");
    });
}

#[test]
fn a_removal_can_wait_in_advance_for_only_its_own_subtree() {
    with_seeds(3, |seed| {
        let mut scene = Scene::new(seed);
        let other = create_delegated(&mut scene.run, scene.holder, ROOT, "b", NewKind::Directory);
        scene.run.call_ok(scene.holder, Call::Flush);
        scene.run.call_ok(scene.command, stat(other));
        scene.pause_holder();
        scene.run.run_for(5 * SECOND);

        for (directory, seconds) in [(other, AFTER_LEASE), (scene.directory, AFTER_GRACE)] {
            let query = Query::AwaitSilentWriters(directory);
            scene.run.call_ok(scene.command, Call::Query(query));
            scene.assert_elapsed(seconds);
            assert_eq!(scene.run.namespace().writer(directory), None);
        }
    });
}
