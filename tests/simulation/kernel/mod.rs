//! A simulated mount: a model of the Linux FUSE client on top of the real `Fs`.
//!
//! [`Mount`] turns the workload's calls into system calls. It serves them from its caches where
//! Linux would, and otherwise sends requests to the `Fs`, which represents the FUSE daemon. The
//! kernel keeps running while the daemon is stopped. System calls and invalidations are async tasks
//! that wait for replies and locks, so a deadlock shows up as a call that never completes.
//!
//! Comments name the Linux functions that the model follows. A thread can pause wherever it calls
//! `preempt`, and [`Linux`] lists the differences between kernels.

mod applications;
mod attributes;
mod connection;
mod directories;
mod entries;
mod files;
mod mappings;
mod notifications;
mod open;
mod pages;
mod permissions;
mod proc;
mod races;
mod reads;
mod replies;
mod state;
mod syscalls;
mod threads;
mod version;
mod writeback;
mod writes;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Arguments;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context as Poller, Poll, Waker};

use dfs_client::{Call, Config, Reply};
use dfs_mount::fs::kernel_cache::SizeExtension;
use dfs_mount::fs::kernel_cache::notifications::{KernelTask, Visited};
use dfs_mount::fs::requests::{
    CachePolicy, Context, KernelInvalidation, Reply as FuseReply, Request, WriteKind,
};
use dfs_mount::fs::translate::Options;
use dfs_mount::fs::{Fs, FsOutput};
use dfs_proto::link::LinkEvent;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, SessionId};

use crate::world::process::ProcessOutput;
use crate::world::workers::{Work, WorkerBug, WorkerOptions, Workers};
use connection::Queued;
use state::State;

pub use applications::is_mapped_write;
pub use mappings::Mapping;
pub use races::{Race, RaceRecord};
pub use reads::Data;
pub use state::{OpenFile, PAGE};
pub use threads::Load;
pub use version::Linux;

/// The state, shared by the tasks of one mount.
#[derive(Clone)]
pub struct Kernel(Rc<RefCell<State>>);

impl Kernel {
    fn state<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        work(&mut self.0.borrow_mut())
    }

    fn linux(&self) -> Linux {
        self.0.borrow().linux
    }

    /// See [`Mount::hide_threads`].
    pub fn hides_threads(&self) -> bool {
        self.0.borrow().hides_threads
    }

    /// How often the daemon has found that a request for attributes is not for `stat`.
    pub fn path_calls(&self) -> u64 {
        self.0.borrow().proc.table().path_calls
    }

    /// How many requests the daemon has read.
    pub fn requests(&self) -> u64 {
        self.0.borrow().connection.read_count
    }

    /// The races so far, oldest first.
    pub fn races(&self) -> Vec<RaceRecord> {
        self.0.borrow().races.clone()
    }

    /// The bytes of the file's first page if that is cached, as a mapping would see them.
    pub fn first_page(&self, ino: InodeId) -> Option<Vec<u8>> {
        let state = self.0.borrow();
        Some(state.inodes.get(&ino)?.pages.get(&0)?.bytes.borrow().clone())
    }

    pub fn cached_bytes(&self, ino: InodeId) -> u64 {
        let state = self.0.borrow();
        state.inodes[&ino].pages.values().filter(|it| it.is_up_to_date.get()).count() as u64 * PAGE
    }

    /// Logs a step of the running thread if `DFS_SIM_LOG` is set.
    pub fn trace(&self, step: Arguments) {
        self.0.borrow().trace(step);
    }
}

type Task = Pin<Box<dyn Future<Output = Outcome>>>;

