//! The CSI controller service: creates, expands, snapshots and deletes volumes.

mod parameters;
mod session;
mod store;

use std::sync::Arc;
use std::time::Duration;

use dfs::secret::SecretFile;
use dfs::types::Address;
use tonic::Status;

use self::parameters::{Parameters, Sizes, is_added_by_kubernetes};
use self::session::Session;
use self::store::{Object, Store};
use crate::layout::{Id, Kind};
use crate::messages::{
    CapacityRange, Confirmed, ControllerExpandVolumeRequest, ControllerExpandVolumeResponse,
    CreateSnapshotRequest, CreateSnapshotResponse, CreateVolumeRequest, CreateVolumeResponse,
    ObjectId, Snapshot, SourceKind, Timestamp, ValidateVolumeCapabilitiesRequest,
    ValidateVolumeCapabilitiesResponse, Volume, VolumeCapability, VolumeContentSource,
};
use crate::validate::{Access, missing};
use crate::work::{Locks, Pool};

const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

pub struct Controller {
    store: Arc<Store>,
    pool: Pool,
    locks: Locks,
}

impl Controller {
    /// Does not wait for the cluster.
    pub fn start(nodes: Vec<Address>, secret: Option<SecretFile>, timeout: Duration) -> Arc<Self> {
        let controller = Arc::new(Controller {
            store: Arc::new(Store::new(Session::new(nodes, secret))),
            pool: Pool::new("the dfs cluster", timeout),
            locks: Locks::default(),
        });
        tokio::spawn(controller.clone().sweep_periodically());
        controller
    }

    async fn sweep_periodically(self: Arc<Self>) {
        loop {
            let store = self.store.clone();
            if let Err(status) = self.pool.run(move || store.sweep()).await {
                tracing::warn!(error = status.message(), "cannot check for unfinished volumes");
            }
            tokio::time::sleep(SWEEP_INTERVAL).await;
        }
    }

