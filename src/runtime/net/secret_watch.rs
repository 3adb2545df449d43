//! Reloads the secret file when it changes. This runs on a background thread, because the file may
//! be on a network file system that hangs while its server is down.

use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};

use mio::Waker;

use crate::clock;
use crate::secret::{CHECK_INTERVAL, Secret, SecretFile};

/// One event loop's view of the secret.
#[derive(Clone, Debug)]
pub(crate) struct SecretWatch {
    secret: Arc<Secret>,
    latest: Arc<Mutex<Latest>>,
    /// Dropping the last clone stops the thread.
    _stop_sender: Sender<()>,
}

/// The most recently loaded secret, and the event loops that use it.
#[derive(Debug)]
struct Latest {
    secret: Arc<Secret>,
    wakers: Vec<Arc<Waker>>,
}

impl SecretWatch {
    /// Starts the thread, which triggers `waker` after each reload.
    pub(crate) fn start(mut file: SecretFile, waker: Arc<Waker>) -> Self {
        let (stop_sender, stop_receiver) = channel::<()>();
        let secret = file.secret().clone();
        let latest = Arc::new(Mutex::new(Latest { secret: secret.clone(), wakers: vec![waker] }));
        let shared = latest.clone();
        let watch = move || {
            while stop_receiver.recv_timeout(CHECK_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if file.refresh(clock::now()) {
                    let mut latest = shared.lock().unwrap_or_else(PoisonError::into_inner);
                    latest.secret = file.secret().clone();
                    // A loop that cannot be woken sees the secret in its next iteration.
                    latest.wakers.iter().for_each(|waker| _ = waker.wake());
                }
            }
        };
        if let Err(error) = std::thread::Builder::new().name("secret".into()).spawn(watch) {
            tracing::warn!(%error, "cannot start the thread that watches the secret file");
        }
        SecretWatch { secret, latest, _stop_sender: stop_sender }
    }

    /// Returns a view for another event loop.
    pub(crate) fn subscribe(&self, waker: Arc<Waker>) -> Self {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner).wakers.push(waker);
        self.clone()
    }

    pub(crate) fn secret(&self) -> &Arc<Secret> {
        &self.secret
    }

    /// Switches to the most recently loaded keys. Returns whether there was a reload since the last
    /// call.
    pub(crate) fn refresh(&mut self) -> bool {
        let latest = self.latest.lock().unwrap_or_else(PoisonError::into_inner);
        let is_new = !Arc::ptr_eq(&self.secret, &latest.secret);
        if is_new {
            self.secret = latest.secret.clone();
        }
        is_new
    }
}
