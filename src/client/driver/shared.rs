//! The state machine under its lock, and the main loops of the threads that share it.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use crossbeam_channel::{Receiver, TryRecvError};
use dfs_proto::link::{Lane, LinkAction, LinkEvent, LinkId};
use dfs_proto::random::Random;
use dfs_proto::time::Time;
use dfs_runtime::clock;

use super::event_loop::{EventLoop, lock};
use super::machine::{Machine, Task};
use super::options::{LockTime, THREADS_MAX};

/// Maximum number of queued inputs handled per event loop iteration.
const INPUTS_PER_ITERATION_MAX: usize = 1024;
/// How long inputs may keep the network thread from its links and timers, which renew the session.
const INPUT_TIME_MAX: Duration = Duration::from_millis(20);
/// Maximum number of tasks that a worker runs before it serves its links again.
const TASKS_PER_ITERATION_MAX: usize = 2;
/// Index of the network thread's event loop. Those of the workers follow.
pub(super) const NETWORK_THREAD: usize = 0;

/// A machine that any thread may run, one at a time.
pub(super) struct Shared<M: Machine> {
    /// `None` once the state machine has stopped.
    state: Mutex<Option<State<M>>>,
    /// Inputs of threads that found the state machine busy.
    receiver: Receiver<M::Input>,
    pub loops: Vec<EventLoop>,
    tasks: Mutex<VecDeque<Task<M>>>,
    /// Rotates the search for an idle worker.
    next_worker: AtomicUsize,
    /// The [`Time`] from which inputs leave the lock to the waiting network thread. The mutex is
    /// not fair: on busy CPUs, a thread with many inputs takes it again before a waiter has woken.
    yield_at: AtomicU64,
    is_stopping: AtomicBool,
    lock_time: Option<LockTime>,
}

struct State<M: Machine> {
    machine: M,
    /// When the network thread's poll times out.
    wakes_at: Time,
    /// The event loop of each link that belongs to a worker.
    worker_links: BTreeMap<LinkId, usize>,
    handoffs: Handoffs,
    /// For [`LockTime::takes_sample`].
    random: Random,
}

/// Work that the holder of the lock has queued. Other threads are notified after it unlocks.
#[derive(Default)]
struct Handoffs {
    /// One bit for each event loop with new actions.
    loops: u64,
    tasks: usize,
}

const _: () = assert!(THREADS_MAX < u64::BITS as usize);

