//! Runs blocking work for requests: bounded thread pools with deadlines, and per-object locks.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::Semaphore;
use tonic::Status;

/// Maximum number of threads per pool. Further requests queue until their deadline.
const THREADS_MAX: usize = 16;

/// Threads for calls that depend on one resource, so that its outage blocks no other calls.
pub struct Pool {
    resource: String,
    threads: Arc<Semaphore>,
    timeout: Duration,
}

impl Pool {
    pub fn new(resource: impl Into<String>, timeout: Duration) -> Pool {
        Pool { resource: resource.into(), threads: Arc::new(Semaphore::new(THREADS_MAX)), timeout }
    }

    /// Once started, `work` runs to completion even if the request times out or is canceled. It
    /// must therefore own any [`Guard`] that protects it.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let Pool { resource, threads, timeout } = self;
        let finished = async {
            let permit =
                threads.clone().acquire_owned().await.expect("the semaphore is never closed");
            let task = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                work()
            });
            task.await.map_err(|panic| Status::unavailable(panic.to_string()))?
        };
        tokio::time::timeout(*timeout, finished).await.map_err(|_| {
            Status::unavailable(format!("{resource} did not respond within {timeout:?}"))
        })?
    }
}

/// The objects that have an operation in progress.
#[derive(Clone, Default)]
pub struct Locks(Arc<Mutex<BTreeSet<String>>>);

impl Locks {
    /// Fails with `ABORTED` if the object is locked, which makes a CSI caller retry later.
    pub fn try_lock(&self, object: &impl ToString) -> Result<Guard, Status> {
        let key = object.to_string();
        if !self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(key.clone()) {
            return Err(Status::aborted(format!("another operation on {key} is in progress")));
        }
        Ok(Guard { locks: self.clone(), key })
    }
}

/// Unlocks an object on drop.
pub struct Guard {
    locks: Locks,
    key: String,
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.locks.0.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use tonic::Code;

    use super::*;

    #[tokio::test]
    async fn timed_out_work_keeps_its_thread_and_lock() {
        let pool = Pool::new("the test", Duration::from_millis(1));
        let locks = Locks::default();
        let mut senders = Vec::new();
        for number in 0..=THREADS_MAX {
            let (sender, receiver) = mpsc::channel::<()>();
            senders.push(sender);
            let guard = locks.try_lock(&number).unwrap();
            let result = pool.run(move || {
                let _guard = guard;
                Ok(receiver.recv())
            });
            assert_eq!(result.await.unwrap_err().code(), Code::Unavailable);
            let has_started = locks.try_lock(&number).is_err();
            assert_eq!(has_started, number < THREADS_MAX);
        }
        drop(senders);
        let _all = pool.threads.acquire_many(THREADS_MAX as u32).await.unwrap();
        assert!(locks.try_lock(&0).is_ok());
    }
}
