//! A simulated mount: a model of the Linux FUSE client on top of the real `Fs`.
//!
//! [`Mount`] turns the workload's calls into system calls. It serves them from its caches where
//! Linux would, and otherwise sends requests to the `Fs`, which represents the FUSE daemon. The
//! kernel keeps running while the daemon is stopped. System calls and invalidations are async tasks
//! that wait for replies and locks, so a deadlock shows up as a call that never completes.

mod entries;
mod mapped_locks;
mod open;
mod replies;
mod state;
mod syscalls;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context as Poller, Poll, Waker};
use std::time::Duration;

use dfs_client::{Call, Config, Reply};
use dfs_mount::fs::kernel_cache::SizeExtension;
use dfs_mount::fs::requests::{
    CachePolicy, Context, KernelInvalidation, Reply as FuseReply, Request, WriteKind,
};
use dfs_mount::fs::translate::Options;
use dfs_mount::fs::{Fs, FsOutput};
use dfs_proto::limits;
use dfs_proto::link::LinkEvent;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use crate::world::process::ProcessOutput;
use crate::world::workers::{Work, WorkerBug, WorkerOptions, Workers};
use state::{Freshness, Lockable, Mode, State};

pub use state::PAGE;

/// The state, shared by the tasks of one mount.
#[derive(Clone)]
pub struct Kernel(Rc<RefCell<State>>);

type Task = Pin<Box<dyn Future<Output = Outcome>>>;

/// The result of a task.
#[expect(clippy::large_enum_variant, reason = "one for each call")]
enum Outcome {
    Call {
        token: u64,
        result: Result<Reply, Status>,
    },
    /// The invalidation is complete.
    Invalidated {
        id: u64,
    },
    /// The inode to invalidate is not in the kernel's cache.
    UnknownInode {
        id: u64,
    },
}

/// An event for the daemon of a mount.
type Event = Box<dyn FnOnce(&mut Fs, Time)>;

/// A FUSE daemon and its kernel.
pub struct Mount {
    fs: Fs,
    kernel: Kernel,
    tasks: BTreeMap<u64, Task>,
    next_task: u64,
    outputs: VecDeque<ProcessOutput>,
    /// Whether the daemon is stopped, as by SIGSTOP. The kernel keeps running.
    stopped: bool,
    /// Events queued until the daemon resumes.
    missed: Vec<Event>,
    random: Random,
    workers: Workers,
    /// Number of read replies that workers have yet to send.
    unsent_replies: usize,
    /// Number of page invalidations issued while there were such replies. If the read was of the
    /// same file, the invalidation blocks in the kernel.
    pub early_invalidations: usize,
    /// Whether to print all requests and outputs of the daemon, see `World::log`.
    log: bool,
}

impl Mount {
    pub fn new(config: Config, now: Time, seed: u64) -> Self {
        let mut fs = Fs::new(config, Options::default(), now, seed);
        // Only some kernels can invalidate all dentries in one step (FUSE_NOTIFY_INC_EPOCH).
        let has_epochs = !seed.is_multiple_of(3);
        fs.set_can_forget_all_names(has_epochs);
        fs.enable_size_extensions();
        let kernel = Kernel(Rc::new(RefCell::new(State::new(now, has_epochs))));
        Mount {
            fs,
            kernel,
            tasks: BTreeMap::new(),
            next_task: 1,
            outputs: VecDeque::new(),
            workers: Workers::new(None, 0),
            unsent_replies: 0,
            early_invalidations: 0,
            stopped: false,
            missed: Vec::new(),
            random: Random::new(seed ^ 0x6b65),
            log: std::env::var_os("DFS_SIM_LOG").is_some(),
        }
    }

    pub fn start_workers(&mut self, options: WorkerOptions, seed: u64) {
        self.fs.enable_jobs(options.bytes_min);
        self.workers = Workers::new(Some(options), seed);
    }

    /// Emulates Linux before 6.6, see [`Fs::set_can_map_uncached`].
    pub fn emulate_old_kernel(&mut self) {
        self.fs.set_can_map_uncached(false);
    }

    /// Makes applications keep their files open.
    pub fn keep_open(&mut self) {
        self.kernel.0.borrow_mut().keeps_open = true;
    }

