//! One session and its network thread, as the application's threads see it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

use crossbeam_channel::{Receiver, Sender, bounded};
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_runtime::secret::SecretFile;

use super::error::Error;
use super::interruption;
use super::machine::{ClientMachine, Input, KnownCluster, Outcome, Permit, Request, SessionState};
use crate::core::Core;
use crate::driver::{self, Handle};
use crate::interface::Call;

/// Maximum number of pieces in flight across all `put`s, batches and open files. The core rejects
/// writes beyond `CLIENT_WRITE_BYTES_MAX`; half of that budget is left for raw calls.
const PIECES_IN_FLIGHT: usize = limits::CLIENT_WRITE_BYTES_MAX / limits::CHUNK_BYTES_MAX / 2;

pub(super) struct Session {
    handle: Handle<Input>,
    thread: Option<JoinHandle<()>>,
    /// A counting semaphore for the pieces in flight: the channel holds one item per [`Permit`].
    permits: (Sender<()>, Receiver<()>),
    /// Reports once whether the session was opened.
    pub(super) ready: Receiver<Result<(), Status>>,
    pub(super) state: Arc<SessionState>,
}

impl Session {
    pub(super) fn start(
        core: Core,
        cluster: Arc<KnownCluster>,
        secret: Option<SecretFile>,
        threads: usize,
    ) -> Result<Session, Error> {
        let (sender, ready) = bounded(1);
        let state = Arc::<SessionState>::default();
        let machine = ClientMachine::new(core, sender, state.clone(), cluster);
        let options = driver::Options { threads, ..driver::Options::default() };
        let spawned = driver::spawn_with("dfs-client", machine, secret, options);
        let (handle, thread) = spawned.map_err(|error| Error {
            status: Status::Internal,
            context: format!("start the client: {error}"),
        })?;
        let permits = bounded(PIECES_IN_FLIGHT);
        Ok(Session { handle, thread: Some(thread), permits, ready, state })
    }

    /// If the network thread has exited, the input is dropped, which fails its calls.
    pub(super) fn send(&self, input: Input) {
        _ = self.handle.send_blocking(input);
    }

    /// Blocks until another piece may be transferred.
    pub(super) fn permit(&self) -> Result<Permit, Status> {
        while self.permits.0.send_timeout((), interruption::check()?).is_err() {}
        Ok(Permit(self.permits.1.clone()))
    }

    fn end(&self) -> Receiver<Outcome> {
        let (reply, outcome) = bounded(1);
        self.send(Input::Calls(vec![(Request::new(Call::EndSession), reply)], None));
        outcome
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // Ending the session releases its open files and locks immediately. If no node responds,
        // they are released when the session expires.
        let ended = self.end();
        if self.state.is_lost.load(Ordering::SeqCst) {
            return;
        }
        _ = interruption::receive(&ended, Some(limits::ATTEMPT_TIMEOUT));
        // A second `EndSession` stops the thread without waiting for a reply.
        self.end();
        if let Some(thread) = self.thread.take().filter(|_| interruption::check().is_ok()) {
            _ = thread.join();
        }
    }
}
