//! The file system of one mount, as a sans-I/O state machine. Its inputs are kernel requests and
//! network events; its outputs are replies, cache invalidations and network messages. It uses no
//! FUSE types, sockets, threads or clocks, so it also runs in the simulator.
//!
//! [`Fs`] connects these parts, and starts a new session if the cluster expires the current one:
//!
//! - [`Core`] talks to the cluster.
//! - [`Translator`] turns kernel requests into client calls.
//! - [`KernelCache`] keeps the kernel's caches coherent with the client's delegations.
//! - The *safeguards* ([`mmap`] and `failed_writes`) work around kernel behavior that could lose
//!   data.
//! - The `ledger` lets another process take over the mount; see `handover`.

mod abandon;
mod call_owner;
mod closes;
mod driver;
mod failed_writes;
mod grant_state;
mod grants;
pub(crate) mod handover;
pub mod kernel_cache;
mod late_sizes;
pub(crate) mod ledger;
mod mappings;
mod max_replicas;
pub mod mmap;
mod name_checks;
pub mod profile;
mod readers;
pub(crate) mod recorder;
mod request_order;
mod request_path;
pub mod requests;
mod risk_reports;
mod routing;
mod searches;
mod simulation;
pub mod threads;
mod tracked_request;
pub mod translate;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use dfs_client::Core;
use dfs_client::environment::Environment;
use dfs_client::{Call, Job, JobResult};
use dfs_proto::id_map::IdMap;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::link::{LinkAction, LinkEvent, LinkId};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::types::{ClusterId, FileKind, InodeId, Name, ROOT, SessionId};
use dfs_proto::wire::sessions::ClientDescription;

use crate::fs::kernel_cache::{KernelCache, Leases, SizeExtension};
use crate::fs::requests::{CachePolicy, KernelInvalidation, Listing, Reply};
use crate::fs::tracked_request::TrackedRequests;
use crate::fs::translate::{Options, ReadOnlyProbe, Translator};
use call_owner::CallOwner;
use failed_writes::FailedWrites;
use grant_state::LockGrants;
use kernel_cache::names::check_state::NameCheck;
use kernel_cache::names::rename_race::RenameRaces;
use mmap::Mappings;
use mmap::barriers::Blocked;
use recorder::Recorder;
use request_order::RequestOrder;
use threads::{Probing, Threads};

/// An action for the driver.
#[derive(Debug)]
pub enum FsOutput {
    /// Reply to a request. `policy` specifies what the kernel may cache.
    Reply { token: u64, reply: Reply, policy: CachePolicy },
    /// Report the result of a call that [`Fs::submit`] started.
    Done { token: u64, result: Result<dfs_client::Reply, Status> },
    /// Send an invalidation to the kernel, and call [`Fs::on_invalidated`] when it completes or
    /// fails. It may block indefinitely.
    Invalidate { id: u64, invalidation: KernelInvalidation },
    /// Perform a network action.
    Link(LinkAction),
    /// Log a client event.
    Event(dfs_client::Event),
}

/// Size of each session's range of link (connection) IDs. The driver sees the client's link IDs
/// offset by `sessions_lost` times this value.
const LINKS_PER_SESSION: u64 = 1 << 40;

/// The file system state machine.
pub struct Fs {
    core: Core,
    translator: Translator,
    pub(crate) kernel_cache: KernelCache,
    tracked_requests: TrackedRequests,
    /// Number of interventions by each safeguard.
    safeguard_actions: BTreeMap<&'static str, u64>,
    pub(crate) mappings: Mappings,
    /// The client's last known [`Core::progress_count`].
    progress_seen: u64,
    order: RequestOrder,
    grants: LockGrants,
    /// The requests that have begun to wait for a barrier during the latest request or since.
    newly_blocked: Vec<u64>,
    failed_writes: FailedWrites,
    rename_races: RenameRaces,
    pub(crate) readers: readers::Readers,
    /// The held replies, by token.
    name_checks: BTreeMap<u64, NameCheck>,
    pub(crate) threads: Option<Box<dyn Threads>>,
    /// By the ID of the task that waits for the thread.
    probing: BTreeMap<u64, Probing>,
    outputs: VecDeque<FsOutput>,
    config: dfs_client::Config,
    random: Random,
    /// Number of sessions lost so far. Each session gets a new client state machine, and this count
    /// keeps the link IDs of successive sessions distinct.
    sessions_lost: u64,
    /// The current session's links, by their driver-side IDs.
    links: BTreeSet<LinkId>,
    /// The first session's cluster. Another cluster needs another `Fs`.
    cluster: Option<ClusterId>,
    /// In-flight calls that are safe to retry in a new session, by call ID.
    retryable_calls: IdMap<u64, Call>,
    /// Retryable calls that failed because the session was lost.
    calls_to_retry: Vec<(u64, Call)>,
    /// The argument of [`Fs::enable_jobs`], for later sessions.
    job_bytes_min: Option<usize>,
    environment: Environment,
    /// See [`Fs::review_risk`].
    risk_review_at: Time,
    max_replicas: Option<u8>,
    /// `None` if no other process can take over. Boxed, because every input moves it out and back.
    recorder: Option<Box<Recorder>>,
}

