//! Connects a sans-I/O [`Machine`] to real sockets and a clock.
//!
//! The *network thread* handles links and timers, and sleeps without busy-polling when idle. Any
//! other thread with an input may run the state machine directly, under its lock.
//!
//! Optional *workers* take over the work that grows with the amount of data. Each bulk link (a
//! connection for chunk data) belongs to one worker, which does its socket copies and encryption.
//! Any worker can run a [`Task`]. Control links stay with the network thread, so that renewals and
//! recalls never queue behind chunks.

mod event_loop;
mod machine;
mod options;
mod shared;
mod standby_thread;

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use crossbeam_channel::{Sender, bounded};
use dfs_proto::limits;
use dfs_proto::link::SessionToken;
use dfs_proto::status::Status;
use dfs_runtime::entropy;
use dfs_runtime::net::Net;
use dfs_runtime::secret::SecretFile;

use self::event_loop::EventLoop;
pub use self::machine::{Machine, Task};
pub use self::options::{
    LockTime, Options, THREADS_MAX, THREADS_VARIABLE, default_threads, parse_threads,
};
use self::shared::{NETWORK_THREAD, Shared};
use self::standby_thread::StandbyThread;

/// Sends inputs to a running state machine. The machine stops when the last clone is dropped.
pub struct Handle<I> {
    sender: Sender<I>,
    /// Dropped after `sender`, so that the network thread finds the channel closed when it wakes.
    runner: WakeOnDrop<I>,
}

/// Wakes the network thread when a handle is dropped.
struct WakeOnDrop<I>(Arc<dyn Run<I>>);

impl<I> Clone for Handle<I> {
    fn clone(&self) -> Self {
        Handle { sender: self.sender.clone(), runner: WakeOnDrop(self.runner.0.clone()) }
    }
}

impl<I> Handle<I> {
    /// Sends an input. Fails with `Busy` if the queue is full, and with `ShuttingDown` if the
    /// machine has stopped.
    ///
    /// If the state machine is idle, the input is handled on the calling thread, because most
    /// inputs take less time than a thread wakeup.
    pub fn send(&self, input: I) -> Result<(), Status> {
        self.run_or_queue(input, |input| self.sender.try_send(input).map_err(|_| Status::Busy))
    }

    /// Like [`Handle::send`], but blocks while the queue is full.
    pub fn send_blocking(&self, input: I) -> Result<(), Status> {
        self.run_or_queue(input, |input| self.sender.send(input).map_err(|_| Status::ShuttingDown))
    }

    fn run_or_queue(
        &self,
        input: I,
        queue: impl FnOnce(I) -> Result<(), Status>,
    ) -> Result<(), Status> {
        let runner = &self.runner.0;
        let Err(input) = runner.try_run(input) else { return Ok(()) };
        if runner.is_stopping() {
            return Err(Status::ShuttingDown);
        }
        queue(input)?;
        // The machine may have stopped and emptied the queue just before this input arrived.
        if runner.is_stopping() {
            runner.discard_inputs();
        }
        runner.network_thread().wake_if_asleep();
        Ok(())
    }
}

impl<I> Drop for WakeOnDrop<I> {
    fn drop(&mut self) {
        // Wake unconditionally: the thread may have checked the channel just before it closed and
        // be about to sleep. The event stays pending in the waker.
        self.0.network_thread().wake();
    }
}

/// Hides the type of the state machine from its handles.
trait Run<I>: Send + Sync {
    /// See [`Shared::try_input`].
    fn try_run(&self, input: I) -> Result<(), I>;
    fn network_thread(&self) -> &EventLoop;
    fn is_stopping(&self) -> bool;
    fn discard_inputs(&self);
}

