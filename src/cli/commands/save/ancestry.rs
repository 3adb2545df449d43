//! Tells whether a restored cluster has everything that an earlier one had at some point.
//!
//! A cluster's ID ends with its last node, but its files live on through saves. Each save therefore
//! lists how much it includes of each earlier cluster, as a version vector, and a complete restore
//! passes the list on to the next cluster.

use dfs_proto::wire::message::StatusReport;

use super::format::Version;
use super::history;
use crate::store::Store;

/// How many restarts are remembered.
const ANCESTORS_MAX: usize = 32;

impl Version {
    /// A version with all changes so far. If they are saved, it is that save's, because the log
    /// also grows without changes, and no further save would follow.
    pub fn current(store: &Store) -> Option<Version> {
        let report = store.report().ok().filter(|report| report.from_leader)?;
        let saves = report.findings.0.saves.0.filter(|saves| !saves.has_unsaved_changes);
        let index = match saves.map(|saves| saves.state) {
            Some(state) if state.newest.cluster == report.cluster => state.saved?,
            Some(_) => return history::ancestors(store).into_iter().next(),
            None => report.applied,
        };
        Some(Version { cluster: report.cluster.to_string(), index })
    }

    /// Whether the cluster descends from this version, with no change lost on the way.
    pub fn is_inherited(&self, store: &Store) -> bool {
        let includes = |it: &Version| it.cluster == self.cluster && it.index >= self.index;
        history::ancestors(store).iter().any(includes)
    }
}

/// The versions in a complete save that began after `report`, newest first.
pub(super) fn of_save(store: &Store, report: &StatusReport) -> Vec<Version> {
    let own = Version { cluster: report.cluster.to_string(), index: report.applied };
    [own].into_iter().chain(history::ancestors(store)).take(ANCESTORS_MAX).collect()
}