    /// Runs a call as system calls, or passes it to the daemon if it has no system call equivalent.
    pub fn submit(&mut self, now: Time, token: u64, call: Call) {
        self.kernel.0.borrow_mut().now = now;
        if matches!(
            call,
            Call::Flush
                | Call::EndSession
                | Call::Map
                | Call::Status(_)
                | Call::Shutdown
                | Call::Locate { .. }
        ) {
            self.deliver(now, move |fs, now| fs.submit(now, token, call));
        } else {
            let kernel = self.kernel.clone();
            // Selects among application behaviors, such as whether to leave a file open.
            let choice = self.random.next();
            // Occasionally evict some inodes, as under memory pressure.
            if choice.is_multiple_of(16) && self.tasks.is_empty() {
                let mut state = kernel.0.borrow_mut();
                let inodes: Vec<InodeId> = state
                    .inodes
                    .keys()
                    .copied()
                    .filter(|ino| ino.0 % 4 == choice / 16 % 4)
                    .collect();
                inodes.into_iter().for_each(|ino| state.evict(ino));
            }
            self.spawn(Box::pin(async move {
                Outcome::Call { token, result: kernel.call(call, choice).await }
            }));
        }
        self.run(now);
    }

    pub fn on_link(&mut self, now: Time, event: LinkEvent) {
        self.fs.on_link(now, event);
        self.run(now);
    }

    pub fn session(&self) -> dfs_proto::types::SessionId {
        self.fs.session()
    }

    pub fn on_deadline(&mut self, now: Time) {
        if !self.stopped && self.fs.next_deadline() <= now {
            self.fs.on_deadline(now);
        }
        self.run(now);
    }

    pub fn next_deadline(&self) -> Time {
        let scheduled = self.kernel.0.borrow().scheduled.values().copied().min();
        let daemon = self.fs.next_deadline().min(self.workers.next_deadline());
        let daemon = if self.stopped { Time::NEVER } else { daemon };
        daemon.min(scheduled.unwrap_or(Time::NEVER))
    }

    /// Stops or resumes the daemon.
    pub fn set_stopped(&mut self, now: Time, stopped: bool) {
        self.stopped = stopped;
        if !stopped {
            for event in std::mem::take(&mut self.missed) {
                event(&mut self.fs, now);
            }
            self.run(now);
        }
    }

    /// Delivers an event to the daemon, or queues it while the daemon is stopped.
    fn deliver(&mut self, now: Time, event: impl FnOnce(&mut Fs, Time) + 'static) {
        if self.stopped {
            self.missed.push(Box::new(event));
        } else {
            event(&mut self.fs, now);
        }
    }

    pub fn poll(&mut self) -> Option<ProcessOutput> {
        self.outputs.pop_front()
    }

    fn spawn(&mut self, task: Task) {
        self.tasks.insert(self.next_task, task);
        self.next_task += 1;
    }

    /// Runs the kernel and the daemon until both block.
    fn run(&mut self, now: Time) {
        self.kernel.0.borrow_mut().now = now;
        loop {
            let before = self.kernel.0.borrow().changes;
            self.poll_tasks(now);
            let moved = !self.stopped && (self.run_daemon(now) || self.finish_work(now));
            if !moved && self.kernel.0.borrow().changes == before {
                return;
            }
        }
    }

    fn poll_tasks(&mut self, now: Time) {
        let mut poller = Poller::from_waker(Waker::noop());
        let ids: Vec<u64> = self.tasks.keys().copied().collect();
        for id in ids {
            let Some(task) = self.tasks.get_mut(&id) else { continue };
            self.kernel.0.borrow_mut().thread = id as u32;
            let Poll::Ready(outcome) = task.as_mut().poll(&mut poller) else { continue };
            self.tasks.remove(&id);
            self.kernel.0.borrow_mut().changes += 1;
            match outcome {
                Outcome::Call { token, result } => {
                    self.outputs.push_back(ProcessOutput::Done { token, result })
                }
                Outcome::Invalidated { id } => {
                    self.deliver(now, move |fs, now| fs.on_invalidated(now, id))
                }
                Outcome::UnknownInode { id } => {
                    self.deliver(now, move |fs, now| fs.on_unknown_inode(now, id))
                }
            }
        }
    }

