//! The commands' connection to the cluster: a wrapper around the blocking client that adds Ctrl-C
//! handling and user-facing error messages.
//!
//! Only [`Store::resolve`] follows symbolic links. The other methods take its result.

mod connect;
mod fsck;
mod path;
pub(crate) mod subtrees;
mod transfer;

use std::collections::BTreeMap;
use std::sync::Arc;

use dfs_client::blocking::Opening;
use dfs_client::blocking::queries::attributes;
use dfs_client::{Call, Client, Error, ReadDir, Reply};
use dfs_proto::cluster::map::ClusterMap;
use dfs_proto::level::{Level, Unsupported};
use dfs_proto::status::Status;
use dfs_proto::types::{
    Attributes, ByteRange, ChunkHash, FileKind, InodeId, Name, NodeId, Timestamp,
};
use dfs_proto::wire::message::{ClusterActivity, DebugAction, StatusReport};
use dfs_proto::wire::namespace::{
    DirectoryEntry, NewKind, Op, Query, QueryReply, RenameMode, Source, Space,
};
use dfs_proto::wire::sessions::SessionReport;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{getegid, geteuid};

pub(crate) use self::connect::{check_listeners, list, secret, unreachable};
pub(crate) use self::path::TreePath;
use crate::args::Global;
use crate::failure::Failure;
use crate::host::mounts;
use crate::interrupt;
use crate::output::locations::{Holder, LocatedExtent};

/// Size of the file range covered by one layout request.
const LOCATE_BYTES: u64 = 256 << 20;

/// A connection to a cluster.
pub struct Store {
    client: Arc<Client>,
}

impl Store {
    /// Connects to the cluster. Fails after the operation timeout, or earlier if nothing listens at
    /// any address.
    pub fn open(global: &Global) -> Result<Self, Failure> {
        check_listeners(global)?;
        Client::connect_as(&global.nodes, connect::options(global)?, Opening::Command)
            .map(Store::new)
            .map_err(|error| {
                connect::restoring(global, &error).unwrap_or(unreachable(global, error))
            })
    }

    /// Like [`Store::open`], but does not wait until a new cluster has restored its files.
    pub fn open_early(global: &Global) -> Result<Self, Failure> {
        check_listeners(global)?;
        Store::early_opener(global)?()
    }

    /// Returns a function like [`Store::open_early`]. It neither probes the addresses, which needs
    /// the name service, nor reads the key again, which may come from a pipe.
    pub fn early_opener(global: &Global) -> Result<impl Fn() -> Result<Self, Failure>, Failure> {
        let options = connect::options(global)?;
        Ok(move || {
            Client::connect_as(&global.nodes, options.clone(), Opening::Early)
                .map(Store::new)
                .map_err(|error| unreachable(global, error))
        })
    }

    /// Fails if the cluster's protocol level is too low. A session that opens early does not check
    /// it.
    pub fn check_level(&self) -> Result<(), Failure> {
        let report = self.report().map_err(|error| Failure::status("status", error.status))?;
        match report.metadata.level {
            level if level < Level::OLDEST => {
                Err(Failure::new(format!("the cluster {}", Unsupported(level))))
            }
            _ => Ok(()),
        }
    }

    /// Starts connecting and returns immediately. Useful for inspecting a cluster that may have no
    /// leader.
    pub fn open_in_background(global: &Global) -> Result<Self, Failure> {
        Client::start(&global.nodes, connect::options(global)?, Opening::Early)
            .map(Store::new)
            .map_err(|error| unreachable(global, error))
    }

    fn new(client: Client) -> Self {
        let client = Arc::new(client);
        interrupt::set_client(&client);
        Store { client }
    }

    /// The underlying client, for commands that pipeline their calls.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Whether the session has ended, so that the caller must reconnect.
    pub fn is_over(&self) -> bool {
        self.client.is_over()
    }

    fn query(&self, query: Query) -> Result<QueryReply, Status> {
        interrupt::check()?;
        self.client.query(query)
    }

    fn run_op(&self, op: Op) -> Result<(), Status> {
        interrupt::check()?;
        self.client.call(Call::Op(op)).map(drop)
    }

    /// Returns the attributes of the file or directory at the path. With a trailing slash, it must
    /// be a directory.
    pub fn find(&self, path: &TreePath) -> Result<Attributes, Failure> {
        let found = self.lookup(path).map_err(|status| lookup_error(path, status))?;
        if path.means_directory() { require_directory(path, found) } else { Ok(found) }
    }

    /// Like [`Store::find`], for the source of a fork, snapshot or other subtree operation. If an
    /// unresponsive mount holds a delegation on the path, this lookup does not evict that mount;
    /// see [`Client::find`].
    pub fn find_source(&self, path: &TreePath) -> Result<Attributes, Failure> {
        self.client.find(&path.bytes()).map_err(|status| lookup_error(path, status))
    }

    /// Like [`Store::find`], but returns the bare status as error.
    pub fn lookup(&self, path: &TreePath) -> Result<Attributes, Status> {
        match self.query(Query::Resolve { path: path.names.clone() })? {
            QueryReply::Attributes(attributes) => Ok(attributes),
            _ => Err(Status::Internal),
        }
    }

