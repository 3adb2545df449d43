//! Access times: what they cost, and that all caches show them despite races and faults.

use dfs_client::environment::Environment;
use dfs_proto::types::Timestamp;
use dfs_proto::wire::namespace::SetTime;

use super::speculation::{Load, sample};
use super::*;
use crate::calls::fork;
use crate::plan::{Fault, LEADER};

const SIZE: usize = 4096;
/// Ten seconds, less the time for which a kernel may keep attributes.
const VISIBLE_AFTER: u64 = 6 * SECOND;

fn old(step: u64) -> Timestamp {
    Timestamp { seconds: -1_000_000 - step as i64, nanos: 0 }
}

fn set(ino: InodeId, set: SetAttributes) -> Call {
    Call::Op(Op::SetAttributes { ino, set, required_owner: None })
}

fn touch(ino: InodeId, time: Timestamp) -> Call {
    set(ino, SetAttributes { atime: Some(SetTime::At(time)), ..SetAttributes::default() })
}

impl Cluster {
    fn count_reads_of(&mut self, client: Pid) {
        let environment = Environment { counts_reads: true, ..Environment::default() };
        self.run.world.processes.get_mut(&client).unwrap().set_environment(environment);
    }

    fn old_files(&mut self, count: u64) -> InodeId {
        let directory = self.fill("set", 0..count, SIZE);
        let client = self.client();
        let files = self.run.list(client, directory).unwrap();
        self.run.call_all(client, files.iter().map(|file| touch(file.attributes.ino, old(0))));
        directory
    }

    fn read_sample(&mut self, client: Pid, directory: InodeId, number: u64) {
        let ino = self.look_up(client, directory, &sample(number));
        self.call(client, Call::Open { ino });
        assert_eq!(self.read(client, ino, 0, SIZE), content(number, SIZE));
        self.call(client, Call::Close { ino });
    }

    fn atime(&mut self, client: Pid, parent: InodeId, number: u64) -> Timestamp {
        let name = name(&sample(number));
        match self.call(client, Call::Query(Query::Lookup { parent, name })) {
            Reply::Query(QueryReply::Attributes(found)) => found.atime,
            other => panic!("lookup returned {other:?}"),
        }
    }

    fn read_all(&mut self, clients: &[Pid], directory: InodeId, count: u64) -> Load {
        self.load(clients, |cluster| {
            for &client in clients {
                (0..count).for_each(|at| cluster.read_sample(client, directory, at * 7919 % count));
            }
            cluster.run.run_for(VISIBLE_AFTER);
        })
    }
}

/// With few delegations, the files are cached in pages.
#[test]
fn an_epoch_costs_one_request_per_thousand_files_once() {
    const FILES: u64 = 1100;
    for (delegations_max, is_fork) in [(65_536, false), (512, false), (65_536, true)] {
        let mut cluster = Cluster::new(83, 3);
        let mut directory = cluster.old_files(FILES);
        cluster.run.world.delegations_max = delegations_max;
        cluster.run.world.cache_bytes = Some(1 << 30);
        let clients = cluster.readers(2);
        if is_fork {
            cluster.call(clients[0], fork(directory, ROOT, name("fork")));
            directory = cluster.look_up(clients[0], ROOT, "fork");
        }
        (0..2).for_each(|_| _ = cluster.read_all(&clients, directory, FILES));
        cluster.count_reads_of(clients[0]);
        for requests in [2, 0] {
            let load = cluster.read_all(&clients, directory, FILES);
            assert_eq!((load.requests, load.recalls, load.data_bytes), (requests, 0, 0));
        }
        // This one must not get the pages that the leader encoded earlier.
        let late = cluster.readers(1);
        cluster.read_all(&late, directory, FILES);
        for client in [clients, late].concat() {
            assert!(
                (0..FILES).all(|at| (cluster.atime(client, directory, at) == old(0)) == is_fork)
            );
        }
    }
}

#[test]
fn all_caches_agree_with_the_last_read_or_touch() {
    const FILES: u64 = 4;
    for seed in 0..6 {
        let mut random = Random::new(seed);
        let mut cluster = Cluster::new(seed, 3);
        let directory = cluster.old_files(FILES);
        let clients = [cluster.writeback_client(), cluster.caching_client(), cluster.client()];
        clients.into_iter().for_each(|client| cluster.count_reads_of(client));
        // `None` after a read.
        let mut expected = [Some(old(0)); FILES as usize];
        for step in 1..=120 {
            let (client, number) = (clients[random.below(3) as usize], random.below(FILES));
            let ino = cluster.look_up(client, directory, &sample(number));
            match random.below(3) {
                0 => {
                    cluster.read_sample(client, directory, number);
                    expected[number as usize] = None;
                }
                1 => {
                    cluster.call(client, touch(ino, old(step)));
                    expected[number as usize] = Some(old(step));
                }
                _ => {
                    cluster.call(clients[0], Call::Op(Op::AcquireWrite { ino }));
                    let chmod = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
                    cluster.call(clients[0], set(ino, chmod));
                }
            }
            cluster.run.run_for((1 + random.below(700)) * MILLISECOND);
            if step % 40 == 0 {
                let (host, death) = (LEADER, Death::Killed);
                cluster.run.begin(Fault::Crash { host, death, restart_after: SECOND });
                cluster.run.run_for(5 * SECOND);
            }
            if step % 10 != 0 {
                continue;
            }
            cluster.run.run_for(VISIBLE_AFTER);
            for (number, expected) in (0..).zip(expected) {
                let seen = clients.map(|client| cluster.atime(client, directory, number));
                let is_right = expected.map_or(seen[0] > old(0), |time| seen[0] == time);
                assert!(is_right && seen == [seen[0]; 3], "{seed}, {step}: {seen:?}, {expected:?}");
            }
        }
    }
}

#[test]
fn a_paused_client_learns_of_a_read_that_ended_another_session() {
    let mut cluster = Cluster::new(84, 3);
    let directory = cluster.old_files(2);
    let [reader, cleaner] = [(); 2].map(|()| cluster.caching_client());
    cluster.count_reads_of(reader);
    assert_eq!(cluster.atime(cleaner, directory, 0), old(0));
    // A backup tool hides its read.
    cluster.read_sample(reader, directory, 1);
    let ino = cluster.look_up(reader, directory, &sample(1));
    cluster.call(reader, touch(ino, old(0)));
    cluster.run.world.pause(cleaner);
    cluster.read_sample(reader, directory, 0);
    cluster.call(reader, Call::EndSession);
    cluster.run.run_for(70 * SECOND);
    cluster.client();
    cluster.run.world.resume(cleaner);
    cluster.run.run_for(3 * SECOND);
    assert!(cluster.atime(cleaner, directory, 0) > old(0));
    assert_eq!(cluster.atime(cleaner, directory, 1), old(0));
}
