//! A firewall forgets connections, or a client's address changes. Calls may pause, but not fail.

use std::time::Duration;

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_proto::random::Random;
use dfs_proto::types::ByteRange;

use crate::calls::{create_file, write};
use crate::plan::{Fault, Plan};
use crate::run::Run;
use crate::world::network::Pid;
use crate::world::{MILLISECOND, SECOND};
use crate::{check_plans, with_seeds};

/// Makes the calls in turn, and drops the client's connections before or during the first.
fn call_across_drop(run: &mut Run, client: Pid, first: Call, second: Option<Call>) -> Reply {
    let host = run.world.processes[&client].host;
    let percent = if run.world.random.chance(1, 2) { 100 } else { 60 };
    let is_idle = run.world.random.chance(1, 2);
    let delay = run.world.random.below(4 * run.plan.speed.latency_ns);
    let began = run.world.now;
    if is_idle {
        run.begin(Fault::DeadConnections { host, percent });
    }
    let token = run.send(client, first);
    if !is_idle {
        run.run_for(delay);
        run.begin(Fault::DeadConnections { host, percent });
    }
    let reply = run.wait(token).expect("a dead connection must not fail a call");
    let reply = second.map_or(reply, |call| run.call_ok(client, call));
    let took = (run.world.now - began) / MILLISECOND;
    assert!(took < 6000, "the pause was {took} ms");
    reply
}

#[test]
fn dead_connections_only_pause_calls() {
    with_seeds(36, |seed| {
        let plan = Plan::basic(seed).without_faults();
        let nodes = vec![256 << 20; plan.nodes.len()];
        let mut run = Run::new(Plan { nodes, ..plan }, None);
        run.form();
        let [writer, reader] = [0, 1].map(|client| run.start_client(client));
        for round in 0..4 {
            let ino = create_file(&mut run, writer, &format!("file{round}"));
            let length = 100_000 + run.world.random.below(900_000);
            let data = Bytes::from(vec![round + 1; length as usize]);
            call_across_drop(&mut run, writer, write(ino, &data), Some(Call::Sync { ino }));
            run.run_for(6 * SECOND);
            let read = Call::Read { ino, range: ByteRange { offset: 0, length } };
            let reply = call_across_drop(&mut run, reader, read, None);
            assert!(matches!(reply, Reply::Bytes(bytes) if bytes == data));
            run.run_for(6 * SECOND);
        }
    });
}

#[test]
fn a_proxy_that_stops_forwarding_only_pauses_transfers() {
    with_seeds(4, |seed| {
        let plan = Plan::basic(seed).without_faults();
        let nodes = vec![256 << 20; plan.nodes.len()];
        let mut run = Run::new(Plan { nodes, ..plan }, None);
        run.form();
        run.world.op_timeout = Some(Duration::from_secs(120));
        let [writer, reader] = [0, 1].map(|client| run.start_client(client));

        // The first round opens the connections to all nodes.
        for (round, chunks) in [(0, 12), (1, 2)] {
            let ino = create_file(&mut run, writer, &format!("file{round}"));
            let began = run.world.now;
            if round > 0 {
                [writer, reader].into_iter().for_each(|client| run.world.stall_proxy(client));
            }

            for byte in 1..=chunks {
                let data = Bytes::from(vec![16 * round + byte; 200_000]);
                run.call_ok(writer, write(ino, &data));
                run.call_ok(writer, Call::Sync { ino });
                let range = ByteRange { offset: 0, length: data.len() as u64 };
                let reply = run.call_ok(reader, Call::Read { ino, range });
                assert!(matches!(reply, Reply::Bytes(bytes) if bytes == data));
            }
            let took = (run.world.now - began) / SECOND;
            assert!(took < 50, "the transfers took {took} s");
        }
    });
}

#[test]
fn workloads_survive_dead_connections() {
    check_plans(8, |seed| {
        let random = &mut Random::new(seed);
        let mut plan = Plan::basic(seed).without_faults();
        (0..3).for_each(|_| plan.add_dead_connections(random));
        plan.faults.sort_by_key(|(at, _)| *at);
        plan
    });
}