    /// Like [`Store::find`], but fails unless there is a regular file at the path.
    pub fn find_file(&self, path: &TreePath) -> Result<Attributes, Failure> {
        let attributes = self.find(path)?;
        match attributes.kind {
            FileKind::File => Ok(attributes),
            FileKind::Directory => Err(Failure::new(format!(
                "{}: is a directory; specify a file in it (`dfs ls` lists them)",
                path.display()
            ))),
            FileKind::Symlink => Err(Failure::new(format!(
                "{}: is a symbolic link, which this command does not follow; specify its target",
                path.display()
            ))),
            _ => Err(Failure::new(format!(
                "{}: is a special file without content; use a mount",
                path.display()
            ))),
        }
    }

    /// Returns the parent directory and the last component of a path, which need not exist.
    pub fn parent_and_name<'path>(
        &self,
        path: &'path TreePath,
    ) -> Result<(InodeId, &'path Name), Failure> {
        let Some(name) = path.name() else {
            return Err(Failure::new(format!(
                "{}: the root directory cannot be replaced or removed",
                path.display()
            )));
        };
        let parent = path.parent();
        Ok((require_directory(&parent, self.find(&parent)?)?.ino, name))
    }

    /// Returns all entries of a directory, in readdir order. Omits entries added during the call,
    /// so that the listing ends even if the directory keeps growing.
    pub fn entries(&self, ino: InodeId) -> Result<Vec<DirectoryEntry>, Status> {
        self.first_entries(ino, usize::MAX)
    }

    /// Like [`Store::entries`], but stops fetching pages once it has `enough` entries.
    pub fn first_entries(
        &self,
        ino: InodeId,
        enough: usize,
    ) -> Result<Vec<DirectoryEntry>, Status> {
        let mut listing = ReadDir::new(&self.client, ino).allow_unlinked();
        let mut entries = Vec::new();
        while entries.len() < enough {
            interrupt::check()?;
            let Some(page) = listing.next_page()? else { break };
            entries.extend(page);
        }
        Ok(entries)
    }

    /// Like [`Store::entries`], but refreshes the attributes of files that a mount is writing. The
    /// leader has to fetch those from the mount.
    pub fn current_entries(&self, ino: InodeId) -> Result<Vec<DirectoryEntry>, Status> {
        let mut all = Vec::new();
        for mut entry in self.entries(ino)? {
            if !entry.attributes_valid {
                interrupt::check()?;
                match attributes(&self.client, entry.attributes.ino) {
                    Ok(current) => entry.attributes = current,
                    // The entry was removed after the directory was read.
                    Err(Status::NotFound | Status::Stale) => continue,
                    Err(status) => return Err(status),
                }
            }
            all.push(entry);
        }
        Ok(all)
    }

    pub fn make_directory(&self, path: &TreePath) -> Result<(), Failure> {
        let (parent, name) = self.parent_and_name(path)?;
        let (uid, gid, umask) = ids_and_umask();
        let place = (parent, name.clone());
        let op = Op::create(place, NewKind::Directory, (0o777, umask), (uid, gid));
        self.run_op(op)
            .map_err(|status| Failure::status(format!("cannot create {}", path.display()), status))
    }

    /// Unlinks a file or removes an empty directory, depending on `kind`.
    pub fn remove(&self, path: &TreePath, kind: FileKind) -> Result<(), Failure> {
        let (parent, name) = self.parent_and_name(path)?;
        self.remove_entry(parent, name, kind)
            .map_err(|status| Failure::status(format!("cannot remove {}", path.display()), status))
    }

    /// Like [`Store::remove`], for an entry of the directory `parent`.
    pub fn remove_entry(&self, parent: InodeId, name: &Name, kind: FileKind) -> Result<(), Status> {
        let name = name.clone();
        let op = if kind == FileKind::Directory {
            Op::Rmdir { parent, name }
        } else {
            Op::Unlink { parent, name }
        };
        self.run_op(op)
    }

    /// Renames a file or directory; replaces an existing file at the target.
    pub fn rename(&self, from: &TreePath, to: &TreePath) -> Result<(), Failure> {
        let (from_parent, from_name) = self.parent_and_name(from)?;
        let (to_parent, to_name) = self.parent_and_name(to)?;
        let from_name = from_name.clone();
        let to_name = to_name.clone();
        let op =
            Op::Rename { from_parent, from_name, to_parent, to_name, mode: RenameMode::Replace };
        self.run_op(op).map_err(|status| {
            Failure::status(format!("cannot move {} to {}", from.display(), to.display()), status)
        })
    }

    /// Returns the extents of a file, each with the live nodes that hold a replica.
    pub fn locate(
        &self,
        attributes: &Attributes,
        map: &ClusterMap,
    ) -> Result<Vec<LocatedExtent>, Status> {
        let mut located = Vec::new();
        let mut offset = 0;
        while offset < attributes.size {
            let range = ByteRange { offset, length: LOCATE_BYTES.min(attributes.size - offset) };
            let query = Query::Extents { ino: attributes.ino, range, known_version: None };
            let QueryReply::Extents { extents, chunks, .. } = self.query(query)? else {
                return Err(Status::Internal);
            };
            let holders: BTreeMap<ChunkHash, Vec<NodeId>> =
                chunks.into_iter().map(|place| (place.hash, place.holders)).collect();
            let Some(end) =
                extents.last().map(|extent| extent.offset.saturating_add(extent.length))
            else {
                break;
            };
            for extent in extents {
                let nodes = match &extent.source {
                    Source::Chunk { hash, .. } => holders.get(hash).cloned().unwrap_or_default(),
                    _ => Vec::new(),
                };
                located.push(LocatedExtent {
                    extent,
                    holders: nodes
                        .into_iter()
                        .filter(|&node| map.is_live(node))
                        .map(|node| Holder::of(map, node))
                        .collect(),
                });
            }
            if end <= offset {
                // Without progress, this loop would never end.
                return Err(Status::Internal);
            }
            offset = end;
        }
        Ok(located)
    }

    /// The newest cluster map.
    pub fn map(&self) -> Result<ClusterMap, Failure> {
        match self.client.call(Call::Map) {
            Ok(Reply::Map(map)) => Ok(map),
            Ok(_) => Err(Failure::status("cluster map", Status::Internal)),
            Err(status) => Err(Failure::status("cluster map", status)),
        }
    }

    /// Returns the leader's view of the cluster, or any node's while there is no leader.
    pub fn report(&self) -> Result<StatusReport, Error> {
        self.client.status().map(|report| *report)
    }

    /// Returns the time on the cluster's shared clock. Sends a query first, to wait until the
    /// session is established.
    pub fn cluster_time(&self) -> Result<Timestamp, Status> {
        self.query(Query::Space)?;
        match self.client.call(Call::ClusterTime)? {
            Reply::ClusterTime(time) => Ok(time),
            _ => Err(Status::Internal),
        }
    }

    /// Returns the nodes' activity counters. The first sample may omit some nodes.
    pub fn activity(&self) -> Result<Box<ClusterActivity>, Status> {
        self.client.activity().map_err(|error| error.status)
    }

    /// Lists the other sessions, or only those that may have locks on `ino`.
    pub fn sessions(&self, ino: Option<InodeId>) -> Result<Vec<SessionReport>, Status> {
        interrupt::check()?;
        match self.client.call(Call::Sessions(ino))? {
            Reply::Sessions(sessions) => Ok(sessions),
            _ => Err(Status::Internal),
        }
    }

    /// Fault injection: makes a node corrupt, drop or verify its replicas.
    pub fn debug(&self, node: NodeId, action: DebugAction) -> Result<(), Status> {
        self.client.debug(node, action)
    }

    /// Returns capacity and free space.
    pub fn space(&self) -> Result<Space, Failure> {
        self.client.space().map_err(|error| Failure::status("df", error.status))
    }

    /// Waits until all writes that mounts have buffered so far are replicated.
    pub fn sync(&self) -> Result<(), Failure> {
        self.client.sync().map_err(|error| Failure::status("sync", error.status))
    }

    /// Starts moving a node's data to the other nodes, without waiting for completion.
    pub fn drain(&self, node: NodeId) -> Result<(), Status> {
        self.client.drain(node).map_err(|error| error.status)
    }

    /// Stops the whole cluster. Keeps waiting while the leader reports that this is under way.
    pub fn shutdown(&self, call: Call) -> Result<(), Status> {
        loop {
            match self.client.call(call.clone()) {
                Err(Status::Busy) if interrupt::check().is_ok() => {}
                result => return result.map(drop),
            }
        }
    }
}

