//! The plan of a run: cluster size, network speed and fault schedule, all derived from the seed
//! before the run begins.
//!
//! A basic plan contains only faults that the cluster guarantees to mask. At most one node at a
//! time (the *victim*) is killed, corrupted or partitioned for long. The next one follows only when
//! the cluster can tolerate its loss. Any other affected node returns before it can be declared
//! dead, at most [`DEPOSED_FOR`] after a new leader is elected. In a cluster with zones, a rack
//! counts as one victim. The plans in [`realistic`] extend the basic ones beyond this guarantee.

use std::ops::Range;

use dfs_proto::limits;
use dfs_proto::random::Random;
use dfs_proto::types::Address;

use crate::world::network::Speed;
use crate::world::workers::WorkerOptions;
use crate::world::{Death, MILLISECOND, SECOND};

pub mod realistic;

/// Placeholder for the host of whichever node is the leader when the fault begins.
pub const LEADER: usize = usize::MAX;

/// A briefly partitioned leader returns this long after its successor is elected.
pub const DEPOSED_FOR: u64 = 500 * MILLISECOND;
/// Additional time until the old leader reaches the new one. A connection attempt made during the
/// partition must time out, and the next attempt waits for the backoff and for something to send.
const RECONNECT_TIME: u64 = (limits::DIAL_TIMEOUT.as_nanos()
    + (limits::REDIAL_DELAY_MIN.as_nanos() << (limits::SHORT_DIALS_MAX - 1))
    + limits::HEARTBEAT_INTERVAL.as_nanos()) as u64;
/// Allowance for network latency.
const LATENCIES: u64 = 100 * MILLISECOND;
const _: () = assert!(
    DEPOSED_FOR + RECONNECT_TIME + LATENCIES < limits::PREDECESSOR_WAIT_MIN.as_nanos() as u64
);
/// A partition that is shorter than this is brief.
const BRIEF_MAX: u64 = 2 * SECOND;

/// One fault. Hosts are numbered: first the nodes of the plan, then the clients.
#[derive(Clone, Debug)]
pub enum Fault {
    /// Kills the process, and later restarts it at the same address.
    Crash { host: usize, death: Death, restart_after: u64 },
    /// Stops the process temporarily.
    Pause { host: usize, length: u64 },
    /// Blocks messages from `from` to `to`, and with `both` also in the reverse direction.
    Partition { from: Vec<usize>, to: Vec<usize>, both: bool, length: u64 },
    /// Adds latency to all of the host's traffic.
    Slow { host: usize, by: u64, length: u64 },
    /// Resets random connections.
    Resets { count: u64 },
    /// Silently drops this share of the host's connections. New ones work.
    DeadConnections { host: usize, percent: u64 },
    /// Blocks messages from the host to `towards`, then kills the host or pauses it for `stop`. The
    /// blocked messages are lost, including replies to requests that it already executed.
    Mute { host: usize, towards: Vec<usize>, length: u64, stop: Option<u64> },
    /// Suspends a machine that runs a node and a client. After it resumes, the other nodes stay
    /// unreachable for `later` nanoseconds.
    Suspend { host: usize, client: usize, others: Vec<usize>, length: u64, later: u64 },
    /// A bit flips in some chunks of a node.
    Corrupt { host: usize, count: u64 },
    /// A client creates a directory whose log entry makes these nodes panic.
    Panic { hosts: Vec<usize> },
    /// These nodes panic whenever they apply a command of the given kind.
    Panics { hosts: Vec<usize>, command: PanicIn, length: u64 },
    /// These nodes are unreachable at the same time.
    Outage { hosts: Vec<usize>, outage: Outage },
    /// The first node to reach this state immediately becomes unreachable.
    OutageOn(Trigger, Outage),
    /// The process gets the CPU only once per period.
    Busy { host: usize, period: u64, length: u64 },
    /// An MTU black hole: a connection of the host stalls at its first large frame.
    SmallFrames { host: usize, length: u64 },
    /// Starts a rolling upgrade. The last old nodes may be unreachable for a while before they are
    /// upgraded.
    Upgrade { stragglers: Option<Outage> },
}

/// A period during which nodes are unreachable but keep their RAM.
#[derive(Clone, Copy, Debug)]
pub struct Outage {
    pub length: u64,
    /// Whether the processes are stopped. Otherwise they are partitioned from all others.
    pub is_stopped: bool,
}

