//! `dfs status`: prints a one-line health verdict, cluster statistics, and a table of nodes.

use std::cmp::Reverse;
use std::io::{self, IsTerminal};
use std::time::Duration;

use dfs_proto::health::{self, Code, Problem, Severity};
use dfs_proto::types::Timestamp;
use dfs_proto::wire::message::{MemberReport, RepairReport, StatusReport};
use dfs_proto::wire::saves::SavesReport;
use dfs_runtime::http::status::state_text;
use serde_json::{Value, json};

use crate::args::Global;
use crate::commands::clock_skew;
use crate::commands::recover;
use crate::commands::save::directory::describe_save;
use crate::commands::save::history::{self, LastSave};
use crate::commands::sessions::{awaited_json, awaited_text};
use crate::failure::Failure;
use crate::interrupt;
use crate::names::printable;
use crate::output::format::{duration_text, size_text, table};
use crate::output::{print, print_text};
use crate::shortage;
use crate::store::{self, Store};

/// Refresh interval of `--watch`.
pub(crate) const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Prints one report, or with `watch` refreshes it until Ctrl-C.
pub(crate) fn run(global: &Global, store: &Store, watch: bool) -> Result<(), Failure> {
    if !watch {
        return print_text(text(global, store)?.as_bytes());
    }
    let mut reopened: Option<Store> = None;
    loop {
        let store = reopened.as_ref().unwrap_or(store);
        match text(global, store) {
            // With `--json`, errors go to stderr so that stdout stays parseable.
            Err(failure) if global.json => _ = failure.report(),
            shown => redraw(&shown.unwrap_or_else(|failure| format!("{failure}\n")))?,
        }
        interrupt::pause(WATCH_INTERVAL)?;
        // Reconnect, because the cluster may come back or be replaced.
        if store.is_over() {
            reopened = Some(Store::open_in_background(global)?);
        }
    }
}

/// Fetches the report and formats it as text or as one line of JSON.
fn text(global: &Global, store: &Store) -> Result<String, Failure> {
    let mut report = store.report().map_err(|error| store::unreachable(global, error))?;
    // This may replace the report with one from a node that has a better view.
    let why_no_leader = recover::explain(global, &mut report);
    let mut problems = health::problems(&report, why_no_leader.as_deref());
    let mut saves = Vec::new();
    let now = if report.from_leader { store.cluster_time().ok() } else { None };
    if let Some(now) = now {
        let text = clock_skew::warning(now).into_iter();
        problems.extend(text.map(|text| Problem { code: Code::ClockDiffers, text }));
        saves = history::read(store).unwrap_or_default();
        problems.extend(history::problems(&saves, now));
        problems.sort_by_key(|problem| Reverse(problem.code.severity()));
    }
    let now = now.unwrap_or_default();
    Ok(if global.json {
        let mut status = status_json(&report, why_no_leader.as_deref(), &problems);
        status["saves"] = saves_json(&saves, now);
        status["saver"] = report.findings.saves.as_deref().map(saver_json).into();
        status["waiting_for"] = report.findings.awaited.iter().map(awaited_json).collect();
        format!("{status}\n")
    } else {
        status_text(&report, &problems, &saves, now)
    })
}

/// Overwrites the previous report on a terminal, and appends otherwise.
fn redraw(text: &str) -> Result<(), Failure> {
    if !io::stdout().is_terminal() {
        return print(text.as_bytes());
    }
    print(screen(text).as_bytes())
}

/// Wraps `text` in ANSI sequences that overwrite the screen in place: move to the top, clear the
/// rest of each line, then clear everything below. Clearing the screen first would flicker. Control
/// characters in the text, for example in a zone name, are replaced with `?`.
fn screen(text: &str) -> String {
    let lines = text.lines().map(printable);
    let lines: String = lines.map(|line| format!("{line}\x1b[K\n")).collect();
    format!("\x1b[H{lines}\x1b[J")
}

