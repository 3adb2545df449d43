//! The controller's session with the cluster, which is reopened after outages.

use std::sync::{Arc, Mutex, PoisonError};

use dfs::Client;
use dfs::client::{Error, Options};
use dfs::secret::SecretFile;
use dfs::status::Status;
use dfs::types::Address;
use dfs_client::blocking::Opening;

pub struct Session {
    nodes: Vec<Address>,
    options: Options,
    client: Mutex<Option<Arc<Client>>>,
}

impl Session {
    pub fn new(nodes: Vec<Address>, secret: Option<SecretFile>) -> Session {
        let options = Options { secret, cache_bytes: 0, ..Options::default() };
        Session { nodes, options, client: Mutex::default() }
    }

    /// Runs `calls` with a client, connecting first if necessary.
    pub fn with<T>(&self, calls: impl FnOnce(&Client) -> Result<T, Error>) -> Result<T, Error> {
        let current = || self.client.lock().unwrap_or_else(PoisonError::into_inner);
        let client = match &mut *current() {
            Some(client) if !client.is_over() => client.clone(),
            slot => {
                let client = Client::start(&self.nodes, self.options.clone(), Opening::Command)?;
                slot.insert(Arc::new(client)).clone()
            }
        };
        calls(&client).inspect_err(|error| {
            // Reconnect on the next call, in case the cluster was replaced. The old client would
            // keep waiting for the old cluster as long as any address is unresponsive.
            if matches!(error.status, Status::Unavailable | Status::TimedOut) {
                current().take_if(|current| Arc::ptr_eq(current, &client));
            }
        })
    }
}
