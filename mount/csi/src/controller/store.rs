//! Stores volumes and snapshots in the cluster. Every change takes effect in one atomic operation,
//! so the controller can be killed at any time.
//!
//! An object is built in a temporary directory and then renamed into place. A rename cannot replace
//! a non-empty directory, so only one of several racing requests succeeds. The object's [`Record`]
//! never changes afterwards; the size is stored only in the quota.
//!
//! A CSI snapshot is a fork (a copy-on-write clone) that is never mounted for a pod. A native
//! snapshot in `.snap` would be deleted with its volume, and skipped by `dfs save`.

use dfs::Client;
use dfs::client::{Error, QuotaLimits};
use dfs::status::Status as Cause;
use dfs::types::Timestamp;
use dfs_proto::posix::xattr::XattrFlags;
use dfs_runtime::{clock, entropy};
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::parameters::Parameters;
use super::session::Session;
use crate::layout::{DATA, Id, ROOT};
use crate::work::Locks;

const TEMPORARY: &str = "/csi/tmp";
const RECORD: &str = "record.json";
const RECORD_BYTES_MAX: usize = 16 << 10;
/// Keeps other users of a machine's mount out of the volumes.
const PRIVATE: u16 = 0o700;

/// How an object was created, for recognizing repeated requests. New fields must be optional.
#[derive(Debug, Serialize, Deserialize)]
pub struct Record {
    /// The path of the volume or snapshot that was forked.
    source: Option<String>,
    pub parameters: Parameters,
    pub created: Timestamp,
}

impl Record {
    pub fn has_source(&self, source: Option<&Id>) -> bool {
        self.source == source.map(Id::path)
    }
}

/// A volume or snapshot.
pub struct Object {
    pub record: Record,
    pub bytes: u64,
}

pub struct Store {
    session: Session,
    /// The temporary directories that this process is using.
    building: Locks,
}

impl Store {
    pub fn new(session: Session) -> Store {
        Store { session, building: Locks::default() }
    }

    pub fn find(&self, id: &Id) -> Result<Option<Object>, Status> {
        let path = format!("{}/{RECORD}", id.path());
        let mut json = vec![0; RECORD_BYTES_MAX];
        let read = |client: &Client| {
            let length = client.get(path.as_bytes(), &mut json.as_mut_slice())?;
            json.truncate(length as usize);
            client.quota(id.data_path().as_bytes())
        };
        let Some(quota) = if_found(self.session.with(read))? else { return Ok(None) };
        let record = serde_json::from_slice(&json)
            .map_err(|error| Status::failed_precondition(format!("{path} is damaged: {error}")))?;
        let bytes = quota.and_then(|quota| quota.limits.bytes).ok_or_else(|| id.no_quota())?;
        Ok(Some(Object { record, bytes }))
    }

    pub fn get(&self, id: &Id) -> Result<Object, Status> {
        self.find(id)?.ok_or_else(|| id.not_found())
    }

    /// Creates a fork of `source`, or an empty volume. If another controller creates the same ID
    /// first, returns that object instead.
    pub fn create(
        &self,
        id: &Id,
        source: Option<&Id>,
        parameters: Parameters,
        bytes: u64,
    ) -> Result<Object, Status> {
        self.prepare_directories(id)?;
        let temporary = format!("{TEMPORARY}/{:032x}", u128::from_ne_bytes(entropy::draw()?));
        let _guard = self.building.try_lock(&temporary)?;
        let record = Record { source: source.map(Id::path), parameters, created: clock::wall() };
        let object = Object { record, bytes };
        let created = self.session.with(|client| {
            build(client, &temporary, source, &object)
                .and_then(|()| client.rename(temporary.as_bytes(), id.path().as_bytes()))
                // If the removal fails too, the next sweep retries it.
                .inspect_err(|_| _ = client.remove_tree(temporary.as_bytes()))
        });
        match created {
            Ok(()) => {
                tracing::info!(bytes, source = object.record.source, "created {id}");
                Ok(object)
            }
            Err(Error { status: Cause::NotEmpty | Cause::Exists, .. }) => self
                .find(id)?
                .ok_or_else(|| Status::aborted(format!("{} exists but is incomplete", id.path()))),
            // Return a non-retryable error, because Kubernetes cannot delete a snapshot while its
            // creation may still succeed.
            Err(Error { status: Cause::Loop, .. }) => Err(Status::failed_precondition(format!(
                "cannot create {id}: the directories in its source are nested too deeply"
            ))),
            Err(error) => Err(to_status(error)),
        }
    }

