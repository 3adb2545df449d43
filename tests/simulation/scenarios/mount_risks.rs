//! A worker vanishes, sometimes with the leader. However its session then ends, the cluster names
//! its host if a change is missing, and does not if it had finished its work.

use std::time::Duration;

use bytes::Bytes;
use dfs_client::environment::{Durability, Environment};
use dfs_client::{Call, Reply};
use dfs_proto::level::Level;
use dfs_proto::random::Random;
use dfs_proto::types::{InodeId, ROOT};
use dfs_proto::wire::namespace::{NewKind, Query, QueryReply, WriteAt};
use dfs_proto::wire::sessions::ClientDescription;
use libc::{O_RDONLY, O_RDWR, O_WRONLY};

use super::page_cache::jobs::{create_with, open, run_job};
use super::patience::quiet_plan;
use crate::calls::{create, read};
use crate::plan::{Fault, LEADER};
use crate::run::Run;
use crate::with_seeds;
use crate::world::network::Pid;
use crate::world::{Death, MILLISECOND, SECOND};

const OLD: &[u8] = b"input ";
const NEW: &[u8] = b"result";

/// What ends the wait for a vanished worker.
#[derive(Clone, Copy, Debug)]
enum Sequel {
    Nothing,
    Eviction,
    Revocation,
    Expiry,
}

const SEQUELS: [Sequel; 4] =
    [Sequel::Nothing, Sequel::Eviction, Sequel::Revocation, Sequel::Expiry];

struct Scene {
    run: Run,
    random: Random,
    worker: Pid,
    command: Pid,
    /// The file that the worker has used last.
    file: InodeId,
}

impl Scene {
    fn new(seed: u64) -> Scene {
        let mut run = Run::new(quiet_plan(seed), None);
        run.form();
        run.run_until(60 * SECOND, "the level", |run| (run.level() < Level::OWN).then(String::new));

        run.world.writeback = true;
        let nodes = Vec::from_iter((0..3).map(|host| run.plan.address(host)));
        let worker = run.world.start_mount(run.plan.client_host(0), nodes);
        run.world.mount(worker).set_environment(Environment {
            description: Some(ClientDescription { host_name: "w".into(), ..Default::default() }),
            revoke_after: Some(Duration::from_secs(4)),
            durability: Durability::Buffered,
            ..Environment::default()
        });

        run.world.caches = false;
        let command = run.start_client(1);
        let file = create_with(&mut run, command, "shared", OLD);
        run.call_ok(command, Call::Open { ino: file });
        Scene { run, random: Random::new(seed), worker, command, file }
    }

    fn write_new_file(&mut self) {
        self.file = run_job(&mut self.run, self.worker, async |kernel| {
            // With this choice, the kernel uses `O_CREAT`, which brings a write delegation.
            kernel.call(create(ROOT, "new", NewKind::File, 0), 2).await?;
            let file = open(&kernel, "new", O_WRONLY).await?;
            // A mount buffers nothing until its first write has reserved space.
            kernel.write(file, WriteAt::Offset(0), Bytes::from(OLD)).await?;
            kernel.sync(file).await?;
            kernel.write(file, WriteAt::Offset(0), Bytes::from(NEW)).await?;
            kernel.close(file).await.map(|()| file.ino)
        });
    }

    fn store_into_shared_file(&mut self, then_closes: bool) {
        run_job(&mut self.run, self.worker, async move |kernel| {
            let file = open(&kernel, "shared", O_RDWR).await?;
            let mapping = kernel.map(file).await.expect("a cached file");
            kernel.store(mapping, 0, NEW).await?;
            if then_closes {
                kernel.unmap(mapping).await;
                kernel.close(file).await?;
            }
            Ok(())
        });
    }

    fn evict_worker(&mut self, client: u32) {
        let eviction = self.run.send(self.command, Call::Evict(client));
        self.run.wait(eviction).unwrap();
    }

    fn worker_id(&self) -> u32 {
        (self.run.world.session_of(self.worker).unwrap().0 >> 32) as u32
    }

