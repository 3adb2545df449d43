//! Client library for dfs, a shared in-memory file system: a `/dev/shm` that spans machines.
//!
//! ```no_run
//! use std::io::{self, Read, Seek, SeekFrom, Write};
//!
//! fn main() -> io::Result<()> {
//!     let fs = dfs::FileSystem::discover()?; // Finds the cluster as `dfs` does.
//!     fs.create_dir_all("/job/output")?;
//!     fs.write("/job/greeting", "hello, world")?; // Returns once replicated.
//!
//!     let mut file = fs.open("/job/greeting")?;
//!     let mut text = String::new();
//!     file.seek(SeekFrom::End(-5))?;
//!     file.read_to_string(&mut text)?;
//!     assert_eq!(text, "world");
//!
//!     let mut log = fs.create("/job/output/log")?;
//!     io::copy(&mut io::stdin(), &mut log)?;
//!     log.flush()?; // Reports any error of the buffered writes.
//!
//!     for entry in fs.read_dir("/job")? {
//!         println!("{}", entry?.name);
//!     }
//!     Ok(())
//! }
//! ```
//!
//! To name the nodes and the secret yourself:
//!
//! ```no_run
//! # use dfs::client::{Client, Options};
//! let nodes = ["10.0.0.1:7400".parse()?, "10.0.0.2:7400".parse()?];
//! let secret = Some(dfs::secret::SecretFile::open("dfs.secret".as_ref())?);
//! let client = Client::connect(&nodes, Options { secret, ..Options::default() })?;
//! let fs = dfs::FileSystem::from(client);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! A [`Client`] is the session below a [`FileSystem`]. It takes paths as bytes, and can also fork
//! directories, set quotas and report the cluster's status. `examples/put_get.rs` uses it directly.
//!
//! This package also builds the `dfs` command. To leave out the command's dependencies:
//!
//! ```toml
//! dfs = { git = "...", default-features = false }
//! ```
#![forbid(unsafe_code)]

pub use dfs_client::{Client, File, FileSystem, OpenOptions, Writer};

/// A session with a cluster, with the arguments and results of its methods.
pub mod client {
    pub use dfs_client::{
        Client, Error, File, FileSystem, Located, OpenOptions, Options, ReadDir, Writer,
    };
    pub use dfs_proto::cluster::map::{Member, MemberState};
    pub use dfs_proto::wire::message::{
        ClusterActivity, ClusterMetadataReport, Findings, MemberReport, MetadataReport,
        RecoveryState, RepairReport, ScrubStats, StatusReport,
    };
    pub use dfs_proto::wire::namespace::{
        ChunkLocation, DirectoryEntry, Extent, Source, Space, Totals,
    };
    pub use dfs_proto::wire::quota::{Quota, QuotaLimits, QuotaUsage};
}

/// The key that admits a client to a cluster.
pub mod secret {
    pub use dfs_runtime::secret::SecretFile;
}

/// Why an operation has failed.
pub mod status {
    pub use dfs_proto::status::Status;
}

/// Addresses, names and attributes.
pub mod types {
    pub use dfs_proto::types::{
        Address, Attributes, ByteRange, ChunkHash, ClusterId, Epoch, FileKind, InodeId, Name,
        NodeId, Replicas, Term, Timestamp, XattrFlags,
    };
}
