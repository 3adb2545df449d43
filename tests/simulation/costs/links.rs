//! Bytes and delays on machines that each have a node, clients, and a link of limited speed.

use dfs_proto::posix::xattr::XattrName;

use super::*;
use crate::calls;
use crate::world::links::Links;
use crate::world::network::Host;

impl Cluster {
    /// Gives each machine a link with this many Mbit/s.
    pub(super) fn linked(mut self, mbit: u64) -> Cluster {
        self.run.world.network.shared =
            Some(Links { ns_per_byte: 8000 / mbit, ..Links::default() });
        self
    }

    fn links(&mut self) -> &mut Links {
        self.run.world.network.shared.as_mut().expect("a linked cluster")
    }

    /// Makes the next client run on the machine of this node.
    pub(super) fn beside(&mut self, node: Host) -> &mut Cluster {
        let host = self.run.plan.client_host(self.clients + 1);
        self.run.world.local_nodes.insert(host, address(node));
        self.links().guests.insert(host, node);
        self
    }

    /// Runs `work`. Returns what each machine sent meanwhile, as a percentage of `bytes`.
    pub(super) fn percent_sent(
        &mut self,
        bytes: usize,
        work: impl FnOnce(&mut Cluster),
    ) -> Vec<u64> {
        self.links().outgoing.values_mut().for_each(|wire| wire.bytes = 0);
        work(self);
        self.links().outgoing.values().map(|wire| 100 * wire.bytes / bytes as u64).collect()
    }

    pub(super) fn put(&mut self, client: Pid, bytes: &Bytes) -> InodeId {
        let (ino, _) = self.create(client);
        self.write(client, ino, 0, bytes);
        ino
    }

    pub(super) fn time_of(&mut self, work: impl FnOnce(&mut Cluster)) -> u64 {
        let began = self.run.world.now;
        work(self);
        self.run.world.now - began
    }

    pub(super) fn add_node(&mut self) {
        let host = self.run.plan.nodes.len();
        self.run.plan.nodes.push(self.run.plan.nodes[0]);
        self.run.start_node(host, Start::Join(vec![address(0)]));
        self.run_until(|cluster| cluster.leader().map().members.len() > host);
    }

    pub(super) fn run_until(&mut self, is_done: impl Fn(&Cluster) -> bool) {
        let deadline = self.run.world.now + 60 * SECOND;
        while !is_done(self) {
            assert!(self.run.world.now < deadline, "{:?}", self.leader().report().repair);
            self.run.run_for(10 * MILLISECOND);
        }
    }

    /// Waits for repair and rebalancing.
    pub(super) fn until_placed(&mut self) {
        self.run_until(|cluster| {
            let repair = cluster.leader().report().repair;
            repair.known && repair.weak_chunks + repair.misplaced_chunks == 0
        });
    }

    /// Has each client write, close and rename files, about one per millisecond.
    fn publish_files(&mut self, clients: &[Pid], count: usize, size: usize) {
        let mut mkdir = |client: Pid| {
            let op = create_op(ROOT, &format!("d{client}"), NewKind::Directory, true);
            (client, self.add_inode(client, op))
        };
        let directories = Vec::from_iter(clients.iter().map(|client| mkdir(*client)));
        for number in 0..count {
            let mut renames = Vec::new();
            for &(client, directory) in &directories {
                let ino = self.add_inode(client, create_op(directory, "new", NewKind::File, true));
                self.write(client, ino, 0, &content(ino.0, size));
                self.close(client, ino);
                let rename = calls::rename(directory, name("new"), name(&number.to_string()));
                renames.push(self.run.send(client, rename));
            }
            renames.into_iter().for_each(|call| _ = self.run.wait(call).expect("a rename"));
            self.run.run_for(MILLISECOND);
        }
        clients.iter().for_each(|client| _ = self.call(*client, Call::Flush));
    }
}

/// Once the others upload chunks, one machine's inline data is no backlog. So some seeds have a
/// machine that never meets one, which adds its share for each of the other nodes.
#[test]
fn small_files_of_many_machines_bypass_the_leader() {
    let most_sent = [1, 2, 3, 4].map(|seed| {
        let mut cluster = Cluster::new(seed, 8).linked(200);
        cluster.run.world.durability = Durability::Buffered;
        let clients = Vec::from_iter((0..8).map(|node| cluster.beside(node).writeback_client()));
        let sent = cluster.percent_sent(8 * 150 * 16_000, |cluster| {
            cluster.publish_files(&clients, 150, 16_000);
            cluster.run.run_for(5 * SECOND);
        });
        sent.into_iter().max().expect("a node")
    });
    assert!(most_sent.iter().sum::<u64>() <= 4 * 150, "{most_sent:?}");
}