    fn vanish(&mut self, sequel: Sequel) {
        let client = self.worker_id();
        self.run.world.kill(self.worker, Death::PowerLoss);
        self.maybe_lose_leader();

        match sequel {
            Sequel::Nothing => {}
            Sequel::Eviction => self.evict_worker(client),
            Sequel::Revocation => _ = read(&mut self.run, self.command, self.file),
            Sequel::Expiry => self.run.run_for(620 * SECOND),
        }
        self.maybe_lose_leader();
    }

    /// Its node returns empty, and gets the record from a Raft snapshot.
    fn maybe_lose_leader(&mut self) {
        if self.random.chance(1, 2) {
            let death = Death::PowerLoss;
            self.run.begin(Fault::Crash { host: LEADER, death, restart_after: SECOND });
            self.run.run_for(30 * SECOND);
        }
    }

    fn is_worker_listed(&mut self) -> bool {
        let reply = self.run.call_ok(self.command, Call::Query(Query::MountsAtRisk));
        let Reply::Query(QueryReply::MountsAtRisk(mounts)) = reply else { panic!("{reply:?}") };
        assert!(mounts.iter().all(|it| it.process.as_ref().unwrap().host_name == "w"));
        !mounts.is_empty()
    }

    fn has_result(&mut self) -> bool {
        read(&mut self.run, self.command, self.file) == NEW
    }
}

#[test]
fn worker_that_vanishes_with_changes_is_named() {
    let mut losses = [0, 0];
    with_seeds(4, |seed| {
        for (sequel, maps) in SEQUELS.into_iter().flat_map(|it| [(it, false), (it, true)]) {
            let mut scene = Scene::new(seed);
            if maps {
                scene.store_into_shared_file(false)
            } else {
                scene.write_new_file()
            }
            scene.run.run_for(scene.random.below(500 * MILLISECOND));

            scene.vanish(sequel);

            let (is_listed, has_result) = (scene.is_worker_listed(), scene.has_result());
            assert!(is_listed || has_result, "{sequel:?}, mapped: {maps}");
            losses[usize::from(maps)] += u32::from(!has_result);
        }
    });
    assert!(!losses.contains(&0), "nothing was lost: {losses:?}");
}

#[test]
fn worker_that_vanishes_after_its_work_is_not_named() {
    with_seeds(4, |seed| {
        for sequel in SEQUELS {
            let mut scene = Scene::new(seed);
            scene.store_into_shared_file(true);
            scene.write_new_file();
            scene.run.run_for(25 * SECOND);
            run_job(&mut scene.run, scene.worker, async |kernel| {
                kernel.read(open(&kernel, "shared", O_RDONLY).await?, 0..6).await.map(drop)
            });

            scene.vanish(sequel);

            assert!(!scene.is_worker_listed() && scene.has_result(), "{sequel:?}");
        }
    });
}

/// A revocation counts only if the worker had buffered something, but then for good.
#[test]
fn worker_that_returns_is_named_exactly_if_it_has_lost_changes() {
    with_seeds(4, |seed| {
        for is_synced in [false, true] {
            let mut scene = Scene::new(seed);
            scene.write_new_file();
            if is_synced {
                scene.run.call_ok(scene.worker, Call::Sync { ino: scene.file });
            }
            scene.run.world.pause(scene.worker);
            let has_result = scene.has_result();
            assert_eq!(has_result, is_synced);
            scene.run.world.resume(scene.worker);
            scene.run.run_for(25 * SECOND);

            scene.vanish(Sequel::Eviction);

            assert_eq!(scene.is_worker_listed(), !has_result, "synced: {is_synced}");
        }
    });
}

#[test]
fn next_leader_knows_the_host_of_a_vanished_worker() {
    with_seeds(4, |seed| {
        let mut scene = Scene::new(seed);
        scene.write_new_file();
        let client = scene.worker_id();

        let death = Death::PowerLoss;
        scene.run.world.kill(scene.worker, death);
        scene.run.begin(Fault::Crash { host: LEADER, death, restart_after: 60 * SECOND });

        let reply = scene.run.call_ok(scene.command, Call::Sessions(None));
        let Reply::Sessions(sessions) = reply else { panic!("{reply:?}") };
        let worker = sessions.into_iter().find(|it| it.client == client).unwrap();
        assert_eq!(worker.origin, None);
        assert_eq!(worker.logged_origin.unwrap().process.host_name, "w");
        scene.evict_worker(client);
    });
}