impl<M: Machine + Send + 'static> Run<M::Input> for Shared<M> {
    fn try_run(&self, input: M::Input) -> Result<(), M::Input> {
        self.try_input(input)
    }

    fn network_thread(&self) -> &EventLoop {
        &self.loops[NETWORK_THREAD]
    }

    fn is_stopping(&self) -> bool {
        Shared::is_stopping(self)
    }

    fn discard_inputs(&self) {
        Shared::discard_inputs(self)
    }
}

/// Generates the secret token with which a new session authenticates its connections.
pub fn draw_token() -> io::Result<SessionToken> {
    entropy::draw().map(|bytes| SessionToken::new(u128::from_ne_bytes(bytes)))
}

/// Starts a network thread called `name` for the state machine. The thread exits when the machine
/// is done or its last handle is dropped. Connections are encrypted if there is a secret.
pub fn spawn<M: Machine + Send + 'static>(
    name: &str,
    machine: M,
    secret: Option<SecretFile>,
) -> io::Result<(Handle<M::Input>, JoinHandle<()>)> {
    spawn_with(name, machine, secret, Options::default())
}

/// Like [`spawn`], with options. The returned thread exits after all workers.
pub fn spawn_with<M: Machine + Send + 'static>(
    name: &str,
    mut machine: M,
    secret: Option<SecretFile>,
    options: Options,
) -> io::Result<(Handle<M::Input>, JoinHandle<()>)> {
    let mut nets = vec![Net::new()?];
    nets[NETWORK_THREAD].set_secret(secret);
    let thread = StandbyThread::spawn(name.to_string())?;
    let (worker_nets, worker_threads): (Vec<_>, Vec<_>) =
        create_workers(options.threads.min(THREADS_MAX)).into_iter().unzip();
    if !worker_threads.is_empty() {
        machine.enable_tasks();
    }
    for mut net in worker_nets {
        net.share_secret(&nets[NETWORK_THREAD]);
        net.share_known_hosts(&nets[NETWORK_THREAD]);
        nets.push(net);
    }
    let loops = nets.into_iter().map(EventLoop::new).collect();
    let (sender, receiver) = bounded(limits::CLIENT_CALLS_MAX);
    let shared = Arc::new(Shared::new(machine, receiver, loops, options.lock_time));
    let mut workers = Vec::new();
    for (index, thread) in (NETWORK_THREAD + 1..).zip(worker_threads) {
        let worker = DriverThread { shared: shared.clone(), index };
        workers.push(thread.run(move || worker.run()));
    }
    let network_thread = DriverThread { shared: shared.clone(), index: NETWORK_THREAD };
    let thread = thread.run(move || {
        network_thread.run();
        for worker in workers {
            worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        }
    });
    Ok((Handle { sender, runner: WakeOnDrop(shared) }, thread))
}

/// Creates `count` workers, or none if the process runs out of threads or file descriptors. Keeping
/// the workers created so far would leave the process at its limit, with nothing to spare for
/// connections or for the application.
fn create_workers(count: usize) -> Vec<(Net, StandbyThread)> {
    let mut workers = Vec::new();
    let created = (1..=count).try_for_each(|index| {
        workers.push((Net::new()?, StandbyThread::spawn(format!("dfs-worker-{index}"))?));
        io::Result::Ok(())
    });
    if let Err(error) = created {
        tracing::warn!(%error, count, "cannot start the worker threads; continuing without them");
        workers.drain(..).for_each(|(_, thread)| thread.cancel());
    }
    workers
}

/// The owner of an event loop. Dropping it stops the state machine, so that callers get an error
/// instead of hanging if a thread fails or panics.
struct DriverThread<M: Machine + 'static> {
    shared: Arc<Shared<M>>,
    index: usize,
}

impl<M: Machine> DriverThread<M> {
    fn run(self) {
        dfs_runtime::net::fork::close_sockets_in_children();
        let result = match self.index {
            NETWORK_THREAD => self.shared.run_network_thread(),
            index => self.shared.run_worker(index),
        };
        if let Err(error) = result {
            tracing::error!(%error, "a network thread failed");
        }
    }
}