    /// The daemon reads its requests and writes its replies. Returns whether it did anything.
    fn run_daemon(&mut self, now: Time) -> bool {
        let mut moved = false;
        let uncounted = std::mem::take(&mut self.kernel.0.borrow_mut().uncounted_lookups);
        uncounted.into_iter().for_each(|ino| self.fs.count_lookup(ino));
        loop {
            let request = self.kernel.0.borrow_mut().requests.pop_front();
            let Some((token, context, request)) = request else { break };
            moved = true;
            if self.log {
                eprintln!("K {now:?} {:p} req {token} {context:?} {request:?}", &self.kernel.0);
            }
            // Later requests can overtake only these; see `mount/src/fuse/read_turns.rs`.
            if let (Request::Write { bytes, kind, .. }, Some(options)) =
                (&request, self.workers.options)
                && bytes.len() >= options.bytes_min
                && *kind == WriteKind::At
            {
                self.workers.start(now, Work::Request(token, context, request));
            } else {
                self.fs.on_request(now, token, context, request);
            }
        }
        let forgets = std::mem::take(&mut self.kernel.0.borrow_mut().forgets);
        forgets.into_iter().for_each(|(ino, count)| self.fs.on_forget(ino, count));
        while let Some(output) = self.fs.poll_output() {
            moved = true;
            if self.log {
                eprintln!("K {now:?} {:p} out {output:?}", &self.kernel.0);
            }
            match output {
                FsOutput::Reply { token, reply, policy } if self.fs.is_async_reply(token) => {
                    self.unsent_replies += 1;
                    self.workers.start(now, Work::Reply(token, reply, policy));
                    if self.workers.has_bug(WorkerBug::ReplyReportedEarly) {
                        self.fs.on_reply_sent(now, token);
                    }
                }
                FsOutput::Reply { token, reply, policy } => {
                    self.send_reply(now, token, reply, policy)
                }
                FsOutput::Done { token, result } => {
                    self.outputs.push_back(ProcessOutput::Done { token, result })
                }
                FsOutput::Invalidate { id, invalidation } => {
                    let drops_pages = matches!(invalidation, KernelInvalidation::Inode { .. });
                    self.early_invalidations += usize::from(drops_pages && self.unsent_replies > 0);
                    let kernel = self.kernel.clone();
                    self.spawn(Box::pin(async move {
                        match kernel.invalidate(invalidation).await {
                            true => Outcome::Invalidated { id },
                            false => Outcome::UnknownInode { id },
                        }
                    }));
                }
                FsOutput::Link(action) => self.outputs.push_back(ProcessOutput::Link(action)),
                FsOutput::Event(event) => self.outputs.push_back(ProcessOutput::Client(event)),
            }
        }
        while let Some(SizeExtension { id, ino, size, .. }) = self.fs.poll_size_extension() {
            moved = true;
            let kernel = self.kernel.clone();
            self.spawn(Box::pin(async move {
                kernel.state(|state| state.extend_size(ino, size));
                kernel.lock(Lockable::Page(ino, (size - 1) / PAGE), Mode::Exclusive).await;
                Outcome::Invalidated { id }
            }));
        }
        while let Some(job) = self.fs.poll_job() {
            self.workers.start(now, Work::Job(job));
        }
        moved
    }

    /// Completes one piece of the workers' work. Returns whether any was due.
    fn finish_work(&mut self, now: Time) -> bool {
        let Some(work) = self.workers.take_finished(now) else { return false };
        match work {
            Work::Job(job) => self.fs.on_job_done(now, job.run()),
            Work::Request(token, context, request) => {
                self.fs.on_request(now, token, context, request)
            }
            Work::Reply(token, reply, policy) => {
                self.unsent_replies -= 1;
                self.send_reply(now, token, reply, policy);
                self.workers.start(now, Work::ReplySent(token));
            }
            Work::ReplySent(token) => self.fs.on_reply_sent(now, token),
        }
        true
    }

    fn send_reply(&mut self, now: Time, token: u64, reply: FuseReply, policy: CachePolicy) {
        let mut delay_max = Duration::from_millis(30);
        if let FuseReply::Listing(listing) = &reply {
            self.fs.on_listing_taken(listing, listing.iter().count());
            // The mount assumes that the kernel caches the entries within this time.
            delay_max = limits::REPLY_PROCESSING_MAX;
        }
        let mut state = self.kernel.0.borrow_mut();
        // A reply wakes the waiting thread, but other threads may run first. Write
        // replies are not delayed, because the model updates its pages only when they
        // arrive. Linux updates them before it sends the write, so other processes see
        // the data too early (a limitation listed in `mount/README.md`).
        let delayed = self.random.chance(1, 3) && !matches!(reply, FuseReply::Written(_));
        state.replies.insert(token, ((reply, policy), now));
        if delayed {
            let is_long = self.random.chance(1, 20);
            let most = if is_long { delay_max } else { Duration::from_micros(200) };
            let delay = self.random.below(most.as_nanos() as u64);
            state.scheduled.insert(token, now + Duration::from_nanos(delay));
        }
        state.changes += 1;
    }
}

