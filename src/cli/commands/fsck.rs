//! Formats the report of `dfs fsck`. The check itself runs in the client and on the nodes.

use dfs_proto::fsck::Report;
use serde_json::{Value, json};

use crate::failure::{Failure, network_advice};
use crate::names::{shown, shown_bytes};
use crate::output::format::put_name;

/// Formats the report as text. The path of each lost file is printed on its own line. No other line
/// starts with a slash, so scripts can select the paths by that character.
///
/// Paths are not escaped, so a path that contains a newline spans several lines. Scripts that must
/// handle such paths should use the [`json`] output.
pub(crate) fn text(report: &Report, temporary_files: &[Vec<u8>]) -> Vec<u8> {
    let Report { inodes, names, chunks, copies, uploads, nodes, .. } = report;
    let mut out = format!(
        "checked   {inodes} inodes, {names} names, {chunks} chunks; {copies} copies and {uploads} \
        uploads on {nodes} nodes\n"
    );
    if !report.sums_compared {
        out += "note      the namespace kept changing, so its totals were not compared with the \
                leader's counters\n";
    }
    if report.uncounted > 0 {
        out += &format!(
            "note      {} inodes and chunks kept changing, so they were not counted\n",
            report.uncounted
        );
    }
    if report.orphans > 0 || report.pending > 0 {
        out += &format!(
            "note      {} unlinked files are still open or about to be freed, {} uploads may \
            still be committed\n",
            report.orphans, report.pending
        );
    }
    for path in temporary_files {
        let path = String::from_utf8_lossy(path).replace(char::is_control, "?");
        out += &format!("note      unfinished write; remove it if its writer is gone: {path}\n");
    }
    out += &repairs(report);
    for flaw in &report.flaws {
        out += &format!("flaw      {}: {}\n", shown(&flaw.about.to_string()), shown(&flaw.what));
    }
    if report.flaws_more > 0 {
        out += &format!("flaw      and {} more\n", report.flaws_more);
    }
    for (node, status) in &report.silent {
        out += &format!("silent    node {node} was not checked: {status}\n");
    }
    if report.unreadable_chunks > 0 {
        out += &format!("lost      {} chunks have no live replica\n", report.unreadable_chunks);
    }
    if report.lost_orphans > 0 {
        out += &format!("lost      {} unlinked files\n", report.lost_orphans);
    }
    if !report.lost_files.is_empty() {
        out += &format!("lost      {} file paths:\n", report.lost_files.len());
    }
    let mut out = out.into_bytes();
    for path in &report.lost_files {
        out.extend(shown_bytes(path));
        out.push(b'\n');
    }
    if report.is_clean() {
        out.extend_from_slice(b"clean\n");
    }
    out
}

fn repairs(report: &Report) -> String {
    let mut out = String::new();
    let mut append = |found: u64, left: u64, what: &str, done: &str, not_done: &str| {
        if found > left {
            out += &format!("repaired  {} {what}: {done}\n", found - left);
        }
        if left > 0 {
            out += &format!("not yet   {left} {what}: {not_done}\n");
        }
    };
    append(
        report.missing,
        report.missing_left,
        "missing replicas",
        "scheduled for re-replication",
        "the leader still counts them as present",
    );
    append(
        report.weak,
        report.weak_left,
        "under-replicated chunks",
        "re-replicated",
        "re-replication is pending",
    );
    append(
        report.unreferenced,
        report.unreferenced_left,
        "unreferenced uploads",
        "deleted",
        "deletion is pending",
    );
    out
}