    /// Creates the parent directories on first use. Doing so at startup would block `dfs restore`,
    /// which does not overwrite anything.
    fn prepare_directories(&self, id: &Id) -> Result<(), Status> {
        for path in [ROOT, TEMPORARY, &id.kind().directory()] {
            let find_or_create = |client: &Client| match client.metadata(path.as_bytes()) {
                Err(Error { status: Cause::NotFound, .. }) => {
                    match client.mkdir(path.as_bytes(), PRIVATE) {
                        Err(Error { status: Cause::Exists, .. }) => {
                            client.metadata(path.as_bytes())
                        }
                        created => created,
                    }
                }
                found => found,
            };
            if self.session.with(find_or_create).map_err(to_status)?.uid != 0 {
                return Err(Status::failed_precondition(format!("{path} must be owned by root")));
            }
        }
        match self.session.with(|client| client.quota(ROOT.as_bytes())).map_err(to_status)? {
            None => Ok(()),
            Some(_) => Err(Status::failed_precondition(format!(
                "remove the quota on or above {ROOT}: volumes have quotas, which cannot nest"
            ))),
        }
    }

    /// Raises the volume's quota. Keeps a higher file limit that an administrator has set.
    pub fn expand(&self, id: &Id, limits: QuotaLimits) -> Result<(), Status> {
        let path = id.data_path().into_bytes();
        let set = |client: &Client| {
            let files = client.quota(&path)?.and_then(|old| old.limits.files).max(limits.files);
            client.set_quota(&path, Some(QuotaLimits { files, ..limits }))
        };
        if_found(self.session.with(set))?.ok_or_else(|| id.not_found())?;
        tracing::info!(bytes = limits.bytes, "expanded {id}");
        Ok(())
    }

    pub fn delete(&self, id: &Id) -> Result<(), Status> {
        self.remove_tree(&id.path())
    }

    /// Removes the temporary directories of interrupted requests. If another controller is still
    /// using one, that controller's request fails and is retried, and leaves no incomplete object.
    pub fn sweep(&self) -> Result<(), Status> {
        let entries = if_found(self.session.with(|client| client.read_dir(TEMPORARY.as_bytes())))?;
        for entry in entries.unwrap_or_default() {
            let path = format!("{TEMPORARY}/{}", entry.name);
            if let Ok(_guard) = self.building.try_lock(&path) {
                self.remove_tree(&path)?;
            }
        }
        Ok(())
    }

    fn remove_tree(&self, path: &str) -> Result<(), Status> {
        if if_found(self.session.with(|client| client.remove_tree(path.as_bytes())))?.is_some() {
            tracing::info!("deleted {path}");
        }
        Ok(())
    }
}

fn build(client: &Client, path: &str, source: Option<&Id>, object: &Object) -> Result<(), Error> {
    let parameters = object.record.parameters;
    let data = format!("{path}/{DATA}").into_bytes();
    client.mkdir(path.as_bytes(), PRIVATE)?;
    if let Some(source) = source {
        if client.fork(source.data_path().as_bytes(), &data)?.xattrs.has(XattrFlags::PARTIAL) {
            tracing::warn!("the copy of {source} lacks an unreachable mount's unsynced changes");
        }
    } else {
        client.mkdir(&data, PRIVATE)?;
        client.set_owner(&data, Some(parameters.uid), Some(parameters.gid))?;
        client.set_mode(&data, parameters.mode)?;
    }
    client.set_quota(&data, Some(parameters.quota(object.bytes)))?;
    let json = serde_json::to_vec(&object.record).expect("a record is valid JSON");
    client.put(format!("{path}/{RECORD}").as_bytes(), &mut json.as_slice()).map(drop)
}

fn if_found<T>(result: Result<T, Error>) -> Result<Option<T>, Status> {
    match result {
        Err(Error { status: Cause::NotFound | Cause::Stale, .. }) => Ok(None),
        result => result.map(Some).map_err(to_status),
    }
}

/// A failed operation may still take effect, so the default is `UNAVAILABLE`. With `INTERNAL`, the
/// Kubernetes provisioner would assume that nothing was created, and could leak the volume.
fn to_status(error: Error) -> Status {
    match error.status.errno() {
        libc::ENOSPC => Status::resource_exhausted(error.to_string()),
        _ => Status::unavailable(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::Kind;

    #[test]
    fn reads_stored_records_and_ignores_new_fields() {
        let json = r#"{"source": "/csi/snapshots/a", "created": {"seconds": 1, "nanos": 2},
            "parameters": {"uid": 3, "gid": 4, "mode": 511, "max_files": 5}, "new": true}"#;
        let record: Record = serde_json::from_str(json).unwrap();
        assert!(record.has_source(Some(&Id::from_name(Kind::Snapshot, "a").unwrap())));
        assert_eq!((record.parameters.uid, record.parameters.quota(1).files), (3, Some(5)));
    }
}