impl Fs {
    /// Creates the file system and starts connecting to the cluster.
    pub fn new(config: dfs_client::Config, options: Options, now: Time, seed: u64) -> Self {
        let mut random = Random::new(seed);
        let environment =
            Environment { rechecks_lookups: options.relaxed.is_zero(), ..Default::default() };
        let mut core = Core::new(config.clone(), now, random.next());
        core.set_environment(environment.clone());
        let mut kernel_cache = KernelCache::new(options.relaxed);
        kernel_cache.set_timeout(config.op_timeout);
        if config.injected_bug == Some(InjectedBug::AttributesOvertake) {
            kernel_cache.inject_bug();
        }
        kernel_cache.permissions.trusts_replies =
            config.injected_bug == Some(InjectedBug::PermissionsAssumed);
        Fs {
            core,
            kernel_cache,
            tracked_requests: TrackedRequests::default(),
            safeguard_actions: BTreeMap::new(),
            mappings: Mappings::new(&config, options.uses_mapping),
            progress_seen: 0,
            translator: Translator::new(options),
            order: RequestOrder::default(),
            grants: LockGrants::default(),
            newly_blocked: Vec::new(),
            failed_writes: FailedWrites::default(),
            rename_races: RenameRaces::default(),
            readers: readers::Readers::default(),
            name_checks: BTreeMap::new(),
            threads: None,
            probing: BTreeMap::new(),
            outputs: VecDeque::new(),
            config,
            random,
            sessions_lost: 0,
            links: BTreeSet::new(),
            cluster: None,
            retryable_calls: IdMap::default(),
            calls_to_retry: Vec::new(),
            job_bytes_min: None,
            environment,
            risk_review_at: now,
            max_replicas: None,
            recorder: None,
        }
    }

    /// Tells this session's client, and those of later sessions, where they run.
    pub fn set_environment(&mut self, mut environment: Environment) {
        environment.rechecks_lookups = self.environment.rechecks_lookups;
        environment.risk_report = self.environment.risk_report;
        self.core.set_environment(environment.clone());
        self.environment = environment;
    }

    /// See [`Environment::cluster_has_saves`].
    pub(crate) fn set_cluster_has_saves(&mut self) {
        self.set_environment(Environment { cluster_has_saves: true, ..self.environment.clone() });
    }

    /// Changes what `dfs sessions` shows for this mount.
    pub(crate) fn set_description(&mut self, description: ClientDescription) {
        let description = Some(description);
        self.set_environment(Environment { description, ..self.environment.clone() });
    }

    /// Limits the replica count that applications may set.
    pub(crate) fn with_max_replicas(self, max_replicas: Option<u8>) -> Self {
        Fs { max_replicas, ..self }
    }

    pub(crate) fn set_identify(&mut self, identify: translate::Identify) {
        self.translator.set_identify(identify);
    }

    pub(crate) fn with_read_only_probe(mut self, probe: ReadOnlyProbe) -> Self {
        self.translator.set_read_only_probe(probe);
        self
    }

    /// Handles a signal to the requesting thread. A blocked lock request gets its reply promptly.
    pub fn on_interrupt(&mut self, now: Time, token: u64) {
        if !self.order.interrupt(token) && !self.mappings.interrupt(token) {
            self.translator.on_interrupt(token);
        }
        self.drain(now);
    }

    /// Increments an inode's lookup count without a lookup. For tests only.
    pub fn count_lookup(&mut self, ino: InodeId) {
        self.translator.count_lookup(ino);
    }

