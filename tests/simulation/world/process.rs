//! A simulated process: a node, a client, or a mount with its kernel model. Each has its own clock.

use dfs_client::environment::Environment;
use dfs_client::{Call, Config, Core, Event, Output, Reply};
use dfs_mount::fs::translate::Options;
use dfs_node::node::{Node, NodeOutput};
use dfs_proto::link::{Hello, LinkAction, LinkEvent};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{SessionId, Timestamp};

use super::network::{Host, Pid};
use super::workers::{Work, WorkerOptions, Workers};
use crate::kernel::Mount;

/// An output of a process, for the world to execute.
pub enum ProcessOutput {
    Link(LinkAction),
    /// The identity that the process presents in handshakes.
    Identity(Hello),
    NodeReady,
    NodeStopped(String),
    Done {
        token: u64,
        result: Result<Reply, Status>,
    },
    Client(Event),
}

/// The program that a process runs.
pub enum Program {
    Node(Box<Node>),
    Client(Box<Core>),
    Mount(Box<Mount>),
    /// Sends frames supplied by a test and ignores all replies. See `faults/byzantine.rs`.
    RawClient,
}

/// A machine's monotonic and wall clocks, with offset and drift.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// The monotonic clock at virtual time 0, in nanoseconds.
    pub base: u64,
    pub drift_ppm: i64,
    /// Error of the wall clock.
    pub wall_seconds: i64,
    /// From this virtual time on, the wall clock periodically jumps by hours in either direction.
    pub steps_from: u64,
}

/// The true wall time at virtual time 0.
pub const WALL_SECONDS_AT_START: i64 = 1_700_000_000;
/// Interval between wall clock jumps.
const STEP_EVERY: u64 = 3_000_000_000;

impl Clock {
    pub fn local(&self, now: u64) -> Time {
        let drift = now as i128 * self.drift_ppm as i128 / 1_000_000;
        Time((self.base as i128 + now as i128 + drift) as u64)
    }

    /// The first instant at which the clock shows at least `local`.
    pub fn true_time(&self, local: Time) -> u64 {
        if local == Time::NEVER {
            return u64::MAX;
        }
        let shown = local.0.saturating_sub(self.base) as i128;
        let mut now = (shown * 1_000_000 / (1_000_000 + self.drift_ppm as i128)).max(0) as u64;
        now = now.saturating_sub(2);
        while self.local(now) < local {
            now += 1;
        }
        now
    }

    pub fn wall(&self, now: u64) -> Timestamp {
        let nanos = now + self.base % 1_000_000_000;
        // Choose the jump by hashing the time. Using the random generator would change the rest of
        // the run whenever jumps are enabled.
        let choice = if now < self.steps_from {
            0
        } else {
            (self.base ^ (now / STEP_EVERY).wrapping_mul(0x9e37_79b9_7f4a_7c15)) >> 7
        };
        let step = [0, 5, -5, 0, -9, 2, 0, 26][choice as usize % 8] * 3600;
        Timestamp {
            seconds: WALL_SECONDS_AT_START
                + step
                + self.wall_seconds
                + (nanos / 1_000_000_000) as i64,
            nanos: (nanos % 1_000_000_000) as u32,
        }
    }
}

/// A running process. A restart creates a new one.
pub struct Process {
    pub pid: Pid,
    pub host: Host,
    pub program: Program,
    pub clock: Clock,
    /// Set only for plain clients. A mount tracks its own session.
    session: Option<SessionId>,
    /// The workers of a plain client. A mount has its own.
    workers: Workers,
    pub identity: Option<Hello>,
    pub ready: bool,
    /// When the world will call `on_deadline`; `u64::MAX` for never.
    pub wake_at: u64,
    /// The current virtual second and the number of event loop iterations in it, to detect busy
    /// loops.
    pub iterations: (u64, u32),
}

impl Process {
    pub fn client(pid: Pid, host: Host, clock: Clock, now: u64, config: Config, seed: u64) -> Self {
        let session = config.session;
        let core = Core::new(config, clock.local(now), seed);
        Process {
            session: Some(session),
            ..Process::new(pid, host, clock, Program::Client(Box::new(core)))
        }
    }

    /// A mount, with a model of the kernel above it.
    pub fn mount(pid: Pid, host: Host, clock: Clock, now: u64, config: Config, seed: u64) -> Self {
        let mount = Mount::new(config, Options::default(), clock.local(now), seed);
        Process::new(pid, host, clock, Program::Mount(Box::new(mount)))
    }

    /// The current session of a client or mount.
    pub fn session(&self) -> Option<SessionId> {
        match &self.program {
            Program::Mount(mount) => Some(mount.session()),
            _ => self.session,
        }
    }

    pub fn new(pid: Pid, host: Host, clock: Clock, program: Program) -> Self {
        Process {
            pid,
            host,
            program,
            clock,
            session: None,
            workers: Workers::new(None, 0),
            identity: None,
            ready: false,
            wake_at: u64::MAX,
            iterations: (0, 0),
        }
    }

