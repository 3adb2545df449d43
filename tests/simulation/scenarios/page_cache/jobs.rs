//! Runs short processes on simulated mounts, for tests that proceed step by step.

use std::cell::RefCell;
use std::rc::Rc;

use dfs_client::{Call, Reply};
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, ROOT};
use dfs_proto::wire::namespace::{LockWait, QueryReply, SetLock};

use crate::calls::{create_file, name, write};
use crate::kernel::{Kernel, OpenFile};
use crate::run::Run;
use crate::world::SECOND;
use crate::world::network::Pid;

/// A running process, none of whose calls may fail.
pub struct Job<T>(Rc<RefCell<Option<Result<T, Status>>>>);

impl<T: 'static> Job<T> {
    pub fn start(
        run: &mut Run,
        mount: Pid,
        work: impl AsyncFnOnce(Kernel) -> Result<T, Status> + 'static,
    ) -> Self {
        let job = Job(Rc::default());
        let result = job.0.clone();
        run.world.mount(mount).start_process(async move |kernel| {
            result.replace(Some(work(kernel).await));
        });
        // This call only wakes the mount, and is no part of the job.
        let woken = run.call(mount, Call::Map);
        assert!(matches!(woken, Ok(_) | Err(Status::SessionGone)), "{woken:?}");
        job
    }

    pub fn is_running(&self) -> bool {
        self.0.borrow().is_none()
    }

    pub fn join(self, run: &mut Run) -> T {
        run.run_until(600 * SECOND, "a job", |_| {
            self.0.borrow().is_none().then(|| "it hangs".into())
        });
        self.0.take().expect("the job has ended").expect("a system call")
    }
}

pub fn run_job<T: 'static>(
    run: &mut Run,
    mount: Pid,
    work: impl AsyncFnOnce(Kernel) -> Result<T, Status> + 'static,
) -> T {
    Job::start(run, mount, work).join(run)
}

/// Creates a file, and lets it become idle.
pub fn create_with(run: &mut Run, mount: Pid, text: &str, content: &[u8]) -> InodeId {
    let ino = create_file(run, mount, text);
    run.call(mount, write(ino, &content.to_vec().into())).expect("a write");
    run.run_for(3 * SECOND);
    ino
}

/// Opens a file in the root directory.
pub async fn open(kernel: &Kernel, text: &str, flags: i32) -> Result<OpenFile, Status> {
    match kernel.stat(ROOT, &name(text)).await? {
        Reply::Query(QueryReply::Attributes(found)) => kernel.open(found.ino, flags).await,
        other => panic!("stat returned {other:?}"),
    }
}

/// Runs `work` under an exclusive flock(2).
pub async fn locked<T>(
    kernel: &Kernel,
    file: OpenFile,
    work: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let (kind, range, mode) = (LockKind::Flock, LockRange::WHOLE, Some(LockMode::Exclusive));
    let lock = SetLock { kind, key: file.handle.0, range, mode, wait: LockWait::Always, pid: 1 };
    kernel.set_lock(file, lock).await?;
    let result = work.await;
    kernel.set_lock(file, SetLock { mode: None, wait: LockWait::Never, ..lock }).await?;
    result
}

pub fn log_entries(run: &Run) -> u64 {
    let leader = run.world.nodes().find(|(_, node)| node.leader_term().is_some());
    leader.expect("a leader").1.namespace().applied()
}
