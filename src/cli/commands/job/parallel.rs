//! Runs a task on all hosts of a job in parallel, and prints per-host messages.

use std::io::{self, Write};
use std::sync::{Mutex, PoisonError};
use std::thread;

use crate::names::printable;

/// Maximum number of concurrent connection attempts. By default, sshd starts dropping connections
/// when ten are unauthenticated, and all connections may pass through one jump host.
pub(crate) const CONNECTIONS_MAX: usize = 10;
/// Concurrency limit for hosts that are already connected: effectively none.
pub(crate) const UNLIMITED: usize = dfs_proto::limits::NODES_MAX;

/// Calls `work` for each item on up to `threads` threads, and returns the results in input order.
pub(crate) fn parallel<T: Send, R: Send>(
    items: impl IntoIterator<Item = T>,
    threads: usize,
    work: impl Fn(T) -> R + Sync,
) -> Vec<R> {
    let items: Vec<T> = items.into_iter().collect();
    let threads = threads.min(items.len());
    let mut results: Vec<Option<R>> = items.iter().map(|_| None).collect();
    let queue = Mutex::new(items.into_iter().zip(&mut results));
    let next = || queue.lock().unwrap_or_else(PoisonError::into_inner).next();
    run_workers(threads, &|| {
        while let Some((item, result)) = next() {
            *result = Some(work(item));
        }
    });
    drop(queue);
    results.into_iter().flatten().collect()
}

/// Takes a trait object, so that the thread spawning code is compiled only once.
fn run_workers(threads: usize, worker: &(dyn Fn() + Sync)) {
    thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(worker))));
}

/// Prints `host: message` to stderr, ignoring write errors.
pub(crate) fn print_status(host: &str, what: &str) {
    let line = printable(&format!("{host}: {what}"));
    let _ = writeln!(io::stderr(), "{line}");
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn preserves_order_and_limits_concurrency() {
        let working = AtomicUsize::new(0);
        let peak = AtomicUsize::new(0);
        let results = parallel(0..100, 7, |number| {
            peak.fetch_max(working.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
            thread::yield_now();
            working.fetch_sub(1, Ordering::SeqCst);
            number * 2
        });
        assert_eq!(results, (0..100).map(|number| number * 2).collect::<Vec<_>>());
        assert!(peak.into_inner() <= 7);
        assert!(parallel(Vec::<u8>::new(), 7, |byte| byte).is_empty());
    }
}