#[test]
fn small_writes_stay_inline_in_an_idle_cluster() {
    let mut cluster = Cluster::new(2, 3).linked(1000);
    let client = cluster.beside(1).writeback_client();
    let (_, uploads, _) = cluster.costs(client, |cluster| {
        cluster.publish_files(&[client], 100, 8000);
        let (database, _) = cluster.create_for_writeback(client);
        for transaction in 0..20 {
            cluster.write(client, database, 0, &content(transaction, 12_288));
            cluster.call(client, Call::Sync { ino: database });
        }
    });
    assert_eq!(uploads, 0);
}

#[test]
fn requests_are_not_repeated_while_their_responses_queue() {
    const QUERIES: usize = 150;
    let mut cluster = Cluster::new(2, 1).linked(10);
    let client = cluster.client();
    let (ino, _) = cluster.create(client);
    cluster.call(client, calls::set_xattr(ino, b"user.large", content(1, 60_000)));
    cluster.run.run_for(SECOND);
    let name = XattrName::new("user.large").expect("a valid name");
    let sent = cluster.percent_sent(QUERIES * 60_000, |cluster| {
        let query = || Call::Query(Query::Xattr { ino, name: name.clone() });
        let began = cluster.run.world.now;
        let queries = Vec::from_iter((0..QUERIES).map(|_| cluster.run.send(client, query())));
        for _ in 0..2 {
            let renewals = cluster.sent(client, "Renew").frames;
            cluster.run.run_for(3 * SECOND);
            assert!(cluster.sent(client, "Renew").frames > renewals, "the lease is running out");
        }
        queries.into_iter().for_each(|call| _ = cluster.run.wait(call).expect("a value"));
        assert!(cluster.run.world.now - began > 7 * SECOND, "the responses did not queue");
    });
    assert!(sent.iter().all(|percent| *percent <= 105), "{sent:?}");
}

#[test]
fn a_query_that_waited_for_a_recall_is_answered_once() {
    let mut cluster = Cluster::new(2, 1).linked(100);
    let (writer, reader) = (cluster.writeback_client(), cluster.client());
    let ino = cluster.add_inode(writer, create_op(ROOT, "file", NewKind::File, true));
    cluster.call(writer, calls::set_xattr(ino, b"user.large", content(1, 60_000)));
    cluster.call(writer, calls::write(ino, &content(2, 10)));
    let sent = cluster.percent_sent(60_000, |cluster| {
        cluster.run.world.pause(writer);
        let query = cluster.run.send(reader, calls::get_xattr(ino, b"user.large"));
        cluster.run.run_for(5 * SECOND / 2);
        cluster.run.world.resume(writer);
        cluster.run.wait(query).expect("a value");
    });
    assert!(sent.iter().all(|percent| *percent <= 120), "{sent:?}");
}

#[test]
fn concurrent_reads_fetch_a_long_layout_once() {
    const SLOTS: u64 = 16;
    const INLINE_BYTES: usize = 1000;
    let mut cluster = Cluster::new(2, 1).linked(100);
    let (writer, reader) = (cluster.client(), cluster.client());
    let (ino, _) = cluster.create(writer);
    let offsets = (0..SLOTS).map(|slot| slot * limits::SLOT_BYTES);
    offsets.clone().for_each(|at| cluster.write(writer, ino, at, &content(at, INLINE_BYTES)));
    let sent = cluster.percent_sent(SLOTS as usize * INLINE_BYTES, |cluster| {
        let read = |offset| Call::Read { ino, range: ByteRange { offset, length: 512 << 10 } };
        let reads = Vec::from_iter(offsets.map(|offset| cluster.run.send(reader, read(offset))));
        reads.into_iter().for_each(|call| _ = cluster.run.wait(call).expect("the data"));
    });
    assert!(sent.iter().all(|percent| *percent <= 300), "{sent:?}");
}

#[test]
fn writes_that_find_a_slot_full_share_its_compaction() {
    const WRITES: u64 = 400;
    let mut cluster = Cluster::new(2, 3).linked(200);
    let clients = [(); 4].map(|()| cluster.client());
    let ino = cluster.put(clients[0], &content(1, limits::SLOT_BYTES as usize));
    let sent = cluster.percent_sent(limits::SLOT_BYTES as usize, |cluster| {
        let mut writes = Vec::new();
        for (rank, client) in (0..).zip(clients) {
            for offset in (0..WRITES).map(|row| (4 * row + rank) * 600) {
                let (at, bytes) = (WriteAt::Offset(offset), content(offset, 500));
                let write = Call::Write { ino, at, bytes, kill_privileges: false };
                writes.push(cluster.run.send(client, write));
            }
        }
        writes.into_iter().for_each(|call| _ = cluster.run.wait(call).expect("a write"));
    });
    assert!(sent.iter().all(|percent| *percent <= 2500), "{sent:?}");
}

#[test]
fn a_burst_is_not_congestion() {
    let mut cluster = Cluster::new(2, 3).linked(8000);
    let client = cluster.writeback_client();
    let (_, uploads, _) = cluster.costs(client, |cluster| {
        for _ in 0..2 {
            for _ in 0..80 {
                let (ino, _) = cluster.create_for_writeback(client);
                cluster.write(client, ino, 0, &content(ino.0, 16_000));
            }
            cluster.call(client, Call::Flush);
        }
    });
    assert_eq!(uploads, 0);
}