    /// Handles FORGET: the kernel released `count` lookup references to an inode.
    pub fn on_forget(&mut self, ino: InodeId, count: u64) {
        let may_lose =
            |ino| self.core.is_unflushed(ino) || self.mappings.writebacks().has_detached(ino);
        if self.translator.forget(ino, count, may_lose) {
            self.kernel_cache.on_forget(ino);
            self.rename_races.forget(ino);
            self.mappings.on_forget(ino);
        }
    }

    /// Records that the first `taken` entries of a listing fit into the kernel's buffer. With
    /// READDIRPLUS, each of them counts as a lookup.
    pub fn on_listing_taken(&mut self, listing: &Listing, taken: usize) {
        self.translator.on_listing_taken(listing, taken);
        for entry in listing.iter().take(taken) {
            if listing.plus && !entry.dot {
                self.kernel_cache.on_listed(&entry.attributes);
            }
            if listing.plus && entry.attributes.kind == FileKind::Directory && !entry.dot {
                let ino = entry.attributes.ino;
                self.kernel_cache.on_directory_listed(ino, listing.directory.ino, entry.name);
                self.rename_races.on_listed(ino);
            }
        }
    }

    /// Declares that the driver uses [`Fs::poll_size_extension`]. Otherwise, a cached read may miss
    /// data that another mount has appended.
    pub fn enable_size_extensions(&mut self) {
        self.kernel_cache.enable_size_extensions();
    }

    /// Returns the next extension. The driver sends it like an [`FsOutput::Invalidate`], and then
    /// calls [`Fs::on_invalidated`].
    pub fn poll_size_extension(&mut self) -> Option<SizeExtension> {
        self.kernel_cache.poll_size_extension()
    }

    /// Returns a request that has begun to wait for the kernel, and thus for later requests. The
    /// driver must not count it against a limit that could keep those out.
    pub(crate) fn poll_waiting(&mut self) -> Option<u64> {
        self.newly_blocked.pop().or_else(|| self.kernel_cache.poll_held())
    }

    /// Submits a call on behalf of the mount process. `Call::Flush` is treated as the session's
    /// final flush, because the process requests a flush only when it is about to exit.
    pub fn submit(&mut self, now: Time, token: u64, call: Call) {
        if matches!(call, Call::Flush) {
            self.core.prepare_final_flush(now);
            self.with_mappings(now, |it, facts| it.resume(facts, Blocked::Flush { token }));
        } else {
            self.call(now, CallOwner::Process { token }, call);
        }
        self.drain(now);
    }

    /// Handles a network event.
    pub fn on_link(&mut self, now: Time, mut event: LinkEvent) {
        let is_down = matches!(event, LinkEvent::Down { .. });
        let (LinkEvent::Up { link, .. }
        | LinkEvent::Received { link, .. }
        | LinkEvent::Down { link, .. }) = &mut event;
        if !self.links.contains(&*link) {
            return; // A late event from a previous session's link.
        }
        if is_down {
            self.links.remove(&*link);
        }
        link.0 -= self.sessions_lost * LINKS_PER_SESSION;
        self.core.on_link(now, event);
        self.drain(now);
    }

    /// Called when an invalidation completes.
    pub fn on_invalidated(&mut self, now: Time, id: u64) {
        self.kernel_cache.on_invalidated(now, id);
        self.resume_search(now, id);
        self.drain(now);
    }

    /// Called when an invalidation fails because the kernel does not know the inode. It is retried
    /// as long as a reply that introduces the inode may still be in flight.
    pub fn on_unknown_inode(&mut self, now: Time, id: u64) {
        self.kernel_cache.on_unknown_inode(now, id);
        self.drain(now);
    }

    /// Lets the driver run CPU-intensive work (*jobs*) and send large read replies on worker
    /// threads; see [`dfs_client::Core::enable_jobs`]. The driver must then also check
    /// [`Fs::is_async_reply`] for each reply.
    pub fn enable_jobs(&mut self, bytes_min: usize) {
        self.job_bytes_min = Some(bytes_min);
        self.core.enable_jobs(bytes_min);
        self.kernel_cache.enable_async_replies(bytes_min);
    }

    /// Returns the next job, whose result must be passed to [`Fs::on_job_done`].
    pub fn poll_job(&mut self) -> Option<Job> {
        self.core.poll_job()
    }

