//! What the daemon sees of the kernel model's threads in /proc.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};

use dfs_mount::fs::threads::{Activity, Threads};
use dfs_proto::random::Random;
use dfs_proto::time::Time;

pub struct ThreadTable {
    /// The daemon's threads.
    pub own: BTreeSet<u32>,
    /// The threads that are in a call of the `stat` family.
    pub in_stat: BTreeSet<u32>,
    /// The threads for which the daemon has waited until they were asleep.
    pub asleep: BTreeSet<u32>,
    /// How often the daemon has found a thread in another call.
    pub path_calls: u64,
    random: Random,
}

#[derive(Clone)]
pub struct Proc(Arc<Mutex<ThreadTable>>);

impl Proc {
    pub fn new(seed: u64) -> Self {
        let (own, in_stat, asleep, path_calls) = Default::default();
        let table = ThreadTable { own, in_stat, asleep, path_calls, random: Random::new(seed) };
        Proc(Arc::new(Mutex::new(table)))
    }

    pub fn table(&self) -> MutexGuard<'_, ThreadTable> {
        self.0.lock().expect("the simulation has one thread")
    }
}

impl Threads for Proc {
    fn activity(&mut self, _: Time, thread: u32) -> Activity {
        let mut table = self.table();
        if thread == 0 {
            return Activity::Unknown;
        }
        if !table.asleep.remove(&thread) && table.random.chance(1, 16) {
            return Activity::Running;
        }
        if table.in_stat.contains(&thread) || table.own.contains(&thread) {
            return Activity::Unknown;
        }
        table.path_calls += 1;
        Activity::UsesPath
    }

    fn is_own(&self, thread: u32) -> bool {
        self.table().own.contains(&thread)
    }
}