impl<M: Machine + 'static> Shared<M> {
    pub(crate) fn new(
        machine: M,
        receiver: Receiver<M::Input>,
        loops: Vec<EventLoop>,
        lock_time: Option<LockTime>,
    ) -> Self {
        let state = State {
            machine,
            wakes_at: Time(0),
            worker_links: BTreeMap::new(),
            handoffs: Handoffs::default(),
            random: Random::new(1),
        };
        Shared {
            state: Mutex::new(Some(state)),
            receiver,
            loops,
            tasks: Mutex::default(),
            next_worker: AtomicUsize::new(0),
            yield_at: AtomicU64::new(Time::NEVER.0),
            is_stopping: AtomicBool::new(false),
            lock_time,
        }
    }

    /// Handles the input on this thread. Gives the input back if the state machine is busy or
    /// earlier inputs are queued.
    pub(crate) fn try_input(&self, input: M::Input) -> Result<(), M::Input> {
        // This also fails if the mutex is poisoned, in which case the network thread drops the
        // machine.
        let Ok(guard) = self.state.try_lock() else { return Err(input) };
        let now = clock::now();
        let must_yield = now.0 >= self.yield_at.load(Ordering::Relaxed);
        if guard.is_none() || must_yield || !self.receiver.is_empty() {
            return Err(input);
        }
        self.run_locked(guard, |state| {
            state.machine.on_input(now, input);
            self.take_outputs(state);
        });
        Ok(())
    }

    /// The main loop of the network thread.
    pub(crate) fn run_network_thread(&self) -> io::Result<()> {
        let own = &self.loops[NETWORK_THREAD];
        let mut events = Vec::new();
        while let Some(Some(at)) = self.run(|state| self.iterate(state, &mut events))? {
            own.poll((at != Time::NEVER).then(|| at.since(clock::now())), &mut events)?;
            self.yield_at.store((clock::now() + INPUT_TIME_MAX).0, Ordering::Relaxed);
        }
        self.stop_threads();
        own.finish()
    }

    /// Handles events, queued inputs and timers. Returns when to do so again, or `None` to exit.
    fn iterate(&self, state: &mut State<M>, events: &mut Vec<LinkEvent>) -> Option<Time> {
        self.yield_at.store(Time::NEVER.0, Ordering::Relaxed);
        self.on_events(state, events);
        let has_handles = self.feed(state);
        let now = clock::now();
        if state.machine.next_deadline() <= now {
            state.machine.on_deadline(now);
        }
        self.take_outputs(state);
        if state.machine.is_done() || !has_handles {
            return None;
        }
        // This thread is about to execute its own actions.
        state.handoffs.loops &= !(1 << NETWORK_THREAD);
        self.loops[NETWORK_THREAD].prepare_to_sleep();
        // Keep the scheduled wakeup even if its timer was canceled. The next request's deadline
        // will be later, so that request need not wake this thread just to shorten its sleep.
        let pending = if state.wakes_at > now { state.wakes_at } else { Time::NEVER };
        state.wakes_at = pending.min(state.machine.next_deadline());
        Some(if self.receiver.is_empty() { state.wakes_at } else { now })
    }

    /// The main loop of the worker with this event loop.
    pub(crate) fn run_worker(&self, index: usize) -> io::Result<()> {
        let own = &self.loops[index];
        let mut events = Vec::new();
        while !self.is_stopping() {
            own.prepare_to_sleep();
            let has_tasks = !lock(&self.tasks).is_empty();
            own.poll(has_tasks.then_some(Duration::ZERO), &mut events)?;
            // Count the tasks before handling the events, so that new tasks go to idle workers.
            // This thread should return to its links, which no other thread can read.
            let count = lock(&self.tasks).len().min(TASKS_PER_ITERATION_MAX);
            if !events.is_empty() {
                self.run(|state| self.on_events(state, &mut events))?;
            }
            for _ in 0..count {
                let Some(task) = lock(&self.tasks).pop_front() else { break };
                // This thread may have absorbed a wakeup that was meant for another task.
                if !lock(&self.tasks).is_empty() {
                    self.wake_workers(1);
                }
                let complete = task.run();
                self.run(|state| {
                    complete(&mut state.machine, clock::now());
                    self.take_outputs(state);
                })?;
            }
        }
        own.finish()
    }

    /// Drops the state machine with its queued inputs and tasks, and makes all threads exit.
    pub(crate) fn stop(&self) {
        let state = lock(&self.state).take();
        drop(state);
        lock(&self.tasks).clear();
        self.stop_threads();
        self.discard_inputs();
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::SeqCst)
    }

    /// Drops the queued inputs, so that callers stop waiting for their replies. Dropping the
    /// receiver would not do that: a bounded channel keeps its messages while it has senders.
    pub(crate) fn discard_inputs(&self) {
        self.receiver.try_iter().for_each(drop);
    }

    fn stop_threads(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        self.loops.iter().for_each(EventLoop::wake);
    }

    /// Runs `work` under the lock. Returns `None` if the state machine has stopped.
    fn run<T>(&self, work: impl FnOnce(&mut State<M>) -> T) -> io::Result<Option<T>> {
        let panicked = |_| io::Error::other("a thread panicked while it ran the machine");
        Ok(self.run_locked(self.state.lock().map_err(panicked)?, work))
    }

    /// Runs `work`, unlocks, and notifies the threads that now have something to do.
    fn run_locked<T>(
        &self,
        mut guard: MutexGuard<Option<State<M>>>,
        work: impl FnOnce(&mut State<M>) -> T,
    ) -> Option<T> {
        let state = guard.as_mut()?;
        let sampled = self.lock_time.as_ref().filter(|_| LockTime::takes_sample(&mut state.random));
        let measurement = sampled.map(|total| (total, clock::thread_cpu_time()));
        let result = work(state);
        let deadline = state.machine.next_deadline();
        let needs_network_thread = deadline < state.wakes_at || state.machine.is_done();
        state.wakes_at = state.wakes_at.min(deadline);
        let handoffs = std::mem::take(&mut state.handoffs);
        if let Some((total, started)) = measurement {
            total.add_sample(clock::thread_cpu_time().saturating_sub(started));
        }
        drop(guard);
        if needs_network_thread {
            self.loops[NETWORK_THREAD].wake_if_asleep();
        }
        for (index, event_loop) in self.loops.iter().enumerate() {
            if handoffs.loops & (1 << index) != 0 {
                event_loop.flush();
            }
        }
        if handoffs.tasks > 0 {
            self.wake_workers(handoffs.tasks);
        }
        Some(result)
    }

    /// Wakes up to `count` idle workers. Busy ones check for tasks before they sleep.
    fn wake_workers(&self, count: usize) {
        let workers = &self.loops[NETWORK_THREAD + 1..];
        let first = self.next_worker.fetch_add(1, Ordering::Relaxed) % workers.len();
        let rotated = workers[first..].iter().chain(&workers[..first]);
        rotated.filter(|worker| worker.wake_if_asleep()).take(count).for_each(drop);
    }

    /// Passes network events to the state machine, draining its outputs after each event.
    ///
    /// Draining in between matters in a mount, where a listing may arrive together with the recall
    /// that makes it stale. The mount invalidates only inodes that the kernel already has, so the
    /// listing must reach the kernel before the recall is handled.
    fn on_events(&self, state: &mut State<M>, events: &mut Vec<LinkEvent>) {
        for event in events.drain(..) {
            if let LinkEvent::Down { link, .. } = &event {
                state.worker_links.remove(link);
            }
            state.machine.on_link(clock::now(), event);
            self.take_outputs(state);
        }
    }

    /// Passes a bounded number of queued inputs to the state machine, draining its outputs after
    /// each one. Returns false if all handles were dropped.
    fn feed(&self, state: &mut State<M>) -> bool {
        let mut began = None;
        for _ in 0..INPUTS_PER_ITERATION_MAX {
            let input = match self.receiver.try_recv() {
                Ok(input) => input,
                Err(TryRecvError::Empty) => return true,
                Err(TryRecvError::Disconnected) => return false,
            };
            // Read the clock after dequeuing. If the process was paused in between, an earlier
            // reading would make expired leases look valid.
            let now = clock::now();
            state.machine.on_input(now, input);
            self.take_outputs(state);
            if now.since(*began.get_or_insert(now)) >= INPUT_TIME_MAX {
                break;
            }
        }
        true
    }

    fn take_outputs(&self, state: &mut State<M>) {
        while let Some(action) = state.machine.poll_action() {
            let index = self.worker_for(&mut state.worker_links, &action).unwrap_or(NETWORK_THREAD);
            self.loops[index].push(action);
            state.handoffs.loops |= 1 << index;
        }
        while let Some(task) = state.machine.poll_task() {
            lock(&self.tasks).push_back(task);
            state.handoffs.tasks += 1;
        }
    }

    /// The worker that owns the action's link, if any. A new bulk link goes to the worker with the
    /// fewest links.
    fn worker_for(
        &self,
        links: &mut BTreeMap<LinkId, usize>,
        action: &LinkAction,
    ) -> Option<usize> {
        match action {
            LinkAction::Connect { link, hello, .. } if hello.lane == Lane::Bulk => {
                let load = |worker: &usize| links.values().filter(|owner| *owner == worker).count();
                let worker = (NETWORK_THREAD + 1..self.loops.len()).min_by_key(load)?;
                links.insert(*link, worker);
                Some(worker)
            }
            LinkAction::Connect { .. } => None,
            LinkAction::Send { link, .. } => links.get(link).copied(),
            LinkAction::Close { link } => links.remove(link),
        }
    }
}

