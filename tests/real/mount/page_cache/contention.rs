//! Runs racing threads under the conditions that expose stale caches.
//!
//! They share one CPU with busy loops, so they are preempted between receiving a reply and applying
//! it. Meanwhile `stat` callers overtake them, which makes the kernel discard their replies.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use dfs_proto::random::Random;
use dfs_test_support::{SetOnDrop, env_number};
use nix::sched::{CpuSet, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;

const SECONDS: u64 = 3;
const BUSY_THREADS_MAX: u64 = 6;

/// Runs `round` once for each variant, and continues until `DFS_SECONDS` have passed.
///
/// Rounds should be short and use a new file, because mounts stop caching a contended one.
pub fn rounds<V: std::fmt::Debug>(variants: &[V], round: impl Fn(&V, &mut Random)) {
    let end = Instant::now() + Duration::from_secs(env_number("DFS_SECONDS").unwrap_or(SECONDS));
    let mut random = Random::new(dfs_test_support::seeds(0..1).start);
    for (number, variant) in variants.iter().cycle().enumerate() {
        if number >= variants.len() && Instant::now() > end {
            break;
        }
        println!("round {number}: {variant:?}");
        round(variant, &mut random);
    }
}

/// A step that one thread repeats.
pub type Actor<'a> = Box<dyn FnMut(&mut Random) + Send + 'a>;

/// Repeats each of `others` on its own thread until `main` returns, while more threads `stat` and
/// list the `watched` files.
pub fn race<'a>(
    random: &mut Random,
    watched: &'a [PathBuf],
    mut others: Vec<Actor<'a>>,
    main: impl FnOnce(&mut Random) + Send,
) {
    let users = others.len();
    for path in watched {
        others.push(Box::new(move |_| _ = fs::metadata(path).unwrap()));
        others.push(Box::new(move |_| list(path.parent().unwrap())));
    }
    let mut cpu = CpuSet::new();
    cpu.set(sched_getcpu().unwrap()).unwrap();
    // User-Mode Linux has one CPU, but reports the number of the host's.
    let has_choice = std::thread::available_parallelism().unwrap().get() > 1;
    let stop = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            let _stop = SetOnDrop(stop);
            if has_choice {
                // The threads below inherit this.
                sched_setaffinity(Pid::from_raw(0), &cpu).unwrap();
            }
            // With one CPU, more loops would only starve the mounts.
            let busy_threads = if has_choice { 1 + random.below(BUSY_THREADS_MAX) } else { 1 };
            for _ in 0..busy_threads {
                scope.spawn(move || {
                    while !stop.load(Ordering::Relaxed) {
                        std::hint::black_box(());
                    }
                });
            }
            for (index, mut actor) in others.into_iter().enumerate() {
                let mut random = random.fork();
                scope.spawn(move || {
                    let _stop = SetOnDrop(stop);
                    if index < users && random.chance(1, 2) {
                        delay_wakeups();
                    }
                    while !stop.load(Ordering::Relaxed) {
                        actor(&mut random);
                        pause(&mut random);
                    }
                });
            }
            main(random);
        });
    });
}

/// Makes this thread wait for the CPU after each reply, instead of preempting a busy loop.
fn delay_wakeups() {
    // SAFETY: the parameters are integers, for which zero is valid, and outlive the call.
    assert_eq!(unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &std::mem::zeroed()) }, 0);
}

/// Makes this thread wait tens of milliseconds for the CPU after a reply.
pub fn starve() {
    delay_wakeups();
    // SAFETY: the call has no pointer parameters. On Linux, it affects only this thread.
    assert_ne!(unsafe { libc::nice(10) }, -1);
}

/// Varies the order of the threads.
pub fn pause(random: &mut Random) {
    std::thread::sleep(Duration::from_micros(random.below(3000)));
}

fn list(directory: &Path) {
    for entry in fs::read_dir(directory).unwrap() {
        entry.unwrap().metadata().unwrap();
    }
}