    pub fn on_job_done(&mut self, now: Time, result: JobResult) {
        self.core.on_job_done(now, result);
        self.drain(now);
    }

    /// Whether this [`FsOutput::Reply`] may be sent later, from any thread. If so, the driver must
    /// call [`Fs::on_reply_sent`] afterward. All other replies must be sent in order.
    pub fn is_async_reply(&self, token: u64) -> bool {
        self.kernel_cache.is_async_reply(token)
    }

    /// Called after an asynchronous reply was sent. Until then, the read's pages are locked, and
    /// invalidating them would block in the kernel.
    pub fn on_reply_sent(&mut self, now: Time, token: u64) {
        self.kernel_cache.on_reply_sent(now, token);
        self.drain(now);
    }

    /// Handles expired timers.
    pub fn on_deadline(&mut self, now: Time) {
        if self.core.next_deadline() <= now {
            self.core.on_deadline(now);
        }
        self.readers.sweep_if_due(&mut self.core, now);
        self.poll_late_size(now);
        self.check_progress(now);
        self.with_mappings(now, Mappings::on_deadline);
        let translator = &self.translator;
        self.kernel_cache.on_deadline(now, |ino| translator.lookups(ino));
        while let Some(timeout) = self.kernel_cache.poll_timeout() {
            self.on_timeout(now, timeout);
        }
        self.drain(now);
    }

    /// Invalidates the kernel's dentries and attributes after a system suspend. Must be called
    /// before any other input.
    pub fn on_wake(&mut self, now: Time) {
        // New lookups refresh the attributes, but open inodes and the root are used without a
        // lookup, so their attributes need an explicit invalidation.
        self.kernel_cache.on_wake(now, self.translator.open_inodes().chain([ROOT]));
        self.drain(now);
    }

    /// When to call [`Fs::on_deadline`].
    pub fn next_deadline(&self) -> Time {
        let caches = self.core.next_deadline().min(self.kernel_cache.next_deadline());
        let others =
            caches.min(self.mappings.next_deadline()).min(self.grants.late_sizes.next_deadline());
        self.name_checks.values().map(|check| check.deadline).fold(others, Time::min)
    }

    pub fn session(&self) -> SessionId {
        self.config.session
    }

