//! Operations that this session carries out by itself: changes of names in directories that it
//! owns, and changes of attributes of inodes on which it has the `WRITE` right.
//!
//! They take effect in the cache at once, and the program gets its answer. The journal reports them
//! to the leader some milliseconds later, many in one log entry, or at once if somebody waits. The
//! rules are those of the namespace, which checks them again. What is rare or needs knowledge of
//! other sessions goes to the leader: exchanges, moves of directories, truncations that leave
//! something, and changes of the attributes of an inode with extended attributes.
//!
//! The caches above the client may keep a new inode from the first moment, although the leader has
//! granted no right on it yet. The answer to the batch that reports the inode usually grants one.
//! If it does not, those caches have to drop the inode before the client sends anything that waits
//! for this batch, see [`Cluster::on_batch_applied`].

use crate::client::cluster::Cluster;
use crate::client::config::Sabotage;
use crate::client::interface::{Event, Output};
use crate::client::io::Timer;
use crate::client::metadata::names::Entry;
use crate::client::metadata::open_inodes::{ReportedToLeader, UNNUMBERED};
use crate::client::metadata::owned::Child;
use crate::client::requests::RequestPurpose;
use crate::client::requests::journal::{Entry as JournalEntry, Journal, Removed};
use crate::client::writeback::{JOURNAL, ReserveOutcome};
use crate::level::{Level, Needs};
use crate::limits;
use crate::status::Status;
use crate::types::{
    Attributes, FileKind, InodeId, MODE_BITS, Name, Rights, SET_GROUP_ID, Timestamp,
};
use crate::wire::batch::{Change, NewName, Step};
use crate::wire::message::Response;
use crate::wire::namespace::{NewKind, Op, OpReply, RenameMode, SetAttributes, SetTime};
use crate::xattr::XattrFlags;

use super::data_path::DataPath;

/// The level of a cluster from which on sessions make hard links and empty files by themselves, and
/// change files with several names.
pub(super) const SEVERAL_NAMES_SINCE: Level = Level::new(16);
/// The size that `stat` shows for a directory.
const DIRECTORY_BYTES: u64 = 4096;
/// An inode with more links than this is left to the leader, which knows the limit.
const LINKS_MAX: u32 = 100_000;
/// If the session has `WRITE` on too many files, it returns the right on at most this many open
/// ones at a time. Each of them costs a request.
const OPEN_WRITERS_RETURNED: usize = 64;

/// What has come of the attempt to carry out an operation in this session.
#[derive(Debug)]
pub(super) enum LocalOutcome {
    /// This session has carried it out, or has refused it by the rules of the file system.
    Done(Result<OpReply, Status>),
    /// It waits until the cluster has reserved space for it.
    AwaitSpace,
    /// It waits because the journal is full.
    AwaitJournal,
    /// It waits until the bytes of this file are committed.
    AwaitBytes(InodeId),
    /// It waits until the bytes of this file are stored in a chunk.
    AwaitChunk(InodeId),
    /// The leader has to carry it out. This session owns these directories and must return them.
    Leader(Vec<InodeId>),
}

/// Why an operation cannot be carried out here now.
pub(super) enum Hindrance {
    Space,
    Journal,
    Leader,
}

impl From<Hindrance> for LocalOutcome {
    fn from(hindrance: Hindrance) -> Self {
        match hindrance {
            Hindrance::Space => LocalOutcome::AwaitSpace,
            Hindrance::Journal => LocalOutcome::AwaitJournal,
            Hindrance::Leader => LEADER,
        }
    }
}

/// The leader carries out the operation. [`DataPath::run_locally`] adds the directories.
const LEADER: LocalOutcome = LocalOutcome::Leader(Vec::new());

