//! Stalled, absent and slow nodes may delay a client, but must not cause errors.

use dfs_proto::health;

use super::*;

impl Cluster {
    /// A cluster of small nodes, which a test can fill quickly.
    fn small(seed: u64, nodes: usize) -> Cluster {
        Cluster::with_memory(seed, vec![""; nodes], 16 << 20)
    }

    /// Writes a new file of incompressible bytes.
    fn store(&mut self, client: Pid, length: usize) -> (InodeId, Bytes) {
        let (ino, _) = self.create(client);
        let bytes = Bytes::from(Random::new(ino.0).bytes(length));
        self.write(client, ino, 0, &bytes);
        (ino, bytes)
    }

    fn fill_to(&mut self, client: Pid, percent: u64) {
        let target = self.capacity() * percent / 100;
        while self.leader().namespace().space().used < target {
            self.store(client, MIB / 2);
        }
    }

    fn capacity(&self) -> u64 {
        self.leader().namespace().capacity()
    }

    fn follower_pids(&self) -> Vec<Pid> {
        let followers = self.run.world.nodes().filter(|(_, node)| node.leader_term().is_none());
        followers.map(|(pid, _)| pid).collect()
    }

    fn codes(&self) -> Vec<&'static str> {
        let problems = health::problems(&self.leader().report(), None);
        problems.iter().map(|problem| problem.code.name()).collect()
    }

    /// Pauses the `stalled` nodes for 5 s. Makes the call after 3 s, when they have been declared
    /// dead, and asserts that it succeeds and that their data is reported as unavailable rather
    /// than lost.
    fn call_during_stall(&mut self, stalled: &[Pid], client: Pid, call: Call) -> Reply {
        stalled.iter().for_each(|&pid| self.run.world.pause(pid));
        self.run.run_for(3 * SECOND);
        let token = self.run.send(client, call);
        self.run.run_for(2 * SECOND);
        let codes = self.codes();
        stalled.iter().for_each(|&pid| self.run.world.resume(pid));
        let reply = self.run.wait(token).expect("the call succeeds once the nodes resume");
        assert!(codes.contains(&"DATA_UNAVAILABLE") && !codes.contains(&"DATA_LOST"), "{codes:?}");
        reply
    }
}

#[test]
fn a_read_waits_while_all_holders_stall() {
    let mut cluster = Cluster::new(1, 5);
    let writer = cluster.client();
    let reader = cluster.client();
    let (ino, bytes, holders) = loop {
        let (ino, bytes) = cluster.store(writer, 100_000);
        let holders = cluster.place(ChunkHash::of(&bytes)).unwrap().holders;
        if !holders.contains(&cluster.leader().id()) {
            break (ino, bytes, holders);
        }
    };
    let stalled: Vec<Pid> = holders.iter().map(|&node| cluster.pid_of(node)).collect();
    let read = Call::Read { ino, range: ByteRange { offset: 0, length: 100_000 } };
    let reply = cluster.call_during_stall(&stalled, reader, read);
    assert!(matches!(reply, Reply::Bytes(read) if read == bytes));
}

#[test]
fn a_write_waits_while_more_nodes_stall_than_the_reserve_covers() {
    let mut cluster = Cluster::small(2, 5);
    let client = cluster.client();
    cluster.fill_to(client, 85);
    let (ino, _) = cluster.create(client);
    let write = crate::calls::write(ino, &Bytes::from(vec![1; 100_000]));
    cluster.call_during_stall(&cluster.follower_pids()[..2], client, write);
}

#[test]
fn a_write_waits_for_space_that_a_stalled_client_has_reserved() {
    let mut cluster = Cluster::small(7, 3);
    let stalled = cluster.caching_client();
    let writer = cluster.client();
    let reserve = |bytes| Call::Op(Op::SetReservation { bytes, numbers: Default::default() });
    cluster.call(stalled, reserve(16 << 20));
    let (ino, _) = cluster.create(writer);
    cluster.run.world.pause(stalled);
    let write = cluster.run.send(writer, crate::calls::write(ino, &vec![1; MIB].into()));
    cluster.run.run_for(4 * SECOND);
    assert!(!cluster.run.is_complete(write));
    cluster.run.world.resume(stalled);
    cluster.call(stalled, reserve(0));
    cluster.run.wait(write).expect("the reservation is released");
}

