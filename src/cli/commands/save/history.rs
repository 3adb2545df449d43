//! Records when each path was last saved and how often saves are expected, so that `dfs status` can
//! warn about overdue backups, and what the cluster has restored. The history is an extended
//! attribute of the cluster root, and is not itself saved.

use std::path::Path;
use std::time::Duration;

use dfs_client::{Call, Reply};
use dfs_proto::health::{Code, Problem};
use dfs_proto::posix::xattr::XattrName;
use dfs_proto::status::Status;
use dfs_proto::types::{ROOT, Timestamp};
use dfs_proto::wire::namespace::{Query, QueryReply};
use serde::{Deserialize, Serialize};

use super::format::Version;
use super::rules::Ancestry;
use super::rules::tasks::Cluster;
use crate::failure::Failure;
use crate::host::identity;
use crate::output::format::duration_text;
use crate::store::Store;
use crate::tree::{read, write};

const ATTRIBUTE: &[u8] = read::SAVES_ATTRIBUTE;
/// Maximum number of history records.
const SAVES_MAX: usize = 64;

/// The most recent save of one path to one repository.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct LastSave {
    /// The saved path in the cluster.
    pub path: String,
    /// The repository, as `host:directory`.
    pub target: String,
    /// When the save finished, in Unix seconds. It is taken from the cluster's clock, because `dfs
    /// status` may run on a machine whose clock differs from ours.
    seconds: i64,
    /// The expected interval between saves, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub every: Option<u64>,
    /// Whether this records a completed restore instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_restore: bool,
    #[serde(flatten)]
    ancestry: Ancestry,
}

impl LastSave {
    pub(crate) fn age(&self, now: Timestamp) -> Duration {
        Duration::from_secs(now.seconds.saturating_sub(self.seconds).max(0) as u64)
    }

    /// Whether the last save is more than two intervals old. This allows one interval until the
    /// next save starts, and one interval for that save to run.
    pub(crate) fn is_late(&self, now: Timestamp) -> bool {
        self.every.is_some_and(|every| self.age(now).as_secs() > every.saturating_mul(2))
    }
}

/// Records a save of `path`. `every` sets the expected interval: `None` keeps the previous value,
/// and zero clears it.
pub(crate) fn record(
    store: &Store,
    path: &str,
    target: &str,
    every: Option<Duration>,
) -> Result<(), Status> {
    let seconds = store.cluster_time()?.seconds;
    let last = read(store)?.into_iter().find(|save| save.path == path && save.target == target);
    let every = match every {
        Some(every) => Some(every.as_secs()).filter(|&seconds| seconds > 0),
        None => last.and_then(|last| last.every),
    };
    add(
        store,
        LastSave {
            path: path.into(),
            target: target.into(),
            seconds,
            every,
            is_restore: false,
            ancestry: Ancestry::default(),
        },
    )
}

/// Records that a restore from the repository `target` has put all its files in place.
pub(crate) fn record_restore(
    store: &Store,
    target: String,
    ancestry: Ancestry,
) -> Result<(), Status> {
    let seconds = store.cluster_time()?.seconds;
    add(
        store,
        LastSave { path: "/".into(), target, seconds, every: None, is_restore: true, ancestry },
    )
}

fn add(store: &Store, mut new: LastSave) -> Result<(), Status> {
    let mut history = read_all(store)?;
    // The newest record carries this, because older ones may be dropped.
    let inherited = history.first_mut().map(|old| std::mem::take(&mut old.ancestry));
    let Ancestry { includes, base } = inherited.unwrap_or_default();
    if new.ancestry.includes.is_empty() {
        new.ancestry.includes = includes;
    }
    new.ancestry.base = new.ancestry.base.or(base);
    history.retain(|old| {
        (&old.path, &old.target, old.is_restore) != (&new.path, &new.target, new.is_restore)
    });
    history.insert(0, new);
    history.truncate(SAVES_MAX);
    let value = serde_json::to_vec(&history).map_err(|_| Status::Internal)?;
    store.client().call(write::set_xattr(ROOT, name(), value.into())).map(drop)
}

