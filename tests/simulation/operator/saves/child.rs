//! A saver's child. It executes the product's plans with a real client, but saves to a [`Disk`]. It
//! is written as a future, which the simulation polls.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use bytes::Bytes;
use dfs_cli::saves::tasks::{Cluster, Newest, RestorePlan, SavePlan};
use dfs_cli::saves::{Ancestry, Manifest, Saved, UNRESTORED};
use dfs_client::{Call, Reply};
use dfs_proto::health;
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::posix::xattr::{XattrCondition, XattrFlags, XattrName};
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, ChunkHash, Cookie, InodeId, ROOT};
use dfs_proto::wire::fsck::{Check, Checked};
use dfs_proto::wire::namespace::{LockWait, NewKind, Op, OpReply, Query, QueryReply, SetLock};
use dfs_proto::wire::saves::{
    HEALING_DIRECTORY, HISTORY_ATTRIBUTE, Order, SNAPSHOT_PREFIX, SaveId, Task,
};

use super::disk::{Condition, Disk, Save};
use super::ledger::Ledger;
use crate::calls::{create, fork, name, remove_tree, unlink, write};
use crate::world::SECOND;

/// Why a save misses a file.
#[derive(Clone, Copy)]
pub enum Flaw {
    /// It was moved while the live tree was read.
    Live,
    Unreadable,
}

/// Holds up one save after it has read the files.
#[derive(Clone, Copy, Default, PartialEq)]
pub enum Hang {
    #[default]
    None,
    NextSave,
    Hanging,
}

/// What the operator and all children have in common.
#[derive(Default)]
pub struct Shared {
    pub ledger: RefCell<Ledger>,
    /// The file that all saves miss.
    pub flaw: RefCell<Option<(String, Flaw)>>,
    /// Whether automatic restores fail, as if the save were too large.
    pub refuses_restores: Cell<bool>,
    pub hang: Cell<Hang>,
}

pub struct Child {
    pub shared: Rc<Shared>,
    /// Names the directory in the cluster's history.
    pub location: String,
    pub order: Order,
    pub scrubs: bool,
    pub heals: bool,
    /// [`Disk::mounts`] at the start.
    pub mounts: u64,
    pub disk: Rc<RefCell<Disk>>,
    /// The machine's wall clock.
    pub now: Cell<u64>,
    /// The call to submit, and then its reply.
    pub call: Cell<Option<Call>>,
    pub reply: Cell<Option<Result<Reply, Status>>>,
}

pub fn list(ino: InodeId) -> Call {
    Call::Query(Query::ReadDirectory { ino, after: Cookie(0), limit: 200 })
}

fn entries(reply: Reply) -> Vec<(String, InodeId)> {
    let Reply::Query(QueryReply::Directory { entries, end: true, .. }) = reply else {
        panic!("not a whole listing: {reply:?}");
    };
    entries.into_iter().map(|entry| (entry.name.to_string(), entry.attributes.ino)).collect()
}

/// The files in the reply to [`list`], without temporary ones.
pub fn listed(reply: Reply) -> Vec<(String, InodeId)> {
    entries(reply).into_iter().filter(|(name, _)| !name.starts_with('.')).collect()
}

pub fn read(ino: InodeId) -> Call {
    Call::Read { ino, range: ByteRange { offset: 0, length: 1 << 20 } }
}

pub fn created(reply: Reply) -> InodeId {
    let Reply::Op(OpReply::Entry { attributes, .. }) = reply else { panic!("{reply:?}") };
    attributes.ino
}

fn history_attribute() -> XattrName {
    XattrName::new(HISTORY_ATTRIBUTE).expect("a valid name")
}

pub fn record_restore(ancestry: Ancestry, sources: Vec<String>) -> Call {
    Call::Op(Op::SetXattr {
        ino: ROOT,
        name: history_attribute(),
        value: serde_json::to_vec(&(ancestry, sources)).expect("JSON").into(),
        condition: XattrCondition::default(),
        kill_setgid: false,
        required_owner: None,
    })
}

async fn until(condition: impl Fn() -> bool) {
    poll_fn(|_| if condition() { Poll::Ready(()) } else { Poll::Pending }).await
}

impl Child {
    pub async fn run(self: Rc<Self>) -> Result<Newest, String> {
        if self.scrubs {
            self.disk.borrow_mut().scrub();
        }
        let mut newest = self.disk.borrow().inspect()?;
        let result = match &self.order.task {
            Task::Inspect if self.heals => {
                newest.notes.needs_healing = self.heal().await.is_err();
                Ok(newest)
            }
            Task::Inspect => return Ok(newest),
            task if newest.fulfills(task) => return Ok(newest),
            Task::Restore => self.restore().await,
            Task::Save(previous) | Task::Copy(previous) => self.save(previous, newest).await,
        };
        _ = self.call(Call::EndSession).await;
        result
    }

    async fn call(&self, call: Call) -> Result<Reply, String> {
        self.call.set(Some(call));
        let reply = poll_fn(|_| self.reply.take().map_or(Poll::Pending, Poll::Ready)).await;
        reply.map_err(|status| status.to_string())
    }