impl DataPath {
    /// Carries out the operation if this session may do so.
    pub(super) fn run_locally(&mut self, cluster: &mut Cluster, op: &Op) -> LocalOutcome {
        if !cluster.io.config.writeback || !cluster.io.is_ready() {
            return LEADER;
        }
        let local = match op {
            Op::Create { parent, name, .. } if self.owns(cluster, *parent) => {
                match cluster.cache.owned.child(*parent, name) {
                    Some(child) => self.open_existing(cluster, op, child),
                    None => self.create(cluster, op),
                }
            }
            Op::Unlink { parent, name } | Op::Rmdir { parent, name }
                if self.owns(cluster, *parent) =>
            {
                let is_rmdir = matches!(op, Op::Rmdir { .. });
                self.remove(cluster, (*parent, name), is_rmdir)
            }
            Op::Rename { from_parent, from_name, to_parent, to_name, mode }
                if self.owns(cluster, *from_parent) && self.owns(cluster, *to_parent) =>
            {
                self.rename(cluster, (*from_parent, from_name), (*to_parent, to_name), *mode)
            }
            Op::Link { ino, parent, name }
                if self.owns(cluster, *parent) && cluster.level() >= SEVERAL_NAMES_SINCE =>
            {
                self.link(cluster, *ino, (*parent, name))
            }
            Op::SetAttributes { ino, set, required_owner } => {
                self.set_attributes(cluster, *ino, set, *required_owner)
            }
            _ => LEADER,
        };
        match local {
            LocalOutcome::Leader(_) => LocalOutcome::Leader(directories_to_return(cluster, op)),
            local => local,
        }
    }

    /// Whether the session may change names in the directory by itself.
    fn owns(&self, cluster: &Cluster, directory: InodeId) -> bool {
        cluster.cache.owned.contains(directory)
            && self.writeback.may_write_alone(cluster, directory)
    }

    /// Whether the session may change the inode by itself, and names in it if it is a directory.
    pub(super) fn may_change(&self, cluster: &Cluster, ino: InodeId) -> bool {
        let known = cluster.cache.rights.cached_attributes(ino);
        let is_directory = known.is_some_and(|known| known.kind == FileKind::Directory);
        self.writeback.may_write_alone(cluster, ino)
            && (!is_directory || cluster.cache.owned.contains(ino))
    }

    /// Whether the session may remove or move this name in a directory that it owns. Others may
    /// know or use an inode that they can find by another name, or that was given back before. Then
    /// the session needs the right to write it. What it has made there itself is known to others
    /// only by a file handle, see name_to_handle_at(2).
    fn may_change_name(&self, cluster: &Cluster, child: Child) -> bool {
        let cache = &cluster.cache;
        let is_directory = child.kind == FileKind::Directory;
        let is_shared = !cache.owned.is_private(child.ino)
            || !is_directory && cache.rights.is_acquired(child.ino);
        let known = cache.rights.cached_attributes(child.ino);
        let are_names_known = is_directory
            || !cache.changes.is_changing_inode(child.ino)
                && known.is_some_and(|known| {
                    known.links == 1 || cluster.level() >= SEVERAL_NAMES_SINCE
                });
        !is_shared || are_names_known && self.writeback.may_write_alone(cluster, child.ino)
    }

    // --- names

    /// Answers a `Create` whose name exists: opens the file, or fails if the program wants a new
    /// one.
    fn open_existing(&mut self, cluster: &mut Cluster, op: &Op, child: Child) -> LocalOutcome {
        let Op::Create { kind: NewKind::File, exclusive: false, keep_open, .. } = op else {
            return LocalOutcome::Done(Err(Status::Exists));
        };
        let now = cluster.now();
        let Some(mut attributes) = cluster.cache.attributes(now, child.ino) else {
            return LEADER;
        };
        self.writeback.dirty.overlay(&mut attributes);
        if *keep_open {
            cluster.open_inodes.open(child.ino, UNNUMBERED, ReportedToLeader::No);
        }
        let write_granted = cluster.cache.rights.held(child.ino).contains(Rights::WRITE);
        LocalOutcome::Done(Ok(OpReply::Entry { attributes, created: false, write_granted }))
    }