    pub fn set_environment(&mut self, environment: Environment) {
        match &mut self.program {
            Program::Client(core) => core.set_environment(environment),
            Program::Mount(mount) => mount.set_environment(environment),
            Program::Node(_) | Program::RawClient => panic!("not a client"),
        }
    }

    pub fn start_workers(&mut self, options: WorkerOptions, seed: u64) {
        match &mut self.program {
            Program::Client(core) => {
                core.enable_jobs(options.bytes_min);
                self.workers = Workers::new(Some(options), seed);
            }
            Program::Mount(mount) => mount.start_workers(options, seed),
            Program::Node(_) | Program::RawClient => panic!("only clients have workers"),
        }
    }

    pub fn feed(&mut self, now: u64, event: LinkEvent) {
        let local = self.clock.local(now);
        let wall = self.clock.wall(now);
        match &mut self.program {
            Program::Node(node) => node.handle(local, wall, event),
            Program::Client(core) => core.on_link(local, event),
            Program::Mount(mount) => mount.on_link(local, event),
            Program::RawClient => {}
        }
    }

    pub fn submit(&mut self, now: u64, token: u64, call: Call) {
        let local = self.clock.local(now);
        match &mut self.program {
            Program::Client(core) => core.submit(local, token, call),
            Program::Mount(mount) => mount.submit(local, token, call),
            Program::Node(_) | Program::RawClient => panic!("only clients take calls"),
        }
    }

    pub fn on_deadline(&mut self, now: u64) {
        let local = self.clock.local(now);
        let wall = self.clock.wall(now);
        match &mut self.program {
            Program::Node(node) => node.on_deadline(local, wall),
            Program::Client(core) => match self.workers.take_finished(local) {
                Some(Work::Job(job)) => core.on_job_done(local, job.run()),
                _ => core.on_deadline(local),
            },
            Program::Mount(mount) => mount.on_deadline(local),
            Program::RawClient => {}
        }
    }

    /// Called when a node gets SIGTERM.
    pub fn leave(&mut self, now: u64) {
        let local = self.clock.local(now);
        match &mut self.program {
            Program::Node(node) => node.leave(local),
            Program::Client(_) | Program::Mount(_) | Program::RawClient => {
                panic!("only nodes leave")
            }
        }
    }

    pub fn next_deadline(&self) -> u64 {
        let local = match &self.program {
            Program::Node(node) => node.next_deadline(),
            Program::Client(core) => core.next_deadline().min(self.workers.next_deadline()),
            Program::Mount(mount) => mount.next_deadline(),
            Program::RawClient => Time::NEVER,
        };
        self.clock.true_time(local)
    }

    /// Returns the next output. A plain client has no kernel cache, so its invalidations are
    /// acknowledged immediately.
    pub fn poll(&mut self, now: u64) -> Option<ProcessOutput> {
        let local = self.clock.local(now);
        match &mut self.program {
            Program::Node(node) => std::iter::from_fn(|| node.poll_output()).find_map(|output| {
                Some(match output {
                    NodeOutput::Link(action) => ProcessOutput::Link(action),
                    NodeOutput::Identity(hello) => ProcessOutput::Identity(hello),
                    NodeOutput::Ready { .. } => ProcessOutput::NodeReady,
                    NodeOutput::Stopped { reason } => ProcessOutput::NodeStopped(reason),
                    NodeOutput::Discard(_) => return None,
                })
            }),
            Program::Client(core) => loop {
                while let Some(job) = core.poll_job() {
                    self.workers.start(local, Work::Job(job));
                }
                return Some(match core.poll_output()? {
                    Output::Link(action) => ProcessOutput::Link(action),
                    Output::Done { token, result } => ProcessOutput::Done { token, result },
                    Output::Event(event) => ProcessOutput::Client(event),
                    Output::Invalidate { id, .. } => {
                        core.on_invalidated(local, id);
                        continue;
                    }
                });
            },
            Program::Mount(mount) => mount.poll(),
            Program::RawClient => None,
        }
    }

    /// Stops or resumes the process. A mount's kernel keeps running.
    pub fn set_stopped(&mut self, now: u64, stopped: bool) {
        let local = self.clock.local(now);
        if let Program::Mount(mount) = &mut self.program {
            mount.set_stopped(local, stopped);
        }
    }

    pub fn as_node(&self) -> Option<&Node> {
        match &self.program {
            Program::Node(node) => Some(node),
            Program::Client(_) | Program::Mount(_) | Program::RawClient => None,
        }
    }

    pub fn as_node_mut(&mut self) -> Option<&mut Node> {
        match &mut self.program {
            Program::Node(node) => Some(node),
            Program::Client(_) | Program::Mount(_) | Program::RawClient => None,
        }
    }
}
