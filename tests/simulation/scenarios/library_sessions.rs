//! The sessions of clients that can reconnect are evicted soon, and those of others are not.
//! Staged data lasts as long as its session.

use bytes::Bytes;
use dfs_client::environment::{Environment, SessionKind};
use dfs_client::{Call, Reply};
use dfs_proto::level::Level;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, ROOT};
use dfs_proto::wire::library::{Publish, StageFile};
use dfs_proto::wire::namespace::{NewKind, Op};

use crate::calls::{create, create_file, name, read, unlink, write};
use crate::plan::{Fault, LEADER, Plan};
use crate::run::Run;
use crate::with_seeds;
use crate::world::network::{Pid, Speed};
use crate::world::{Death, SECOND};

fn cluster(seed: u64) -> (Run, Pid) {
    let speed = Speed { latency_ns: 20_000, jitter_ns: 30_000, ns_per_byte: 1 };
    let (nodes, drawn) = (vec![48 << 20; 3], Plan::basic(seed).without_faults());
    let plan = Plan { nodes, replicas: 2, speed, metadata_nodes: 3, clients: 0, ..drawn };
    let mut run = Run::new(Plan { older_nodes: 0, ..plan }, None);
    run.form();
    (run.world.caches, run.world.revoke_after) = (false, None);
    let observer = run.start_client(0);
    run.run_until(30 * SECOND, "the level", |run| (run.level() < Level::OWN).then(String::new));
    run.run_for(2 * SECOND);
    (run, observer)
}

/// Starts a client that holds an unlinked file open.
fn start(run: &mut Run, index: usize, kind: SessionKind) -> (Pid, InodeId) {
    let client = run.start_client(index);
    let environment = Environment { kind, ..Environment::default() };
    run.world.processes.get_mut(&client).unwrap().set_environment(environment);
    let ino = create_file(run, client, "file");
    run.call_ok(client, write(ino, &Bytes::from(vec![1; 100_000])));
    run.call_ok(client, Call::Open { ino });
    run.call_ok(client, unlink("file"));
    (client, ino)
}

#[test]
fn an_exited_worker_frees_its_space_within_seconds() {
    for fails_over in [false, true] {
        let (run, _) = &mut cluster(fails_over.into());
        let (exited, freed) = start(run, 1, SessionKind::Reconnecting);
        let (_idle, kept) = start(run, 2, SessionKind::Reconnecting);
        let session = run.world.session_of(exited).unwrap();
        run.world.kill(exited, Death::Killed);
        if fails_over {
            run.begin(Fault::Crash { host: LEADER, death: Death::Killed, restart_after: SECOND });
        }
        run.run_for(15 * SECOND);
        assert!(run.namespace().session(session).is_none());
        assert!(!run.namespace().exists(freed) && run.namespace().exists(kept));

        let (paused, ino) = start(run, 3, SessionKind::Library);
        run.world.pause(paused);
        run.run_for(60 * SECOND);
        run.world.resume(paused);
        run.call_ok(paused, Call::Open { ino });
    }
}

/// The worker pauses at each moment of a change, whose reply is lost.
#[test]
fn session_gone_means_that_a_change_was_not_executed() {
    let (mut run, observer) = cluster(2);
    let mut executed = 0;
    for step in 0..6 {
        let (worker, _) = start(&mut run, 1 + step, SessionKind::Reconnecting);
        let change = |label: &str| create(ROOT, &format!("{label}{step}"), NewKind::File, 0);
        let (leader, host) = (run.leader_host().unwrap(), run.plan.client_host(1 + step));
        run.world.block(leader, host);
        let before = run.send(worker, change("before"));
        run.run_for(step as u64 * 50_000);
        run.world.pause(worker);
        run.run_for(15 * SECOND);
        run.world.drop_stalled(leader, host);
        run.world.unblock(leader, host);
        run.world.resume(worker);
        for after in ["a", "b"].map(|label| run.send(worker, change(label))) {
            assert_eq!(run.wait(after).err(), Some(Status::SessionGone));
        }
        let result = run.wait(before);
        let entries = run.list(observer, ROOT).unwrap();
        if entries.iter().any(|entry| entry.name == name(&format!("before{step}"))) {
            assert_eq!(result.err(), Some(Status::Disconnected));
            executed += 1;
        }
        assert_eq!(entries.len(), executed);
    }
    assert!(executed > 0);
}