    fn create(&mut self, cluster: &mut Cluster, op: &Op) -> LocalOutcome {
        let Op::Create { parent, name, kind, mode, uid, gid, keep_open, umask, .. } = op else {
            return LEADER;
        };
        if let NewKind::Symlink { target } = kind
            && (target.is_empty() || target.contains(&0))
        {
            return LEADER; // The leader refuses such a target with the right status.
        }
        let now = cluster.now();
        let Some(directory) = cluster.cache.attributes(now, *parent) else {
            return LEADER;
        };
        let file_kind = kind.file_kind();
        let is_directory = file_kind == FileKind::Directory;
        if is_directory && directory.links > LINKS_MAX {
            return LEADER;
        }
        let umask = if file_kind == FileKind::Symlink { 0 } else { umask & 0o777 };
        let mut mode = mode & !umask & MODE_BITS;
        let mut change = Change::Create {
            ino: InodeId(0),
            parent: *parent,
            name: name.clone(),
            kind: kind.clone(),
            mode,
            uid: *uid,
            gid: *gid,
        };
        let at = match self.admit(cluster, &change) {
            Ok(at) => at,
            Err(hindrance) => return hindrance.into(),
        };
        let Some(new) = cluster.requests.journal.next_inode() else { return LEADER };
        let mut gid = *gid;
        if directory.mode & SET_GROUP_ID != 0 {
            gid = directory.gid;
            mode |= if is_directory { SET_GROUP_ID } else { 0 };
        }
        if let Change::Create { ino, .. } = &mut change {
            *ino = new;
        }
        let attributes = Attributes {
            ino: new,
            kind: file_kind,
            mode,
            uid: *uid,
            gid,
            links: if is_directory { 2 } else { 1 },
            size: match kind {
                NewKind::Directory => DIRECTORY_BYTES,
                NewKind::Symlink { target } => target.len() as u64,
                _ => 0,
            },
            blocks: 0,
            atime: at,
            mtime: at,
            ctime: at,
            rdev: match kind {
                NewKind::CharDevice { rdev } | NewKind::BlockDevice { rdev } => *rdev,
                _ => 0,
            },
            version: 1,
            data_version: 0,
            parent: if is_directory { *parent } else { InodeId(0) },
            // A directory has the quota of the one above it.
            xattrs: match is_directory && directory.xattrs.has(XattrFlags::LIMITED) {
                true => XattrFlags::LIMITED,
                false => XattrFlags::default(),
            },
            replicas: directory.replicas,
        };
        let cache = &mut cluster.cache;
        cache.rights.add_new(new);
        cache.rights.learn_attributes(&attributes);
        if let NewKind::Symlink { target } = kind {
            cache.rights.learn_target(new, target);
        }
        if is_directory {
            cache.owned.add_empty(new, *parent);
        }
        cache.owned.create(*parent, name, (new, file_kind));
        cache.change_directory(*parent, at);
        if *keep_open {
            cluster.open_inodes.open(new, UNNUMBERED, ReportedToLeader::No);
        }
        cluster.requests.journal.push(now, Step { at, change }, &[], None);
        LocalOutcome::Done(Ok(OpReply::Entry { attributes, created: true, write_granted: true }))
    }

    fn remove(
        &mut self,
        cluster: &mut Cluster,
        (parent, name): (InodeId, &Name),
        is_rmdir: bool,
    ) -> LocalOutcome {
        let owned = &cluster.cache.owned;
        let Some(child) = owned.child(parent, name) else {
            return LocalOutcome::Done(Err(Status::NotFound));
        };
        let is_directory = child.kind == FileKind::Directory;
        if !self.may_change_name(cluster, child) {
            return LEADER;
        }
        let change = match (is_directory, is_rmdir) {
            (true, false) => return LocalOutcome::Done(Err(Status::IsDirectory)),
            (false, true) => return LocalOutcome::Done(Err(Status::NotDirectory)),
            (true, true) if !self.owns(cluster, child.ino) => return LEADER,
            (true, true) if !owned.is_empty(child.ino) => {
                return LocalOutcome::Done(Err(Status::NotEmpty));
            }
            (true, true) => Change::Rmdir { parent, name: name.clone() },
            (false, false) => Change::Unlink { parent, name: name.clone() },
        };
        let at = match self.admit(cluster, &change) {
            Ok(at) => at,
            Err(hindrance) => return hindrance.into(),
        };
        let cache = &mut cluster.cache;
        cache.owned.remove(parent, name);
        cache.change_directory(parent, at);
        let (links, removed) = self.lose_name(cluster, child, at);
        let now = cluster.now();
        let step = Step { at, change };
        cluster.requests.journal.push(now, step, &[(child.ino, Some(links))], removed);
        LocalOutcome::Done(Ok(OpReply::Done))
    }

