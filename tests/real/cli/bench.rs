//! `dfs bench` on local directories: output, errors and cleanup.

use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;
use std::time::Duration;

use dfs_test_support::{TempDir, command, names, require, run, send_signal, wait_until};

fn text(directory: &TempDir) -> &str {
    directory.path().to_str().expect("UTF-8")
}

#[test]
fn compares_two_directories() {
    require!(Tar);
    let one = TempDir::new();
    let two = TempDir::new();
    let charts = TempDir::new();
    let chart = charts.path().join("chart.svg");
    let chosen = ["create", "untar", "stat", "transaction", "write"];
    let only = chosen.join(",");
    let svg = chart.to_str().expect("UTF-8");
    let options = ["--json", "bench", "--quick", "--rounds", "2", "--only", &only, "--svg", svg];
    let out = run("dfs", &[&options[..], &[text(&one), text(&two)]].concat(), None).ok();
    let results: serde_json::Value = serde_json::from_slice(&out).expect("JSON");
    assert_eq!(results["directories"][1]["path"], text(&two));
    let workloads = results["workloads"].as_array().expect("workloads");
    let measured: Vec<&str> =
        workloads.iter().map(|workload| workload["name"].as_str().expect("a name")).collect();
    assert_eq!(measured, chosen);
    for workload in workloads {
        for directory in workload["directories"].as_array().expect("directories") {
            assert_eq!(directory["rounds"].as_array().expect("rounds").len(), 2, "{workload}");
            assert!(directory["speed"]["median"].as_f64().expect("a speed") > 0.0, "{workload}");
        }
        assert_eq!(workload["directories"][0]["first_is_faster_by"]["median"], 1.0, "{workload}");
    }
    assert!(std::fs::read_to_string(chart).expect("the chart exists").ends_with("</svg>\n"));
    assert!(names(one.path()).is_empty() && names(two.path()).is_empty(), "leftover files");
}

#[test]
fn every_workload_runs() {
    require!(Git, Tar);
    let directory = TempDir::new();
    // The same path stands in for a second mount.
    let options = ["bench", "--quick", "--rounds", "1", "--also", text(&directory)];
    let printed = run("dfs", &[&options[..], &[text(&directory)]].concat(), None).ok();
    let printed = String::from_utf8(printed).expect("UTF-8");
    for name in [
        "create-8",
        "clone",
        "add",
        "remove",
        "list",
        "append",
        "read-random-16",
        "read-4",
        "shared-remove",
        "shared-copy",
        "shared-chmod",
        "shared-touch",
        "shared-checkout",
        "shared-open",
        "shared-log",
        "shared-tail",
        "shared-turns",
        "shared-stat",
        "shared-read",
        "shared-images",
        "shared-rename",
        "shared-unlink",
    ] {
        assert!(printed.lines().any(|line| line.starts_with(name)), "{name} in {printed}");
    }
    assert!(names(directory.path()).is_empty(), "leftover files");
}

#[test]
fn interrupt_cleans_up_and_keeps_old_chart() {
    let directory = TempDir::new();
    let charts = TempDir::new();
    let chart = charts.file("chart.svg", b"the last one");
    let mut command = command("dfs");
    command.args(["bench", "--rounds", "1000", "--svg"]).arg(&chart);
    command.args([text(&directory); 2]).stderr(Stdio::piped());
    let child = command.spawn().expect("program starts");
    wait_until(Duration::from_secs(20), "it has started", || !names(directory.path()).is_empty());
    // Avoid SIGINT, which is ignored if the tests run as a shell's background job.
    send_signal(child.id(), libc::SIGTERM);
    let output = child.wait_with_output().expect("a child of ours");
    assert_eq!(output.status.signal(), Some(libc::SIGTERM), "must re-raise the signal");
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    assert!(names(directory.path()).is_empty(), "leftover files");
    assert_eq!(names(charts.path()), ["chart.svg"]);
    assert_eq!(std::fs::read(&chart).expect("readable"), b"the last one");
}

#[test]
fn reports_invalid_directories() {
    let missing = run("dfs", &["bench", "/no/such/place"], None).failed();
    assert!(missing.contains("/no/such/place: no such file or directory"), "{missing}");
    let alone = run("dfs", &["bench", "--svg", "x", "/tmp"], None);
    assert_eq!(alone.code(), 2, "--svg needs a second directory to compare with");
    let one = TempDir::new();
    let two = TempDir::new();
    let options = ["bench", "--quick", "--only", "shared-log", "--also", text(&two), text(&one)];
    let other = run("dfs", &options, None).failed();
    assert!(other.contains("is not the same directory as"), "{other}");
    assert!(names(one.path()).is_empty());
    let alone = run("dfs", &["bench", "--only", "shared-log", text(&one)], None);
    assert_eq!(alone.code(), 2, "shared-log needs a second mount, given with --also");
}
