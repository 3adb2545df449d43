//! A paused client loses only what another client needed.

use std::time::Duration;

use bytes::Bytes;
use dfs_client::Call;
use dfs_client::environment::Environment;
use dfs_proto::level::Level;
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, InodeId, ROOT};
use dfs_proto::wire::namespace::{AllocateMode, LockWait, NewKind, Query, SetLock};

use crate::calls::{create_delegated, create_file, name, read, unlink, write};
use crate::plan::{Fault, LEADER, Plan};
use crate::run::Run;
use crate::world::network::Pid;
use crate::world::{Death, SECOND};

struct Scene {
    run: Run,
    paused: Pid,
    other: Pid,
    /// A directory and two files in it, all delegated to `paused`.
    directory: InodeId,
    needed: InodeId,
    unrelated: InodeId,
}

#[derive(Debug, PartialEq, Eq)]
enum Session {
    Resumed,
    Ended,
}

fn scenes() -> impl Iterator<Item = Scene> {
    scenes_with_revoke_after(4)
}

fn scenes_with_revoke_after(seconds: u64) -> impl Iterator<Item = Scene> {
    dfs_test_support::seeds(0..4).map(move |seed| {
        let drawn = Plan::basic(seed).without_faults();
        let nodes = vec![256 << 20; 3];
        let plan = Plan { nodes, replicas: 2, clients: 0, mounts: false, older_nodes: 0, ..drawn };
        let mut run = Run::new(plan, None);
        run.form();
        run.run_until(60 * SECOND, "raising the level", |run| {
            (run.level() < Level::OWN).then(String::new)
        });
        (run.world.caches, run.world.writeback) = (true, true);
        run.world.use_short_times();
        run.world.revoke_after = Some(Duration::from_secs(seconds));
        let [paused, other] = [0, 1].map(|client| run.start_client(client));
        run.run_for(2 * SECOND);
        let directory = create_delegated(&mut run, paused, ROOT, "job", NewKind::Directory);
        let [needed, unrelated] = ["needed", "unrelated"].map(|name| {
            let ino = create_delegated(&mut run, paused, directory, name, NewKind::File);
            run.call(paused, Call::Open { ino }).unwrap();
            ino
        });
        run.call(paused, Call::Sync { ino: directory }).unwrap();
        Scene { run, paused, other, directory, needed, unrelated }
    })
}

impl Scene {
    fn write(&mut self, client: Pid, ino: InodeId, text: &'static str) {
        self.run.call(client, write(ino, &Bytes::from(text))).unwrap();
    }

    fn lock(&mut self, client: Pid, ino: InodeId) -> Result<(), Status> {
        let lock = SetLock {
            kind: LockKind::Flock,
            key: 1,
            range: LockRange::WHOLE,
            mode: Some(LockMode::Exclusive),
            wait: LockWait::Never,
            pid: 1,
        };
        self.run.call(client, Call::Lock { ino, lock }).map(drop)
    }

    fn entries(&mut self, client: Pid, directory: InodeId) -> usize {
        self.run.list(client, directory).unwrap().len()
    }

    fn configure(&mut self, client: Pid, environment: Environment) {
        self.run.world.processes.get_mut(&client).unwrap().set_environment(environment);
        self.run.run_for(2 * SECOND);
    }

    /// Starts a client like that of a diagnostic command.
    fn inspector(&mut self) -> Pid {
        (self.run.world.caches, self.run.world.writeback) = (false, false);
        let client = self.run.start_client(2);
        self.configure(client, Environment { inspects: true, ..Environment::default() });
        client
    }

    /// Preallocates a new file of this share of the capacity.
    fn allocate(&mut self, name: &str, percent: u64) -> Result<InodeId, Status> {
        let ino = create_file(&mut self.run, self.other, name);
        let length = self.run.namespace().space().capacity / 100 * percent;
        let range = ByteRange { offset: 0, length };
        let mode = AllocateMode::Reserve { keep_size: false };
        self.run
            .call(self.other, Call::Allocate { ino, range, mode, kill_privileges: false })
            .map(|_| ino)
    }

    fn fail_over(&mut self) {
        self.run.begin(Fault::Crash { host: LEADER, death: Death::Killed, restart_after: SECOND });
        self.run.run_for(10 * SECOND);
    }

    /// Pauses the client with buffered data in the unrelated file, and asserts that it survives.
    fn pause(&mut self, meanwhile: impl FnOnce(&mut Self)) -> Session {
        let session = self.run.world.session_of(self.paused).unwrap();
        self.write(self.paused, self.unrelated, "kept");
        self.run.world.pause(self.paused);
        if self.run.plan.seed >= 2 {
            self.run.run_for(90 * SECOND); // Long enough to lose the connection and its recalls.
        }
        meanwhile(self);
        self.run.fsck(self.other);
        if self.run.plan.seed % 2 == 1 {
            self.fail_over();
        }
        assert_eq!(self.run.namespace().attributes(self.unrelated).unwrap().size, 0);
        self.run.world.resume(self.paused);
        self.run.run_for(5 * SECOND);
        assert_eq!(read(&mut self.run, self.other, self.unrelated), "kept");
        if self.run.namespace().has_ended(session) { Session::Ended } else { Session::Resumed }
    }
}