    fn link(&mut self, cluster: &mut Cluster, ino: InodeId, to: (InodeId, &Name)) -> LocalOutcome {
        let cache = &cluster.cache;
        if cache.owned.child(to.0, to.1).is_some() {
            return LocalOutcome::Done(Err(Status::Exists));
        }
        let known = cache.rights.cached_attributes(ino).filter(|known| {
            known.kind != FileKind::Directory && (1..LINKS_MAX).contains(&known.links)
        });
        let Some(&Attributes { kind, links, .. }) = known else { return LEADER };
        if cache.changes.is_changing_inode(ino) || !self.writeback.may_write_alone(cluster, ino) {
            return LEADER;
        }
        if let Some(awaited) = self.awaited_before_name(cluster, ino) {
            return awaited;
        }
        let growth = match self.growth(cluster, (None, to.0), ino) {
            Ok(growth) => growth,
            Err(hindrance) => return hindrance.into(),
        };
        let (parent, name) = (to.0, to.1.clone());
        let new = NewName { ino, parent, name, from: None, content: None };
        let at = match self.admit(cluster, &Change::Name(Needs(new.clone()))) {
            Ok(at) => at,
            Err(hindrance) => return hindrance.into(),
        };
        let change = self.change_of_name(cluster, new);
        let links = links + 1;
        let cache = &mut cluster.cache;
        cache.owned.link(to.0, to.1, (ino, kind));
        cache.change_directory(to.0, at);
        cache.rights.change_attributes(ino, |attributes| {
            attributes.version += 1;
            (attributes.ctime, attributes.links) = (at, links);
        });
        let Some(mut attributes) = cache.rights.cached_attributes(ino).copied() else {
            return LEADER;
        };
        let (now, step) = (cluster.now(), Step { at, change });
        cluster.requests.journal.push(now, step, &[(ino, Some(links))], None);
        cluster.requests.journal.note_growth(growth);
        self.writeback.dirty.overlay(&mut attributes);
        LocalOutcome::Done(Ok(OpReply::Entry { attributes, created: true, write_granted: true }))
    }