#[test]
fn delay_is_not_congestion() {
    for is_local in [true, false] {
        let mut cluster = Cluster::new(2, 3).linked(1000);
        let client = if is_local { cluster.beside(0).client() } else { cluster.client() };
        let (ino, _) = cluster.create(client);
        cluster.run.world.network.speed.latency_ns = 8 * MILLISECOND;
        let (_, uploads, _) = cluster.costs(client, |cluster| {
            (0..8).for_each(|at| cluster.write(client, ino, at * 16_000, &content(at, 16_000)))
        });
        assert_eq!(uploads, 0);
    }
}

#[test]
fn write_throughs_become_chunks_while_the_leader_has_a_backlog() {
    let mut cluster = Cluster::new(3, 5).linked(100);
    let clients = Vec::from_iter((0..10).map(|_| cluster.client()));
    let files = Vec::from_iter(clients.iter().map(|&client| (client, cluster.create(client).0)));
    let mut uploads_of_pass = |pass: u64, writers: usize| {
        cluster.run.run_for(10 * SECOND);
        let before = cluster.sent_by_all("Put").frames;
        for number in 0..4 {
            let writes = Vec::from_iter(files[..writers].iter().map(|&(client, ino)| {
                let (at, bytes) =
                    (WriteAt::Offset(number * 16_000), content(pass * ino.0 + number, 16_000));
                cluster.run.send(client, Call::Write { ino, at, bytes, kill_privileges: false })
            }));
            writes.into_iter().for_each(|call| _ = cluster.run.wait(call).expect("a write"));
        }
        cluster.sent_by_all("Put").frames - before
    };
    assert!(uploads_of_pass(100, 10) >= 20, "appends become chunks");
    assert!(uploads_of_pass(201, 10) >= 20, "so do overwrites");
    assert_eq!(uploads_of_pass(302, 1), 0, "one writer alone causes no backlog");
}

#[test]
fn small_transfers_overtake_a_large_write() {
    let mut cluster = Cluster::new(4, 4).linked(400);
    let other = cluster.client();
    let samples = Vec::from_iter((0..8).map(|seed| cluster.put(other, &content(seed, 100_000))));
    let client = cluster.beside(3).client();
    let (ino, _) = cluster.create(client);
    let checkpoint = cluster.run.send(client, calls::write(ino, &content(10, 32 * MIB)));
    let time = cluster.time_of(|cluster| {
        for sample in samples {
            cluster.read(client, sample, 0, 100_000);
            cluster.put(client, &content(100 + sample.0, 65_536));
        }
    });
    assert!(time / 8 < 25 * MILLISECOND, "{time} ns");
    assert!(!cluster.run.is_complete(checkpoint));
    cluster.run.wait(checkpoint).expect("the large write succeeds");
}

#[test]
fn equally_slow_links_cause_few_duplicates() {
    let mut cluster = Cluster::new(5, 12).linked(100);
    let client = cluster.beside(11).client();
    let sent =
        cluster.percent_sent(32 * MIB, |cluster| _ = cluster.put(client, &content(1, 32 * MIB)));
    assert!(sent.iter().sum::<u64>() <= 150, "{sent:?}");
}

#[test]
fn a_slow_node_is_avoided_even_on_the_writers_machine() {
    for slow in [3, 4] {
        let mut cluster = Cluster::new(6, 5).linked(1000);
        let client = cluster.beside(4).client();
        (0..20).for_each(|seed| _ = cluster.put(client, &content(seed, 100_000)));
        cluster.run.world.network.slow.insert(slow, 200 * MILLISECOND);
        let time = cluster.time_of(|cluster| {
            (20..70).for_each(|seed| _ = cluster.put(client, &content(seed, 100_000)));
        });
        assert!(time < 800 * MILLISECOND, "{time} ns with node {slow} slow");
    }
}

#[test]
fn rebalancing_leaves_a_reader_most_of_its_link() {
    let mut cluster = Cluster::new(7, 4).linked(200);
    let writer = cluster.client();
    let files = Vec::from_iter((0..5).map(|seed| cluster.put(writer, &content(seed, 16 * MIB))));
    let reader = cluster.beside(4).client();
    let read = |cluster: &mut Cluster, ino| {
        cluster.time_of(|cluster| {
            (0..16).for_each(|at| _ = cluster.read(reader, ino, at << 20, MIB));
        })
    };
    let before = read(&mut cluster, files[0]);
    cluster.add_node();
    let during = read(&mut cluster, files[1]);
    assert!(7 * during <= 10 * before, "{before} ns, then {during} ns");
    assert!(cluster.leader().report().repair.misplaced_chunks > 0);
    let rest = cluster.time_of(Cluster::until_placed);
    assert!(rest < 5 * SECOND, "rebalancing took {rest} ns more without the reader");
}
