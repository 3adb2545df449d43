//! Estimates whether a save would fit into its cluster again, while the files are still in memory.

use dfs_proto::cluster::capacity::{capacity, overwrite_headroom};
use dfs_proto::cluster::map::{ClusterMap, MemberState};
use dfs_proto::types::Replicas;
use dfs_proto::wire::message::MemberReport;
use dfs_proto::wire::namespace::Space;

use super::check::{self, Depth, Summary};
use super::fork_map::ForkMap;
use super::forks::Forks;
use super::format::Manifest;
use super::image::Forking;
use super::incremental::ListTotals;
use super::plan::{Plan, Sharing};
use super::repository::Repository;
use crate::output::format::size_text;

/// The memory that an inode typically takes.
pub(crate) const INODE_BYTES: u64 = 384;

/// The space for a save's uncompressed data, if entries without a replica count get `replicas`.
pub(crate) fn data_bytes(summary: &Summary, replicas: Replicas, map: &ClusterMap) -> u64 {
    let parts = summary.stored_by_replicas.iter();
    parts.map(|(count, bytes)| count.unwrap_or(replicas).charge(*bytes, map)).sum()
}

/// Warns if a save may not fit into its own cluster, which had this `space` and this `saving` from
/// compression. A restore cannot rebuild every kind of shared metadata, and a flawed save can have
/// data that the cluster never held at the same time. `bound` limits what a restore creates.
pub(crate) fn warning(
    repository: &Repository,
    save: &Manifest,
    bound: ListTotals,
    space: Space,
    saving: u64,
    map: &ClusterMap,
) -> Option<String> {
    let (mut packs, _) = repository.packs_of(save);
    let snapshots = check::snapshots(&mut packs, save, &[]);
    let warn = |needed: String, room: String| {
        format!(
            "may not fit into this cluster again: it needs {needed}, and there is room for \
             {room}; remove files, forks or snapshots, or add memory"
        )
    };
    if save.flaw.is_some() {
        let summary = check::check(&mut packs, &save.top, &snapshots, "", Depth::Existence);
        let bytes = data_bytes(&summary, Replicas::default(), map).saturating_sub(saving);
        // A cluster that has shrunk can hold more than it would accept, and `space` hides that.
        let room = space.capacity.min(capacity(map));
        if bytes > room {
            return Some(warn(size_text(bytes), size_text(room)));
        }
    }

    // Metadata usually has three replicas, and capacity is counted for two.
    let inode_bytes = |payload: u64| INODE_BYTES + payload * 3 / 2;
    let free = space.available.min(space.inodes_available.saturating_mul(INODE_BYTES));
    // Planning a restore costs more than an incremental save, so try the upper bound first.
    // Equal listings count only once in it, but may have been live in several forks.
    let growth = bound.entries.saturating_sub(space.inodes).max(bound.frozen);
    tracing::debug!(inodes_max = space.inodes + growth, "bounded the size of a restore");
    if growth <= free / inode_bytes(bound.bytes / bound.entries.max(1)) {
        return None;
    }

    let forks = Forks::find(&mut packs, &save.top, &snapshots.entries);
    let fork_map = ForkMap::read(&mut packs, &save.forks, &[]).unwrap_or_default();
    let mut plan = |sharing| {
        Plan::new(&mut packs, &forks, "", &save.top, &snapshots, Forking::BelowTop, sharing)
    };
    // A restore makes copies only if they fit.
    let as_saved = plan(Sharing::AsSaved { map: &fork_map, copies_max: 0 });
    let inodes = as_saved.or_else(|| plan(Sharing::Everything))?.inodes;
    let inode_bytes = inode_bytes(forks.repeated_payload());
    let inodes_max = space.inodes + free / inode_bytes;
    let fits = inodes <= inodes_max + overwrite_headroom(space.capacity) / inode_bytes;
    (!fits).then(|| warn(format!("{inodes} inodes"), inodes_max.to_string()))
}

/// The map once absent members are back. The leader does not report those that are gone for good.
pub(crate) fn expected_map(mut map: ClusterMap, reported: &[MemberReport]) -> ClusterMap {
    for member in &mut map.members {
        if reported.iter().any(|report| report.member.id == member.id) {
            member.state = MemberState::Live;
        }
    }
    map
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::save::disk::Disk;
    use crate::commands::save::format::{Entry, Kind};
    use crate::commands::save::packs::{PackWriter, Packs};
    use crate::commands::save::repository::{WorkDir, now};

    #[test]
    fn warns_only_if_the_planned_inodes_exceed_the_room() {
        let (temp, disk) = (tempfile::tempdir().unwrap(), Disk::new(|_| Ok(())));
        let repository = Repository::prepare(&temp.path().join("saves"), &disk).unwrap();
        let work = WorkDir::create(&repository, &disk).unwrap();
        let mut writer =
            PackWriter::new(Packs::new(repository.packs_path()), disk, work.path.clone());
        let file = |name: u32| Entry::default().with_name(name.to_string().as_bytes());
        let list = String::from_iter((0..999).map(|name| file(name).to_json_line()));
        let mut save = Manifest::new(now(), "cluster".into(), b"", Entry::default());
        save.top.kind = Kind::Directory;
        save.top.names = vec![writer.put(list.as_bytes()).unwrap()];
        save.packs = writer.finish().unwrap();

        let in_full_cluster = |inodes| {
            let bound = ListTotals { entries: 2000, ..ListTotals::default() };
            let space = Space { inodes, ..Space::default() };
            warning(&repository, &save, bound, space, 0, &ClusterMap::default())
        };
        assert_eq!(in_full_cluster(1000), None);
        assert!(in_full_cluster(999).unwrap().contains("it needs 1000 inodes"));
    }
}