    async fn cluster(&self) -> Result<Cluster, String> {
        let history = Query::Xattr { ino: ROOT, name: history_attribute() };
        let (ancestry, sources) = match self.call(Call::Query(history)).await {
            Ok(Reply::Query(QueryReply::Xattr(it))) => serde_json::from_slice(&it).expect("JSON"),
            Err(why) if why == Status::NoData.to_string() => Default::default(),
            other => return Err(format!("cannot read the history: {other:?}")),
        };
        match self.call(Call::Status(None)).await? {
            Reply::Status(it) if it.cluster == self.order.cluster && it.from_leader => {
                Ok(Cluster { report: *it, ancestry, sources })
            }
            _ => Err("the cluster or its leader has changed".into()),
        }
    }

    async fn put(&self, parent: InodeId, name: &str, bytes: &Bytes) -> Result<(), String> {
        let ino = created(self.call(create(parent, name, NewKind::File, 0)).await?);
        if !bytes.is_empty() {
            self.call(write(ino, bytes)).await?;
        }
        Ok(())
    }

    async fn restore(&self) -> Result<Newest, String> {
        let mut cluster = self.cluster().await?;
        let found = self.disk.borrow().newest()?;
        let readable = found.clone().and_then(|(name, save)| Some((name, save.manifest?)));
        let plan = cluster.plan_restore(&self.order, &self.location, readable.as_ref());
        tracing::info!(?plan);
        let (newest, is_closed) = match plan {
            RestorePlan::OrderIsOutdated => return Err("the order is outdated".into()),
            RestorePlan::NoSave if found.is_some() || self.disk.borrow().has_marker => {
                return Err("the save is unreadable or missing".into());
            }
            RestorePlan::NoSave => return Ok(Newest::default()),
            RestorePlan::RestoredByHand { newest, is_passed_over: true } => {
                self.disk.borrow_mut().set_aside(&newest.id.name, UNRESTORED);
                return Ok(newest);
            }
            RestorePlan::RestoredByHand { newest, .. } | RestorePlan::OwnSave(newest) => {
                return Ok(newest);
            }
            RestorePlan::Restore { newest, is_closed } => (newest, is_closed),
        };
        let ((_, save), (_, manifest)) = found.zip(readable).expect("the plan is to restore it");
        if save.has_rotted || self.shared.refuses_restores.get() {
            return Err("the save is damaged or too large".into());
        }
        for (name, _) in listed(self.call(list(ROOT)).await?) {
            // The real restore stages its files, so a failed one leaves none in an open cluster.
            if is_closed || save.files.contains_key(&name) {
                self.call(unlink(&name)).await?;
            }
        }
        for (name, bytes) in &save.files {
            self.put(ROOT, name, bytes).await?;
        }
        // The operator counts the flaws that it causes.
        if !save.is_complete && self.shared.flaw.borrow().is_none() {
            self.shared.ledger.borrow_mut().losses += 1;
        }
        cluster.sources.push(self.location.clone());
        let ancestry = Ancestry::after_restoring(&newest.id.name, &manifest);
        self.call(record_restore(ancestry, cluster.sources)).await?;
        Ok(newest)
    }

    async fn heal(&self) -> Result<(), String> {
        let (_, save) = self.disk.borrow().newest()?.unwrap_or_default();
        let files = &save.files;
        let check = Check::Weak { hashes: files.values().map(|it| ChunkHash::of(it)).collect() };
        let reply = self.call(Call::Fsck { node: None, check }).await?;
        let Reply::Fsck(Checked::Weak { unreadable, .. }) = reply else { panic!("{reply:?}") };
        if unreadable.is_empty() || save.has_rotted {
            return Ok(());
        }
        if self.disk.borrow().condition == Condition::Flaky {
            return Err("cannot read a pack".into());
        }
        let left =
            entries(self.call(list(ROOT)).await?).into_iter().find(|it| it.0 == HEALING_DIRECTORY);
        let ino = match left {
            Some((_, ino)) => ino,
            None => {
                created(self.call(create(ROOT, HEALING_DIRECTORY, NewKind::Directory, 0)).await?)
            }
        };
        let (kind, range, mode) = (LockKind::Flock, LockRange::WHOLE, Some(LockMode::Exclusive));
        let lock = SetLock { kind, key: 1, range, mode, wait: LockWait::Never, pid: 1 };
        self.call(Call::Lock { ino, lock }).await?;
        let mut result = Ok(());
        for (name, bytes) in files.iter().filter(|it| unreadable.contains(&ChunkHash::of(it.1))) {
            result = result.and(self.put(ino, name, bytes).await);
        }
        for (file, _) in entries(self.call(list(ino)).await?) {
            self.call(Call::Op(Op::Unlink { parent: ino, name: name(&file) })).await?;
        }
        self.call(Call::Op(Op::Rmdir { parent: ROOT, name: name(HEALING_DIRECTORY) }))
            .await
            .and(result)
    }

