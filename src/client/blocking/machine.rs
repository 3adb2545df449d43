//! The network thread's side of the blocking client: feeds calls from application threads into
//! [`Core`] and routes each result back to its caller.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use crossbeam_channel::{Receiver, Sender};
use dfs_proto::link::{LinkAction, LinkEvent};
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, ClusterId, Epoch, InodeId};
use dfs_proto::wire::library::TOO_MANY_SESSIONS;
use dfs_proto::wire::namespace::OpReply;
use once_cell::race::OnceBox;

use super::open_files::{HandleId, OpenFiles};
use crate::core::Core;
use crate::driver::{Machine, Task};
use crate::environment::SessionKind;
use crate::interface::{Call, Event, Output, Reply};
use crate::io::Phase;
use crate::jobs::Job;

/// The token of calls that nobody waits for.
const NO_CALLER: u64 = 0;

/// What a call has to do with an open file.
#[derive(Clone, Copy)]
pub(super) enum FileUse {
    None,
    Opens(HandleId),
    /// The call must not run until the handle has this inode open in the current session.
    Needs(HandleId, InodeId),
}

impl FileUse {
    pub(super) fn with(self, call: Call) -> Request {
        Request { call, file: self }
    }
}

pub(super) struct Request {
    call: Call,
    pub(super) file: FileUse,
}

impl Request {
    pub(super) fn new(call: Call) -> Self {
        Request { call, file: FileUse::None }
    }
}

pub(super) enum Outcome {
    Done(Result<Reply, Status>),
    /// The call has had no effect. It needs a new session, or its file must be reopened.
    Repeat(Request),
}

/// What the application's threads can see of a session.
#[derive(Default)]
pub(super) struct SessionState {
    pub(super) is_over: AtomicBool,
    /// The session is over, but its cluster is not.
    pub(super) is_lost: AtomicBool,
    pub(super) is_over_limit: AtomicBool,
    pub(super) is_leader_responsive: AtomicBool,
    /// Set when a connection closes, which is the first sign of a restart.
    pub(super) has_lost_link: AtomicBool,
}

/// How later sessions find the cluster, whose seed nodes may be gone by then.
#[derive(Default)]
pub(super) struct KnownCluster {
    pub(super) id: OnceBox<ClusterId>,
    /// Never wait for this lock. In the child of a fork, it may be held forever.
    pub(super) voters: Mutex<Vec<Address>>,
}

/// A semaphore permit for one piece in flight, released on drop.
pub(super) struct Permit(pub(super) Receiver<()>);

impl Drop for Permit {
    fn drop(&mut self) {
        let _ = self.0.try_recv();
    }
}

/// Keep this small: the driver allocates a queue of thousands.
pub(super) enum Input {
    Calls(Vec<(Request, Sender<Outcome>)>, Option<Arc<Permit>>),
    Release(HandleId),
    /// Fails all waiting calls with `Interrupted`.
    Interrupt,
    SetCompression(bool),
    SetInspecting(bool),
    SetReconnecting,
}

/// A call in progress.
struct Waiting {
    request: Request,
    reply: Sender<Outcome>,
    _permit: Option<Arc<Permit>>,
}

/// The state of the network thread: the client state machine and the callers waiting for it.
pub(super) struct ClientMachine {
    core: Core,
    /// By token.
    waiting: BTreeMap<u64, Waiting>,
    open_files: OpenFiles,
    /// Reports to `Client::connect` whether the session was opened. Used once.
    ready: Option<Sender<Result<(), Status>>>,
    actions: VecDeque<LinkAction>,
    next_token: u64,
    /// Token of the last `EndSession`.
    end_session: Option<u64>,
    /// Whether the network thread may exit.
    done: bool,
    state: Arc<SessionState>,
    cluster: Arc<KnownCluster>,
    /// The epoch of the map that `cluster` reflects.
    published: Epoch,
}

impl ClientMachine {
    pub(super) fn new(
        core: Core,
        ready: Sender<Result<(), Status>>,
        state: Arc<SessionState>,
        cluster: Arc<KnownCluster>,
    ) -> Self {
        ClientMachine {
            core,
            waiting: BTreeMap::new(),
            ready: Some(ready),
            actions: VecDeque::new(),
            next_token: 1,
            end_session: None,
            done: false,
            open_files: OpenFiles::default(),
            state,
            cluster,
            published: Epoch(0),
        }
    }