/// Returns the saves, newest first.
pub(crate) fn read(store: &Store) -> Result<Vec<LastSave>, Status> {
    Ok(read_all(store)?.into_iter().filter(|record| !record.is_restore).collect())
}

/// Gathers the cluster's status and what it has restored.
pub(crate) fn cluster(store: &Store) -> Result<Cluster, Failure> {
    let report = store.report().map_err(|error| Failure::status("status", error.status))?;
    let failed = |status| Failure::status("cannot read the history of saves", status);
    let history = read_all(store).map_err(failed)?;
    let ancestry = history.first().map(|newest| newest.ancestry.clone()).unwrap_or_default();
    let restores = history.into_iter().filter(|record| record.is_restore);
    Ok(Cluster { report, ancestry, sources: restores.map(|record| record.target).collect() })
}

impl Version {
    /// A version with all changes so far, if one is known. If they are saved, it is that save's,
    /// because the log also grows without changes, and no further save would follow.
    pub fn current(store: &Store) -> Option<Version> {
        let report = store.report().ok().filter(|report| report.from_leader)?;
        let saves = report.findings.saves.filter(|saves| !saves.has_unsaved_changes);
        let index = match saves.map(|saves| saves.state) {
            Some(state) if state.newest.cluster == report.cluster => state.saved?,
            Some(_) => return cluster(store).ok()?.ancestry.includes.into_iter().next(),
            None => report.applied,
        };
        Some(Version { cluster: report.cluster.to_string(), index })
    }

    /// Whether the cluster descends from this version, with no change lost on the way.
    pub fn is_inherited(&self, store: &Store) -> Result<bool, Failure> {
        Ok(self.is_in(&cluster(store)?.ancestry.includes))
    }
}

/// An unparsable value counts as empty, because any client could have written it.
fn read_all(store: &Store) -> Result<Vec<LastSave>, Status> {
    match store.client().call(Call::Query(Query::Xattr { ino: ROOT, name: name() })) {
        Ok(Reply::Query(QueryReply::Xattr(value))) => {
            Ok(serde_json::from_slice(&value).unwrap_or_default())
        }
        Ok(_) => Err(Status::Internal),
        Err(Status::NoData) => Ok(Vec::new()),
        Err(status) => Err(status),
    }
}

/// Returns a health problem for each overdue save.
pub(crate) fn problems(history: &[LastSave], now: Timestamp) -> impl Iterator<Item = Problem> {
    let late = history.iter().filter(move |save| save.is_late(now));
    late.map(move |save| {
        let LastSave { path, target, .. } = save;
        let age = duration_text(save.age(now));
        let text = format!(
            "the last save of {path} is {age} old; check why saves to {target} have stopped"
        );
        Problem { code: Code::SaveLate, text }
    })
}

/// Formats the repository's location as `host:directory`.
pub(crate) fn location(target: &Path) -> String {
    let path = std::path::absolute(target).unwrap_or_else(|_| target.to_path_buf());
    format!("{}:{}", identity::host_name(), path.display())
}

fn name() -> XattrName {
    XattrName::new(ATTRIBUTE).expect("a valid name")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn save_is_late_after_two_intervals() {
        let at = |seconds| Timestamp { seconds, nanos: 0 };
        let path = "/a".to_string();
        let target = "host:/disk".to_string();
        let save = |every| LastSave {
            path: path.clone(),
            target: target.clone(),
            seconds: 1000,
            every,
            is_restore: false,
            ancestry: Ancestry::default(),
        };
        assert!(!save(Some(600)).is_late(at(2200)) && save(Some(600)).is_late(at(2201)));
        assert!(!save(None).is_late(at(1_000_000)), "a save without an interval is never late");
        assert_eq!(save(None).age(at(0)), Duration::ZERO);
        let late: Vec<Problem> = problems(&[save(Some(60)), save(None)], at(4600)).collect();
        assert!(late.len() == 1 && late[0].text.contains("save of /a is 1h00m old"), "{late:?}");
    }
}