#[test]
fn revoking_idle_delegations_loses_nothing() {
    for mut scene in scenes() {
        let Scene { paused, other, directory, needed, unrelated, .. } = scene;
        scene.lock(paused, unrelated).unwrap();
        let session = scene.pause(|scene| {
            scene.run.create(other, directory, "new", NewKind::File);
            scene.write(other, needed, "theirs");
        });
        assert_eq!(session, Session::Resumed);
        assert_eq!(scene.entries(paused, directory), 3);
        assert_eq!(read(&mut scene.run, paused, needed), "theirs");
        assert_eq!(scene.lock(other, unrelated), Err(Status::WouldBlock));
    }
}

/// When the partition heals, the leader receives renewals on links that the client has closed.
#[test]
fn late_renewal_does_not_end_a_suspended_session() {
    for (seconds, mut scene) in (0..3).flat_map(|n| scenes().map(move |scene| (n, scene))) {
        let Scene { paused, other, needed, unrelated, .. } = scene;
        let session = scene.run.world.session_of(paused).unwrap();
        let host = scene.run.plan.client_host(0);
        let routes = || (0..3).flat_map(|node| [(node, host), (host, node)]);
        scene.write(paused, unrelated, "kept");
        routes().for_each(|(from, to)| scene.run.world.block(from, to));
        scene.write(other, needed, "theirs");
        scene.run.run_for(seconds * SECOND);
        routes().for_each(|(from, to)| scene.run.world.unblock(from, to));
        scene.run.run_for(5 * SECOND);
        assert!(!scene.run.namespace().has_ended(session), "the session was evicted");
        assert_eq!(read(&mut scene.run, other, unrelated), "kept");
    }
}

#[test]
fn revoking_a_dirty_file_loses_only_that_file() {
    for mut scene in scenes() {
        let Scene { paused, other, needed, .. } = scene;
        scene.write(paused, needed, "stale data");
        assert_eq!(scene.pause(|scene| scene.write(other, needed, "theirs")), Session::Ended);
        assert_eq!(read(&mut scene.run, other, needed), "theirs");
    }
}

#[test]
fn revoking_a_changed_directory_loses_a_suffix_of_the_journal() {
    for mut scene in scenes() {
        let Scene { paused, other, directory, .. } = scene;
        let elsewhere = create_delegated(&mut scene.run, paused, ROOT, "else", NewKind::Directory);
        for (parent, name) in [(elsewhere, "before"), (directory, "lost"), (elsewhere, "after")] {
            create_delegated(&mut scene.run, paused, parent, name, NewKind::File);
        }
        let session = scene.pause(|scene| assert_eq!(scene.entries(other, directory), 2));
        assert_eq!(session, Session::Ended);
        assert_eq!([directory, elsewhere].map(|ino| scene.entries(other, ino)), [2, 1]);
    }
}

#[test]
fn revoking_a_lock_loses_no_buffered_data() {
    for is_granted_locally in [false, true] {
        for mut scene in scenes() {
            let Scene { paused, other, needed, .. } = scene;
            let ino = if is_granted_locally {
                needed
            } else {
                create_file(&mut scene.run, other, "lock")
            };
            scene.lock(paused, ino).unwrap();
            let session = scene.pause(|scene| {
                scene.run.run_for(6 * SECOND);
                scene.lock(other, ino).unwrap();
            });
            assert_eq!(session, Session::Ended);
        }
    }
}

#[test]
fn inspection_recalls_from_a_live_client_and_spares_a_silent_one() {
    for mut scene in scenes() {
        let Scene { paused, other, directory, needed, unrelated, .. } = scene;
        let inspector = scene.inspector();
        scene.write(paused, needed, "buffered");
        assert_eq!(read(&mut scene.run, inspector, needed), "buffered");
        scene.lock(paused, unrelated).unwrap();
        create_delegated(&mut scene.run, paused, directory, "journaled", NewKind::File);
        let session = scene.pause(|scene| {
            let path = vec![name("job"), name("unrelated")];
            scene.run.call(inspector, Call::Query(Query::Resolve { path })).unwrap();
            assert_eq!(scene.entries(inspector, directory), 2);
            assert_eq!(read(&mut scene.run, inspector, unrelated), "");
        });
        assert_eq!(session, Session::Resumed);
        assert_eq!(scene.entries(other, directory), 3);
        assert_eq!(scene.lock(other, unrelated), Err(Status::WouldBlock));
    }
}

/// A reader is asked to move the file's inline data into a chunk, and does so seconds later.
#[test]
fn background_compaction_spares_a_silent_writer() {
    for mut scene in scenes() {
        let Scene { paused, other, needed, .. } = scene;
        scene.run.call(paused, write(needed, &vec![1; 6000].into())).unwrap();
        read(&mut scene.run, other, needed);
        while scene.run.namespace().writer(needed).is_none() {
            scene.write(paused, needed, "written");
        }
        scene.run.run_for(SECOND / 10);
        scene.write(paused, needed, "buffered");
        assert_eq!(scene.pause(|scene| scene.run.run_for(30 * SECOND)), Session::Resumed);
        assert!(read(&mut scene.run, other, needed).starts_with(b"buffered"));
    }
}