/// The result of a task.
#[allow(clippy::large_enum_variant)] // Nearly all are calls.
enum Outcome {
    Call {
        token: u64,
        result: Result<Reply, Status>,
    },
    /// A process from [`Mount::start_process`] has ended.
    Exited,
    /// The invalidation is complete.
    Invalidated {
        id: u64,
    },
    /// The visit is complete, and has this result unless it failed.
    Visited {
        id: u64,
        ino: InodeId,
        visited: Option<Visited>,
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
    /// The task that sends each notification.
    notifiers: BTreeMap<u64, u64>,
    outputs: VecDeque<ProcessOutput>,
    /// Whether the daemon is stopped, as by SIGSTOP. The kernel keeps running.
    stopped: bool,
    /// Events queued until the daemon resumes.
    missed: Vec<Event>,
    random: Random,
    workers: Workers,
    /// Number of replies to cached reads that workers have yet to send.
    unsent_replies: usize,
    /// The unanswered reads that bypass the page cache, and so hold no page locks.
    uncached_reads: BTreeSet<u64>,
    /// Number of page invalidations issued while there were such replies. If the read was of the
    /// same file, the invalidation blocks in the kernel.
    pub early_invalidations: usize,
    /// If set, a program is killed once its request has waited this long.
    pub kill_after: Option<std::time::Duration>,
    /// When the daemon next finds that the program behind each request has been killed.
    kills: BTreeMap<u64, Time>,
    /// The files with new stores into pages that have no twins, and the sessions of those pages.
    pub stores_without_twins: BTreeSet<(InodeId, SessionId)>,
}

impl Mount {
    pub fn new(config: Config, options: Options, now: Time, seed: u64) -> Self {
        // Small files must outgrow the twins, with caches that are not absurdly small.
        let twin_budget = config.cache_bytes / 8;
        let mut fs = Fs::new(config, options, now, seed);
        fs.set_twin_budget(twin_budget);

        let linux = Linux::ALL[seed as usize % Linux::ALL.len()];
        let kernel = Kernel(Rc::new(RefCell::new(State::new(now, linux, !seed))));
        fs.set_threads(kernel.state(|state| state.proc.clone()));
        Mount {
            fs,
            kernel,
            tasks: BTreeMap::new(),
            next_task: 1,
            outputs: VecDeque::new(),
            workers: Workers::new(None, 0),
            unsent_replies: 0,
            uncached_reads: BTreeSet::new(),
            early_invalidations: 0,
            kill_after: None,
            kills: BTreeMap::new(),
            stores_without_twins: BTreeSet::new(),
            notifiers: BTreeMap::new(),
            stopped: false,
            missed: Vec::new(),
            random: Random::new(seed ^ 0x6b65),
        }
    }

    /// Selects the kernel. Must precede the first call.
    pub fn set_linux(&mut self, linux: Linux) {
        self.kernel.state(|state| state.linux = linux);
    }

    /// Runs the daemon in a PID namespace in which all applications have the thread ID 0.
    pub fn hide_threads(&mut self) {
        self.kernel.state(|state| state.hides_threads = true);
    }

    /// Makes each cached write send the GETXATTR that precedes it in Linux.
    pub fn ask_for_capabilities(&mut self) {
        self.kernel.state(|state| state.asks_for_capabilities = true);
    }

    /// Starves the threads that remove dentries for up to this long, before and after each removal.
    pub fn delay_removals(&mut self, longest: std::time::Duration) {
        self.kernel.state(|state| state.removal_delay = longest);
    }

    /// Sets what /proc says about the applications.
    pub fn identify_callers(
        &mut self,
        caller: fn(&Context) -> Option<dfs_mount::fs::translate::subtrees::Caller>,
    ) {
        self.fs.identify_callers(caller);
    }

    /// Applies the `nocache` option. Must precede the first call.
    pub fn disable_caches(&mut self) {
        self.fs.disable_kernel_caches();
    }

    /// Injects a bug into the daemon.
    pub fn evict_twins_early(&mut self) {
        self.fs.evict_twins_early();
    }

