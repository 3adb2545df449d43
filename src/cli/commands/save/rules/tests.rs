//! Histories that the rules must tell apart, although their manifests differ only slightly.

use dfs_proto::types::ClusterId;
use dfs_proto::wire::message::StatusReport;
use dfs_proto::wire::saves::SaveId;

use super::retention::{self, Keep, Verdict};
use super::tasks::Cluster;
use super::*;
use crate::commands::save::report::Saved;

fn cluster(id: u128, index: u64, restored: Option<&Save>) -> Cluster {
    let report = StatusReport { cluster: ClusterId(id), applied: index, ..Default::default() };
    let ancestry = restored.map(|save| Ancestry::after_restoring(&save.file_name, &save.manifest));
    Cluster { report, ancestry: ancestry.unwrap_or_default(), sources: Vec::new() }
}

fn save_with(name: &str, cluster: &Cluster, series: u128, saved: &Saved) -> Save {
    let id = cluster.report.cluster.to_string();
    let mut manifest = Manifest::new(name.into(), id, b"", Default::default());
    cluster.describe(&mut manifest, saved, Some(ClusterId(series)));
    Save { file_name: name.into(), manifest, is_intact: true }
}

fn save(name: &str, cluster: &Cluster, series: u128) -> Save {
    save_with(name, cluster, series, &Saved::default())
}

/// A standby's copy of a save of cluster 1, which has a few later changes.
fn copy_of(original: &Save) -> Save {
    let version = original.manifest.includes[0].clone();
    let mut copy = save(&original.file_name, &cluster(1, version.index + 5, None), 1);
    (copy.manifest.copy, copy.manifest.original) = (true, Some(version));
    copy
}

fn damaged(save: Save) -> Save {
    Save { is_intact: false, ..save }
}

#[test]
fn a_save_stays_until_a_later_one_has_its_files() {
    let first = save("1", &cluster(1, 10, None), 1);
    let second = save("2", &cluster(1, 20, None), 1);
    let after = |restored| save("9", &cluster(2, 7, Some(restored)), 1);

    let lacks_a_file = Saved { unreadable: vec!["/file".into()], ..Saved::default() };
    let flawed = save_with("3", &cluster(1, 30, None), 1, &lacks_a_file);
    let after_flawed = save("4", &cluster(2, 7, Some(&flawed)), 2);
    let two_restarts_later = save("9", &cluster(3, 7, Some(&after_flawed)), 2);

    let superseded = Verdict::Superseded { by: "9" };
    let cases = [
        ("it was restored", second.clone(), after(&second), superseded),
        ("its successor is damaged", first.clone(), damaged(after(&first)), Verdict::Irreplaceable),
        ("an earlier save was restored", second.clone(), after(&first), Verdict::PassedOver),
        ("its original was restored", copy_of(&second), after(&second), superseded),
        ("its original was passed over", copy_of(&second), after(&first), Verdict::PassedOver),
        ("it is flawed, and was restored", flawed, two_restarts_later.clone(), superseded),
        ("a flawed save was restored", second.clone(), two_restarts_later, Verdict::Irreplaceable),
    ];
    for (case, old, new, expected) in cases {
        let listing = Listing { saves: vec![old, new], unreadable: None };
        let verdicts = retention::plan(&listing, Keep::newest(1));
        assert_eq!([verdicts[0].1, verdicts[1].1], [expected, Verdict::Recent], "{case}");
    }
}

#[test]
fn only_an_intact_successor_with_later_files_overtakes_a_save() {
    let previous = SaveId { name: "1".into(), cluster: ClusterId(1), series: ClusterId(1) };
    let running = cluster(1, 20, None);
    let at = |name, index| save(name, &cluster(1, index, None), 1);

    let cases = [
        ("a successor with later files", at("2", 21), true),
        ("a successor with the same files", at("2", 20), false),
        ("a copy of that, which is ahead of it", copy_of(&at("2", 20)), false),
        ("a damaged successor", damaged(at("2", 21)), false),
        ("the previous save, with a corrupt index", at("1", 9000), false),
        ("another cluster's save", save("2", &cluster(2, 21, None), 1), false),
    ];
    for (case, other, expected) in cases {
        let listing = Listing { saves: vec![other], unreadable: None };
        assert_eq!(running.is_overtaken(&previous, &listing), expected, "{case}");
    }
}