    async fn take_snapshot(&self, started: u64, saved: &mut Saved) -> Result<InodeId, String> {
        let ino = created(self.call(Call::Op(Op::BeginSave)).await?);
        self.call(Call::Open { ino }).await?;
        let snapshots = created(self.call(Call::Op(Op::OpenSnapshots(ROOT))).await?);
        for (other, _) in entries(self.call(list(snapshots)).await?) {
            if other[SNAPSHOT_PREFIX.len()..]
                .parse()
                .is_ok_and(|at: u64| at + 10 * SECOND < started)
            {
                _ = self.call(remove_tree(snapshots, name(&other))).await;
            }
        }
        let temporary = name(&format!("{SNAPSHOT_PREFIX}{started}"));
        let reply = self.call(fork(ROOT, snapshots, temporary.clone())).await?;
        saved.is_partial = matches!(&reply, Reply::Op(OpReply::Entry { attributes, .. })
            if attributes.xattrs.has(XattrFlags::PARTIAL));
        let root = created(reply);
        // Some children hang before they have opened and unlinked the snapshot.
        let hangs_early = (started / SECOND).is_multiple_of(2);
        until(|| !hangs_early || self.disk.borrow().condition != Condition::Hung).await;
        self.call(Call::Open { ino: root }).await?;
        self.call(Call::Op(Op::Measure(root))).await?;
        _ = self.call(remove_tree(snapshots, temporary)).await;
        Ok(root)
    }

    async fn save(&self, previous: &SaveId, newest: Newest) -> Result<Newest, String> {
        let listing = self.disk.borrow().list();
        match self.cluster().await?.plan_save(&self.order.task, previous, &newest, &listing) {
            SavePlan::AwaitRestore => Err("a restore comes first".into()),
            SavePlan::ReportMissed => Ok(newest),
            SavePlan::RefuseToBuryMissed => Err("another cluster saves here".into()),
            SavePlan::Write { passed_over, series } => {
                for name in passed_over {
                    self.disk.borrow_mut().set_aside(&name, UNRESTORED);
                }
                self.write(&SaveId { series, ..previous.clone() }).await
            }
        }
    }

    async fn write(&self, previous: &SaveId) -> Result<Newest, String> {
        let started = self.now.get();
        let has_healed = self.heal().await.is_ok();
        let cluster = self.cluster().await?;
        let is_partial = health::lost_chunks(&cluster.report) > 0;
        let (_, mut last) = self.disk.borrow().newest()?.unwrap_or_default();
        if !last.manifest.is_some_and(|last| cluster.may_fill_in(previous, &last)) {
            last.files.clear();
        }
        let (mut save, mut saved) = (Save::default(), Saved::default());
        let root = match self.take_snapshot(started, &mut saved).await {
            Err(why) if why == Status::NoSpace.to_string() => {
                saved.snapshot_error = Some(Status::NoSpace);
                ROOT
            }
            root => root?,
        };
        until(|| match self.disk.borrow().condition {
            Condition::Slow => self.now.get() > started + 4 * SECOND,
            condition => condition != Condition::Hung,
        })
        .await;
        for (name, ino) in listed(self.call(list(root)).await?) {
            match self.call(read(ino)).await {
                Ok(Reply::Bytes(bytes)) => _ = save.files.insert(name, bytes),
                Err(_) if is_partial => {
                    saved.unreadable.push(name.clone());
                    save.files.extend(last.files.get(&name).map(|old| (name, old.clone())));
                }
                other => return Err(format!("cannot read {name}: {other:?}")),
            }
        }
        if self.shared.hang.get() == Hang::NextSave && matches!(self.order.task, Task::Save(_)) {
            self.shared.hang.set(Hang::Hanging);
            until(|| self.shared.hang.get() == Hang::None).await;
        }
        let mut disk = self.disk.borrow_mut();
        if disk.mounts != self.mounts {
            return Err("the work directory is gone".into());
        }
        if let Some((name, flaw)) = self.shared.flaw.borrow().clone() {
            save.files.remove(&name);
            match flaw {
                Flaw::Live => saved.snapshot_error = Some(Status::NoSpace),
                Flaw::Unreadable => saved.unreadable.push(name),
            }
        }
        save.is_complete = saved.snapshot_error.is_none() && saved.unreadable.is_empty();
        save.is_partial = saved.is_partial;
        let id = self.order.cluster.to_string();
        let mut manifest = Manifest::new(started.to_string(), id, b"", Default::default());
        manifest.copy = matches!(self.order.task, Task::Copy(_));
        cluster.describe(&mut manifest, &saved, Some(previous.series));
        let after = previous.name.clone().max(disk.inspect()?.id.name).parse().unwrap_or(0);
        let name = match manifest.copy {
            true => previous.name.clone(),
            false if cluster.is_overtaken(previous, &disk.list()) => {
                return disk.inspect();
            }
            false => format!("{:08}", (started / SECOND).max(after + 1)),
        };
        let mut newest = Newest::of(&name, &manifest);
        save.manifest = Some(manifest);
        disk.publish(&name, save, &mut self.shared.ledger.borrow_mut())?;
        newest.notes.warning = newest.notes.warning.or(disk.inspect()?.notes.warning);
        newest.notes.needs_healing = is_partial && !has_healed;
        Ok(newest)
    }
}