    /// FUSE_INIT: tells the daemon what the kernel supports.
    fn initialize(&mut self) {
        self.fs.configure(self.kernel.linux().profile());
        let is_allowed = self.fs.allows_parallel_writes();
        self.kernel.state(|state| state.has_parallel_writes = is_allowed);
    }

    pub fn client(&self) -> &dfs_client::Core {
        self.fs.client()
    }

    pub fn files_with_covered_stores(&self) -> Vec<InodeId> {
        self.fs.files_with_covered_stores()
    }

    /// The safeguards that have intervened.
    pub fn safeguards(&self) -> Vec<&'static str> {
        self.fs.safeguard_actions().keys().copied().collect()
    }

    pub fn kernel(&self) -> Kernel {
        self.kernel.clone()
    }

    pub fn set_load(&mut self, load: Load) {
        self.kernel.state(|state| state.load = load);
    }

    /// Starts a process that makes its own system calls. It first runs with the mount's next event.
    pub fn start_process(&mut self, process: impl AsyncFnOnce(Kernel) + 'static) {
        let kernel = self.kernel.clone();
        self.spawn(Box::pin(async move {
            kernel.state(|state| state.adopt(dfs_proto::types::ROOT));
            process(kernel).await;
            Outcome::Exited
        }));
    }

    pub fn set_environment(&mut self, environment: dfs_client::environment::Environment) {
        self.fs.set_environment(environment);
    }

    pub fn start_workers(&mut self, options: WorkerOptions, seed: u64) {
        self.fs.enable_jobs(options.bytes_min);
        self.workers = Workers::new(Some(options), seed);
    }

