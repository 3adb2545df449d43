//! A model of a saver's child. It makes the real one's decisions and uses a real client, but saves
//! to a [`Disk`]. It is written as a future, which the simulation polls.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_proto::health;
use dfs_proto::level::Needs;
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, ChunkHash, Cookie, InodeId, ROOT};
use dfs_proto::wire::fsck::{Check, Checked};
use dfs_proto::wire::internal::saves::{Order, SNAPSHOT_PREFIX, SaveId, SavesState, Task};
use dfs_proto::wire::message::StatusReport;
use dfs_proto::wire::namespace::{LockWait, NewKind, Op, OpReply, Query, QueryReply, SetLock};

use super::disk::{Condition, Disk, Save};
use crate::calls::{create, fork, name, remove_tree, unlink, write};
use crate::world::SECOND;

pub struct Child {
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

async fn until(condition: impl Fn() -> bool) {
    poll_fn(|_| if condition() { Poll::Ready(()) } else { Poll::Pending }).await
}

impl Child {
    pub async fn run(self: Rc<Self>) -> Result<Save, String> {
        if self.scrubs {
            self.disk.borrow_mut().scrub();
        }
        let mut newest = self.disk.borrow().newest()?;
        match &self.order.task {
            Task::Inspect if self.heals => {
                newest.notes.needs_healing = self.heal(&newest).await.is_err();
                _ = self.call(Call::EndSession).await;
                return Ok(newest);
            }
            Task::Save(_) | Task::Copy(_) if newest.id.cluster.0 == 0 => newest = Save::default(),
            Task::Inspect => return Ok(newest),
            Task::Copy(Needs(save)) if newest.id.name > save.name => return Ok(newest),
            Task::Copy(Needs(save)) if newest.id.name == save.name && !newest.notes.is_damaged => {
                return Ok(newest);
            }
            _ => {}
        }
        self.call(list(ROOT)).await?;
        let report = self.status().await?;
        let state = &report.findings.0.saves.0.as_ref().ok_or("no saver")?.state;
        let writer = newest.id.cluster;
        let is_own = writer == report.cluster || report.recovery.lineage.contains(&writer);
        let result = match &self.order.task {
            Task::Inspect | Task::Restore if is_own => Ok(newest),
            Task::Inspect | Task::Restore => self.restore(state, newest).await,
            _ if state.base.is_none() => Err("a restore comes first".into()),
            task if !is_own && state.has_missed(&newest.id, &newest.notes) => {
                let may_restore = matches!(task, Task::Copy(_)) || state.came_too_late(&newest.id);
                if may_restore { Ok(newest) } else { Err("another cluster saves here".into()) }
            }
            Task::Save(previous) | Task::Copy(Needs(previous)) => self.save(previous, newest).await,
        };
        _ = self.call(Call::EndSession).await;
        result
    }

    async fn call(&self, call: Call) -> Result<Reply, String> {
        self.call.set(Some(call));
        let reply = poll_fn(|_| self.reply.take().map_or(Poll::Pending, Poll::Ready)).await;
        reply.map_err(|status| status.to_string())
    }

    async fn status(&self) -> Result<Box<StatusReport>, String> {
        match self.call(Call::Status(None)).await? {
            Reply::Status(it) if it.cluster == self.order.cluster && it.from_leader => Ok(it),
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

    async fn restore(&self, state: &SavesState, save: Save) -> Result<Save, String> {
        if state.version != self.order.version || save.has_rotted {
            return Err("the order is outdated, or the save is damaged".into());
        }
        for (name, _) in listed(self.call(list(ROOT)).await?) {
            // The real restore stages its files, so a failed one leaves none in an open cluster.
            if state.is_closed || save.files.contains_key(&name) {
                self.call(unlink(&name)).await?;
            }
        }
        for (name, bytes) in &save.files {
            self.put(ROOT, name, bytes).await?;
        }
        Ok(save)
    }

    async fn heal(&self, save: &Save) -> Result<(), String> {
        const SCRATCH: &str = ".dfs-put-heal";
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
        let left = entries(self.call(list(ROOT)).await?).into_iter().find(|it| it.0 == SCRATCH);
        let ino = match left {
            Some((_, ino)) => ino,
            None => created(self.call(create(ROOT, SCRATCH, NewKind::Directory, 0)).await?),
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
        self.call(Call::Op(Op::Rmdir { parent: ROOT, name: name(SCRATCH) })).await.and(result)
    }

    async fn take_snapshot(&self, started: u64) -> Result<InodeId, String> {
        let ino = created(self.call(Call::Op(Op::BeginSave(Needs(())))).await?);
        self.call(Call::Open { ino }).await?;
        let snapshots = created(self.call(Call::Op(Op::OpenSnapshots(Needs(ROOT)))).await?);
        for (other, _) in entries(self.call(list(snapshots)).await?) {
            if other[SNAPSHOT_PREFIX.len()..]
                .parse()
                .is_ok_and(|at: u64| at + 10 * SECOND < started)
            {
                _ = self.call(remove_tree(snapshots, name(&other))).await;
            }
        }
        let temporary = name(&format!("{SNAPSHOT_PREFIX}{started}"));
        let root = created(self.call(fork(ROOT, snapshots, temporary.clone())).await?);
        // Some children hang before they have opened and unlinked the snapshot.
        let hangs_early = (started / SECOND).is_multiple_of(2);
        until(|| !hangs_early || self.disk.borrow().condition != Condition::Hung).await;
        self.call(Call::Open { ino: root }).await?;
        self.call(Call::Op(Op::Measure(Needs(root)))).await?;
        _ = self.call(remove_tree(snapshots, temporary)).await;
        Ok(root)
    }

    async fn save(&self, previous: &SaveId, newest: Save) -> Result<Save, String> {
        let started = self.now.get();
        let has_healed = self.heal(&newest).await.is_ok();
        let is_partial = health::lost_chunks(&*self.status().await?) > 0;
        let mut save = Save::default();
        let root = match self.take_snapshot(started).await {
            Err(why) if why == Status::NoSpace.to_string() => {
                save.notes.warning = Some("was read from the live tree".into());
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
                    save.notes.warning = Some("lacks files".into());
                    save.files.extend(newest.files.get(&name).map(|old| (name, old.clone())));
                }
                other => return Err(format!("cannot read {name}: {other:?}")),
            }
        }
        let mut disk = self.disk.borrow_mut();
        if disk.mounts != self.mounts {
            return Err("the work directory is gone".into());
        }
        let after = previous.name.clone().max(disk.newest()?.id.name).parse().unwrap_or(0);
        let cluster = self.order.cluster;
        let series = if previous.series.0 == 0 { cluster } else { previous.series };
        save.id =
            SaveId { name: format!("{:08}", (started / SECOND).max(after + 1)), cluster, series };
        if let Task::Copy(_) = self.order.task {
            (save.id.name, save.notes.is_copy) = (previous.name.clone(), true);
        }
        disk.publish(save.clone())?;
        save.notes.needs_healing = is_partial && !has_healed;
        Ok(save)
    }
}