    fn rename(
        &mut self,
        cluster: &mut Cluster,
        from: (InodeId, &Name),
        to: (InodeId, &Name),
        mode: RenameMode,
    ) -> LocalOutcome {
        let owned = &cluster.cache.owned;
        let Some(source) = owned.child(from.0, from.1) else {
            return LocalOutcome::Done(Err(Status::NotFound));
        };
        let target = owned.child(to.0, to.1);
        let is_directory = source.kind == FileKind::Directory;
        match (mode, target) {
            // A directory must not be moved into itself. Only the leader can rule that out.
            (RenameMode::Exchange, _) => return LEADER,
            _ if is_directory && from.0 != to.0 => return LEADER,
            _ if [Some(source), target]
                .into_iter()
                .flatten()
                .any(|child| !self.may_change_name(cluster, child)) =>
            {
                return LEADER;
            }
            (RenameMode::NoReplace, Some(_)) => return LocalOutcome::Done(Err(Status::Exists)),
            (_, Some(target)) if target.ino == source.ino => {
                return LocalOutcome::Done(Ok(OpReply::Done));
            }
            (_, Some(target)) => match (is_directory, target.kind == FileKind::Directory) {
                (true, false) => return LocalOutcome::Done(Err(Status::NotDirectory)),
                (false, true) => return LocalOutcome::Done(Err(Status::IsDirectory)),
                (true, true) if !self.owns(cluster, target.ino) => return LEADER,
                (true, true) if !owned.is_empty(target.ino) => {
                    return LocalOutcome::Done(Err(Status::NotEmpty));
                }
                _ => {}
            },
            (_, None) => {}
        }
        if let Some(awaited) = self.awaited_before_name(cluster, source.ino) {
            return awaited;
        }
        let growth = match self.growth(cluster, (Some(from.0), to.0), source.ino) {
            Ok(growth) => growth,
            Err(hindrance) => return hindrance.into(),
        };
        let mut change = Change::Rename {
            from_parent: from.0,
            from_name: from.1.clone(),
            to_parent: to.0,
            to_name: to.1.clone(),
            mode,
        };
        let at = match self.admit(cluster, &change) {
            Ok(at) => at,
            Err(hindrance) => return hindrance.into(),
        };
        if self.has_bytes_for_name(cluster, source.ino) {
            let (parent, name, from) = (to.0, to.1.clone(), Some((from.0, from.1.clone())));
            let new = NewName { ino: source.ino, parent, name, from, content: None };
            change = self.change_of_name(cluster, new);
        }
        let now = cluster.now();
        let cache = &mut cluster.cache;
        cache.owned.rename(from, to);
        cache.change_directory(from.0, at);
        cache.change_directory(to.0, at);
        cache.rights.change_attributes(source.ino, |attributes| {
            attributes.version += 1;
            attributes.ctime = at;
        });
        let (mut named, mut removed) = (vec![(source.ino, None)], None);
        if let Some(target) = target {
            let links;
            (links, removed) = self.lose_name(cluster, target, at);
            named.push((target.ino, Some(links)));
        }
        cluster.requests.journal.push(now, Step { at, change }, &named, removed);
        cluster.requests.journal.note_growth(growth);
        LocalOutcome::Done(Ok(OpReply::Done))
    }

    /// Called when an inode has lost a name. Returns how many are left. If it was the last one,
    /// drops the bytes of the inode, unless it is open here or a program is just opening it, and
    /// does not compact it later. If others may have it open, the leader is asked first whether it
    /// still exists.
    fn lose_name(
        &mut self,
        cluster: &mut Cluster,
        child: Child,
        at: Timestamp,
    ) -> (u32, Option<Removed>) {
        let ino = child.ino;
        let known = cluster.cache.rights.cached_attributes(ino);
        let links = match child.kind {
            FileKind::Directory => 0,
            _ => known.map_or(0, |known| known.links.saturating_sub(1)),
        };
        cluster.cache.rights.change_attributes(ino, |attributes| {
            attributes.version += 1;
            (attributes.ctime, attributes.links) = (at, links);
        });
        if links > 0 {
            return (links, None);
        }
        let open = cluster.open_inodes.last_open(ino);
        if open.is_some() {
            // The batch tells the leader that the inode is open. So its close must be reported.
            cluster.open_inodes.note_reported(ino, ReportedToLeader::Maybe);
        } else if cluster.cache.rights.is_acquired(ino)
            && !cluster.io.is_sabotaged(Sabotage::OthersForgotten)
        {
            self.writeback.note_unlinked(&[ino]);
        } else {
            self.writeback.drop_unlinked(cluster.now(), ino);
            self.planner.forget_file(ino);
        }
        (links, Some(Removed { ino, open }))
    }

    // --- attributes