/// A state that lasts so briefly that faults at random times would miss it.
#[derive(Clone, Copy, Debug)]
pub enum Trigger {
    Candidate,
    Halted,
    /// The voters are changing by joint consensus.
    Joint,
    RaiseProposed,
    /// The node sends or receives a Raft snapshot.
    Snapshot,
}

/// The commands that [`Fault::Panics`] affects.
#[derive(Clone, Copy, Debug)]
pub enum PanicIn {
    OneOrphan,
    Freeing,
    Repair,
    Membership,
    Sessions,
    Subtrees,
    Names,
}

impl PanicIn {
    const ALL: [Self; 7] = [
        Self::OneOrphan,
        Self::Freeing,
        Self::Repair,
        Self::Membership,
        Self::Sessions,
        Self::Subtrees,
        Self::Names,
    ];
}

impl Fault {
    /// Whether the fault is short, and ends early when there is a new leader.
    pub fn is_brief(&self) -> bool {
        match self {
            Fault::Partition { length, .. } => *length < BRIEF_MAX,
            Fault::Suspend { .. } => true,
            _ => false,
        }
    }

    /// The one host that this fault silences, if there is exactly one.
    fn silenced(&self) -> Option<usize> {
        match self {
            Fault::Pause { host, .. }
            | Fault::Suspend { host, .. }
            | Fault::Mute { host, stop: Some(_), .. } => Some(*host),
            Fault::Partition { from, to, .. } if to.len() > 1 => {
                from.first().copied().filter(|_| from.len() == 1)
            }
            Fault::Partition { from, to, .. } => to.first().copied().filter(|_| from.len() > 1),
            _ => None,
        }
    }

    /// Whether starting this fault during the given active fault could cost the cluster two nodes.
    ///
    /// In a long partition between the leader and one follower, the leader may declare the follower
    /// dead. If the leader were then silenced, the follower could be elected without knowing that
    /// it was declared dead, and could declare the old leader dead too.
    pub fn conflicts_with(&self, active_faults: &Fault, nodes: usize) -> bool {
        let Fault::Partition { from, to, length, .. } = active_faults else { return false };
        let (&[from], &[to]) = (from.as_slice(), to.as_slice()) else { return false };
        let long_between_nodes = from < nodes && to < nodes && *length >= BRIEF_MAX;
        long_between_nodes && self.silenced().is_some_and(|host| host == from || host == to)
    }
}

/// One in this many seeds removes nodes one after another, see [`Plan::attrition`].
pub const ATTRITION_SEEDS: u64 = 5;

/// The plan of one run. All times are in nanoseconds, all sizes in bytes.
#[derive(Clone, Debug)]
pub struct Plan {
    pub seed: u64,
    /// Memory of each node; 0 for a node that only votes.
    pub nodes: Vec<u64>,
    /// Whether all nodes start with a fixed list (`--peers`). Otherwise one bootstraps, and the
    /// others join.
    pub uses_peer_list: bool,
    /// Replicas per chunk.
    pub replicas: u8,
    /// Zone of each node; an empty string if the node has none.
    pub zones: Vec<&'static str>,
    pub clients: usize,
    /// Number of simulated application threads per client. Each makes one call at a time.
    pub actors_per_client: usize,
    pub speed: Speed,
    /// Each fault with its start time, relative to the start of the workload. Sorted by time.
    pub faults: Vec<(u64, Fault)>,
    /// Duration of the workload phase.
    pub length: u64,
    /// Maximum length of a write.
    pub write_max: u64,
    /// Whether the clients are mounts. If there are three or more, the last one is a plain client.
    pub mounts: bool,
    /// Whether nodes are removed one after another, as fast as the cluster can tolerate.
    pub attrition: bool,
    /// Whether attrition uses drains wherever possible. Never set at random.
    pub drains_only: bool,
    /// Whether a Byzantine client takes part, see `faults/byzantine.rs`. Never set at random.
    pub byzantine: bool,
    /// Whether processes handle events in batches, as a real event loop does. See `World::batches`.
    pub batches: bool,
    /// The worker threads of clients and mounts, if they have any.
    pub workers: Option<WorkerOptions>,
    /// Number of nodes, starting at host 0, that run the previous release until restarted. If
    /// there are any, so does the first client.
    pub older_nodes: usize,
    /// Number of metadata nodes.
    pub metadata_nodes: usize,
    /// Number of nodes that may legitimately be declared dead.
    pub victims: usize,
    /// The machine of each node; empty if each has its own.
    pub machines: Vec<usize>,
    /// How much of the capacity is used before the workload begins.
    pub fill_percent: u64,
    /// How much faster or slower than true time a clock may run.
    pub drift_ppm: u64,
    /// `None` in a basic plan, which also lacks the subtree workload.
    pub scenario: Option<realistic::Scenario>,
}