fn status_text(
    report: &StatusReport,
    problems: &[Problem],
    saves: &[LastSave],
    now: Timestamp,
) -> String {
    let mut out = problems_text(report, problems);
    out.extend(report.findings.awaited.iter().map(awaited_text));
    let leader = report.leader.map_or("none".to_string(), |node| node.to_string());
    out += &format!(
        "cluster  {}, epoch {}, term {}, leader {leader}\n",
        report.cluster, report.epoch.0, report.term.0
    );
    let chunks = report.referenced_chunks;
    let nodes = if report.replicas == 1 { "node" } else { "nodes" };
    out += &format!(
        "stored   {} in {chunks} chunks, each on {} {nodes}{}\n",
        size_text(report.referenced_bytes),
        report.replicas,
        dfs_proto::health::unreplicated_text(report)
    );
    out += &format!("repair   {}\n", repair_text(&report.repair));
    let namespace = size_text(report.namespace_bytes);
    out += &format!(
        "tree     {} inodes, {namespace}, {} sessions, log applied up to {}\n",
        report.inodes, report.sessions, report.applied
    );
    out += &format!("space    {}\n", shortage::summary(report));
    for save in saves {
        let age = duration_text(save.age(now));
        out += &format!(
            "saved    {} {age} ago, to {}\n",
            printable(&save.path),
            printable(&save.target)
        );
    }
    out.extend(report.findings.saves.as_deref().and_then(restored_text));
    if !report.from_leader {
        out += &format!(
            "note     this is the view of node {}, which is not the leader; numbers may be \
            incomplete\n",
            report.node
        );
    }
    out + "\n" + &members_text(&report.members)
}

/// Says which files the cluster started with.
fn restored_text(saves: &SavesReport) -> Option<String> {
    Some(match (saves.state.base.as_deref()?, &saves.state.base_warning) {
        ("", _) => "restored nothing, because no save was found\n".to_string(),
        (name, None) => format!("restored {}\n", describe_save(name)),
        (name, Some(warning)) => {
            format!("restored {}, which {}\n", describe_save(name), printable(warning))
        }
    })
}

/// Formats the health verdict, then the remaining problems. Each problem ends with its code.
fn problems_text(report: &StatusReport, problems: &[Problem]) -> String {
    let sentence = printable(&health::sentence(report, problems));
    // Skip the worst problem in the list if the verdict already states it. The verdict covers only
    // problems that are more severe than a note.
    let in_verdict = usize::from(health::severity(problems) > Severity::Note);
    let mut out = match problems.first().filter(|_| in_verdict > 0) {
        Some(worst) => format!("{sentence} [{}]\n", worst.code),
        None => format!("{sentence}\n"),
    };
    for Problem { code, text } in &problems[in_verdict..] {
        let label = if code.severity() > Severity::Note { "also" } else { "note" };
        out += &format!("{label:<9}{} [{code}]\n", printable(text));
    }
    out
}

fn members_text(members: &[MemberReport]) -> String {
    let has_zones = members.iter().any(|node| !node.member.zone.is_empty());
    let head = [
        "ADDRESS", "NODE", "STATE", "ROLE", "STORED", "CHUNKS", "MEMORY", "RESIDENT", "SCRUBBED",
        "CORRUPT", "SILENT",
    ];
    let mut rows = vec![head.map(str::to_string).to_vec()];
    rows[0].extend(has_zones.then(|| "ZONE".to_string()));
    let has_data_nodes = members.iter().any(|node| node.is_data_node);
    rows[0].extend(has_data_nodes.then(|| "TREE".to_string()));
    for node in members {
        let role = if node.leader {
            "leader"
        } else if node.voter {
            "voter"
        } else {
            "-"
        };
        let mut row = vec![
            node.member.address.to_string(),
            node.member.id.to_string(),
            state_text(node.member.state).to_string(),
            role.to_string(),
            size_text(node.stored),
            node.chunks.to_string(),
            size_text(node.member.memory),
            size_text(node.resident),
            size_text(node.scrubbed.bytes),
            node.scrubbed.corrupt.to_string(),
            node.silent_ms
                .map_or("-".to_string(), |millis| duration_text(Duration::from_millis(millis))),
        ];
        let zone = if node.member.zone.is_empty() { "-" } else { &node.member.zone };
        row.extend(has_zones.then(|| zone.to_string()));
        row.extend(has_data_nodes.then(|| if node.is_data_node { "-" } else { "yes" }.to_string()));
        rows.push(row);
    }
    table(&rows)
}

/// Summarizes the remaining repair work in one line.
fn repair_text(repair: &RepairReport) -> String {
    if !repair.known {
        return "scanning all chunks".to_string();
    }
    let mut parts = Vec::new();
    if repair.weak_chunks > 0 {
        parts.push(format!(
            "{} chunks are under-replicated, {} to copy",
            repair.weak_chunks,
            size_text(repair.weak_bytes)
        ));
    }
    if repair.lost_chunks > 0 {
        parts.push(format!(
            "no live node holds {} of them: dfs fsck lists the files",
            repair.lost_chunks
        ));
    }
    if repair.misplaced_chunks > 0 {
        parts.push(format!(
            "{} chunks ({}) have to move to other nodes",
            repair.misplaced_chunks,
            size_text(repair.misplaced_bytes)
        ));
    }
    if parts.is_empty() {
        return "nothing to do".to_string();
    }
    parts.extend(repair.seconds_left.map(|seconds| format!("about {seconds} s left")));
    parts.join("; ")
}

