//! What a replica on the writer's machine saves, and what it must not make worse.

use std::collections::BTreeSet;

use dfs_client::environment::Placement;
use dfs_proto::cluster::replicas::REPLICAS_ATTRIBUTE;

use super::*;
use crate::calls;
use crate::world::network::Host;

/// A small chunk, so that a test can have many.
const PIECE: usize = 64 << 10;
/// Long enough for a repair scan of an idle cluster.
const SCAN: u64 = 35 * SECOND;

impl Cluster {
    fn stored_on(&self, host: Host) -> usize {
        self.run.world.node_on(host).expect("a node").chunks().usage().stored as usize
    }

    fn put_pieces(&mut self, client: Pid, count: usize) {
        for _ in 0..count {
            self.put(client, &content(self.names.into(), PIECE));
        }
    }

    /// Six machines that have each written 100 pieces.
    fn written_by_all(placement: Placement) -> Cluster {
        let mut cluster = Cluster::new(1, 6).linked(20);
        cluster.run.world.placement = Some(placement);
        for node in 0..6 {
            let client = cluster.beside(node).client();
            cluster.put_pieces(client, 100);
        }
        cluster
    }

    /// Kills a node, and returns once the leader knows it.
    fn lose_node(&mut self, host: Host) {
        let id = self.run.world.node_on(host).expect("a node").id();
        self.run.world.kill(self.pid_of(id), Death::PowerLoss);
        self.run_until(|cluster| !cluster.leader().map().is_live(id));
    }
}

#[test]
fn one_copy_leaves_the_writer_and_outlives_its_machine() {
    let mut cluster = Cluster::new(1, 6).linked(1000);
    let bytes = content(1, 16 * MIB);
    let [writer, neighbor, remote, survivor] =
        [5, 5, 1, 2].map(|node| cluster.beside(node).client());
    let (ino, _) = cluster.create(writer);
    let sent = cluster.percent_sent(bytes.len(), |cluster| {
        cluster.write(writer, ino, 0, &bytes);
        cluster.run.run_for(SCAN);
    });
    assert!(sent[5] <= 105 && sent.iter().sum::<u64>() <= 120, "{sent:?}");
    let again = cluster.percent_sent(bytes.len(), |cluster| _ = cluster.put(writer, &bytes));
    assert_eq!(again, [0; 6], "repeated data is not sent again");
    let read = |cluster: &mut Cluster, client| {
        cluster.percent_sent(bytes.len(), |it| assert!(it.read(client, ino, 0, 16 * MIB) == bytes))
    };
    assert_eq!(read(&mut cluster, neighbor), [0; 6]);
    assert!(read(&mut cluster, remote)[5] <= 25, "other readers prefer the hashed replicas");
    cluster.run.world.kill(writer, Death::PowerLoss);
    cluster.lose_node(5);
    read(&mut cluster, survivor);
}

#[test]
fn the_placement_option_overrides_the_default() {
    for (replicas, placement, is_local) in [
        ("1", None, false),
        ("1", Some(Placement::Local), true),
        ("2", Some(Placement::Spread), false),
        ("3", None, true),
    ] {
        let mut cluster = Cluster::new(2, 6).linked(1000);
        cluster.run.world.placement = placement;
        let client = cluster.beside(5).client();
        cluster.call(client, calls::set_xattr(ROOT, REPLICAS_ATTRIBUTE, replicas.into()));
        cluster.put_pieces(client, 40);
        cluster.run.run_for(SCAN);
        let expected = if is_local { 40..41 } else { 1..20 };
        assert!(expected.contains(&(cluster.stored_on(5) / PIECE)), "{replicas}, {placement:?}");
        assert_eq!(cluster.stored(), replicas.parse::<u64>().unwrap() * 40 * PIECE as u64);
    }
}

#[test]
fn replicas_span_all_the_zones_that_they_can() {
    for (zones, replicas, spanned) in [
        (["a", "a", "a", "b", "b", "b"], "2", 2),
        (["a", "b", "b", "b", "b", "b"], "3", 2),
        (["a", "a", "b", "b", "c", "c"], "3", 3),
    ] {
        let mut cluster = Cluster::in_zones(3, zones.into()).linked(1000);
        let client = cluster.beside(5).client();
        cluster.call(client, calls::set_xattr(ROOT, REPLICAS_ATTRIBUTE, replicas.into()));
        cluster.put_pieces(client, 40);
        for _ in 0..2 {
            assert_eq!(cluster.stored_on(5), 40 * PIECE);
            let leader = cluster.leader();
            for chunk in leader.namespace().chunk_locations() {
                let zone = |node: &NodeId| &leader.map().member(*node).unwrap().zone;
                assert_eq!(BTreeSet::from_iter(chunk.holders.iter().map(zone)).len(), spanned);
            }
            cluster.run.run_for(SCAN);
        }
    }
}