impl Plan {
    /// Generates a basic plan. Scripted scenarios and regression seeds depend on the plan that each
    /// seed produces, so the order of random draws must not change.
    pub fn basic(seed: u64) -> Plan {
        Plan::basic_with(seed, None)
    }

    /// A larger cluster with five metadata nodes and some data nodes.
    pub fn with_data_nodes(seed: u64) -> Plan {
        Plan { metadata_nodes: 5, ..Plan::basic_with(seed, Some(7 + seed as usize % 3)) }
    }

    /// A cluster of 30 to 36 nodes.
    pub fn with_many_nodes(seed: u64) -> Plan {
        Plan::basic_with(seed, Some(30 + seed as usize % 7))
    }

    /// A cluster in four racks. The only fault: all nodes of one rack die, stop or are cut off.
    pub fn with_failing_rack(seed: u64) -> Plan {
        const RACKS: [&str; 4] = ["north", "east", "south", "west"];
        let mut random = Random::new(seed ^ 0x7ac4);
        let count = 12 + seed as usize % 23;
        let mut plan = Plan::basic_with(seed, Some(count)).without_faults();
        (plan.nodes, plan.older_nodes) = (vec![256 << 20; count], 0);
        plan.zones = (0..count).map(|host| RACKS[host % RACKS.len()]).collect();
        // The first rack has the bootstrap node, which is usually the leader.
        let failing = RACKS[if random.chance(1, 2) { 0 } else { 1 }];
        let (rack, others): (Vec<usize>, _) =
            (0..count + plan.clients).partition(|&host| plan.zones.get(host) == Some(&failing));
        let at = SECOND + random.below(plan.length / 2);
        let length = random.below(9 * SECOND);
        let each = |fault: &dyn Fn(usize) -> Fault| rack.iter().map(|&host| fault(host)).collect();
        let crash = |death| each(&|host| Fault::Crash { host, death, restart_after: length });
        let faults: Vec<Fault> = match random.below(4) {
            0 => crash(Death::Killed),
            1 => crash(Death::PowerLoss),
            2 => each(&|host| Fault::Pause { host, length }),
            _ => vec![Fault::Partition { from: rack.clone(), to: others, both: true, length }],
        };
        plan.faults = faults.into_iter().map(|fault| (at, fault)).collect();
        Plan { victims: rack.len(), ..plan }
    }

