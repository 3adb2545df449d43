//! Mutation tests for the simulator. Each test enables a deliberate bug in the product and asserts
//! that the checks detect it.

use std::fmt::Debug;

use crate::kernel::{Linux, Load};
use crate::plan::Plan;
use crate::run::faults::byzantine::run_byzantine_seed;
use crate::run::panics::catch_panic;
use crate::run::{run_drains, run_seed, run_with_data_nodes};
use crate::scenarios::busy_directories::share_directories;
use crate::scenarios::closed_files::lose_one_machine;
use crate::scenarios::consistency::{
    increment_mapped_counters, replace_file_and_crash, tail_growing_file, unlink_open_logs,
    watch_changing_entry,
};
use crate::scenarios::covered_files::change_covered_files;
use crate::scenarios::failover::read_from_deposed_leader;
use crate::scenarios::forks::fork_busy_directory;
use crate::scenarios::kept_pages::change_metadata_of_cached_file;
use crate::scenarios::locks::contend_for_locks;
use crate::scenarios::open_paths::{vanish_in_a_shared_tree, walk_past_a_silent_holder};
use crate::scenarios::page_cache::ranks::{Trouble, update_array};
use crate::scenarios::permissions::restrict_a_busy_file;
use crate::scenarios::pipelined::{publish_files, remove_trees};
use crate::scenarios::power_loss::partition_leader_and_client;
use crate::scenarios::workers::{recall_during_reply, stream_and_crash};
use crate::world::workers::{WorkerBug, WorkerOptions};
use dfs_proto::injected_bug::InjectedBug;

/// Asserts that the checks catch an injected bug: for some seed, `run` must fail with a message
/// that contains one of the strings in `evidence`. The seed `known` is tried first.
fn assert_caught<S: Copy + Debug, T>(
    run: impl Fn(u64, S) -> Result<T, String>,
    bug: S,
    known: u64,
    evidence: &[&str],
) {
    for seed in std::iter::once(known).chain(0..300) {
        let Err(why) = run(seed, bug) else { continue };
        if evidence.iter().any(|text| why.contains(text)) {
            println!("{bug:?} was caught by seed {seed}: {why:.300}");
            return;
        }
    }
    panic!("{bug:?} was not caught");
}

/// Like [`assert_caught`], under the standard workload.
fn assert_workload_catches(bug: InjectedBug, known: u64, evidence: &[&str]) {
    assert_caught(|seed, bug| run_seed(seed, Some(bug)), bug, known, evidence);
}

/// Failure messages for a consistency violation observed by a client.
const INCONSISTENCY: &[&str] = &[
    "not linearizable",
    "none of the versions",
    "twice",
    "is not where it was put",
    "Stale",
    "NotFound",
    "never used before",
];
/// Failure messages for missing replicas.
const MISSING_REPLICAS: &[&str] = &["live holders", "should hold"];

#[test]
fn injected_ack_before_commit() {
    assert_workload_catches(InjectedBug::AckBeforeCommit, 1, INCONSISTENCY);
}

#[test]
fn injected_one_copy() {
    assert_workload_catches(InjectedBug::OneCopy, 2, MISSING_REPLICAS);
}

#[test]
fn injected_reuse_raft_id() {
    assert_workload_catches(
        InjectedBug::ReuseRaftId,
        7,
        &["should hold", "differ after", "two leaders", "is at 0"],
    );
}

#[test]
fn injected_forget_request_table() {
    assert_workload_catches(
        InjectedBug::ForgetRequestTable,
        0,
        &["differ after", "twice", "NotFound", "never used before"],
    );
}

#[test]
fn injected_other_uploads_ignored() {
    assert_workload_catches(InjectedBug::OtherUploadsIgnored, 8, MISSING_REPLICAS);
}

#[test]
fn injected_repair_skips_placement_groups() {
    assert_workload_catches(InjectedBug::RepairSkipsPlacementGroups, 7, MISSING_REPLICAS);
}