    /// The cluster ID, or `None` until the first session is established.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster
    }

    pub fn client(&self) -> &Core {
        &self.core
    }

    /// Counters of sent and received messages.
    pub fn counters(&self) -> dfs_client::Counters {
        self.core.counters()
    }

    /// Number of files with uncommitted data.
    pub fn dirty_files(&self) -> usize {
        let buffered = self.core.dirty_files().into_iter();
        BTreeSet::from_iter(buffered.chain(self.mappings.writebacks().files_with_detached())).len()
    }

    /// Number of buffered bytes that are not committed yet.
    pub fn dirty_bytes(&self) -> usize {
        self.core.dirty_bytes() + self.mappings.writebacks().detached_bytes() as usize
    }

    /// The cause of any data loss that no fsync of the root directory has reported.
    pub fn lost_changes(&self) -> Option<Status> {
        self.translator.lost_changes()
    }

    /// Whether every change that this mount has ever acknowledged is committed.
    pub(crate) fn has_committed_everything(&self) -> bool {
        !self.translator.losses.errors.has_ever_lost() && !self.has_unflushed()
    }

    /// Number of failed writebacks of mapped pages.
    pub fn lost_write_backs(&self) -> u64 {
        self.mappings.lost_writebacks()
    }

    /// Number of requests that each safeguard has modified or delayed, by metric label.
    pub fn safeguard_actions(&self) -> &BTreeMap<&'static str, u64> {
        &self.safeguard_actions
    }

    fn count_safeguard(&mut self, safeguard: &'static str) {
        *self.safeguard_actions.entry(safeguard).or_default() += 1;
    }

    /// Number of inodes whose data may be in the kernel's page cache.
    pub fn tracked_inodes(&self) -> usize {
        self.kernel_cache.len()
    }

    pub fn poll_output(&mut self) -> Option<FsOutput> {
        self.outputs.pop_front()
    }

    /// Panics if an invariant is violated. For tests and simulation.
    pub fn check_invariants(&self) {
        self.translator.check_invariants();
        self.kernel_cache.check_invariants();
        self.mappings.check_invariants();
        self.check_ledger();
    }

    fn on_link_action(&mut self, mut action: LinkAction) {
        let (LinkAction::Connect { link, .. }
        | LinkAction::Send { link, .. }
        | LinkAction::Close { link }) = &mut action;
        link.0 += self.sessions_lost * LINKS_PER_SESSION;
        match &action {
            LinkAction::Connect { link, .. } => drop(self.links.insert(*link)),
            LinkAction::Close { link } => drop(self.links.remove(link)),
            LinkAction::Send { .. } => {}
        }
        self.outputs.push_back(FsOutput::Link(action));
    }

    /// Starts a new session after the cluster expired the old one, for example during a system
    /// suspend. Uncommitted changes are lost; see [`Translator::on_inodes_lost`]. Unaffected files
    /// stay open, but return `Stale` if they were deleted in the meantime.
    fn begin_session(&mut self, now: Time) {
        for link in std::mem::take(&mut self.links) {
            self.outputs.push_back(FsOutput::Link(LinkAction::Close { link }));
        }
        self.translator.on_locks_lost(
            |ino, kind, lock_owner| self.core.holds_lock(ino, kind, lock_owner),
            |handle| self.mappings.twins().is_open_for_writing(handle),
        );
        let mut files = BTreeSet::from_iter(self.core.dirty_files());
        // Nobody misses the data of a file that was removed and closed.
        files.retain(|ino| self.core.is_unflushed(*ino));
        let others = self.core.unflushed_inodes();
        if !files.is_empty() || !others.is_empty() {
            tracing::error!(
                files = files.len(),
                others = others.len(),
                "the session expired with uncommitted changes; lost buffered data (files) and \
                directory entries or attributes (others)"
            );
        }
        Self::log_losses(&(&files | &others));
        self.translator.on_inodes_lost(&files, &others, |handle| {
            self.mappings.twins().is_open_for_writing(handle)
        });
        files.union(&others).for_each(|ino| self.fail_closes(*ino, Status::SessionGone));
        self.sessions_lost += 1;
        self.config.begin_session(&mut self.random);
        let config = self.config_with_members();
        self.core = Core::new(config, now, self.random.next());
        self.core.set_environment(self.environment.clone());
        if let Some(bytes_min) = self.job_bytes_min {
            self.core.enable_jobs(bytes_min);
        }
        self.kernel_cache.on_session_lost(now);
        self.grants.on_session_lost();
        self.translator.on_new_session();
        self.recorder.iter_mut().for_each(|it| it.on_new_session(self.config.token));
        self.with_mappings(now, Mappings::on_session_lost);
        for (id, call) in std::mem::take(&mut self.calls_to_retry) {
            if !self.translator.may_repeat(id) {
                self.translator.on_done(id, Err(Status::SessionGone));
                continue;
            }
            self.retryable_calls.insert(id, call.clone());
            self.call(now, CallOwner::Translator { id }, call);
        }
    }

    /// The configuration for a new session. Adds the last known live members as seed nodes, because
    /// the configured ones may have left the cluster.
    fn config_with_members(&self) -> dfs_client::Config {
        let mut config = self.config.clone();
        if let Some(map) = self.core.map() {
            config.cluster = map.cluster;
            let live = map.members.iter().filter(|member| map.is_live(member.id));
            let addresses = live.map(|member| &member.address);
            config
                .nodes
                .extend(addresses.filter(|address| !self.config.nodes.contains(address)).cloned());
        }
        config
    }
}

/// Calls `then` with the client's unexpired [`Leases`].
fn with_leases<R>(core: &Core, now: Time, then: impl FnOnce(&Leases) -> R) -> R {
    let content = |ino: InodeId| core.data_lifetime(ino).filter(|&until| now < until);
    let attributes = |ino: InodeId, version: u64| {
        core.attributes_lifetime(ino, version).filter(|&until| now < until)
    };
    let listing = |ino: InodeId| core.listing_lifetime(ino).filter(|&until| now < until);
    let names = |ino: InodeId| core.names_lifetime(ino).filter(|&until| now < until);
    let name = |directory: InodeId, name: &Name, target: Option<InodeId>| {
        core.name_lifetime(directory, name, target).filter(|&until| now < until)
    };
    then(&Leases {
        content: &content,
        attributes: &attributes,
        listing: &listing,
        names: &names,
        name: &name,
    })
}