    /// `count` is the number of nodes, or `None` for a random number.
    fn basic_with(seed: u64, count: Option<usize>) -> Plan {
        let mut random = Random::new(seed ^ 0x5eed);
        let choices = if random.chance(1, 4) { 5 } else { 2 };
        let drawn = 3 + random.below(choices) as usize;
        let count = count.unwrap_or(drawn);
        let small = seed % 8 == 5;
        let memory = if small { 1 << 20 } else { 256 << 20 };
        let mut nodes = vec![memory; count];
        // Sometimes one node votes but stores no chunks. At least three storage nodes remain, so
        // the cluster can still lose one.
        if count > 3 && random.chance(1, 3) {
            nodes[random.below(count as u64) as usize] = 0;
        }
        let clients = 2 + random.below(3) as usize;
        let speed = match random.below(3) {
            0 => Speed { latency_ns: 20_000, jitter_ns: 30_000, ns_per_byte: 1 },
            1 => Speed { latency_ns: 200_000, jitter_ns: 2 * MILLISECOND, ns_per_byte: 8 },
            _ => Speed { latency_ns: MILLISECOND, jitter_ns: 8 * MILLISECOND, ns_per_byte: 8 },
        };
        let length = (12 + random.below(14)) * SECOND;
        let attrition = seed % ATTRITION_SEEDS == 2;
        let faults = draw_faults(&mut random, &nodes, clients, length, attrition);
        let mut faults = faults;
        if seed % 6 == 5 {
            // The panic affects all nodes, or all but one.
            let spared = seed as usize / 6 % (count + 1);
            let hosts = (0..count).filter(|&host| host != spared).collect();
            faults.push((length - SECOND, Fault::Panic { hosts }));
            faults.sort_by_key(|(at, _)| *at);
        }
        let write_max = if random.chance(1, 6) { 1_500_000 } else { 60_000 };
        let actors_per_client = 1 + random.below(2) as usize;
        // Derived from the seed, because a random draw would change the plans of regression seeds.
        let mounts = matches!(seed % 6, 3 | 4);
        let zones = (0..count)
            .map(|node| if seed % 7 == 3 { ["east", "west", "north"][node % 3] } else { "" })
            .collect();
        // A single replica would not survive the faults.
        let replicas = if seed % 9 == 7 && nodes.iter().filter(|&&memory| memory > 0).count() > 3 {
            3
        } else {
            limits::REPLICAS_DEFAULT
        };
        Plan {
            seed,
            nodes,
            uses_peer_list: seed % 4 == 1,
            replicas,
            zones,
            clients,
            actors_per_client,
            speed,
            faults,
            length,
            write_max,
            mounts,
            attrition,
            drains_only: false,
            byzantine: false,
            // Derived from the seed, because a random draw would change the plans of regression
            // seeds.
            batches: seed % 7 == 6,
            workers: None,
            older_nodes: match seed % 5 {
                3 => count,
                4 => 1 + seed as usize % count,
                _ => 0,
            },
            metadata_nodes: limits::METADATA_NODES_MAX,
            victims: 1,
            machines: Vec::new(),
            fill_percent: 0,
            drift_ppm: 100,
            scenario: None,
        }
    }

    /// The same plan with worker threads in all clients and mounts.
    pub fn with_workers(self) -> Plan {
        Plan { workers: Some(WorkerOptions::default()), ..self }
    }

    /// The same cluster without any fault.
    pub fn without_faults(mut self) -> Plan {
        self.faults.clear();
        self.attrition = false;
        self
    }

    /// Whether fragmentation may leave no node with space for a chunk although the cluster has
    /// enough free bytes. Chunks are stored whole, so each node may have an unusable remainder. The
    /// cluster keeps one node's worth of space in reserve, which exceeds the sum of these
    /// remainders unless the nodes are tiny.
    ///
    /// A prefilled cluster has only small chunks, so fragmentation does not matter. It may still
    /// lack space if more than one node is absent.
    pub fn may_lack_space(&self) -> bool {
        if self.fill_percent > 0 {
            return self.victims > 1 || self.attrition;
        }
        let least = self.nodes.iter().copied().filter(|memory| *memory > 0).min().unwrap_or(0);
        least < self.nodes.len() as u64 * 2 * limits::CHUNK_BYTES_MAX as u64
    }

    /// Whether the cluster has data nodes, which store no metadata, by the time the clients start.
    /// This requires that no node runs an older release.
    pub fn has_data_nodes(&self) -> bool {
        self.metadata_nodes < self.nodes.len() && self.older_nodes == 0
    }

    pub fn is_mount(&self, client: usize) -> bool {
        self.mounts && client < self.clients && !(self.clients > 2 && client == self.clients - 1)
    }

    pub fn address(&self, host: usize) -> Address {
        match self.machines.get(host) {
            Some(machine) => {
                Address::Tcp { host: format!("machine{machine}"), port: 7400 + host as u16 }
            }
            None => super::run::address(host),
        }
    }

    /// All hosts, including those of the clients that a run adds for its own purposes.
    pub fn hosts(&self) -> Range<usize> {
        0..self.client_host(self.clients + 6)
    }

    pub fn client_host(&self, client: usize) -> usize {
        self.nodes.len() + client
    }
}