    /// Emulates Linux before 6.6, which cannot map files that bypass its cache.
    pub fn emulate_old_kernel(&mut self) {
        self.set_linux(Linux::V6_1);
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

    pub fn session(&self) -> SessionId {
        self.fs.session()
    }

    pub fn on_deadline(&mut self, now: Time) {
        if !self.stopped && self.fs.next_deadline() <= now {
            let (kernel, notifiers) = (&self.kernel, &self.notifiers);
            self.fs.observe_notifiers(now, |id| {
                notifiers.get(&id).is_some_and(|task| !kernel.is_preempted(*task as u32))
            });
            self.fs.on_deadline(now);
        }
        if let Some(delay) = self.kill_after.filter(|_| !self.stopped) {
            for (token, at) in self.kills.iter_mut().filter(|(_, at)| **at <= now) {
                *at = now + delay;
                self.fs.abandon(now, *token);
            }
        }
        self.run(now);
    }

    pub fn next_deadline(&self) -> Time {
        let state = self.kernel.0.borrow();
        let kernel = state.timers.first().map_or(Time::NEVER, |(at, _)| *at);
        if self.stopped {
            return kernel;
        }
        let daemon = self.fs.next_deadline().min(self.workers.next_deadline());
        let kills = self.kills.values().filter(|_| self.kill_after.is_some());
        let daemon = kills.copied().fold(daemon, Time::min);
        kernel.min(daemon).min(state.connection.next_read())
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
        if self.next_task == 1 {
            self.initialize();
        }
        self.tasks.insert(self.next_task, task);
        self.next_task += 1;
    }

    /// Runs the kernel and the daemon until both block.
    fn run(&mut self, now: Time) {
        self.kernel.0.borrow_mut().now = now;
        loop {
            self.kernel.0.borrow_mut().session = self.fs.session();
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
            let polled = task.as_mut().poll(&mut poller);
            self.note_stores();
            let Poll::Ready(outcome) = polled else { continue };
            self.tasks.remove(&id);
            self.notifiers.retain(|_, task| *task != id);
            self.kernel.state(|state| state.removals.remove(&state.thread));
            self.kernel.0.borrow_mut().changes += 1;
            match outcome {
                Outcome::Call { token, result } => {
                    self.outputs.push_back(ProcessOutput::Done { token, result })
                }
                Outcome::Exited => {}
                Outcome::Invalidated { id } => {
                    self.deliver(now, move |fs, now| fs.on_invalidated(now, id))
                }
                Outcome::Visited { id, ino, visited } => self.deliver(now, move |fs, now| {
                    visited.into_iter().for_each(|it| fs.on_visited(now, id, ino, it));
                    fs.on_invalidated(now, id)
                }),
                Outcome::UnknownInode { id } => {
                    self.deliver(now, move |fs, now| fs.on_unknown_inode(now, id))
                }
            }
        }
    }

    fn note_stores(&mut self) {
        for page in self.kernel.state(|state| std::mem::take(&mut state.stores)) {
            if !self.fs.has_twin(page.ino, page.index * PAGE) {
                self.kernel.trace(format_args!("page {} of {} has no twin", page.index, page.ino));
                self.stores_without_twins.insert((page.ino, page.session));
            }
        }
    }

    /// The daemon reads its requests and writes its replies. Returns whether it did anything.
    fn run_daemon(&mut self, now: Time) -> bool {
        let mut moved = false;
        self.kernel.state(|state| state.thread = 0);
        let uncounted = std::mem::take(&mut self.kernel.0.borrow_mut().uncounted_lookups);
        uncounted.into_iter().for_each(|ino| self.fs.count_lookup(ino));
        while let Some((token, queued)) = self.kernel.state(|state| state.connection.read(now)) {
            let Queued { context, request, .. } = queued;
            moved = true;
            self.kernel.trace(format_args!("request {token} of T{}: {request:?}", context.pid));
            if matches!(request, Request::Read { paged: false, .. }) {
                self.uncached_reads.insert(token);
            }
            if let Some(delay) = self.kill_after.filter(|_| context.pid != 0) {
                self.kills.insert(token, now + delay);
            }
            // Later requests can overtake only these; see `mount/src/fuse/read_turns.rs`.
            if let (Request::Write { ino, bytes, kind, .. }, Some(options)) =
                (&request, self.workers.options)
                && bytes.len() >= options.bytes_min
                && *kind == WriteKind::At
                && !self.kernel.0.borrow().inodes.get(ino).is_some_and(|it| it.has_cached_write)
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
            self.kernel.trace(format_args!("{output:?}"));
            match output {
                FsOutput::Reply { token, reply, policy } if self.fs.is_async_reply(token) => {
                    self.unsent_replies += usize::from(!self.uncached_reads.contains(&token));
                    self.workers.start(now, Work::Reply(token, reply, policy));
                    if self.workers.has_bug(WorkerBug::ReplyReportedEarly) {
                        self.fs.on_reply_sent(now, token);
                    }
                }
                FsOutput::Reply { token, reply, policy } => self.send_reply(token, reply, policy),
                FsOutput::Done { token, result } => {
                    self.outputs.push_back(ProcessOutput::Done { token, result })
                }
                FsOutput::Invalidate {
                    id,
                    invalidation: entry @ KernelInvalidation::Entry { parent, .. },
                } => self.remove_dentries(id, parent, async move |kernel| {
                    _ = kernel.invalidate(entry).await
                }),
                FsOutput::Invalidate { id, invalidation } => {
                    let drops_pages = matches!(invalidation, KernelInvalidation::Inode { .. });
                    self.early_invalidations += usize::from(drops_pages && self.unsent_replies > 0);
                    self.notify(id, async move |kernel| kernel.invalidate(invalidation).await);
                }
                FsOutput::Link(action) => self.outputs.push_back(ProcessOutput::Link(action)),
                FsOutput::Event(event) => self.outputs.push_back(ProcessOutput::Client(event)),
            }
        }
        while let Some(SizeExtension { id, ino, size, .. }) = self.fs.poll_size_extension() {
            moved = true;
            self.kernel.trace(format_args!("extension {id} of {ino} to {size}"));
            self.notify(id, async move |kernel| kernel.extend_size(ino, size).await);
        }
        while let Some((id, task)) = self.fs.poll_task() {
            moved = true;
            self.kernel.trace(format_args!("task {id}: {task:?}"));
            self.start_task(id, task);
        }
        while let Some(job) = self.fs.poll_job() {
            self.workers.start(now, Work::Job(job));
        }
        moved
    }

    fn start_task(&mut self, id: u64, task: KernelTask) {
        match task {
            KernelTask::QueueMarker => self.notify(id, async |kernel| {
                kernel.wait_for_pending_requests().await;
                true
            }),
            KernelTask::RemovalMarker(directory) => self.notify(id, async move |kernel| {
                kernel.wait_for_removals(directory).await;
                true
            }),
            KernelTask::Expire { parent, names } => {
                self.remove_dentries(id, parent, async move |kernel| {
                    for name in names {
                        kernel.expire(parent, name.as_bytes()).await;
                    }
                })
            }
            KernelTask::AwaitSleep(thread) => self.notify(id, async move |kernel| {
                kernel.state(|state| {
                    if state.load == Load::Light {
                        state.proc.table().asleep.insert(thread);
                    }
                });
                true
            }),
            KernelTask::Visit(ino, visit) => {
                self.start_visit(id, ino, async move |kernel| kernel.visit(ino, visit).await)
            }
            KernelTask::VisitDirectory { ino, path } => {
                self.start_visit(id, ino, async move |kernel| {
                    kernel.visit_directory(ino, path).await
                })
            }
        }
    }

    fn start_visit(
        &mut self,
        id: u64,
        ino: InodeId,
        visit: impl AsyncFnOnce(&Kernel) -> Option<Visited> + 'static,
    ) {
        let kernel = self.kernel.clone();
        kernel.state(|state| state.proc.table().own.insert(self.next_task as u32));
        self.notifiers.insert(id, self.next_task);
        self.spawn(Box::pin(
            async move { Outcome::Visited { id, ino, visited: visit(&kernel).await } },
        ));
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
                self.unsent_replies -= usize::from(!self.uncached_reads.contains(&token));
                self.send_reply(token, reply, policy);
                self.workers.start(now, Work::ReplySent(token));
            }
            Work::ReplySent(token) => self.fs.on_reply_sent(now, token),
        }
        true
    }

    fn send_reply(&mut self, token: u64, reply: FuseReply, policy: CachePolicy) {
        self.kills.remove(&token);
        self.uncached_reads.remove(&token);
        for ino in self.fs.take_outdated(token) {
            self.kernel.state(|state| state.invalidate_attributes(ino));
            self.kernel.state(|state| state.acls.remove(&ino));
        }
        if let FuseReply::Listing(listing) = &reply {
            self.fs.on_listing_taken(listing, listing.iter().count());
        }
        self.kernel.state(|state| state.on_reply(token, reply, policy));
    }

    /// Like [`Mount::notify`], for a thread that removal markers wait for.
    fn remove_dentries(
        &mut self,
        id: u64,
        parent: InodeId,
        send: impl AsyncFnOnce(&Kernel) + 'static,
    ) {
        self.kernel.state(|state| state.removals.insert(self.next_task as u32, (parent, false)));
        self.notify(id, async |kernel| {
            kernel.delay_removal().await;
            send(kernel).await;
            kernel.delay_removal().await;
            true
        });
    }

    /// Runs a notifier thread of the daemon. `send` returns whether the kernel knew the inode.
    fn notify(&mut self, id: u64, send: impl AsyncFnOnce(&Kernel) -> bool + 'static) {
        let kernel = self.kernel.clone();
        self.notifiers.insert(id, self.next_task);
        self.spawn(Box::pin(async move {
            kernel.preempt().await;
            let is_known = send(&kernel).await;
            kernel.preempt().await;
            kernel.trace(format_args!("completes notification {id}"));
            if is_known { Outcome::Invalidated { id } } else { Outcome::UnknownInode { id } }
        }));
    }
}