    fn set_attributes(
        &mut self,
        cluster: &mut Cluster,
        ino: InodeId,
        set: &SetAttributes,
        user: Option<u32>,
    ) -> LocalOutcome {
        let now = cluster.now();
        let empties = set.size == Some(0) && cluster.level() >= SEVERAL_NAMES_SINCE;
        let is_hindered = match self.writeback.dirty.is_committing(ino) {
            true => empties || !self.writeback.is_in_journal(ino),
            false => empties && self.writeback.must_become_clean(ino),
        };
        if set.size.is_some() && !empties
            || is_hindered
            || !self.writeback.may_write_alone(cluster, ino)
            || self.writeback.waits.holds_up_writes(ino)
        {
            return LEADER;
        }
        let Some(committed) = cluster.cache.attributes(now, ino) else {
            return LEADER;
        };
        // No other session can change the owner while this one has the `WRITE` right.
        if user.is_some_and(|user| user != committed.uid) {
            return LocalOutcome::Done(Err(Status::NotPermitted));
        }
        let times = [set.atime, set.mtime, set.ctime];
        let is_invalid = |time: &Option<SetTime>| match time {
            Some(SetTime::At(at)) => at.nanos >= 1_000_000_000,
            _ => false,
        };
        if committed.links == 0
            || !committed.xattrs.is_plain()
            || times.iter().any(is_invalid)
            || *set == SetAttributes::default()
        {
            return LEADER;
        }
        // The bytes that are not committed yet have changed the times, and perhaps the mode.
        let mut shown = committed;
        self.writeback.dirty.overlay(&mut shown);
        let mut change = Change::SetAttributes { ino, set: *set };
        let at = match self.admit(cluster, &change) {
            Ok(at) => at.max(shown.ctime),
            Err(hindrance) => return hindrance.into(),
        };
        set.apply_to(&mut shown, at);
        let (mut size, mut blocks, mut data_version) =
            (committed.size, committed.blocks, committed.data_version);
        if empties {
            // The cached layout belongs to the old version.
            data_version += u64::from(size > 0 || blocks > 0);
            (size, blocks, shown.size, shown.blocks) = (0, 0, 0, 0);
            self.writeback.dirty.forget(ino);
            self.planner.forget_file(ino);
        }
        // The commit of those bytes will not change mode and times any more, so the step sets them
        // all.
        let all = SetAttributes {
            mode: Some(shown.mode),
            uid: Some(shown.uid),
            gid: Some(shown.gid),
            size: set.size,
            atime: Some(SetTime::At(shown.atime)),
            mtime: Some(SetTime::At(shown.mtime)),
            ctime: Some(SetTime::At(shown.ctime)),
            ..SetAttributes::default()
        };
        if let Change::SetAttributes { set, .. } = &mut change {
            *set = all;
        }
        self.writeback.dirty.on_attributes_set(ino);
        cluster.cache.rights.change_attributes(ino, |attributes| {
            *attributes =
                Attributes { size, blocks, data_version, version: attributes.version + 1, ..shown };
        });
        cluster.requests.journal.push(now, Step { at, change }, &[], None);
        LocalOutcome::Done(Ok(OpReply::Attributes(shown)))
    }

    // --- reporting

    /// Sends the next batch of the journal if it is due. Commits that have waited for its steps may
    /// follow. Returns whether there was one.
    pub(crate) fn send_batch(&mut self, cluster: &mut Cluster) -> bool {
        if !cluster.io.is_ready() {
            return false;
        }
        let Cluster { io, requests, .. } = &mut *cluster;
        match requests.journal.take(io.now) {
            Some(batch) => {
                requests.change(io, Op::Batch(batch), None, RequestPurpose::Journal);
                self.release_commits(cluster);
                true
            }
            None => {
                match requests.journal.due().filter(|due| *due > io.now) {
                    Some(due) => io.arm(due, Timer::Journal),
                    None => io.disarm(Timer::Journal),
                }
                false
            }
        }
    }