fn draw_faults(
    random: &mut Random,
    nodes: &[u64],
    clients: usize,
    length: u64,
    has_other_victims: bool,
) -> Vec<(u64, Fault)> {
    let mut faults = Vec::new();
    let victim =
        if random.chance(1, 2) { LEADER } else { random.below(nodes.len() as u64) as usize };
    let all: Vec<usize> = (0..nodes.len()).collect();
    let hosts = nodes.len() + clients;
    let when = |random: &mut Random| SECOND + random.below(length * 2 / 3);
    // Each plan has at most one long fault.
    let begins = when(random);
    let others: Vec<usize> = (0..hosts).filter(|&host| host != victim).collect();
    let client_hosts: Vec<usize> = (nodes.len()..hosts).collect();
    match random.below(10) {
        8 | 9 => {
            let length = 20 * MILLISECOND + random.below(900 * MILLISECOND);
            faults.push((
                begins,
                Fault::Mute { host: LEADER, towards: client_hosts.clone(), length, stop: None },
            ));
        }
        0..=2 => {
            let death = if random.chance(1, 2) { Death::Killed } else { Death::PowerLoss };
            faults.push((
                begins,
                Fault::Crash { host: victim, death, restart_after: random.below(6 * SECOND) },
            ));
        }
        3 => faults.push((begins, Fault::Pause { host: victim, length: random.below(8 * SECOND) })),
        4 => {
            let (from, to) =
                if random.chance(1, 2) { (vec![victim], others) } else { (others, vec![victim]) };
            faults.push((
                begins,
                Fault::Partition {
                    from,
                    to,
                    both: random.chance(1, 2),
                    length: random.below(9 * SECOND),
                },
            ));
        }
        5 => {
            let peer = victim.wrapping_add(1) % nodes.len();
            faults.push((
                begins,
                Fault::Partition {
                    from: vec![victim],
                    to: vec![peer],
                    both: random.chance(2, 3),
                    length: random.below(9 * SECOND),
                },
            ));
        }
        6 => faults.push((begins, Fault::Corrupt { host: victim, count: 1 + random.below(5) })),
        _ => {}
    }
    // There may be only one victim at a time.
    if has_other_victims {
        faults.clear();
    }
    // Short faults. They come one after another, so that they do not add up to a long one.
    let mut at = SECOND;
    while at < length * 4 / 5 {
        at += random.below(2500 * MILLISECOND);
        let brief = 50 * MILLISECOND + random.below(900 * MILLISECOND);
        let host = random.below(hosts as u64) as usize;
        // Long enough to elect another leader. The fault ends early once that happens.
        let deposing = 1000 * MILLISECOND + random.below(1000 * MILLISECOND);
        let fault = match random.below(12) {
            10 | 11 => Fault::Suspend {
                host: LEADER,
                client: nodes.len() + random.below(clients as u64) as usize,
                others: all.clone(),
                length: 1400 * MILLISECOND + random.below(600 * MILLISECOND),
                later: 200 * MILLISECOND + random.below(200 * MILLISECOND),
            },
            7 => Fault::Pause { host: LEADER, length: deposing },
            8 => {
                // Some clients stay on the leader's side.
                let rest =
                    (0..hosts).filter(|&host| host < nodes.len() || random.chance(2, 3)).collect();
                Fault::Partition {
                    from: vec![LEADER],
                    to: rest,
                    both: random.chance(3, 4),
                    length: deposing,
                }
            }
            9 => Fault::Mute {
                host: LEADER,
                towards: client_hosts.clone(),
                length: 20 * MILLISECOND + random.below(500 * MILLISECOND),
                stop: Some(deposing),
            },
            0 => Fault::Pause { host: random.below(nodes.len() as u64) as usize, length: brief },
            1 | 2 => {
                let rest = (0..hosts).filter(|&other| other != host).collect();
                let (from, to) =
                    if random.chance(1, 2) { (vec![host], rest) } else { (rest, vec![host]) };
                Fault::Partition { from, to, both: random.chance(1, 2), length: brief }
            }
            3 => Fault::Slow { host, by: random.below(300 * MILLISECOND), length: brief },
            _ => Fault::Resets { count: 1 + random.below(4) },
        };
        faults.push((at, fault));
        at += deposing + 1700 * MILLISECOND;
    }
    // Clients may be stopped, partitioned or killed for any length of time.
    for client in 0..clients {
        if random.chance(1, 3) {
            let host = nodes.len() + client;
            let length = random.below(14 * SECOND);
            let fault = match random.below(4) {
                0 => Fault::Pause { host, length },
                1 => Fault::Partition {
                    from: vec![host],
                    to: all.clone(),
                    both: random.chance(1, 2),
                    length,
                },
                2 => Fault::Partition { from: vec![host], to: vec![victim], both: true, length },
                _ => Fault::Crash {
                    host,
                    death: Death::Killed,
                    restart_after: random.below(3 * SECOND),
                },
            };
            faults.push((when(random), fault));
        }
    }
    faults.sort_by_key(|(at, _)| *at);
    faults
}
