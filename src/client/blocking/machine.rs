//! The network thread's side of the blocking client: feeds calls from application threads into
//! [`Core`] and routes each result back to its caller.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crossbeam_channel::{Receiver, Sender};
use dfs_proto::link::{LinkAction, LinkEvent};
use dfs_proto::status::Status;
use dfs_proto::time::Time;

use crate::calls::whole_chunks::DataCall;
use crate::core::Core;
use crate::driver::{Machine, Task};
use crate::interface::{Call, Event, Output, Reply};
use crate::jobs::Job;

/// Delivers the result of a call to its caller.
type ReplySender = Sender<Result<Reply, Status>>;

/// A semaphore permit for one in-flight write, released on drop.
pub(super) struct Permit(pub(super) Receiver<()>);

impl Drop for Permit {
    fn drop(&mut self) {
        let _ = self.0.try_recv();
    }
}

pub(super) enum Input {
    Call {
        call: DataCall,
        reply: ReplySender,
        permit: Option<Permit>,
    },
    /// Fails all waiting calls with `Interrupted`.
    Interrupt,
    SetCompression(bool),
    SetInspecting(bool),
    StopInlining,
}

/// The state of the network thread: the client state machine and the callers waiting for it.
pub(super) struct ClientMachine {
    core: Core,
    /// The reply channel and permit of each call in progress, by token.
    waiting: BTreeMap<u64, (ReplySender, Option<Permit>)>,
    /// Reports to `Client::connect` whether the session was opened. Used once.
    ready: Option<Sender<Result<(), Status>>>,
    actions: VecDeque<LinkAction>,
    next_token: u64,
    /// Token of the last `EndSession`.
    end_session: Option<u64>,
    /// Whether the network thread may exit.
    done: bool,
    /// Set when the session ends; shared with the `Client`.
    session_ended: Arc<AtomicBool>,
}

impl ClientMachine {
    pub(super) fn new(
        core: Core,
        ready: Sender<Result<(), Status>>,
        session_ended: Arc<AtomicBool>,
    ) -> Self {
        ClientMachine {
            core,
            waiting: BTreeMap::new(),
            ready: Some(ready),
            actions: VecDeque::new(),
            next_token: 1,
            end_session: None,
            done: false,
            session_ended,
        }
    }

    /// Drains the state machine's outputs: queues network actions and delivers results to callers.
    fn handle_outputs(&mut self) {
        while let Some(output) = self.core.poll_output() {
            match output {
                Output::Link(action) => self.actions.push_back(action),
                Output::Done { token, result } => {
                    self.done |= self.end_session == Some(token);
                    if let Some((reply, _permit)) = self.waiting.remove(&token) {
                        // Ignore send errors: the caller may have dropped its `Pending`, or been
                        // interrupted.
                        let _ = reply.try_send(result);
                    }
                }
                Output::Event(event) => self.on_event(event),
                // No delegations are granted while `Config::caches` is off. This is a recall for a
                // dead mount, whose session the client has joined in order to end it.
                Output::Invalidate { .. } => {}
            }
        }
    }

    /// Fails all waiting callers. Their permits stay held, because the state machine holds a
    /// write's data until the call completes.
    fn fail_waiting(&mut self, reason: Status) {
        for (reply, _permit) in self.waiting.values() {
            // Ignore send errors: the caller may have dropped its `Pending`, or already have a
            // result.
            let _ = reply.try_send(Err(reason));
        }
    }

    fn on_event(&mut self, event: Event) {
        if matches!(event, Event::SessionLost | Event::WrongCluster | Event::Stopping) {
            self.session_ended.store(true, Ordering::Relaxed);
        }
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
        let (call, reply, permit) = match input {
            Input::Call { call, reply, permit } => (call, reply, permit),
            Input::Interrupt => return self.fail_waiting(Status::Interrupted),
            Input::StopInlining => return self.core.calls.data.planner.stop_inlining(),
            Input::SetInspecting(is_on) => {
                self.core.cluster.io.environment.inspects = is_on;
                return;
            }
            Input::SetCompression(is_on) => {
                self.core.cluster.io.environment.compresses = is_on;
                return;
            }
        };
        let token = self.next_token;
        self.next_token += 1;
        if matches!(call, DataCall::Plain(Call::EndSession)) {
            // A second `EndSession` means that the caller gave up waiting for the first.
            self.done |= self.end_session.is_some();
            self.end_session = Some(token);
        }
        self.waiting.insert(token, (reply, permit));
        self.core.submit_data(now, token, call);
        self.handle_outputs();
    }

    fn on_link(&mut self, now: Time, event: LinkEvent) {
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
        let mut machine = ClientMachine::new(core, bounded(1).0, Arc::default());
        let ((taken, permits), (reply, replies)) = (bounded(1), bounded(1));
        taken.send(()).unwrap();
        let call = Call::Query(Query::Space).into();
        let permit = Some(Permit(permits.clone()));
        machine.on_input(now, Input::Call { call, reply, permit });
        machine.on_input(now, Input::Interrupt);
        assert_eq!(replies.try_recv().unwrap().err(), Some(Status::Interrupted));
        assert_eq!(permits.len(), 1);
        while machine.next_deadline() <= now + limits::OP_TIMEOUT {
            machine.on_deadline(machine.next_deadline());
        }
        assert_eq!(permits.len(), 0);
    }
}