impl<M: Machine> Drop for DriverThread<M> {
    fn drop(&mut self) {
        self.shared.loops[self.index].close();
        self.shared.stop();
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)] // Drives real sockets.
mod tests {
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use super::*;
    use crate::Client;
    use dfs_proto::cluster::map::ClusterMap;
    use dfs_proto::level::Level;
    use dfs_proto::link::{Frame, Hello, Lane, LinkAction, LinkEvent, ProcessKind};
    use dfs_proto::time::Time;
    use dfs_proto::types::{Address, ClusterId, Epoch, NodeId, Term};
    use dfs_proto::wire::library::TOO_MANY_SESSIONS;
    use dfs_proto::wire::message::{Body, Failure, Request, Response};
    use dfs_proto::wire::namespace::{QueryReply, Space};
    use dfs_runtime::clock;

    /// A machine that has no links or deadline, and passes its inputs on as tasks.
    struct Idle(Option<Task<Idle>>);

    impl Machine for Idle {
        type Input = Task<Idle>;
        fn on_input(&mut self, _now: Time, task: Task<Idle>) {
            self.0 = Some(task);
        }
        fn poll_task(&mut self) -> Option<Task<Idle>> {
            self.0.take()
        }
        fn on_link(&mut self, _now: Time, _event: LinkEvent) {}
        fn on_deadline(&mut self, _now: Time) {}
        fn next_deadline(&self) -> Time {
            Time::NEVER
        }
        fn poll_action(&mut self) -> Option<LinkAction> {
            None
        }
        fn is_done(&self) -> bool {
            false
        }
    }

    #[test]
    fn idle_machine_stops_when_last_handle_is_dropped() {
        for round in 0..200 {
            let (handle, thread) = spawn_idle(round % 3);
            while round % 2 == 0 && !handle.runner.0.network_thread().is_asleep() {
                std::thread::yield_now();
            }
            drop(handle);
            let (ended, end) = bounded(1);
            std::thread::spawn(move || ended.send(thread.join().is_ok()));
            assert_eq!(end.recv_timeout(Duration::from_secs(10)), Ok(true), "round {round}");
        }
    }

    fn spawn_idle(threads: usize) -> (Handle<Task<Idle>>, JoinHandle<()>) {
        spawn_with("idle", Idle(None), None, Options { threads, ..Options::default() }).unwrap()
    }

    #[test]
    fn tasks_run_in_parallel_and_no_wakeup_is_lost() {
        let (handle, _) = spawn_idle(3);
        let barrier = Arc::new(Barrier::new(3));
        let (sender, completions) = bounded(3);
        for _ in 0..500 {
            for _ in 0..3 {
                let (barrier, sender) = (barrier.clone(), sender.clone());
                let work = move || {
                    barrier.wait();
                    sender
                };
                handle.send(Task::new(work, |_, _, sender| sender.send(()).unwrap())).unwrap();
            }
            (0..3).for_each(|_| completions.recv_timeout(Duration::from_secs(30)).unwrap());
        }
    }

    #[test]
    fn panic_in_task_stops_the_machine() {
        let (handle, thread) = spawn_idle(2);
        let task = || Task::new(|| panic!("expected by the test"), |_, _, ()| {});
        handle.send(task()).unwrap();
        assert!(thread.join().is_err());
        assert_eq!(handle.send(task()), Err(Status::ShuttingDown));
    }

    #[test]
    fn queued_inputs_are_dropped_after_a_panic() {
        let (handle, thread) = spawn_idle(1);
        let barrier = Arc::new(Barrier::new(2));
        let shared_barrier = barrier.clone();
        let panic_under_lock = |_: &mut Idle, _, barrier: Arc<Barrier>| {
            barrier.wait();
            barrier.wait();
            panic!("expected by the test")
        };
        handle.send(Task::new(|| shared_barrier, panic_under_lock)).unwrap();
        barrier.wait();
        let (reply, result) = bounded::<()>(1);
        handle.send(Task::new(|| reply, |_, _, _| {})).unwrap();
        barrier.wait();
        assert!(thread.join().is_err());
        assert!(
            result.try_recv().unwrap_err().is_disconnected(),
            "the queued input must be dropped, or its caller would wait forever"
        );
    }