#[test]
fn a_call_does_not_time_out_while_its_own_process_is_stopped() {
    let mut cluster = Cluster::new(3, 3);
    let client = cluster.client();
    let (ino, _) = cluster.create(client);
    let write = crate::calls::write(ino, &Bytes::from(vec![1; 2 * MIB]));
    let mkdir = Call::Op(create_op(ROOT, "directory", NewKind::Directory, false));
    // The whole machine is suspended, and the client is the first to run again.
    let nodes: Vec<Pid> = cluster.run.world.nodes().map(|(pid, _)| pid).collect();
    nodes.iter().for_each(|&pid| cluster.run.world.pause(pid));
    let calls = [write, mkdir].map(|call| cluster.run.send(client, call));
    cluster.run.world.pause(client);
    cluster.run.run_for(30 * SECOND);
    cluster.run.world.resume(client);
    cluster.run.run_for(SECOND);
    nodes.iter().for_each(|&pid| cluster.run.world.resume(pid));
    for call in calls {
        cluster.run.wait(call).expect("the client's pause does not count toward the timeout");
    }
}

#[test]
fn capacity_is_stable_while_one_node_is_down() {
    let mut cluster = Cluster::small(4, 4);
    let client = cluster.client();
    cluster.fill_to(client, 80);
    let capacity = cluster.capacity();
    let node = cluster.follower_pids()[0];
    cluster.run.world.pause(node);
    for _ in 0..12 {
        cluster.run.run_for(SECOND / 2);
        cluster.store(client, 50_000);
        assert_eq!(cluster.capacity(), capacity);
    }
    assert!(cluster.codes().contains(&"RESERVE_IN_USE"), "{:?}", cluster.codes());
}

#[test]
fn a_dead_member_expires_unless_that_would_fill_the_cluster() {
    for (percent, expires) in [(20, true), (75, false)] {
        let mut cluster = Cluster::small(5, 4);
        let client = cluster.client();
        cluster.fill_to(client, percent);
        let capacity = cluster.capacity();
        let node = cluster.follower_pids()[0];
        cluster.run.world.kill(node, Death::Killed);
        cluster.run.run_for(590 * SECOND);
        assert!(cluster.codes().contains(&"NODE_DOWN"));
        cluster.run.run_for(20 * SECOND);
        assert_eq!(cluster.codes().is_empty(), expires, "{:?}", cluster.codes());
        assert_eq!(cluster.capacity() < capacity, expires);
    }
}

#[test]
fn slow_node_is_avoided_and_reported() {
    let mut cluster = Cluster::new(6, 5);
    let client = cluster.client();
    let host = cluster.run.world.processes[&cluster.follower_pids()[0]].host;
    for _ in 0..20 {
        cluster.store(client, 100_000);
    }
    let latency = 100 * MILLISECOND;
    cluster.run.world.network.slow.insert(host, latency);
    let began = cluster.run.world.now;
    for _ in 0..50 {
        cluster.store(client, 100_000);
    }
    let round_trips = (cluster.run.world.now - began) / (2 * latency);
    assert!(round_trips <= 2, "waited for {round_trips} round trips to the slow node");
    cluster.run.run_for(6 * SECOND);
    let problems = health::problems(&cluster.leader().report(), None);
    assert_eq!(cluster.codes(), ["NODE_SLOW"]);
    assert!(problems[0].text.starts_with(&format!("{} is slow", address(host))), "{problems:?}");
    cluster.run.world.network.slow.clear();
    cluster.run.run_for(8 * SECOND);
    assert_eq!(cluster.codes(), [""; 0]);
}