/// Waits until the function returns a value.
struct When<F>(F);

impl<T, F: FnMut() -> Option<T> + Unpin> Future for When<F> {
    type Output = T;
    fn poll(mut self: Pin<&mut Self>, _: &mut Poller<'_>) -> Poll<T> {
        match (self.0)() {
            Some(value) => Poll::Ready(value),
            None => Poll::Pending,
        }
    }
}

/// A lock that is held until this is dropped.
struct Guard {
    kernel: Kernel,
    what: Lockable,
    number: u64,
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.kernel.0.borrow_mut().unlock(self.what, self.number);
    }
}

impl Kernel {
    fn state<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        work(&mut self.0.borrow_mut())
    }

    async fn lock(&self, what: Lockable, mode: Mode) -> Guard {
        let number = self.state(|state| state.queue_lock(what, mode));
        let kernel = self.clone();
        When(move || kernel.state(|state| state.try_lock(what, number)).then_some(())).await;
        Guard { kernel: self.clone(), what, number }
    }

    /// Sends a request to the daemon. Returns the reply and the time at which the daemon wrote it.
    async fn send_request(
        &self,
        context: Context,
        request: Request,
    ) -> ((FuseReply, CachePolicy), Time) {
        let number = self.state(|state| state.send_request(context, request));
        let kernel = self.clone();
        When(move || kernel.state(|state| state.take_reply(number))).await
    }

    /// Executes a cache invalidation from the daemon. Returns `false` if the inode is not cached.
    async fn invalidate(&self, invalidation: KernelInvalidation) -> bool {
        if let KernelInvalidation::Inode { ino }
        | KernelInvalidation::Pages { ino, .. }
        | KernelInvalidation::Attributes { ino } = invalidation
            && !self.state(|state| state.inodes.contains_key(&ino))
        {
            return false;
        }
        match invalidation {
            KernelInvalidation::Entry { parent, name } => {
                // fuse_reverse_inval_entry takes the directory lock, which lookups and directory
                // changes hold until their reply arrives.
                let _lock = self.lock(Lockable::Inode(parent), Mode::Exclusive).await;
                self.state(|state| {
                    state.drop_dentry(parent, &name);
                    state.invalidate_attributes(parent);
                });
            }
            KernelInvalidation::Inode { ino } => {
                self.state(|state| state.invalidate_attributes(ino));
                self.drop_pages(ino, 0..u64::MAX).await;
            }
            KernelInvalidation::Pages { ino, first, end } => {
                self.state(|state| state.invalidate_attributes(ino));
                self.drop_pages(ino, first..end).await;
            }
            KernelInvalidation::Attributes { ino } => {
                self.state(|state| state.invalidate_attributes(ino))
            }
            KernelInvalidation::AllNames => self.state(|state| {
                state.epoch += 1;
                state.changes += 1;
            }),
        }
        true
    }

    /// Drops these pages of a file. Writes dirty ones back first, and waits for locked ones.
    async fn drop_pages(&self, ino: InodeId, range: Range<u64>) {
        let pages: BTreeSet<u64> = self.state(|state| {
            let held = state.inodes.get(&ino).into_iter().flat_map(|inode| inode.pages.keys());
            let all = held.copied().chain(state.locked_pages(ino));
            all.filter(|page| range.contains(page)).collect()
        });
        for page in pages {
            let _lock = self.lock(Lockable::Page(ino, page), Mode::Exclusive).await;
            // The page is dropped even if it cannot be written back. The next msync reports that.
            let written = self.launder(ino, page).await;
            self.state(|state| {
                state.changes += 1;
                state.write_back_errors.extend(written.err().map(|status| (ino, status)));
                if let Some(inode) = state.inodes.get_mut(&ino) {
                    inode.pages.remove(&page);
                }
            });
        }
    }

    /// Caches attributes from a reply, and drops the pages if the file changed. Returns `false` if
    /// the reply is stale. `version_before` is the value of `attribute_version` when the request
    /// was sent.
    async fn update_attributes(
        &self,
        attributes: dfs_proto::types::Attributes,
        valid_until: Time,
        version_before: u64,
    ) -> bool {
        let ino = attributes.ino;
        let freshness =
            self.state(|state| state.update_attributes(attributes, valid_until, version_before));
        if freshness == Freshness::Changed {
            self.drop_pages(ino, 0..u64::MAX).await;
        }
        freshness != Freshness::Stale
    }
}