    /// Drains the state machine's outputs: queues network actions and delivers results to callers.
    fn handle_outputs(&mut self) {
        self.publish_state();
        while let Some(output) = self.core.poll_output() {
            match output {
                Output::Link(action) => self.actions.push_back(action),
                Output::Done { token, result } => self.on_done(token, result),
                Output::Event(event) => self.on_event(event),
                // No delegations are granted while `Config::caches` is off. This is a recall for a
                // dead mount, whose session the client has joined in order to end it.
                Output::Invalidate { .. } => {}
            }
        }
    }

    /// Must precede the results, because their callers act on this state.
    fn publish_state(&mut self) {
        let (io, requests) = (&self.core.cluster.io, &self.core.cluster.requests);
        let set = |flag: &AtomicBool, value| flag.store(value, Ordering::Release);
        set(&self.state.is_lost, io.phase == Phase::Terminated(Status::SessionGone));
        set(&self.state.is_over, io.is_terminated());
        set(&self.state.is_over_limit, requests.is_over_limit);
        set(&self.state.is_leader_responsive, requests.is_leader_responsive);
        let Some(map) = io.map.as_ref().filter(|map| map.epoch != self.published) else { return };
        self.cluster.id.get_or_init(|| map.cluster.into());
        if let Ok(mut voters) = self.cluster.voters.try_lock() {
            let members = map.voters.iter().filter_map(|voter| map.member(*voter));
            *voters = members.map(|member| member.address.clone()).collect();
            self.published = map.epoch;
        }
    }

    fn begin(&mut self, now: Time, waiting: Waiting) {
        let call = waiting.request.call.clone();
        match waiting.request.file {
            FileUse::Needs(handle, _) if !self.open_files.is_open(handle) => {
                _ = waiting.reply.try_send(Outcome::Repeat(waiting.request));
                return;
            }
            FileUse::Opens(handle) => {
                self.open_files.begin_open(handle);
                if let Call::Open { ino } = call {
                    self.open_files.add_user(ino);
                }
            }
            _ => {}
        }
        let token = self.next_token;
        self.next_token += 1;
        if matches!(call, Call::EndSession) {
            // A second `EndSession` means that the caller gave up waiting for the first.
            self.done |= self.end_session.is_some();
            self.end_session = Some(token);
        }
        self.waiting.insert(token, waiting);
        self.core.submit(now, token, call);
    }

    fn on_done(&mut self, token: u64, result: Result<Reply, Status>) {
        self.done |= self.end_session == Some(token);
        let Some(Waiting { request, reply, .. }) = self.waiting.remove(&token) else { return };
        if let FileUse::Opens(handle) = request.file {
            let files = &mut self.open_files;
            let unused = match (&request.call, &result) {
                (Call::Open { ino }, Ok(_)) => files.end_open(handle, *ino),
                (Call::Open { ino }, Err(_)) => files.remove_user(*ino),
                (_, Ok(Reply::Op(OpReply::Entry { attributes, .. }))) => {
                    files.add_user(attributes.ino);
                    files.end_open(handle, attributes.ino)
                }
                _ => None,
            };
            self.close(self.core.cluster.io.now, unused);
        }
        let reconnects = self.core.cluster.io.environment.kind == SessionKind::Reconnecting;
        let outcome = match result {
            Err(Status::SessionGone) if reconnects => Outcome::Repeat(request),
            Err(Status::Unavailable) if self.core.cluster.requests.is_over_limit => {
                Outcome::Done(Err(TOO_MANY_SESSIONS))
            }
            result => Outcome::Done(result),
        };
        // Ignore send errors: the caller may have dropped its `Pending`, or been interrupted.
        _ = reply.try_send(outcome);
    }

    fn close(&mut self, now: Time, unused: Option<InodeId>) {
        if let Some(ino) = unused {
            self.core.submit(now, NO_CALLER, Call::Close { ino });
        }
    }