#[test]
fn injected_drain_leaves_early() {
    for seed in 0..8 {
        run_drains(Plan::basic, seed, None).expect("drains succeed without the bug");
    }
    let run = |seed, bug| run_drains(Plan::basic, seed, Some(bug));
    assert_caught(run, InjectedBug::DrainLeavesEarly, 0, &["left early"]);
}

#[test]
fn injected_claims_believed() {
    let run = |seed, bug| run_byzantine_seed(seed, Some(bug));
    assert_caught(run, InjectedBug::ClaimsBelieved, 2, &["a false claim was accepted"]);
}

#[test]
fn injected_orders_sent_once() {
    let run = |seed, bug| run_with_data_nodes(seed, Some(bug));
    assert_caught(run, InjectedBug::OrdersSentOnce, 27, MISSING_REPLICAS);
}

#[test]
fn injected_store_leaves_at_once() {
    run_drains(Plan::with_data_nodes, 0, None).expect("drains succeed without the bug");
    let run = |seed, bug| run_drains(Plan::with_data_nodes, seed, Some(bug));
    assert_caught(run, InjectedBug::StoreLeavesAtOnce, 3, &["left early"]);
}

#[test]
fn injected_raise_unasked() {
    assert_workload_catches(InjectedBug::RaiseUnasked, 9, &["differ after", "is at", "has halted"]);
}

#[test]
fn injected_rule_without_level() {
    assert_workload_catches(InjectedBug::RuleWithoutLevel, 4, &["differ after"]);
}

#[test]
fn injected_limit_without_level() {
    assert_workload_catches(InjectedBug::LimitWithoutLevel, 4, &["differ after"]);
}

#[test]
fn injected_copy_announced_early() {
    assert_workload_catches(InjectedBug::CopyAnnouncedEarly, 7, MISSING_REPLICAS);
}

#[test]
fn injected_read_from_deposed() {
    // Non-caching clients, caching clients, and mounts.
    for kind in 0..3 {
        let run = |seed, bug| {
            catch_panic(|| read_from_deposed_leader(Plan::basic(3 * seed + kind), Some(bug)))
        };
        assert_caught(run, InjectedBug::ReadFromDeposed, 0, &["stale negative lookup"]);
    }
}

#[test]
fn injected_leases_cut_short() {
    let run = |seed, bug| catch_panic(|| partition_leader_and_client(Plan::basic(seed), Some(bug)));
    assert_caught(run, InjectedBug::LeasesCutShort, 0, &["stale negative lookup"]);
}

#[test]
fn injected_copied_unreported() {
    let run = |seed, bug| catch_panic(|| fork_busy_directory(Plan::basic(seed), Some(bug)));
    assert_caught(run, InjectedBug::CopiedUnreported, 0, &["a fork lacks", "a fork has"]);
}

#[test]
fn injected_granted_before_copy() {
    let run = |seed, bug| catch_panic(|| fork_busy_directory(Plan::basic(seed), Some(bug)));
    assert_caught(run, InjectedBug::GrantedBeforeCopy, 2, &["a fork lacks", "a fork has"]);
}

#[test]
fn injected_recall_ignored() {
    assert_workload_catches(InjectedBug::RecallIgnored, 1, INCONSISTENCY);
}

#[test]
fn injected_recall_obeyed_early() {
    let run = |seed, bug| catch_panic(|| watch_changing_entry(Plan::basic(seed), Some(bug)));
    let evidence = ["stale dentry"];
    assert_caught(run, InjectedBug::RecallObeyedEarly, 0, &evidence);
}

#[test]
fn injected_names_assumed() {
    assert_workload_catches(InjectedBug::NamesAssumed, 5, INCONSISTENCY);
}

