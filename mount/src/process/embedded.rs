//! `--embedded`: runs a whole cluster inside the mount process, with one thread per node.
//!
//! The nodes run the same code as `dfs-node`, over real sockets. The first node bootstraps the
//! cluster, the others join it, and all of them stop with the mount. Without a secret, only the
//! mounting user and root can connect to the nodes.
#![allow(clippy::disallowed_methods)] // A driver may use the system clock.

use std::thread::JoinHandle;
use std::time::Duration;

use crossbeam_channel::{Receiver, Sender, bounded, select};
use dfs_node::args::Options;
use dfs_node::event_loop::{self, Stop};
use dfs_node::node::Start;
use dfs_proto::limits;
use dfs_proto::types::Address;
use dfs_runtime::secret::SecretFile;
use dfs_runtime::timeout::Timeout;

use crate::process::signals::Signal;

/// All nodes must be ready within this time.
const READY_TIMEOUT: Duration = Duration::from_secs(20);

/// A node's listening address, or the error that stopped it.
type NodeReport = Result<Address, String>;

/// The embedded nodes. Dropping this stops them immediately and removes their sockets.
#[derive(Debug)]
pub(crate) struct Embedded {
    stop: Stop,
    threads: Vec<JoinHandle<()>>,
    addresses: Vec<Address>,
    secret: Option<SecretFile>,
}

impl Embedded {
    /// Starts `count` nodes that split `memory` evenly, and waits until all are ready or a signal
    /// arrives.
    pub(crate) fn start(
        count: usize,
        memory: u64,
        secret: Option<&SecretFile>,
        signals: &Receiver<Signal>,
    ) -> Result<Self, String> {
        assert!(
            (1..=limits::EMBEDDED_NODES_MAX).contains(&count),
            "the command line bounds the number of nodes"
        );
        let share = dfs_runtime::options::node_memory(memory) / count as u64;
        // Each node reports at most twice: when it is ready and when it fails.
        let (sender, reports) = bounded(2 * count);
        let mut embedded = Embedded {
            stop: Stop::default(),
            threads: Vec::new(),
            addresses: Vec::new(),
            secret: secret.cloned(),
        };
        embedded
            .start_all(count, share, &sender, &reports, signals)
            .map_err(|message| format!("the embedded cluster did not start: {message}"))?;
        Ok(embedded)
    }

    /// The node addresses, bootstrap node first.
    pub(crate) fn addresses(&self) -> &[Address] {
        &self.addresses
    }

    fn start_all(
        &mut self,
        count: usize,
        share: u64,
        sender: &Sender<NodeReport>,
        reports: &Receiver<NodeReport>,
        signals: &Receiver<Signal>,
    ) -> Result<(), String> {
        let mut timeout = Timeout::new(READY_TIMEOUT);
        self.spawn(0, Start::Bootstrap { replicas: limits::REPLICAS_DEFAULT }, share, sender)?;
        self.await_ready(1, &mut timeout, reports, signals)?;
        let seeds = self.addresses.clone();
        for number in 1..count {
            self.spawn(number, Start::Join(seeds.clone()), share, sender)?;
        }
        self.await_ready(count, &mut timeout, reports, signals)
    }

    fn spawn(
        &mut self,
        number: usize,
        start: Start,
        memory: u64,
        sender: &Sender<NodeReport>,
    ) -> Result<(), String> {
        let stop = self.stop.clone();
        let sender = sender.clone();
        let secret = self.secret.clone();
        let serve = move || {
            let options = Options::embedded(start, memory, secret);
            let ready = |address: &Address, _, _| drop(sender.try_send(Ok(address.clone())));
            if let Err(message) = event_loop::serve(&options, &stop, ready) {
                tracing::error!(number, "an embedded node failed: {message}");
                let _ = sender.try_send(Err(message));
            }
        };
        let thread = std::thread::Builder::new().name(format!("node-{number}")).spawn(serve);
        self.threads.push(thread.map_err(|error| format!("cannot start a thread: {error}"))?);
        Ok(())
    }

    fn await_ready(
        &mut self,
        count: usize,
        timeout: &mut Timeout,
        reports: &Receiver<NodeReport>,
        signals: &Receiver<Signal>,
    ) -> Result<(), String> {
        while self.addresses.len() < count {
            select! {
                recv(reports) -> report => {
                    self.addresses.push(report.expect("`start` holds a sender")?);
                }
                recv(signals) -> _ => return Err("interrupted".into()),
                default(timeout.next_wait()) => if timeout.is_over() {
                    return Err(format!("{} of {count} nodes became ready within \
                        {READY_TIMEOUT:?}", self.addresses.len()));
                },
            }
        }
        Ok(())
    }
}

impl Drop for Embedded {
    fn drop(&mut self) {
        self.stop.now();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drop_removes_sockets() {
        let (_sender, signals) = bounded(1);
        let embedded = Embedded::start(1, 64 << 20, None, &signals).unwrap();
        let Address::Unix(socket) = embedded.addresses()[0].clone() else { panic!() };
        assert!(socket.exists());
        drop(embedded);
        assert!(!socket.exists());
    }
}