    /// Called when a batch was answered, or got no answer. Sends the requests that waited for its
    /// steps. Returns the files whose bytes were in these steps, and whether they are committed.
    pub(super) fn on_batch_answered(
        &mut self,
        cluster: &mut Cluster,
        result: Result<Response, Status>,
    ) -> Vec<(InodeId, Result<(), Status>)> {
        let now = cluster.now();
        let result = match result {
            Ok(Response::OpReply { replied: OpReply::Batch { last_applied, refused }, .. }) => {
                Ok((last_applied, refused))
            }
            Ok(_) => Err(Status::Malformed),
            Err(status) => Err(status),
        };
        let result = match result {
            // All steps are applied, but there is little room for inline bytes.
            Ok((last, Some(Status::NoSpace))) if cluster.requests.journal.is_all_sent_by(last) => {
                self.planner.on_inline_full(now);
                Ok((last, None))
            }
            other => other,
        };
        let before = cluster.requests.journal.charge();
        let applied = cluster.requests.journal.on_answer(now, result);
        self.writeback.on_steps_applied(before - cluster.requests.journal.charge());
        if !applied.is_empty() {
            let deadline = cluster.io.op_deadline();
            cluster.requests.extend_waits_for_journal(deadline);
            self.extend_waits_for(cluster, JOURNAL);
            // Some wait for a file of which the bytes are in a later step.
            self.extend_waits(cluster);
        }
        let mut with_bytes: Vec<(InodeId, Result<(), Status>)> =
            applied.iter().filter_map(|entry| Some((entry.file_with_bytes()?, Ok(())))).collect();
        match result {
            Ok((_, Some(status))) if !cluster.requests.journal.may_succeed(now, status) => {
                // The rules here and in the namespace differ, the session has lost a right, or the
                // step makes the programs of all nodes panic.
                let lost = cluster.requests.journal.drop_first();
                tracing::error!(%status, ?lost, "the cluster refused a change that this client had \
                    already confirmed to a program");
                debug_assert!(status == Status::Internal, "refused: {status:?} {lost:?}");
                cluster.io.output(Output::Event(Event::DataLost(status)));
                // The file may exist under its old name.
                let uploaded = lost.as_ref().and_then(|lost| lost.step.change.chunk());
                uploaded.iter().for_each(|of| cluster.requests.session.close_upload(of.upload_id));
                let file = lost.as_ref().and_then(JournalEntry::file_with_bytes);
                with_bytes.extend(file.map(|ino| (ino, Err(status))));
            }
            Ok((_, None)) => {}
            Ok((_, Some(status))) | Err(status) => {
                tracing::warn!(%status, "changes of names could not be reported; retrying")
            }
        }
        for (ino, _) in with_bytes.iter().filter(|(_, result)| result.is_ok()) {
            self.on_part_committed(cluster, *ino, u64::MAX);
        }
        for entry in applied {
            let uploaded = entry.step.change.chunk().map(|chunk| chunk.upload_id);
            uploaded.into_iter().for_each(|of| cluster.requests.session.close_upload(of));
            self.on_step_applied(cluster, entry);
        }
        cluster.requests.on_steps_applied(&mut cluster.io);
        self.release_commits(cluster);
        with_bytes
    }

    /// Called when the cluster has applied a step. Gives back what this session no longer needs.
    fn on_step_applied(&mut self, cluster: &mut Cluster, entry: JournalEntry) {
        if let Some(Removed { ino, .. }) = entry.removed {
            if cluster.open_inodes.is_open(ino) {
                return;
            }
            // Others may have the inode open, and need the right. Otherwise it ends with the inode.
            let is_shared = cluster.cache.rights.is_acquired(ino);
            if is_shared {
                self.return_if_left_alone(cluster, ino);
            }
            if !is_shared {
                cluster.lose_write(ino);
            }
            return cluster.release_unlinked(&[ino], false);
        }
        // Rights that the session has acquired go back when no program has used them for a while.
        let rights = &cluster.cache.rights;
        match entry.step.change {
            Change::ReturnWrite { .. } => return,
            Change::SetAttributes { ino, .. } if rights.is_acquired(ino) => return,
            _ => {}
        }
        // Directories go back only after a time. This one may just be taken over: then the session
        // would make names there for which it has no right any more.
        let directories: Vec<InodeId> = entry.step.change.directories().collect();
        for ino in entry.inos.into_iter().filter(|ino| !directories.contains(ino)) {
            let known = cluster.cache.rights.cached_attributes(ino);
            if known.is_none_or(|known| known.kind != FileKind::Directory) {
                self.return_if_left_alone(cluster, ino);
            }
        }
    }

    /// Called when the session was renewed. Returns the rights that it got in advance, and that no
    /// program uses. Also if it has `WRITE` on too many files, on those that it does not need. The
    /// result is a list of others that the caller has to return.
    pub(super) fn return_idle_rights(&mut self, cluster: &mut Cluster) -> Vec<InodeId> {
        let now = cluster.now();
        for ino in cluster.ahead.take_due(now) {
            let is_used = cluster.is_in_use(now, ino);
            if is_used || !self.return_if_left_alone(cluster, ino) {
                cluster.keep_ahead(now, ino);
            }
        }
        let locks = &self.locks;
        let mut idle = self.writeback.on_renewed(cluster, |ino| locks.has_any(ino));
        idle.retain(|ino| !self.return_if_left_alone(cluster, *ino));
        idle.truncate(OPEN_WRITERS_RETURNED);
        idle
    }

