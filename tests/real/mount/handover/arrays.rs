//! Replaces a mount while it shares the pages of a mapped array with another.

use std::fs;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::thread;
use std::time::Duration;

use dfs_test_support::mapping::{MapMode, Mapping};
use dfs_test_support::{Cluster, Mount, require, wait_until, with_private_descriptors};

use super::{TIMEOUT, open, replace};

const ROW: usize = 2048;
const SIZE: usize = 32 * ROW;
/// A mount may refuse to be replaced while recalls of its dirty pages leave no gap.
const TIME_BETWEEN_SYNCS: Duration = Duration::from_millis(100);

/// Ends the ranks even after a panic, because their scope waits for them.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

/// Counts up in every second row. Returns the first row that has lost its count, if any.
fn count(path: &Path, rank: usize, rounds: &AtomicU32, stops: &AtomicBool) -> Option<usize> {
    let file = open(path).unwrap();
    let mapping = Mapping::new(&file, SIZE, MapMode::SharedWrite).unwrap();

    while !stops.load(SeqCst) {
        let round = rounds.fetch_add(1, SeqCst);
        for at in (rank * ROW..SIZE).step_by(2 * ROW) {
            if mapping.load(at, 4).unwrap() != round.to_le_bytes() {
                stops.store(true, SeqCst);
                return Some(at / ROW);
            }
            mapping.store(at, &(round + 1).to_le_bytes()).unwrap();
        }
        // The other rank's commits then meet the dirty pages of the replaced mount.
        if rank == 1 {
            mapping.sync().unwrap();
            thread::sleep(TIME_BETWEEN_SYNCS);
        }
    }

    mapping.sync().unwrap();
    None
}

#[test]
fn replacement_keeps_the_rows_of_another_mount() {
    require!(Fuse);
    with_private_descriptors(|| {
        let cluster = Cluster::start(1);
        let [first, other] = [0; 2].map(|_| Mount::with(&["--nodes", &cluster.addresses()]));
        let paths = [&first, &other].map(|mount| mount.path().join("array"));
        fs::write(&paths[0], [0; SIZE]).unwrap();
        let (rounds, stops) = ([0; 2].map(AtomicU32::new), AtomicBool::new(false));

        let mut processes = vec![first];
        thread::scope(|scope| {
            let (paths, rounds, stops) = (&paths, &rounds, &stops);
            let stop = StopOnDrop(stops);
            let ranks = [0, 1]
                .map(|rank| scope.spawn(move || count(&paths[rank], rank, &rounds[rank], stops)));
            for _ in 0..3 {
                let before = rounds[1].load(SeqCst);
                wait_until(TIMEOUT, "the other rank advances", || {
                    rounds[1].load(SeqCst) > before + 2 || stops.load(SeqCst)
                });
                processes.push(replace(&cluster, &processes[0]));
            }

            drop(stop);
            assert_eq!(ranks.map(|rank| rank.join().unwrap()), [None; 2]);
        });

        for (row, bytes) in fs::read(&paths[1]).unwrap().chunks(ROW).enumerate() {
            assert_eq!(bytes[..4], rounds[row % 2].load(SeqCst).to_le_bytes(), "row {row}");
        }
    });
}
