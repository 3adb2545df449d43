//! Draws the kind of cluster that a seed operates, and the settings of its machines.

use std::time::Duration;

use dfs_node::node::Start;
use dfs_proto::level::Level;
use dfs_proto::random::Random;

use super::machine::{COUNT_MAX, Settings, address};
use super::properties::AMPLE_MEMORY;

/// Space for about a dozen of the writers' chunks.
const SCARCE_MEMORY: u64 = 300 << 10;

/// Longer than a slow reboot, or the start of a replacement.
pub const LINGER: Duration = Duration::from_secs(40);

#[derive(Debug)]
pub struct Layout {
    pub machines: usize,
    pub replicas: u8,
    /// The release that new machines get.
    pub level: Level,
    /// The machines in `--peers`. A single one uses `--bootstrap`. All others use `--join`.
    pub listed: Vec<usize>,
    pub linger: Option<Duration>,
    count_max: usize,
    /// Whether the machines are in four racks, which are given as `--zone`.
    has_zones: bool,
    /// Whether some machines fill up.
    has_small_machines: bool,
}

impl Layout {
    pub fn draw(random: &mut Random) -> Self {
        let machines = [2, 3, 3, 3, 3, 4, 4, 5][random.below(8) as usize];
        Layout {
            machines,
            replicas: if machines > 2 && random.chance(1, 8) { 3 } else { 2 },
            level: if random.chance(1, 5) {
                random.fork(); // Regression seeds depend on the numbers that are drawn.
                Level::OLDEST
            } else {
                Level::OWN
            },
            listed: (0..[1, 2, 3, 3, 5][random.below(5) as usize].min(machines)).collect(),
            count_max: [1, 2, 2, COUNT_MAX][random.below(4) as usize],
            has_zones: random.chance(1, 8),
            has_small_machines: random.chance(1, 6),
            linger: None,
        }
    }

    pub fn settings(&self, random: &mut Random, machine: usize) -> Settings {
        let is_small = self.has_small_machines && machine > 0 && random.chance(1, 2);
        Settings {
            start: self.start(machine),
            count: self.count_max.min(1 + random.below(self.count_max as u64 + 1) as usize),
            memory: if is_small { SCARCE_MEMORY } else { AMPLE_MEMORY << random.below(2) },
            zone: if self.has_zones { format!("rack{}", machine % 4) } else { String::new() },
            level: self.level,
            linger: self.linger,
        }
    }

    pub fn start(&self, machine: usize) -> Start {
        let replicas = self.replicas;
        let peers = self.listed.iter().map(|&listed| address(listed, 0)).collect();
        if self.listed == [machine] {
            Start::Bootstrap { replicas }
        } else if self.listed.contains(&machine) {
            Start::Peers { peers, replicas }
        } else {
            Start::Join(peers)
        }
    }
}