    /// Runs `change` with the object locked. The source of a clone needs no lock, because cloning
    /// is atomic. One snapshot can therefore be cloned many times concurrently.
    async fn locked<T: Send + 'static>(
        &self,
        id: Id,
        change: impl FnOnce(&Store, &Id) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        let guard = self.locks.try_lock(&id)?;
        let store = self.store.clone();
        let work = move || {
            let _guard = guard;
            change(&store, &id)
        };
        self.pool.run(work).await
    }

    pub async fn create_volume(
        &self,
        request: CreateVolumeRequest,
    ) -> Result<CreateVolumeResponse, Status> {
        let id = Id::from_name(Kind::Volume, &request.name)?;
        require_capabilities(&request.volume_capabilities)?;
        check_supported(&request.volume_capabilities)?;
        if !request.mutable_parameters.is_empty() {
            return Err(Status::invalid_argument("dfs volumes have no mutable parameters"));
        }
        let parameters = Parameters::parse(&request.parameters)?;
        let sizes = Sizes::parse(request.capacity_range.unwrap_or_default())?;
        let content_source = request.volume_content_source;
        let source = content_source.as_ref().map(parse_source).transpose()?;
        self.locked(id, move |store, id| {
            let source = source.as_ref();
            // A repeated request succeeds even if the source has been deleted since.
            let Object { record, bytes } = match store.find(id)? {
                Some(existing) => existing,
                None => {
                    let original = source.map(|source| store.get(source)).transpose()?;
                    let bytes = sizes.for_new(original.map(|original| original.bytes))?;
                    store.create(id, source, parameters, bytes)?
                }
            };
            check_same(id, "size", sizes.contains(bytes))?;
            check_same(id, "source", record.has_source(source))?;
            check_same(id, "parameters", record.parameters == parameters)?;
            let volume_id = id.as_str().into();
            let volume = Volume { capacity_bytes: signed(bytes), volume_id, content_source };
            Ok(CreateVolumeResponse { volume: Some(volume) })
        })
        .await
    }

    pub async fn create_snapshot(
        &self,
        request: CreateSnapshotRequest,
    ) -> Result<CreateSnapshotResponse, Status> {
        let id = Id::from_name(Kind::Snapshot, &request.name)?;
        if !request.parameters.keys().all(|key| is_added_by_kubernetes(key)) {
            return Err(Status::invalid_argument("dfs snapshots have no parameters"));
        }
        let source = Id::of_existing(Kind::Volume, &request.source_volume_id)?;
        self.locked(id, move |store, id| {
            let Object { record, bytes } = match store.find(id)? {
                Some(existing) => existing,
                None => {
                    let volume = store.get(&source)?;
                    store.create(id, Some(&source), volume.record.parameters, volume.bytes)?
                }
            };
            check_same(id, "source", record.has_source(Some(&source)))?;
            let time = record.created;
            let snapshot = Snapshot {
                size_bytes: signed(bytes),
                snapshot_id: id.as_str().into(),
                source_volume_id: request.source_volume_id,
                creation_time: Some(Timestamp { seconds: time.seconds, nanos: time.nanos as i32 }),
                ready_to_use: true,
            };
            Ok(CreateSnapshotResponse { snapshot: Some(snapshot) })
        })
        .await
    }

    pub async fn delete(&self, kind: Kind, request: ObjectId) -> Result<(), Status> {
        match Id::parse(kind, &request.id)? {
            Some(id) => self.locked(id, Store::delete).await,
            None => Ok(()),
        }
    }

    pub async fn expand(
        &self,
        request: ControllerExpandVolumeRequest,
    ) -> Result<ControllerExpandVolumeResponse, Status> {
        let range = request.capacity_range.filter(|range| *range != CapacityRange::default());
        let sizes = Sizes::parse(range.ok_or_else(|| missing("capacity_range"))?)?;
        check_supported(request.volume_capability.as_slice())?;
        self.locked(Id::of_existing(Kind::Volume, &request.volume_id)?, move |store, id| {
            let volume = store.get(id)?;
            let bytes = sizes.for_expanded(volume.bytes)?;
            if bytes > volume.bytes {
                store.expand(id, volume.record.parameters.quota(bytes))?;
            }
            let capacity_bytes = signed(bytes);
            Ok(ControllerExpandVolumeResponse { capacity_bytes, node_expansion_required: false })
        })
        .await
    }

    pub async fn validate(
        &self,
        request: ValidateVolumeCapabilitiesRequest,
    ) -> Result<ValidateVolumeCapabilitiesResponse, Status> {
        let ValidateVolumeCapabilitiesRequest { volume_id, volume_capabilities, parameters } =
            request;
        require_capabilities(&volume_capabilities)?;
        let id = Id::of_existing(Kind::Volume, &volume_id)?;
        let store = self.store.clone();
        let work = move || {
            let actual = store.get(&id)?.record.parameters;
            let checked = check_supported(&volume_capabilities).and_then(|()| {
                let is_same = parameters.is_empty() || Parameters::parse(&parameters)? == actual;
                check_same(&id, "parameters", is_same)
            });
            Ok(ValidateVolumeCapabilitiesResponse {
                confirmed: checked.is_ok().then_some(Confirmed { volume_capabilities, parameters }),
                message: checked.err().map(|status| status.message().into()).unwrap_or_default(),
            })
        };
        self.pool.run(work).await
    }
}

fn require_capabilities(capabilities: &[VolumeCapability]) -> Result<(), Status> {
    let is_incomplete =
        |one: &VolumeCapability| one.access_type.is_none() || one.access_mode.is_none();
    if capabilities.is_empty() || capabilities.iter().any(is_incomplete) {
        return Err(missing("a volume capability with an access type and mode"));
    }
    Ok(())
}

fn check_supported(capabilities: &[VolumeCapability]) -> Result<(), Status> {
    capabilities.iter().try_for_each(|capability| Access::parse(capability).map(drop))
}

fn check_same(id: &Id, property: &str, is_same: bool) -> Result<(), Status> {
    let conflict = || Status::already_exists(format!("{id} exists, but differs in its {property}"));
    is_same.then_some(()).ok_or_else(conflict)
}

fn parse_source(source: &VolumeContentSource) -> Result<Id, Status> {
    match &source.kind {
        Some(SourceKind::Snapshot(snapshot)) => Id::of_existing(Kind::Snapshot, &snapshot.id),
        Some(SourceKind::Volume(volume)) => Id::of_existing(Kind::Volume, &volume.id),
        None => Err(missing("a snapshot or volume in volume_content_source")),
    }
}

fn signed(bytes: u64) -> i64 {
    bytes.try_into().unwrap_or(i64::MAX)
}
