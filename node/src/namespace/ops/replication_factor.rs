//! Per-directory replication factors: the extended attribute that sets them, and their space
//! accounting. See [`dfs_proto::cluster::replicas`] for the rules.
//!
//! A session reserves space before it buffers writes, without saying for which files. Reservations
//! are therefore charged at the highest factor that any directory has ever set. If that exceeds the
//! default, a cluster that is filling up stops granting reservations slightly earlier, and clients
//! then write synchronously.

use dfs_proto::cluster::map::ClusterMap;
use dfs_proto::cluster::replicas::Replicas;
use dfs_proto::posix::xattr::XattrCondition;
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, Timestamp};

use crate::namespace::state::Namespace;

impl Namespace {
    /// The replication factor of this file, or of new files in this directory.
    pub fn replicas_of(&self, ino: InodeId) -> Replicas {
        // Skip the inode lookup as long as no directory has set a factor.
        let inode = self.header.replicas_max.chosen().and_then(|_| self.store.inode(ino));
        inode.map(|inode| inode.replicas).unwrap_or_default()
    }

    /// Sets the replication factor for new inodes in the directory. Errors: `NotDirectory`, or
    /// `NoSpace` if existing reservations would no longer fit.
    pub(in crate::namespace) fn set_replicas(
        &mut self,
        ino: InodeId,
        replicas: Replicas,
        condition: XattrCondition,
        now: Timestamp,
    ) -> Result<(), Status> {
        let inode = self.store.inode(ino).ok_or(Status::Stale)?;
        match inode.replicas.chosen() {
            _ if !inode.is_directory() => return Err(Status::NotDirectory),
            Some(_) if condition.create => return Err(Status::Exists),
            None if condition.replace => return Err(Status::NoData),
            _ => {}
        }
        let reserved = self.usage().reserved_bytes;
        let more =
            replicas.charge(reserved, self.nominal_map()).saturating_sub(self.reserved_charge());
        if replicas.wanted(self.map()) > self.map().replicas.into() && more > self.spare() {
            return Err(Status::NoSpace);
        }
        self.header.replicas_max = self.header.replicas_max.max(replicas);
        self.store.update_inode(ino, |inode| {
            (inode.replicas, inode.ctime) = (replicas, now.into());
            inode.version += 1;
        });
        Ok(())
    }

    /// The capacity that chunks and preallocated space consume in a cluster with this map.
    pub fn content_charge(&self, map: &ClusterMap) -> u64 {
        let mut usage = self.usage();
        usage.charged_bytes += self.repeated_charge();
        let nodes = || map.storage_nodes().count() as u64;
        // `chosen_bytes` counts the data whose replication factor was set by a directory. As in
        // `Replicas::charge`, its charge is scaled by that factor divided by the default factor.
        // Scaling applies only if the number of storage nodes exceeds the default factor.
        if usage.chosen_bytes == 0 || nodes() <= map.replicas.into() {
            return usage.charged_bytes;
        }
        let stored = usage.chosen_replica_bytes.min(usage.chosen_bytes.saturating_mul(nodes()));
        let charge = stored.div_ceil(map.replicas.max(1).into());
        usage.charged_bytes - usage.chosen_bytes + charge
    }

    /// The capacity that all sessions have reserved.
    pub fn reserved_charge(&self) -> u64 {
        self.replicas_reserved().charge(self.usage().reserved_bytes, self.nominal_map())
    }

    /// Converts free capacity to the number of bytes that sessions may reserve.
    pub fn reservable(&self, space: u64) -> u64 {
        let replicas = self.replicas_reserved();
        let map = self.nominal_map();
        if replicas.chosen().is_none() || map.replicas_needed() == 0 {
            return space;
        }
        (space / replicas.needed(map) as u64) * map.replicas_needed() as u64
    }

    fn replicas_reserved(&self) -> Replicas {
        Replicas::default().or_more(self.header.replicas_max, self.map())
    }
}
