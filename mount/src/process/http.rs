//! Serves the mount's metrics and the cluster status page over HTTP, on a dedicated thread.
#![allow(clippy::disallowed_methods)] // Driver code may sleep.

use std::io;
use std::time::Duration;

use crossbeam_channel::{Receiver, bounded};
use dfs_client::{Call, Reply, driver};
use dfs_proto::status::Status;
use dfs_proto::types::ROOT;
use dfs_proto::wire::message::ClusterActivity;
use dfs_proto::wire::namespace::Query;
use dfs_runtime::clock;
use dfs_runtime::http::server::HttpServer;
use dfs_runtime::http::{self, PageSource};
use dfs_runtime::secret::SecretFile;
use dfs_runtime::timeout::Timeout;

use crate::fuse::server::Input;

/// Maximum interval between polls for new requests.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);
/// How long a request waits for the cluster.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Starts the HTTP thread, which runs until the process exits.
pub(crate) fn start(
    mut http_server: HttpServer,
    mut secret: Option<SecretFile>,
    server: driver::Handle<Input>,
) -> io::Result<()> {
    let serve = move || {
        let mut pages = Pages { server };
        loop {
            let now = clock::now();
            secret.iter_mut().for_each(|file| _ = file.refresh(now));
            let keys = secret.as_ref().map(|file| &**file.secret());
            http_server.turn(now, |request| http::answer(request, keys, &mut pages));
            std::thread::sleep(http_server.wait(clock::now()).min(POLL_INTERVAL_MAX));
        }
    };
    std::thread::Builder::new().name("dfs-http".into()).spawn(serve).map(drop)
}

/// Fetches page data from the mount's server.
struct Pages {
    server: driver::Handle<Input>,
}

impl Pages {
    fn call(&self, call: Call) -> Result<Reply, Status> {
        let (answer, result) = bounded(1);
        self.server.send(Input::Call { call, answer })?;
        wait(&result)?
    }
}

fn wait<T>(result: &Receiver<T>) -> Result<T, Status> {
    Timeout::new(RESPONSE_TIMEOUT).receive(result).ok_or(Status::TimedOut)
}

impl PageSource for Pages {
    fn ready(&mut self) -> Result<(), &'static str> {
        let root = self.call(Call::Query(Query::Attributes { ino: ROOT }));
        root.map(drop).map_err(|_| "the cluster is not responding")
    }

    fn metrics(&mut self) -> String {
        let (answer, text) = bounded(1);
        let sent = self.server.send(Input::Metrics(answer));
        sent.and_then(|()| wait(&text)).unwrap_or_default()
    }

    fn cluster(&mut self) -> Result<ClusterActivity, Status> {
        match self.call(Call::Activity)? {
            Reply::Activity(activity) => Ok(*activity),
            _ => Err(Status::Malformed),
        }
    }
}
