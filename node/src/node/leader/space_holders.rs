//! Tells operators who holds the space. The leader scans the namespace only on demand, and in small
//! steps between other work.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::{InodeId, SessionId};
use dfs_proto::wire::breakdown::Breakdown;
use dfs_proto::wire::sessions::RemovedFiles;

use super::clients::open_files::OpenFiles;
use super::gc::orphans::is_any_open;
use crate::namespace::{BreakdownScan, Holder, Namespace};

/// A scan visits this many records per `STEP_INTERVAL`.
const STEP_BUDGET: usize = 4096;
const STEP_INTERVAL: Duration = Duration::from_millis(5);
/// For a status page, a scan is repeated only after this many times its duration.
const REST_FACTOR: u32 = 20;
/// Maximum number of removed inodes, and of their opens, that a list of sessions visits.
const VISITS_MAX: usize = 1 << 16;

#[derive(Default)]
pub(crate) struct SpaceHolders {
    scan: Option<BreakdownScan>,
    /// The applied log index and the time at which the latest scan began.
    began_after: u64,
    began_at: Time,
    next_step: Time,
    rests_until: Time,
    /// The latest result, after the `began_after` of its scan.
    result: Option<(u64, Breakdown)>,
}

impl SpaceHolders {
    /// Returns a result that reflects the log up to `index`, or else starts to compute one.
    pub(crate) fn request(
        &mut self,
        now: Time,
        namespace: &Namespace,
        index: u64,
    ) -> Option<Breakdown> {
        let result = self.result.filter(|(began_after, _)| *began_after >= index);
        if result.is_none() && self.scan.is_none() {
            self.scan = Some(BreakdownScan::new(namespace));
            (self.began_after, self.began_at) = (namespace.applied(), now);
        }
        result.map(|(_, breakdown)| breakdown)
    }

    /// Called while a status page may be open.
    pub(crate) fn refresh(&mut self, now: Time, namespace: &Namespace) {
        if now >= self.rests_until {
            self.request(now, namespace, namespace.applied());
        }
    }

    pub(crate) fn latest(&self, namespace: &Namespace) -> Option<Breakdown> {
        self.result.map(|(_, breakdown)| namespace.fit_breakdown(breakdown))
    }

    pub(crate) fn next_deadline(&self) -> Time {
        if self.scan.is_some() { self.next_step } else { Time::NEVER }
    }

    pub(crate) fn advance(&mut self, now: Time, namespace: &Namespace, open_files: &OpenFiles) {
        let Some(scan) = self.scan.as_mut().filter(|_| now >= self.next_step) else { return };
        self.next_step = now + STEP_INTERVAL;
        let saves = BTreeSet::from_iter(namespace.save_snapshots().map(|(session, _)| session));
        let holder_of_orphan = |ino| {
            let mut sessions = openers(namespace, open_files, ino).peekable();
            if sessions.peek().is_some() && sessions.all(|session| saves.contains(&session)) {
                Holder::Saves
            } else if is_any_open(namespace, open_files, ino) {
                Holder::OpenFiles
            } else {
                Holder::Nobody
            }
        };
        if let Some(breakdown) = scan.advance(namespace, STEP_BUDGET, holder_of_orphan) {
            (self.scan, self.result) = (None, Some((self.began_after, breakdown)));
            self.rests_until = now + now.since(self.began_at) * REST_FACTOR;
        }
    }
}

/// The sessions that keep an orphan allocated. Any open file in a removed fork does that.
fn openers(
    namespace: &Namespace,
    open_files: &OpenFiles,
    ino: InodeId,
) -> impl Iterator<Item = SessionId> {
    open_files.openers(namespace.shared_inode_range(ino).unwrap_or(ino..=ino))
}

/// The removed files that each session has open.
pub(crate) fn removed_files(
    namespace: &Namespace,
    open_files: &OpenFiles,
) -> BTreeMap<SessionId, RemovedFiles> {
    let orphans = namespace.orphans().take(VISITS_MAX);
    let opens =
        orphans.flat_map(|ino| openers(namespace, open_files, ino).map(move |by| (by, ino)));
    let mut held = BTreeMap::<SessionId, RemovedFiles>::new();
    for (session, ino) in BTreeSet::from_iter(opens.take(VISITS_MAX)) {
        if !namespace.is_save_snapshot(ino) {
            let (files, bytes) = (held.entry(session).or_default(), namespace.allocated_bytes(ino));
            files.count += 1;
            files.bytes = files.bytes.saturating_add(bytes);
            files.largest = files.largest.max((bytes, ino));
        }
    }
    held
}