#[cfg(test)]
mod tests {
    use crossbeam_channel::bounded;
    use dfs_proto::status::Status;

    use super::*;

    /// A machine that panics if it gets an input before its previous results were drained.
    #[derive(Default)]
    struct Strict {
        has_results: bool,
        input_time: Duration,
    }

    impl Machine for Strict {
        type Input = ();
        fn on_input(&mut self, _now: Time, _input: ()) {
            assert!(!self.has_results, "the previous results were not drained");
            self.has_results = true;
            #[allow(clippy::disallowed_methods)] // Stands in for slow work.
            std::thread::sleep(self.input_time);
        }
        fn on_link(&mut self, now: Time, _event: LinkEvent) {
            self.on_input(now, ());
        }
        fn on_deadline(&mut self, _now: Time) {}
        fn next_deadline(&self) -> Time {
            Time::NEVER
        }
        fn poll_action(&mut self) -> Option<LinkAction> {
            self.has_results = false;
            None
        }
        fn is_done(&self) -> bool {
            false
        }
    }

    #[test]
    fn slow_inputs_do_not_keep_the_network_thread_from_its_links() {
        let (sender, receiver) = bounded(10);
        let machine = Strict { input_time: INPUT_TIME_MAX, ..Strict::default() };
        let shared = Shared::new(machine, receiver, Vec::new(), None);
        assert_eq!(shared.try_input(()), Ok(()));
        shared.yield_at.store(clock::now().0, Ordering::Relaxed);
        assert_eq!(shared.try_input(()), Err(()));
        (0..10).for_each(|_| sender.send(()).unwrap());
        shared.run(|state| shared.feed(state)).unwrap();
        assert_eq!(sender.len(), 8);
    }

    /// Without the draining, a mount would miss a recall that arrives together with the affected
    /// listing.
    #[test]
    fn results_are_drained_between_events() {
        let (sender, receiver) = bounded(2);
        let shared = Shared::new(Strict::default(), receiver, Vec::new(), None);
        let reason = Status::Disconnected;
        let event = || LinkEvent::Down { link: LinkId(1), reason, wrong_node: None };
        shared.run(|state| shared.on_events(state, &mut vec![event(), event()])).unwrap();
        (0..2).for_each(|_| sender.send(()).unwrap());
        assert_eq!(
            shared.run(|state| shared.feed(state)).unwrap(),
            Some(true),
            "the channel is still open"
        );
    }
}