/// Returns `found`, the attributes of `path`, if it is a directory.
pub(crate) fn require_directory(path: &TreePath, found: Attributes) -> Result<Attributes, Failure> {
    if found.kind != FileKind::Directory {
        return Err(Failure::status(path.display(), Status::NotDirectory));
    }
    Ok(found)
}

fn lookup_error(path: &TreePath, status: Status) -> Failure {
    match status {
        Status::NotFound => not_found(path),
        status => Failure::status(path.display(), status),
    }
}

/// Builds a "not found" error. Suggests `./name` for a bare name that exists in a mount.
fn not_found(path: &TreePath) -> Failure {
    let text = path.display();
    let is_local = mounts::is_bare(text.as_ref())
        && mounts::path_in_cluster(text).is_some_and(|(local, _)| local.exists());
    let advice = format!("write ./{text} to start at the current directory");
    Failure::explained(text, Status::NotFound, is_local.then_some(&advice))
}

/// Returns the user and group of this process, and its umask.
pub(crate) fn ids_and_umask() -> (u32, u32, u16) {
    // Reading the umask briefly changes it, but no other thread of this process creates files.
    let mask = umask(Mode::from_bits_truncate(0o022));
    umask(mask);
    (geteuid().as_raw(), getegid().as_raw(), mask.bits() as u16)
}