    /// Fails all waiting callers. Their permits stay held, because the state machine holds a
    /// write's data until the call completes.
    fn fail_waiting(&mut self, reason: Status) {
        for Waiting { reply, .. } in self.waiting.values() {
            // Ignore send errors: the caller may have dropped its `Pending`, or already have a
            // result.
            let _ = reply.try_send(Outcome::Done(Err(reason)));
        }
    }

    fn on_event(&mut self, event: Event) {
        let outcome = match event {
            Event::Ready { .. } | Event::DataLost(_) => Ok(()),
            Event::SessionLost => Err(Status::SessionGone),
            Event::WrongCluster => Err(Status::WrongCluster),
            Event::Stopping => Err(Status::ShuttingDown),
            Event::Refused(reason) => {
                // The nodes refuse this client, for example because of a wrong secret. The state
                // machine keeps retrying, but fail the waiting calls instead of blocking them.
                self.fail_waiting(reason);
                Err(reason)
            }
        };
        if let Some(ready) = self.ready.take() {
            let _ = ready.try_send(outcome);
        }
    }
}

impl Machine for ClientMachine {
    type Input = Input;

    fn on_input(&mut self, now: Time, input: Input) {
        let environment = &mut self.core.cluster.io.environment;
        match input {
            Input::Calls(calls, permit) => {
                for (request, reply) in calls {
                    self.begin(now, Waiting { request, reply, _permit: permit.clone() });
                }
            }
            Input::Release(handle) => {
                let unused = self.open_files.release(handle);
                self.close(now, unused);
            }
            Input::Interrupt => self.fail_waiting(Status::Interrupted),
            Input::SetInspecting(is_on) => environment.inspects = is_on,
            Input::SetCompression(is_on) => environment.compresses = is_on,
            Input::SetReconnecting => {
                environment.kind = SessionKind::Reconnecting;
                self.core.set_time(now);
                self.core.cluster.requests.set_reconnecting(&mut self.core.cluster.io);
                self.core.pump();
            }
        }
        self.handle_outputs();
    }

    fn on_link(&mut self, now: Time, event: LinkEvent) {
        if matches!(event, LinkEvent::Down { .. }) {
            self.state.has_lost_link.store(true, Ordering::Release);
        }
        self.core.on_link(now, event);
        self.handle_outputs();
    }

    fn on_deadline(&mut self, now: Time) {
        self.core.on_deadline(now);
        self.handle_outputs();
    }

    fn next_deadline(&self) -> Time {
        self.core.next_deadline()
    }

    fn poll_action(&mut self) -> Option<LinkAction> {
        self.handle_outputs();
        self.actions.pop_front()
    }

    fn is_done(&self) -> bool {
        self.done
    }

    fn enable_tasks(&mut self) {
        self.core.enable_jobs(Job::BYTES_MIN);
    }

    fn poll_task(&mut self) -> Option<Task<Self>> {
        let job = self.core.poll_job()?;
        Some(Task::<Self>::new(
            || job.run(),
            |this, now, result| this.core.on_job_done(now, result),
        ))
    }
}

#[cfg(test)]
mod tests {
    use crossbeam_channel::bounded;
    use dfs_proto::limits;
    use dfs_proto::types::SessionId;
    use dfs_proto::wire::namespace::Query;

    use super::*;
    use crate::config::Config;

    #[test]
    fn interrupted_call_holds_permit_until_done() {
        let now = Time(1 << 40);
        let nodes = vec!["n:1".parse().unwrap()];
        let core = Core::new(Config::new(nodes, SessionId(1)), now, 1);
        let mut machine = ClientMachine::new(core, bounded(1).0, Arc::default(), Arc::default());
        let ((taken, permits), (reply, replies)) = (bounded(1), bounded(1));
        taken.send(()).unwrap();
        let call = Request::new(Call::Query(Query::Space));
        let permit = Some(Arc::new(Permit(permits.clone())));
        machine.on_input(now, Input::Calls(vec![(call, reply)], permit));
        machine.on_input(now, Input::Interrupt);
        assert!(matches!(replies.try_recv(), Ok(Outcome::Done(Err(Status::Interrupted)))));
        assert_eq!(permits.len(), 1);
        while machine.next_deadline() <= now + limits::OP_TIMEOUT {
            machine.on_deadline(machine.next_deadline());
        }
        assert_eq!(permits.len(), 0);
    }
}
