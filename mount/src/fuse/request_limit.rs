//! Backpressure for incoming FUSE requests.
//!
//! Every application thread can have a 1 MiB write in flight, and Linux does not limit the number
//! of such writes. To bound memory while the cluster is slow, the mount stops reading requests once
//! 64 MiB of writes or 2,048 requests are outstanding.
//!
//! The cost is head-of-line blocking, since all requests share one queue. If more than 64 threads
//! write 1 MiB concurrently, other requests wait behind those writes. With an unresponsive cluster,
//! they wait until it responds or those writes time out.

use std::sync::{Arc, Condvar, Mutex, PoisonError};

use dfs_proto::limits;

/// A semaphore that limits in-flight requests and their payload bytes.
#[derive(Debug, Default)]
pub(crate) struct RequestLimit {
    used: Mutex<Used>,
    freed: Condvar,
}

impl RequestLimit {
    /// Whether no request is in flight, other than exempt ones.
    pub(super) fn is_unused(&self) -> bool {
        self.used.lock().unwrap_or_else(PoisonError::into_inner).requests == 0
    }
}

#[derive(Debug, Default)]
struct Used {
    requests: usize,
    bytes: usize,
    /// Number of threads waiting for a permit.
    waiting: usize,
}

/// One request's share of the [`RequestLimit`], released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    limit: Arc<RequestLimit>,
    requests: usize,
    bytes: usize,
    /// Whether the request is an open with `O_NOATIME`.
    pub(super) is_noatime: bool,
}

impl Permit {
    /// Returns a permit that is exempt from the limit, for a request that may wait for later
    /// requests. If such waiters held all permits, the later requests could never be admitted.
    pub(crate) fn unlimited(limit: &Arc<RequestLimit>) -> Self {
        Permit { limit: limit.clone(), requests: 0, bytes: 0, is_noatime: false }
    }

    /// Exempts a request that has begun to wait for later ones.
    pub(super) fn exempt(&mut self) {
        *self = Permit::unlimited(&self.limit);
    }

    /// Waits until the limits allow another request with `bytes` bytes.
    pub(crate) fn acquire(limit: &Arc<RequestLimit>, bytes: usize) -> Self {
        let mut used = limit.used.lock().unwrap_or_else(PoisonError::into_inner);
        while used.requests >= limits::MOUNT_REQUESTS_MAX
            || (used.bytes > 0 && used.bytes + bytes > limits::MOUNT_WRITE_BYTES_MAX)
        {
            used.waiting += 1;
            used = limit.freed.wait(used).unwrap_or_else(PoisonError::into_inner);
            used.waiting -= 1;
        }
        used.requests += 1;
        used.bytes += bytes;
        Permit { limit: limit.clone(), requests: 1, bytes, is_noatime: false }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut used = self.limit.used.lock().unwrap_or_else(PoisonError::into_inner);
        used.requests -= self.requests;
        used.bytes -= self.bytes;
        let has_waiters = used.waiting > 0;
        drop(used);
        // Skip the notification if no thread is waiting, because it would still cost a system call.
        if has_waiters {
            self.limit.freed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn acquire_blocks_at_either_limit() {
        for (count, bytes) in
            [(limits::MOUNT_REQUESTS_MAX, 0), (2, limits::MOUNT_WRITE_BYTES_MAX / 2)]
        {
            let limit = Arc::new(RequestLimit::default());
            let mut permits: Vec<_> = (0..count).map(|_| Permit::acquire(&limit, bytes)).collect();
            std::thread::scope(|scope| {
                let next = scope.spawn(|| Permit::acquire(&limit, 1));
                while limit.used.lock().unwrap().waiting == 0 {
                    assert!(!next.is_finished(), "`acquire` must block at the limit");
                    std::thread::yield_now();
                }
                permits.pop();
                permits.push(next.join().unwrap());
            });
            let used = limit.used.lock().map(|used| (used.requests, used.bytes)).unwrap();
            assert_eq!(used, (count, (count - 1) * bytes + 1));
        }
    }
}