#[test]
fn injected_others_forgotten() {
    let run = |seed, bug| catch_panic(|| unlink_open_logs(Plan::basic(seed), Some(bug)));
    assert_caught(run, InjectedBug::OthersForgotten, 0, &["are lost"]);
}

#[test]
fn injected_names_without_bytes() {
    let run = |seed, bug| catch_panic(|| replace_file_and_crash(Plan::basic(seed), Some(bug)));
    assert_caught(
        run,
        InjectedBug::NamesWithoutBytes,
        0,
        &["incomplete file after rename or link"],
    );
}

#[test]
fn injected_flush_forgotten() {
    assert_workload_catches(InjectedBug::FlushForgotten, 5, INCONSISTENCY);
}

#[test]
fn injected_journal_overtaken() {
    let evidence = ["saw a state that"];
    assert_workload_catches(InjectedBug::JournalOvertaken, 23, &evidence);
}

#[test]
fn injected_commits_overtake() {
    assert_workload_catches(InjectedBug::CommitsOvertake, 17, INCONSISTENCY);
}

/// Uses a scenario, because in the standard workload one mount rarely watches another's writes.
#[test]
fn injected_attributes_overtake() {
    let run = |seed, bug| catch_panic(|| tail_growing_file(Plan::basic(seed), Some(bug)));
    assert_caught(run, InjectedBug::AttributesOvertake, 0, &["had been written"]);
}

#[test]
fn injected_readers_forgotten() {
    let run = |seed, bug| catch_panic(|| tail_growing_file(Plan::basic(seed), Some(bug)));
    assert_caught(run, InjectedBug::ReadersForgotten, 10, &["had been written"]);
}

#[test]
fn injected_data_holders_forgotten() {
    let run = |seed, bug| catch_panic(|| change_metadata_of_cached_file(seed, Some(bug)));
    assert_caught(run, InjectedBug::DataHoldersForgotten, 0, &["stale page"]);
}

#[test]
fn injected_directory_holders_forgotten() {
    let run = |seed, bug| catch_panic(|| change_covered_files(seed, Some(bug)));
    assert_caught(run, InjectedBug::DirectoryHoldersForgotten, 1, &["stale lookup"]);
}

#[test]
fn injected_stale_page_served() {
    let run = |seed, bug| catch_panic(|| change_covered_files(seed, Some(bug)));
    assert_caught(run, InjectedBug::StalePageServed, 2, &["stale lookup"]);
}

#[test]
fn injected_own_row_kept() {
    let run = |seed, bug| catch_panic(|| change_covered_files(seed, Some(bug)));
    assert_caught(run, InjectedBug::OwnRowKept, 1, &["stale lookup"]);
}

#[test]
fn injected_cover_outlives_link() {
    let run = |seed, bug| catch_panic(|| change_covered_files(seed, Some(bug)));
    assert_caught(run, InjectedBug::CoverOutlivesLink, 1, &["Err(Stale)"]);
}

#[test]
fn injected_covered_open_unreported() {
    let run = |seed, bug| catch_panic(|| change_covered_files(seed, Some(bug)));
    assert_caught(run, InjectedBug::CoveredOpenUnreported, 1, &["Err(Stale)"]);
}

#[test]
fn injected_shared_locks_unpublished() {
    let run = |seed, bug| catch_panic(|| contend_for_locks(seed, Some(bug)));
    assert_caught(run, InjectedBug::SharedLocksUnpublished, 3, &["conflicting locks"]);
}

#[test]
fn injected_old_acl_kept() {
    let run = |seed, bug| catch_panic(|| change_covered_files(seed, Some(bug)));
    assert_caught(run, InjectedBug::OldAclKept, 1, &["stale ACL"]);
}

#[test]
fn injected_twins_evicted_early() {
    let run = |seed, bug| catch_panic(|| update_array(seed, Linux::V6_18, Load::Light, bug));
    assert_caught(run, Trouble::TwinsEvictedEarly, 0, &["has no twin"]);
}