/// The output of `fsck --json`.
pub(crate) fn json(report: &Report, temporary_files: &[Vec<u8>]) -> Value {
    let file = |path: &Vec<u8>| {
        let mut value = json!({});
        put_name(&mut value, "path", path);
        value
    };
    let flaws = report.flaws.iter().map(|flaw| json!({ "about": flaw.about, "what": flaw.what }));
    let silent = report
        .silent
        .iter()
        .map(|(node, status)| json!({ "node": node.to_string(), "why": status.to_string() }));
    json!({
        "clean": report.is_clean(),
        "inodes": report.inodes,
        "names": report.names,
        "chunks": report.chunks,
        "copies": report.copies,
        "uploads": report.uploads,
        "nodes": report.nodes,
        "orphans": report.orphans,
        "pending_uploads": report.pending,
        "moving": report.uncounted,
        "sums_compared": report.sums_compared,
        "flaws": flaws.collect::<Value>(),
        "flaws_more": report.flaws_more,
        "missing_copies": report.missing,
        "missing_copies_left": report.missing_left,
        "short_chunks": report.weak,
        "short_chunks_left": report.weak_left,
        "unreferenced_uploads": report.unreferenced,
        "unreferenced_uploads_left": report.unreferenced_left,
        "unreadable_chunks": report.unreadable_chunks,
        "lost_files": report.lost_files.iter().map(file).collect::<Value>(),
        "temporary_files": temporary_files.iter().map(file).collect::<Value>(),
        "lost_orphans": report.lost_orphans,
        "silent": silent.collect::<Value>(),
    })
}

/// Fails if any problem remains, with a one-line description of the worst problem.
pub(crate) fn verdict(report: &Report) -> Result<(), Failure> {
    if report.is_clean() {
        return Ok(());
    }
    Err(Failure::new(
        if report.lost_files.len() as u64 + report.lost_orphans + report.unreadable_chunks > 0 {
            let names = report.lost_files.len();
            format!(
                "fsck: file data is lost ({names} paths, {} unlinked files): no live node holds \
                 it; bring back disconnected nodes, or remove the files and evict silent mounts",
                report.lost_orphans
            )
        } else if let [flaw] = &report.flaws[..]
            && flaw.about == dfs_proto::fsck::GARBAGE
        {
            format!("fsck: {}", flaw.what)
        } else if !report.flaws.is_empty() {
            let count = report.flaws.len() as u64 + report.flaws_more;
            format!(
                "fsck: {count} metadata inconsistencies; copy important data elsewhere, and please \
                 report this"
            )
        } else if let Some((node, status)) = report.silent.first() {
            format!(
                "fsck: {} nodes were not checked (node {node}: {status}); {}, and run it again",
                report.silent.len(),
                network_advice().unwrap_or("see `dfs status`".into())
            )
        } else if report.weak_left + report.missing_left > 0 {
            format!(
                "fsck: {} chunks are under-replicated; see `dfs status`, and run it again",
                report.weak_left.max(report.missing_left)
            )
        } else {
            format!(
                "fsck: {} unreferenced uploads have not been deleted yet; run it again",
                report.unreferenced_left
            )
        },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lost_files_begin_with_a_slash() {
        let mut report = Report {
            lost_files: vec![b"/a".to_vec(), b"/b\xff".to_vec()],
            unreadable_chunks: 1,
            ..Report::default()
        };
        report.flaws.push(dfs_proto::fsck::Flaw {
            about: "inode 3".into(),
            what: "+1 names against its own count".into(),
        });
        let text = text(&report, &[]);
        let slashes: Vec<&[u8]> =
            text.split(|&byte| byte == b'\n').filter(|line| line.starts_with(b"/")).collect();
        assert_eq!(slashes, [&b"/a"[..], b"/b\xff"]);
        assert!(verdict(&report).is_err_and(|failure| !failure.to_string().contains('\n')));
        assert_eq!(json(&report, &[])["lost_files"][1]["path_hex"], "2f62ff");
    }

    #[test]
    fn repaired_report_is_clean() {
        let report = Report { missing: 2, ..Report::default() };
        let text = String::from_utf8(text(&report, &[])).unwrap();
        assert!(
            text.ends_with("clean\n") && text.contains("repaired  2 missing replicas"),
            "{text}"
        );
        assert!(verdict(&report).is_ok());
    }
}
