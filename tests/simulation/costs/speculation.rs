//! Prefetching and read-ahead cost at most twice what fetching on demand would, plus a constant
//! per client, for any access pattern and any number of clients.

use super::*;
use crate::with_seeds;

/// Small, so that the constant is small too, and that nothing fits into the cache.
const CACHE_BYTES: usize = 8 << 20;
/// What a client with that cache may prefetch without having earned it: its allowances, the
/// requests that overdraw them, and a few seconds of refills.
const METADATA_SLACK: u64 = 250 << 10;
const DATA_SLACK: u64 = 2 << 20;
/// Size of the reply to a query about one file or extent, and of one entry in a listing.
const REPLY_BYTES: u64 = 400;
const ENTRY_BYTES: u64 = 160;

/// What the leader and the data nodes did for clients.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Load {
    pub requests: u64,
    pub metadata_bytes: u64,
    pub data_bytes: u64,
    pub recalls: u64,
}

impl Cluster {
    /// The load that `work` causes. Lease renewals do not count as requests.
    pub(super) fn load(&mut self, clients: &[Pid], work: impl FnOnce(&mut Cluster)) -> Load {
        let total = |cluster: &Cluster| {
            let kinds = ["Query", "Files", "Namespace", "other request"];
            let sent = clients.iter().flat_map(|pid| kinds.map(|kind| cluster.sent(*pid, kind)));
            let leader = cluster.pid_of(cluster.leader().id());
            Load {
                requests: sent.map(|sent| sent.frames).sum(),
                metadata_bytes: cluster.sent(leader, "other response").bytes,
                data_bytes: cluster.sent_by_all("Bytes").bytes,
                recalls: cluster.sent_by_all("recall notice").frames,
            }
        };
        let before = total(self);
        work(self);
        self.run.run_for(10 * MILLISECOND);
        let after = total(self);
        Load {
            requests: after.requests - before.requests,
            metadata_bytes: after.metadata_bytes - before.metadata_bytes,
            data_bytes: after.data_bytes - before.data_bytes,
            recalls: after.recalls - before.recalls,
        }
    }

    /// Starts caching clients, all at the same time.
    pub(super) fn readers(&mut self, count: usize) -> Vec<Pid> {
        self.run.world.caches = true;
        let first = self.clients + 1;
        self.clients += count;
        let clients = (first..first + count).map(|at| self.run.start_client(at)).collect();
        self.run.world.caches = false;
        self.run.run_for(3 * SECOND);
        clients
    }

    pub(super) fn look_up(&mut self, client: Pid, parent: InodeId, text: &str) -> InodeId {
        match self.call(client, Call::Query(Query::Lookup { parent, name: name(text) })) {
            Reply::Query(QueryReply::Attributes(found)) => found.ino,
            other => panic!("lookup returned {other:?}"),
        }
    }

    /// Creates a directory of files that contain `content(number, size)`.
    pub(super) fn fill(
        &mut self,
        text: &str,
        numbers: std::ops::Range<u64>,
        size: usize,
    ) -> InodeId {
        let writer = self.writeback_client();
        let directory = self.add_inode(writer, create_op(ROOT, text, NewKind::Directory, true));
        for number in numbers {
            let create = create_op(directory, &sample(number), NewKind::File, true);
            let ino = self.add_inode(writer, create);
            self.write(writer, ino, 0, &content(number, size));
            self.close(writer, ino);
        }
        shuffled::unmount(self, writer);
        directory
    }
}

pub(super) fn sample(number: u64) -> String {
    format!("sample_{number:013}.jpeg")
}

/// Generates the order in which each client visits its share of `count` items: runs of consecutive
/// items, which are dealt to the clients in turn and may be shuffled or sampled.
fn shares(random: &mut Random, count: u64, clients: usize) -> Vec<Vec<u64>> {
    let run = [1, 1, 2, 5, 40][random.below(5) as usize];
    let mut starts: Vec<u64> = (0..count).step_by(run as usize).collect();
    if random.chance(1, 2) {
        starts.sort_by_cached_key(|_| random.next());
    }
    let stride = clients * [1, 1, 3][random.below(3) as usize];
    let share = |client| starts.iter().skip(client).step_by(stride);
    let items = |start: &u64| *start..count.min(start + run);
    (0..clients).map(|client| share(client).flat_map(items).collect()).collect()
}

fn assert_bounded(load: Load, demand: Load, clients: usize) {
    let clients = clients as u64;
    println!("{clients} clients: {load:?}, on demand {demand:?}");
    assert!(load.requests <= 2 * demand.requests, "{load:?}, on demand {demand:?}");
    assert!(
        load.metadata_bytes <= 2 * demand.metadata_bytes + clients * METADATA_SLACK,
        "{load:?}, on demand {demand:?}"
    );
    assert!(
        load.data_bytes <= 2 * demand.data_bytes + clients * DATA_SLACK,
        "{load:?}, on demand {demand:?}"
    );
}

fn end_sessions(cluster: &mut Cluster, clients: &[Pid]) {
    for client in clients {
        cluster.call(*client, Call::EndSession);
        cluster.run.world.kill(*client, Death::Killed);
    }
}

