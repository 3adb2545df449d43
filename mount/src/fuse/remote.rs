//! Lets the main thread run code on the [`Server`], in order with the requests already submitted.

use crossbeam_channel::bounded;
use dfs_client::driver;
use dfs_proto::time::Time;

use super::server::{Input, Server};

#[derive(Clone)]
pub(crate) struct Remote {
    pub server: driver::Handle<Input>,
}

impl Remote {
    /// Returns `None` if the server has stopped.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Server, Time) -> T + Send + 'static,
    ) -> Option<T> {
        let (answer, result) = bounded(1);
        let closure = move |server: &mut Server, now| drop(answer.send(work(server, now)));
        self.server.send_blocking(Input::Run(Box::new(closure))).ok()?;
        result.recv().ok()
    }
}