/// Stages and fills a replacement for `/target`. Returns the call that publishes it.
fn stage(run: &mut Run, client: Pid, data: &Bytes, fault: impl Fn(&mut Run, u64)) -> Call {
    let (parent, name) = (ROOT, name("target"));
    let new = StageFile { parent, name: name.clone(), mode: 0o644, umask: 0, uid: 0, gid: 0 };
    let token = run.send(client, Call::Op(Op::StageFile(new)));
    fault(run, 0);
    let Ok(Reply::Op(reply)) = run.wait(token) else { panic!("cannot stage") };
    let ino = reply.attributes().unwrap().ino;
    let token = run.send(client, write(ino, data));
    fault(run, 1);
    run.wait(token).unwrap();
    Call::Op(Op::Publish(Publish { ino, parent, name, replaces: true }))
}

#[test]
fn an_atomic_write_survives_a_failover_and_invalidates_caches() {
    with_seeds(12, |seed| {
        let (ref mut run, writer) = cluster(seed);
        run.world.caches = true;
        let reader = run.start_client(1);
        let [old, new] = [1, 2].map(|byte| Bytes::from(vec![byte; 50_000]));
        let ino = create_file(run, reader, "target");
        run.call_ok(reader, write(ino, &old));
        let only_file = |run: &mut Run| {
            let [entry] = &run.list(reader, ROOT).unwrap()[..] else { panic!("not one entry") };
            read(run, reader, entry.attributes.ino)
        };
        let fault = |run: &mut Run, step| {
            if step == seed % 3 {
                run.run_for(Random::new(seed).below(200_000));
                let death = Death::Killed;
                run.begin(Fault::Crash { host: LEADER, death, restart_after: SECOND });
            }
        };
        let publish = stage(run, writer, &new, fault);
        run.run_for(15 * SECOND);
        assert_eq!(only_file(run), old);
        let token = run.send(writer, publish);
        fault(run, 2);
        run.wait(token).unwrap();
        assert_eq!(only_file(run), new);
    });
}

#[test]
fn staged_data_ends_with_a_killed_command_but_not_with_a_paused_one() {
    let (run, _) = &mut cluster(3);
    let [paused, file, tree] = [1, 2, 3].map(|index| run.start_client(index));
    let data = Bytes::from(vec![1; 50_000]);
    let publish = stage(run, paused, &data, |_, _| {});
    stage(run, file, &data, |_, _| {});
    run.call_ok(tree, Call::Op(Op::StageTree));
    assert_eq!(run.namespace().usage().inodes, 5);
    run.world.pause(paused);
    [file, tree].into_iter().for_each(|client| run.world.kill(client, Death::Killed));
    run.run_for(15 * SECOND);
    assert_eq!(run.namespace().usage().inodes, 2);
    run.world.resume(paused);
    run.call_ok(paused, publish);
}

/// A mount that vanishes along with the writer never tells a new leader which files it has open.
#[test]
fn staged_data_of_a_vanished_machine_lasts_for_the_grace_period() {
    for fails_over in [false, true] {
        let (run, _) = &mut cluster(fails_over.into());
        let [command, worker] = [1, 2].map(|index| run.start_client(index));
        let environment = Environment { kind: SessionKind::Reconnecting, ..Environment::default() };
        run.world.processes.get_mut(&worker).unwrap().set_environment(environment);
        run.world.caches = true;
        let mount = run.start_client(3);
        for writer in [command, worker] {
            stage(run, writer, &Bytes::from(vec![1; 50_000]), |_, _| {});
        }

        [command, worker, mount].into_iter().for_each(|client| run.world.pause(client));
        run.run_for(40 * SECOND);
        if fails_over {
            run.begin(Fault::Crash { host: LEADER, death: Death::Killed, restart_after: SECOND });
        }
        run.run_for(45 * SECOND);
        assert_eq!(run.namespace().usage().inodes, 3);

        run.run_for(10 * SECOND);
        assert_eq!(run.namespace().usage().inodes, 1);
    }
}