#[test]
fn injected_stores_left_behind() {
    let run = |seed, bug| catch_panic(|| increment_mapped_counters(Plan::basic(seed), Some(bug)));
    assert_caught(run, InjectedBug::StoresLeftBehind, 0, &["lost increments"]);
}

#[test]
fn injected_reply_reported_early() {
    let run = |seed, bug| catch_panic(|| recall_during_reply(seed, Some(bug)));
    assert_caught(run, WorkerBug::ReplyReportedEarly, 0, &["invalidated locked pages"]);
}

/// Nodes verify uploads, so this bug usually makes writes fail.
#[test]
fn injected_hashes_swapped() {
    let workers = |bug| WorkerOptions { bug: Some(bug), ..WorkerOptions::default() };
    let run = |seed, bug| catch_panic(|| stream_and_crash(seed, Some(workers(bug))));
    assert_caught(run, WorkerBug::HashesSwapped, 0, &["the stream is stored", "wrong data"]);
}

/// Like [`assert_caught`], for a bug in the search delegations of busy directories.
fn assert_search_bug_caught(bug: InjectedBug, known: u64, evidence: &[&str]) {
    let run = |seed, bug| catch_panic(|| share_directories(seed, Some(bug)));
    assert_caught(run, bug, known, evidence);
}

#[test]
fn injected_search_outlives_chmod() {
    assert_search_bug_caught(InjectedBug::SearchOutlivesChmod, 0, &["stale permissions"]);
}

#[test]
fn injected_searched_name_kept() {
    assert_search_bug_caught(InjectedBug::SearchedNameKept, 0, &["stale name"]);
}

#[test]
fn injected_old_times_reported() {
    assert_search_bug_caught(
        InjectedBug::OldTimesReported,
        0,
        &["a time is too old", "inexact attributes"],
    );
}

#[test]
fn injected_permissions_assumed() {
    assert_search_bug_caught(InjectedBug::PermissionsAssumed, 0, &["stale permissions"]);

    let run = |seed, bug| catch_panic(|| restrict_a_busy_file(seed, Some(bug)));
    assert_caught(run, InjectedBug::PermissionsAssumed, 0, &["stale permissions"]);
}

#[test]
fn injected_revoked_for_nobody() {
    let run = |seed, bug| catch_panic(|| walk_past_a_silent_holder(seed, Some(bug)));
    assert_caught(run, InjectedBug::RevokedForNobody, 0, &["no request is blocked on it"]);
}

#[test]
fn injected_own_chmod_ignored() {
    assert_search_bug_caught(InjectedBug::OwnChmodIgnored, 0, &["stale permissions"]);
}

#[test]
fn injected_dependency_omitted() {
    let run = |seed, bug| catch_panic(|| publish_files(seed, Some(bug)));
    assert_caught(run, InjectedBug::DependencyOmitted, 0, &["is incomplete"]);

    let run = |seed, bug| catch_panic(|| remove_trees(seed, Some(bug)));
    assert_caught(run, InjectedBug::DependencyOmitted, 0, &["empty directory: NotEmpty"]);
}

#[test]
fn injected_removals_overlooked() {
    let run = |seed, bug| catch_panic(|| vanish_in_a_shared_tree(seed, Some(bug)));
    assert_caught(run, InjectedBug::RemovalsOverlooked, 0, &["finds a removed directory"]);
}

#[test]
fn injected_permissions_buffered() {
    let run = |seed, bug| catch_panic(|| vanish_in_a_shared_tree(seed, Some(bug)));
    assert_caught(run, InjectedBug::PermissionsBuffered, 13, &["stale permissions"]);
}

#[test]
fn injected_earlier_changes_left_behind() {
    let run = |seed, bug| catch_panic(|| lose_one_machine(seed, Some(bug)));
    assert_caught(run, InjectedBug::EarlierChangesLeftBehind, 0, &["an acknowledged name is lost"]);
}