#[test]
fn nodes_on_the_writers_machine_fill_evenly() {
    let mut cluster = Cluster::new(4, 8);
    let hosts = (0..3).map(|node| format!("node{node}")).collect();
    let client = cluster.client();
    let process = cluster.run.world.processes.get_mut(&client).unwrap();
    process.set_environment(dfs_client::environment::Environment { hosts, ..Default::default() });
    // The client finds its nodes in the next map.
    cluster.add_node();
    cluster.run.run_for(3 * SECOND);
    cluster.put_pieces(client, 300);
    let pieces = [0, 1, 2].map(|host| cluster.stored_on(host) / PIECE);
    assert!(pieces.iter().all(|count| (85..135).contains(count)), "{pieces:?}");
}

#[test]
fn identical_data_from_many_machines_is_stored_once() {
    let mut cluster = Cluster::new(5, 10).linked(1000);
    let clients = Vec::from_iter((0..10).map(|node| cluster.beside(node).client()));
    let bytes = content(1, 4 * MIB);
    clients.into_iter().for_each(|client| _ = cluster.put(client, &bytes));
    let time = cluster.time_of(|it| it.run_until(|it| it.stored() == 2 * bytes.len() as u64));
    assert!(time < 10 * SECOND, "surplus replicas stayed for {time} ns");
    assert_eq!(cluster.stored_on(0), bytes.len(), "the first writer keeps its replica");
}

#[test]
fn one_writer_fills_the_cluster_and_leaves_the_repair_reserve() {
    let [spread, local] = [Placement::Spread, Placement::Local].map(|placement| {
        let mut cluster = Cluster::with_memory(6, vec![""; 5], 16 << 20).linked(20);
        cluster.run.world.placement = Some(placement);
        let client = cluster.beside(4).client();
        let mut pieces = 0;
        let refusal = loop {
            let (ino, _) = cluster.create(client);
            match cluster.run.call(client, calls::write(ino, &content(ino.0, PIECE))) {
                Ok(_) => pieces += 1,
                Err(status) => break status,
            }
            let excess = cluster.stored_on(4).saturating_sub(cluster.stored() as usize / 5);
            assert!(excess < 5 * MIB, "the writer's node has {excess} bytes more than the mean");
        };
        assert_eq!(refusal, Status::NoSpace);
        cluster.lose_node(3);
        cluster.run.run_for(SCAN);
        (pieces, cluster.leader().report().repair.weak_chunks)
    });
    assert!(local.0 >= spread.0 && local.1 <= spread.1, "{local:?} instead of {spread:?}");
}

#[test]
fn a_much_fuller_node_moves_just_enough_local_replicas() {
    let mut cluster = Cluster::with_memory(7, vec![""; 6], 16 << 20).linked(8000);
    let client = cluster.beside(5).client();
    // This burst ends before the client asks how full the node is.
    cluster.put_pieces(client, 180);
    assert_eq!(cluster.stored_on(5), 180 * PIECE);
    cluster.run.run_for(2 * SCAN);
    let kept = cluster.stored_on(5) / PIECE;
    assert!((90..120).contains(&kept), "{kept} pieces");
    assert!(cluster.sent_by_all("Bytes").frames as usize <= (180 - kept) * 11 / 10);
    assert_eq!(cluster.stored(), 2 * 180 * PIECE as u64);
}

#[test]
fn repair_is_about_as_fast_as_with_hashing() {
    let [spread, local] = [Placement::Spread, Placement::Local].map(|placement| {
        let mut cluster = Cluster::written_by_all(placement);
        cluster.lose_node(5);
        cluster.time_of(Cluster::until_placed)
    });
    assert!(2 * local <= 3 * spread, "{local} ns instead of {spread} ns");
}

#[test]
fn a_join_moves_no_more_than_the_new_nodes_share() {
    let mut cluster = Cluster::written_by_all(Placement::Local);
    cluster.add_node();
    cluster.run.run_for(SCAN);
    let moved = cluster.sent_by_all("Bytes").frames as usize;
    let share = 2 * 600 / 7;
    assert!((share / 2..share * 12 / 10).contains(&moved), "{moved} pieces");
    assert_eq!(moved, cluster.stored_on(6) / PIECE);
}

/// A lone writer's node has more than its share, and takes part in every repair. As in
/// `dfs-bench repair`, the time includes detecting the failure.
#[test]
fn repair_after_a_lone_writer_is_about_as_fast_in_a_half_full_cluster() {
    for lost in [4, 5] {
        let [spread, local] = [Placement::Spread, Placement::Local].map(|placement| {
            let mut cluster = Cluster::with_memory(8, vec![""; 6], 16 << 20).linked(10);
            cluster.run.world.placement = Some(placement);
            let client = cluster.beside(5).client();
            cluster.put_pieces(client, 320);
            cluster.time_of(|it| it.lose_node(lost)) + cluster.time_of(Cluster::until_placed)
        });
        assert!(2 * local <= 3 * spread, "node {lost}: {local} ns instead of {spread} ns");
    }
}