fn status_json(report: &StatusReport, why_no_leader: Option<&str>, problems: &[Problem]) -> Value {
    let problem = |problem: &Problem| {
        json!({
            "code": problem.code.name(),
            "severity": problem.code.severity().name(),
            "text": problem.text,
        })
    };
    let health = match health::severity(problems) {
        Severity::Note => "healthy",
        severity => severity.name(),
    };
    let node = |node: &MemberReport| {
        json!({
            "address": node.member.address.to_string(),
            "node": node.member.id.to_string(),
            "state": state_text(node.member.state),
            "zone": node.member.zone,
            "slow": report.findings.slow_nodes.contains(&node.member.id),
            "voter": node.voter,
            "leader": node.leader,
            "tree": !node.is_data_node,
            "unreplicated_chunks": node.unreplicated_chunks,
            "stored": node.stored,
            "chunks": node.chunks,
            "recorded": node.recorded_chunks,
            "memory": node.member.memory,
            "resident": node.resident,
            "scrubbed_chunks": node.scrubbed.chunks,
            "scrubbed_bytes": node.scrubbed.bytes,
            "scrub_cycles": node.scrubbed.cycles,
            "corrupt": node.scrubbed.corrupt,
            "silent_ms": node.silent_ms,
            "level": node.metadata.level.number(),
        })
    };
    json!({
        "health": health,
        "sentence": health::sentence(report, problems),
        "problems": problems.iter().map(problem).collect::<Value>(),
        "cluster": report.cluster.to_string(),
        "epoch": report.epoch.0,
        "level": report.metadata.level.number(),
        "term": report.term.0,
        "leader": report.leader.map(|leader| leader.to_string()),
        "answered_by": report.node.to_string(),
        "from_leader": report.from_leader,
        "degraded": why_no_leader.or(report.why_degraded.as_deref()),
        "replicas": report.replicas,
        "repair": {
            "known": report.repair.known,
            "weak_chunks": report.repair.weak_chunks,
            "weak_bytes": report.repair.weak_bytes,
            "misplaced_chunks": report.repair.misplaced_chunks,
            "misplaced_bytes": report.repair.misplaced_bytes,
            "lost_chunks": report.repair.lost_chunks,
            "unavailable_chunks": report.findings.unavailable_chunks,
            "blocked_chunks": report.findings.blocked_chunks,
            "seconds_left": report.repair.seconds_left,
        },
        "referenced_bytes": report.referenced_bytes,
        "referenced_chunks": report.referenced_chunks,
        "namespace_bytes": report.namespace_bytes,
        "namespace_limit": health::metadata_limit(report),
        "inodes": report.inodes,
        "applied": report.applied,
        "sessions": report.sessions,
        "nodes": report.members.iter().map(node).collect::<Value>(),
    })
}

fn saver_json(saves: &SavesReport) -> Value {
    let report = saves.report.as_ref();
    json!({
        "address": saves.saver.as_ref().map(ToString::to_string),
        "directory": report.map(|report| &report.directory),
        "restoring": saves.state.base.is_none(),
        "restored_from": saves.state.base.as_ref().filter(|name| !name.is_empty()),
        "restored_warning": saves.state.base_warning,
        "last_save": Some(&saves.state.newest.name).filter(|name| !name.is_empty()),
        "unsaved_changes": saves.has_unsaved_changes,
        "progress": report.and_then(|report| report.progress),
        "warning": report.and_then(|report| report.notes.warning.as_ref()),
        "error": report.and_then(|report| report.error.as_ref()),
    })
}

fn saves_json(saves: &[LastSave], now: Timestamp) -> Value {
    let saves = saves.iter().map(|save| {
        json!({
            "path": save.path,
            "target": save.target,
            "age_seconds": save.age(now).as_secs(),
            "every_seconds": save.every,
            "late": save.is_late(now),
        })
    });
    saves.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn screen_sanitizes_control_characters() {
        assert_eq!(screen("a\x1b]0;b\n"), "\x1b[Ha?]0;b\x1b[K\n\x1b[J");
    }
}
