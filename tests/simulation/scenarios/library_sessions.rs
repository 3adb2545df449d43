//! The sessions of clients that can reconnect are evicted soon, and those of others are not.

use bytes::Bytes;
use dfs_client::Call;
use dfs_client::internal::{Environment, SessionKind};
use dfs_proto::level::Level;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, ROOT};
use dfs_proto::wire::namespace::NewKind;

use crate::calls::{create, create_file, name, unlink, write};
use crate::plan::{Fault, LEADER, Plan};
use crate::run::Run;
use crate::world::network::{Pid, Speed};
use crate::world::{Death, SECOND};

fn cluster(seed: u64) -> (Run, Pid) {
    let speed = Speed { latency_ns: 20_000, jitter_ns: 30_000, ns_per_byte: 1 };
    let (nodes, drawn) = (vec![48 << 20; 3], Plan::basic(seed).without_faults());
    let plan = Plan { nodes, replicas: 2, speed, metadata_nodes: 3, clients: 0, ..drawn };
    let mut run = Run::new(plan, None);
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