    /// Answers requests on the control lane as a node would, until `stop` is set. It has room only
    /// for mounts and commands.
    fn serve(mut net: Net, stop: Arc<AtomicBool>) {
        let map = ClusterMap {
            cluster: ClusterId(3),
            epoch: Epoch(1),
            replicas: 1,
            voters: vec![NodeId(8)],
            level: Level::OWN,
            ..ClusterMap::default()
        };
        let mut events = Vec::new();
        while !stop.load(Ordering::SeqCst) {
            net.poll(Some(Duration::from_millis(20)), &mut events).unwrap();
            for event in events.drain(..) {
                let LinkEvent::Received { link, frame } = event else { continue };
                let Body::Request(request) = frame.body else { continue };
                let is_refused = matches!(request, Request::OpenLibrarySession(_));
                let response = match request {
                    Request::Map { .. } => Response::Map(Some(map.clone())),
                    Request::Renew { .. } => Response::Renewed {
                        term: Term(1),
                        epoch: Epoch(1),
                        time: dfs_proto::types::Timestamp::default(),
                        era: 1,
                        delegations_max: 1,
                    },
                    Request::Query(_) => {
                        let answer = QueryReply::Space(Space { capacity: 42, ..Space::default() });
                        Response::QueryReply {
                            answer,
                            grants: vec![],
                            term: Term(1),
                            epoch: Epoch(1),
                        }
                    }
                    _ => Response::Done,
                };
                let refusal = Failure { status: TOO_MANY_SESSIONS, leader: None, epoch: Epoch(1) };
                let body = Body::Response(if is_refused { Err(refusal) } else { Ok(response) });
                net.act(LinkAction::Send {
                    link,
                    frame: Frame { request: frame.request, body, payload: bytes::Bytes::new() },
                });
            }
        }
    }

    #[test]
    fn a_client_talks_over_real_sockets_and_ends_in_order() {
        let mut net = Net::new().unwrap();
        let address = net.listen(&Address::Tcp { host: "127.0.0.1".into(), port: 0 }).unwrap();
        net.set_identity(Hello {
            cluster: ClusterId(3),
            kind: ProcessKind::Node,
            sender: 8,
            lane: Lane::Control,
            expect: None,
            token: SessionToken::default(),
            level: Level::OWN,
        });
        let stop = Arc::new(AtomicBool::new(false));
        let node = std::thread::spawn({
            let stop = stop.clone();
            move || serve(net, stop)
        });
        let nodes = [address];
        let options = crate::Options { op_timeout: Duration::from_secs(2), ..Default::default() };
        let waiting = Client::connect_in_background(&nodes, options.clone()).unwrap();
        let waiting = std::thread::spawn(move || waiting.space().unwrap_err());
        for error in [Client::connect(&nodes, options).unwrap_err(), waiting.join().unwrap()] {
            assert!(error.status == Status::Busy && error.context.contains("4096"), "{error}");
        }
        let client = crate::Client::connect_as(
            &nodes,
            Default::default(),
            crate::blocking::Opening::Command,
        )
        .unwrap();
        let started = clock::now();
        for _ in 0..100 {
            assert_eq!(client.space().unwrap().capacity, 42);
        }
        assert!(
            clock::now().since(started) < Duration::from_secs(2),
            "the calls were too slow; the network thread may have missed wakeups"
        );
        client.sync().unwrap();
        drop(client);
        stop.store(true, Ordering::SeqCst);
        node.join().unwrap();
    }
}
