//! The CSI node service: bind-mounts volumes from this machine's dfs mount.
//!
//! The kernel's mount table is the only state, so a restart loses nothing.
//!
//! A hung `dfs-mount` blocks its callers indefinitely. Calls into it (`source`) therefore have
//! their own threads, hold no locks and change nothing, so that a request can abandon them. Changes
//! to the mount table (`target`) never wait for dfs, so pods can always be deleted.

mod source;
mod target;

use std::path::PathBuf;
use std::time::Duration;

use tonic::Status;

use self::source::Bind;
use self::target::Target;
use crate::layout::{Id, Kind};
use crate::messages::{
    NodeGetVolumeStatsRequest, NodeGetVolumeStatsResponse, NodePublishVolumeRequest,
    NodeUnpublishVolumeRequest,
};
use crate::validate::{Access, missing, require};
use crate::work::{Locks, Pool};

pub struct Node {
    pub id: String,
    mount: PathBuf,
    source_pool: Pool,
    target_pool: Pool,
    locks: Locks,
}

impl Node {
    pub fn new(id: String, mount: PathBuf, timeout: Duration) -> Node {
        Node {
            source_pool: Pool::new(format!("the dfs mount at {}", mount.display()), timeout),
            target_pool: Pool::new("the file system of the target path", timeout),
            locks: Locks::default(),
            id,
            mount,
        }
    }

    pub async fn publish(&self, request: NodePublishVolumeRequest) -> Result<(), Status> {
        let target = Target::parse(&request.target_path)?;
        let capability = request.volume_capability.ok_or_else(|| missing("volume_capability"))?;
        let mut access = Access::parse(&capability)?;
        access.read_only |= request.readonly;
        let id = Id::of_existing(Kind::Volume, &request.volume_id)?;
        let guard = self.locks.try_lock(&target)?;
        let mount = self.mount.clone();
        let bind = self.source_pool.run(move || Bind::prepare(&mount, id, access)).await?;
        let attach = move || {
            let _guard = guard;
            target.publish(&bind)
        };
        self.target_pool.run(attach).await
    }

    pub async fn unpublish(&self, request: NodeUnpublishVolumeRequest) -> Result<(), Status> {
        let target = Target::parse(&request.target_path)?;
        let Some(id) = Id::parse(Kind::Volume, &request.volume_id)? else { return Ok(()) };
        let guard = self.locks.try_lock(&target)?;
        let detach = move || {
            let _guard = guard;
            target.unpublish(&id)
        };
        self.target_pool.run(detach).await
    }

    pub async fn stats(
        &self,
        request: NodeGetVolumeStatsRequest,
    ) -> Result<NodeGetVolumeStatsResponse, Status> {
        let path = request.volume_path;
        require("volume_path", &path)?;
        let id = Id::of_existing(Kind::Volume, &request.volume_id)?;
        let measure = move || match Target::parse(&path) {
            Ok(target) if target.has_volume(&id)? => source::usage(path.as_ref(), &id),
            _ => Err(Status::not_found(format!("{id} is not published at {path:.512}"))),
        };
        Ok(NodeGetVolumeStatsResponse { usage: self.source_pool.run(measure).await? })
    }
}
