//! Runs examples of the manual as they are written there.

use std::fs;
use std::path::Path;
use std::process::Command;

use dfs_test_support::{Cluster, Mount, Options, names, program, require, workspace_root};

/// The first fenced code block after `heading`.
fn example(page: &str, heading: &str) -> String {
    let text = fs::read_to_string(workspace_root().join(page)).unwrap();
    let (_, section) = text.split_once(heading).expect(heading);
    let lines = section.lines().skip_while(|line| !line.starts_with("```")).skip(1);
    lines.take_while(|line| *line != "```").map(|line| format!("{line}\n")).collect()
}

fn purge_recipe() -> String {
    example("src/doc/operations/space.md", "## Purge unused files").replace("/mnt/dfs", ".")
}

/// Runs a script that must succeed, and returns its standard output.
fn shell(directory: &Path, script: &str) -> String {
    let path = format!("{}:/usr/bin:/bin", program("dfs").parent().unwrap().display());
    let mut command = Command::new("sh");
    command.args(["-c", script]).current_dir(directory).env_clear().env("PATH", path);

    let output = command.output().expect("sh runs");
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// A node on a Unix socket starts at the newest protocol level, so forks work at once.
fn one_node() -> Cluster {
    Cluster::start_with(1, Options { unix: true, ..Options::default() })
}

#[test]
fn first_example_prints_what_the_readme_shows() {
    require!(Fuse);
    let cluster = one_node();
    let machines = [("a$ ", Mount::new(&cluster)), ("b$ ", Mount::new(&cluster))];
    let shown = example("README.md", "# dfs");

    let mut transcript = String::new();
    for line in shown.lines() {
        for (prompt, mount) in &machines {
            if let Some(script) = line.strip_prefix(prompt) {
                transcript += &format!("{line}\n{}", shell(mount.path(), script));
            }
        }
    }

    assert!(shown.contains("dfs fork"), "{shown}");
    assert_eq!(transcript, shown);
}

#[test]
fn purge_spares_used_directories_and_removes_snapshots() {
    require!(Fuse, Attr);
    let cluster = one_node();
    let mount = Mount::new(&cluster);
    let envs = mount.path().join("envs");
    fs::create_dir_all(envs.join("my env/lib")).unwrap();
    shell(&envs, "echo 1 >'my env/lib/file' && dfs snapshot './my env/lib' v1");
    let purge = purge_recipe();

    shell(mount.path(), &purge);
    assert_eq!(names(&envs), ["my env"]);

    // A ctime cannot be backdated, so invert the test for age instead.
    shell(mount.path(), &purge.replace("time -7", "time +7"));
    assert!(names(&envs).is_empty());
}

#[test]
fn purge_spares_forks_because_their_reads_leave_no_trace() {
    require!(Fuse, Attr);
    let cluster = one_node();
    let mount = Mount::new(&cluster);
    let envs = mount.path().join("envs");
    fs::create_dir_all(envs.join("source/lib")).unwrap();
    shell(&envs, "mkdir empty outer && touch outer/file source/file source/lib/file");
    shell(&envs, "dfs fork ./source ./fork && dfs fork ./source ./outer/fork && echo >fork/file");
    cluster.dfs_ok(&["sync"]);
    let purge = purge_recipe();

    shell(mount.path(), &purge.replace("time -7", "time +7"));

    assert_eq!(names(&envs), ["fork", "outer"]);
}