    /// Returns the `WRITE` right on a file or directory that is left alone. This is a step of the
    /// journal, so that the returns of many share a request. Returns false if it is still needed.
    pub(super) fn return_if_left_alone(&mut self, cluster: &mut Cluster, ino: InodeId) -> bool {
        if !self.is_left_alone(cluster, ino) {
            return false;
        }
        let Some(at) = cluster.requests.cluster_now(cluster.now()) else { return false };
        let at = cluster.requests.journal.time(at);
        let step = Step { at, change: Change::ReturnWrite { ino } };
        cluster.cache.end_ownership(ino);
        cluster.requests.journal.push(cluster.now(), step, &[], None);
        cluster.lose_write(ino);
        true
    }

    /// Whether the session has `WRITE` on the file and neither needs it now nor will return it with
    /// a commit.
    fn is_left_alone(&self, cluster: &Cluster, ino: InodeId) -> bool {
        cluster.cache.rights.held(ino).contains(Rights::WRITE)
            && self.writeback.may_write_alone(cluster, ino)
            && !self.writeback.dirty.is_dirty(ino)
            && !cluster.open_inodes.is_open(ino)
            && !self.locks.has_unpublished(ino)
            && !cluster.takeovers.contains(ino)
            && cluster.requests.journal.last_step_of(ino).is_none()
    }

    // --- limits

    /// Checks that the journal has room for the change, and that space is reserved for it. Returns
    /// the time of the change.
    fn admit(&mut self, cluster: &mut Cluster, change: &Change) -> Result<Timestamp, Hindrance> {
        let now = cluster.now();
        let Some(time) = cluster.requests.cluster_now(now) else { return Err(Hindrance::Leader) };
        if cluster.requests.journal.is_full() {
            return Err(Hindrance::Journal);
        }
        let creates = matches!(change, Change::Create { .. });
        let charge = Journal::charge_of(change);
        if charge > 0 {
            // The session gets `WRITE` on each inode that it creates, and their number is limited.
            if creates && cluster.cache.rights.writers() >= limits::CLIENT_WRITERS_MAX {
                return Err(Hindrance::Leader);
            }
            match self.writeback.reserve(cluster, charge) {
                ReserveOutcome::Reserved => {}
                ReserveOutcome::Asked => return Err(Hindrance::Space),
                ReserveOutcome::Refused => return Err(Hindrance::Leader),
            }
        }
        if creates {
            let is_asking = self.writeback.ask_for_numbers(cluster);
            if !cluster.requests.journal.has_inode_numbers() {
                return Err(if is_asking { Hindrance::Space } else { Hindrance::Leader });
            }
        }
        Ok(cluster.requests.journal.time(time))
    }
}

/// Returns the owned directories that the leader will change, or that contain what it will change
/// in a way that other sessions can see.
fn directories_to_return(cluster: &Cluster, op: &Op) -> Vec<InodeId> {
    let (cache, footprint) = (&cluster.cache, op.footprint());
    let mut concerned: Vec<InodeId> = footprint.directories().collect();
    let may_be_directory = !matches!(op, Op::Unlink { .. });
    for named in footprint.names().filter(|named| named.changes_inode() && may_be_directory) {
        match cache.known_entry(named.directory, &named.name) {
            Entry::There(ino) => concerned.push(ino),
            Entry::Absent => {}
            Entry::Unknown => concerned.extend(cache.owned.directories_in(named.directory)),
        }
    }
    match op {
        Op::Link { ino, .. } => concerned.extend(cache.owned.parent(*ino)),
        Op::SetXattr { ino, .. } | Op::RemoveXattr { ino, .. } => concerned.push(*ino),
        _ => {}
    }
    concerned.retain(|ino| cache.owned.contains(*ino));
    concerned
}
