//! The interface between the driver and the state machine that it runs.

use dfs_proto::link::{LinkAction, LinkEvent};
use dfs_proto::time::Time;

/// A client state machine, wrapped in the code that translates its inputs and delivers its results.
pub trait Machine {
    /// The message type that other threads send to the state machine.
    type Input: Send + 'static;
    /// Handles an input.
    fn on_input(&mut self, now: Time, input: Self::Input);
    /// Handles a network event.
    fn on_link(&mut self, now: Time, event: LinkEvent);
    /// Called when a deadline has passed.
    fn on_deadline(&mut self, now: Time);
    /// When to call [`Machine::on_deadline`].
    fn next_deadline(&self) -> Time;
    /// Returns the next network action. The state machine delivers results to other threads itself.
    /// The driver drains all actions before it passes in the next input or event.
    fn poll_action(&mut self) -> Option<LinkAction>;
    /// Whether the network thread may exit.
    fn is_done(&self) -> bool;
    /// Called before any input if there are worker threads. Only then may the state machine have
    /// tasks.
    fn enable_tasks(&mut self) {}
    /// Returns the next task. Called after the actions have been drained.
    fn poll_task(&mut self) -> Option<Task<Self>>
    where
        Self: Sized,
    {
        None
    }
}

/// Work that a worker thread does for a state machine, outside its lock. Tasks finish in any order.
/// The machine limits their number.
pub struct Task<M>(Box<dyn FnOnce() -> Completion<M> + Send + Sync>);

/// Passes the result of a task to the state machine.
type Completion<M> = Box<dyn FnOnce(&mut M, Time)>;

impl<M: 'static> Task<M> {
    /// Creates a task that runs `work`, and then `complete` under the state machine's lock.
    pub fn new<T: 'static>(
        work: impl FnOnce() -> T + Send + Sync + 'static,
        complete: fn(&mut M, Time, T),
    ) -> Self {
        Task(Box::new(move || {
            let result = work();
            Box::new(move |machine, now| complete(machine, now, result))
        }))
    }

    pub(super) fn run(self) -> Completion<M> {
        self.0()
    }
}
