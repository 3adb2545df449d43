//! Runs examples of the manual as they are written there.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use dfs_test_support::{
    Cluster, Mount, Options, names, program, random_bytes, require, wait_until, workspace_root,
};

const MIB: usize = 1 << 20;
const TIMEOUT: Duration = Duration::from_secs(60);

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

/// A command that trims `./cache` to `limit` bytes, and spares what has changed since `recent`.
fn trim_command(limit: usize, recent: &str) -> String {
    let mut recipe = example("src/doc/operations/space.md", "## Trim a cache to a size");
    let limit = limit.to_string();
    for (from, to) in [("/mnt/dfs", "."), ("50 * 1024**3", limit.as_str()), ("1 hour ago", recent)]
    {
        assert!(recipe.contains(from), "{recipe}");
        recipe = recipe.replace(from, to);
    }
    format!("bash -c '{}'", recipe.replace('\'', r"'\''"))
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

#[test]
fn trim_removes_the_oldest_entries_whatever_their_names() {
    require!(Fuse);
    let cluster = one_node();
    let mount = Mount::new(&cluster);
    let cache = mount.path().join("cache");
    let oldest_first = [".locks", "two\nlines\t", "-rf", " my *", "new"];
    let mut previous = 0;
    for name in oldest_first {
        let file = cache.join(name).join("data");
        fs::create_dir_all(cache.join(name)).unwrap();
        // The recipe orders the entries by whole seconds.
        wait_until(TIMEOUT, "the next second begins", || {
            fs::write(&file, random_bytes(1, MIB)).unwrap();
            fs::metadata(&file).unwrap().ctime() > previous
        });
        cluster.dfs_ok(&["sync"]);
        previous = fs::metadata(&file).unwrap().ctime();
    }

    shell(mount.path(), &trim_command(0, "1 hour ago"));
    shell(mount.path(), &trim_command(5 * MIB, "tomorrow"));
    assert_eq!(names(&cache).len(), oldest_first.len());

    shell(mount.path(), &trim_command(5 * MIB / 2, "tomorrow"));
    assert_eq!(names(&cache), [" my *", ".locks", "new"]);

    shell(mount.path(), &trim_command(0, "tomorrow"));
    assert_eq!(names(&cache), [".locks"]);
}

#[test]
fn trim_removes_nothing_if_the_cache_is_missing_or_empty() {
    require!(Fuse);
    let cluster = one_node();
    let mount = Mount::new(&cluster);
    fs::write(mount.path().join("result"), random_bytes(1, MIB)).unwrap();
    let trim = trim_command(0, "tomorrow");

    shell(mount.path(), &format!("! {trim}"));
    shell(mount.path(), &format!("mkdir cache && {trim}"));

    assert_eq!(names(mount.path()), ["cache", "result"]);
}

#[test]
fn only_a_copied_result_regains_its_replicas() {
    require!(Fuse, Attr);
    let cluster = Cluster::start(3);
    let mount = Mount::new(&cluster);
    // Each file is a single chunk, so its holders are its replicas.
    let steps = "cd $1; mkdir step
        for file in step/part summary.csv; do head -c 100000 /dev/urandom >$file; done";
    shell(mount.path(), &format!("echo '{steps}' >workflow && chmod +x workflow"));
    let recipe = example("src/doc/guides/storage.md", "### One replica for intermediate files");

    shell(mount.path(), &format!("set -e\n{recipe}"));
    assert_eq!(cluster.holders("/temp/step/part").len(), 1);
    assert_eq!(cluster.holders("/results/summary.csv").len(), 2);

    shell(mount.path(), "mv temp/step/part results/ && sync results");
    assert_eq!(cluster.holders("/results/part").len(), 1);
}