#[test]
fn revoke_delay_protects_writes_and_locks_across_a_failover() {
    for mut scene in scenes_with_revoke_after(200) {
        let Scene { paused, other, unrelated, .. } = scene;
        let inspector = scene.inspector();
        let locked = create_file(&mut scene.run, other, "lock");
        scene.lock(paused, locked).unwrap();
        let cached = create_file(&mut scene.run, other, "cached");
        read(&mut scene.run, paused, cached);
        let session = scene.pause(|scene| {
            // The inspection shares a recall with a call that has to wait.
            let stat = || Call::Query(Query::Attributes { ino: unrelated });
            let waiting = scene.run.send(other, stat());
            scene.run.call(inspector, stat()).unwrap();
            scene.run.wait(waiting).unwrap_err();
            // What the client only caches is not protected.
            scene.write(other, cached, "theirs");
            scene.fail_over();
            scene.run.call(other, stat()).unwrap_err();
            scene.lock(other, locked).unwrap_err();
        });
        assert_eq!(session, Session::Resumed);
        assert_eq!(read(&mut scene.run, paused, cached), "theirs");
        assert_eq!(scene.lock(other, locked), Err(Status::WouldBlock));
    }
}

#[test]
fn revoke_delay_ends() {
    for mut scene in scenes_with_revoke_after(30) {
        let Scene { paused, other, needed, .. } = scene;
        scene.lock(paused, needed).unwrap();
        let session = scene.pause(|scene| {
            scene.run.run_for(28 * SECOND);
            scene.lock(other, needed).unwrap();
        });
        assert_eq!(session, Session::Ended);
    }
}

#[test]
fn full_cluster_spares_a_client_whose_eviction_would_not_help() {
    for mut scene in scenes() {
        scene.allocate("ballast", 91).unwrap();
        let session = scene.pause(|scene| {
            scene.run.run_for(20 * SECOND);
            assert_eq!(scene.allocate("too large", 50), Err(Status::NoSpace));
        });
        assert_eq!(session, Session::Resumed);
    }
}

#[test]
fn refused_request_evicts_only_the_client_that_holds_the_space() {
    for mut scene in scenes() {
        let ino = scene.allocate("unlinked", 70).unwrap();
        let holder = scene.inspector();
        let holders_session = scene.run.world.session_of(holder).unwrap();
        scene.run.call(holder, Call::Open { ino }).unwrap();
        scene.run.call(scene.other, unlink("unlinked")).unwrap();
        scene.run.world.pause(holder);
        let session = scene.pause(|scene| {
            scene.run.run_for(20 * SECOND);
            assert!(!scene.run.namespace().has_ended(holders_session));
            scene.allocate("new", 50).unwrap();
            assert!(scene.run.namespace().has_ended(holders_session));
        });
        assert_eq!(session, Session::Resumed);
    }
}

/// The new leader cannot free a file before the silent client has said whether it has it open.
#[test]
fn refused_request_evicts_a_client_that_has_not_reclaimed() {
    for mut scene in scenes() {
        scene.allocate("unlinked", 70).unwrap();
        scene.run.world.pause(scene.paused);
        scene.fail_over();
        scene.run.call(scene.other, unlink("unlinked")).unwrap();
        scene.allocate("new", 50).unwrap();
    }
}

/// The random workloads, while clients take turns to be stopped or partitioned past their lease.
pub(super) fn plan_with_pauses(seed: u64) -> Plan {
    let mut plan =
        Plan { older_nodes: 0, length: 24 * SECOND, ..Plan::basic(seed).without_faults() };
    for turn in 0..3 {
        let host = plan.client_host(turn as usize % plan.clients);
        let length = 6 * SECOND;
        let fault = match (seed + turn) % 3 {
            0 => Fault::Partition {
                from: vec![host],
                to: Vec::from_iter(0..plan.nodes.len()),
                both: true,
                length,
            },
            _ => Fault::Pause { host, length },
        };
        plan.faults.push(((1 + 8 * turn) * SECOND, fault));
    }
    plan
}

#[test]
fn workloads_stay_consistent_through_revocations() {
    crate::with_seeds(4, |seed| {
        let mut run = Run::new(plan_with_pauses(seed), None);
        run.world.use_short_times();
        run.run_all_phases();
    });
}

/// The delay ends just before, as, or after a client returns.
#[test]
fn workloads_stay_consistent_with_a_revoke_delay() {
    crate::with_seeds(6, |seed| {
        let mut run = Run::new(plan_with_pauses(seed), None);
        run.world.revoke_after =
            Some(Duration::from_millis([60_000, 5500, 6000, 6500][seed as usize % 4]));
        run.run_all_phases();
    });
}