#[test]
fn any_pattern_of_small_files_costs_at_most_twice_its_demand() {
    const PER_DIRECTORY: u64 = 600;
    const DIRECTORIES: u64 = 6;
    const SIZE: usize = 8192;
    let mut cluster = Cluster::new(81, 3);
    let numbers = |at| at * PER_DIRECTORY..(at + 1) * PER_DIRECTORY;
    let directories: Vec<InodeId> =
        (0..DIRECTORIES).map(|at| cluster.fill(&format!("d{at}"), numbers(at), SIZE)).collect();
    cluster.run.world.cache_bytes = Some(CACHE_BYTES);
    with_seeds(12, |seed| {
        let mut random = Random::new(seed);
        let clients = cluster.readers([1, 3, 8][seed as usize % 3]);
        let lists = random.chance(1, 2);
        let read_percent = [0, 30, 100, 100][random.below(4) as usize];
        let shares = shares(&mut random, DIRECTORIES * PER_DIRECTORY, clients.len());
        let mut demand = Load::default();
        let load = cluster.load(&clients, |cluster| {
            for (&client, share) in clients.iter().zip(shares) {
                for directory in directories.iter().filter(|_| lists) {
                    cluster.run.list(client, *directory).expect("a listing");
                    demand.requests += 2;
                    demand.metadata_bytes += PER_DIRECTORY * ENTRY_BYTES;
                }
                for number in share {
                    let directory = directories[(number / PER_DIRECTORY) as usize];
                    let ino = cluster.look_up(client, directory, &sample(number));
                    let reads = random.chance(read_percent, 100);
                    if reads {
                        assert_eq!(cluster.read(client, ino, 0, SIZE), content(number, SIZE));
                        demand.data_bytes += SIZE as u64;
                    }
                    let queries = u64::from(!lists || reads);
                    demand.requests += queries;
                    demand.metadata_bytes += queries * REPLY_BYTES;
                }
            }
        });
        assert_bounded(load, demand, clients.len());
        end_sessions(&mut cluster, &clients);
    });
}

#[test]
fn any_pattern_in_one_file_costs_at_most_twice_its_demand() {
    const MEBIBYTES: usize = 96;
    let (mut cluster, _, ino) = read_ahead::cold_file(MEBIBYTES);
    cluster.run.world.cache_bytes = Some(4 * CACHE_BYTES);
    with_seeds(12, |seed| {
        let mut random = Random::new(seed);
        let clients = cluster.readers([1, 2, 4][seed as usize % 3]);
        let length = [16 << 10, 128 << 10, 256 << 10, MIB][random.below(4) as usize];
        let shares = shares(&mut random, (MEBIBYTES * MIB / length) as u64, clients.len());
        let mut demand = Load::default();
        let load = cluster.load(&clients, |cluster| {
            for (&client, share) in clients.iter().zip(shares) {
                for block in share.into_iter().take(500) {
                    cluster.read(client, ino, block * length as u64, length);
                    demand.requests += 1;
                    demand.metadata_bytes += REPLY_BYTES;
                    // Partial chunks come with a proof.
                    demand.data_bytes += length as u64 + 256;
                }
            }
        });
        assert_bounded(load, demand, clients.len());
        end_sessions(&mut cluster, &clients);
    });
}

#[test]
fn random_reads_do_not_refetch_layouts_that_exceed_the_cache() {
    const SLOTS: u64 = 4096;
    const READS: u64 = 2000;
    let (mut cluster, _, base) = read_ahead::cold_file(64);
    let writer = cluster.client();
    let files: Vec<InodeId> = (0..8).map(|_| cluster.create(writer).0).collect();
    for &to in &files {
        for to_offset in (0..SLOTS << 20).step_by(64 * MIB) {
            let (from, from_offset, length) = (base, 0, 64 << 20);
            let copy =
                Call::Copy { from, from_offset, to, to_offset, length, kill_privileges: false };
            cluster.call(writer, copy);
        }
    }
    cluster.run.world.cache_bytes = Some(CACHE_BYTES);
    let reader = cluster.caching_client();
    let mut random = Random::new(1);
    let load = cluster.load(&[reader], |cluster| {
        for _ in 0..READS {
            let (ino, slot) = (files[random.below(8) as usize], random.below(SLOTS));
            assert_eq!(cluster.read(reader, ino, slot << 20, 4096)[..8], (slot % 64).to_le_bytes());
        }
    });
    assert!(load.metadata_bytes <= 2 * READS * REPLY_BYTES, "{load:?}");
}

/// Models mdtest-hard: each client stats and then removes its share of one directory.
#[test]
fn unused_delegations_are_returned_instead_of_recalled() {
    const FILES: u64 = 1200;
    let mut cluster = Cluster::new(82, 3);
    let parent = cluster.fill("shared", 0..FILES, 100);
    let clients = cluster.readers(12);
    let owner = |number: u64| clients[number as usize % clients.len()];
    (0..FILES).for_each(|number| _ = cluster.look_up(owner(number), parent, &sample(number)));
    let load = cluster.load(&clients, |cluster| {
        for number in 0..FILES {
            let name = name(&sample(number));
            cluster.call(owner(number), Call::Op(Op::Unlink { parent, name }));
        }
    });
    assert!(load.recalls <= FILES / 2, "{load:?}");
}

#[test]
fn listing_does_not_evict_an_open_file() {
    let mut cluster = Cluster::new(83, 3);
    let directory = cluster.fill("set", 0..600, 100);
    cluster.run.world.delegations_max = 100;
    let reader = cluster.caching_client();
    let ino = cluster.look_up(reader, directory, &sample(0));
    cluster.call(reader, Call::Open { ino });
    let other = cluster.fill("other", 0..600, 100);
    cluster.run.list(reader, other).expect("a listing");
    cluster.run.run_for(SECOND);
    let stat = Call::Query(Query::Attributes { ino });
    assert_eq!(cluster.requests_for(reader, &[stat]), (0, 0));
}
