//! Connects the I/O-free consistency checker of `dfs fsck` to the blocking client.

use std::time::Duration;

use dfs_client::{Call, Client, Reply};
use dfs_proto::cluster::map::ClusterMap;
use dfs_proto::status::Status;
use dfs_proto::types::NodeId;
use dfs_proto::wire::fsck::{Check, Checked};
use dfs_proto::wire::message::StatusReport;

use super::Store;
use crate::failure::Failure;
use crate::interrupt;

/// Maximum number of temporary files that are listed.
const TEMPORARY_FILES_MAX: usize = 10_000;

impl Store {
    /// The paths of the files that atomic writes are preparing, or have left behind.
    pub fn temporary_files(&self) -> Result<Vec<Vec<u8>>, Failure> {
        dfs_proto::fsck::paths::temporary_files(
            |check| self.client.check(None, check),
            TEMPORARY_FILES_MAX,
        )
        .map_err(|status| Failure::status("fsck", status))
    }

    /// Checks the whole cluster. Waits for repair until there is no progress for `timeout`.
    pub fn fsck(&self, timeout: Duration) -> Result<dfs_proto::fsck::Report, Failure> {
        dfs_proto::fsck::run(&mut ClientProbe(&self.client), timeout)
            .map_err(|status| Failure::status("fsck", status))
    }
}

/// Sends the requests of `dfs fsck` through a client.
struct ClientProbe<'a>(&'a Client);

impl dfs_proto::fsck::Probe for ClientProbe<'_> {
    fn map(&mut self) -> Result<ClusterMap, Status> {
        interrupt::check()?;
        match self.0.call(Call::Map)? {
            Reply::Map(map) => Ok(map),
            _ => Err(Status::Malformed),
        }
    }

    fn check(&mut self, node: Option<NodeId>, check: Check) -> Result<Checked, Status> {
        interrupt::check()?;
        self.0.check(node, check)
    }

    fn pause(&mut self, length: Duration) {
        // Ignore an interrupted pause: after Ctrl-C, the next request fails anyway.
        let _ = interrupt::pause(length);
    }

    fn status(&mut self) -> Result<Option<StatusReport>, Status> {
        let report = self.0.status().map_err(|error| error.status)?;
        // Another node answers if the leader does not, but knows nothing about garbage.
        if report.from_leader { Ok(Some(*report)) } else { Err(Status::Unavailable) }
    }
}
