//! Paths that are probably mistakes: empty ones, `.` for the root, and relative ones in a mount.

use std::fs;
use std::io::Write;
use std::path::Path;

use dfs_test_support::{Cluster, CommandResult, Mount, command, require};

use super::fixtures::terminal;

fn dfs_in(directory: &Path, cluster: &Cluster, arguments: &[&str]) -> CommandResult {
    let mut dfs = command("dfs");
    dfs.args(["--nodes", &cluster.addresses()]).args(arguments).current_dir(directory);
    CommandResult { line: arguments.join(" "), output: dfs.output().expect("dfs runs") }
}

#[test]
fn slips_do_not_empty_the_root() {
    let cluster = Cluster::start(1);
    cluster.dfs_ok(&["mkdir", "/a", "/b"]);
    cluster.dfs_input(&["put", "-", "/file"], b"data").ok();
    let contents = format!("{}/.", cluster.temp.path().display());
    for slip in ["", ".", "..", "/."] {
        cluster.dfs(&["rm", "-rf", "/a", slip]).failed();
        cluster.dfs(&["put", "-r", "--delete", &contents, slip]).failed();
    }
    assert_eq!(cluster.dfs_input(&["shell"], b"cd /a\nrm -r ..\n").code(), 1);
    assert!(cluster.dfs(&["rm", "/file/"]).failed().contains("not a directory"));
    assert!(cluster.dfs(&["mv", "/file/", "/new"]).failed().contains("not a directory"));
    assert_eq!(cluster.dfs(&["ls", ""]).text(), "a\nb\nfile\n");

    cluster.dfs_ok(&["rm", "-r", "a"]);
    assert_eq!(cluster.dfs(&["ls"]).text(), "b\nfile\n");
    cluster.dfs_ok(&["rm", "-r", "/"]);
    assert_eq!(cluster.dfs(&["ls"]).text(), "");
}

#[test]
fn emptying_the_root_needs_confirmation_on_a_terminal() {
    let cluster = Cluster::start(1);
    for (flag, typed, is_emptied) in
        [("-f", "\n", false), ("-f", "\x04", false), ("-f", "y\n", true), ("--yes", "\n", true)]
    {
        cluster.dfs_ok(&["mkdir", "-p", "/a"]);
        let (mut keys, program_end) = terminal();
        keys.write_all(typed.as_bytes()).expect("a terminal");
        let mut dfs = command("dfs");
        dfs.args(["--nodes", &cluster.addresses(), "rm", "-r", flag, "/"]);
        dfs.stdin(program_end.try_clone().expect("a descriptor")).stderr(program_end);
        assert_eq!(dfs.status().expect("dfs runs").success(), is_emptied, "{flag} {typed:?}");
        assert_eq!(cluster.dfs_ok(&["ls"]).is_empty(), is_emptied, "{flag} {typed:?}");
    }
}

#[test]
fn relative_paths_with_two_meanings_are_refused_in_a_mount() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    for directory in ["project/build", "build", "results"] {
        fs::create_dir_all(mount.path().join(directory)).unwrap();
    }
    let project = mount.path().join("project");
    for (line, from_here, from_root) in [
        ("rm -r build", "/project/build", "/build"),
        ("rm -rf results", "/project/results", "/results"),
        ("rm -r .", "/project", "/"),
        ("du .", "/project", "/"),
        ("mkdir new", "/project/new", "/new"),
        ("mkdir -p new/deep", "/project/new/deep", "/new/deep"),
        ("mv /results old", "/project/old", "/old"),
        ("snapshot build one", "/project/build", "/build"),
    ] {
        let error = dfs_in(&project, &cluster, &Vec::from_iter(line.split(' '))).failed();
        let shows = |path| error.contains(&format!(" {path} to start"));
        assert!(shows(from_here) && shows(from_root), "{line}: {error}");
    }
    for (directory, path) in [(mount.path(), "../build"), (project.as_path(), "../../build")] {
        let error = dfs_in(directory, &cluster, &["rm", "-r", path]).failed();
        assert!(error.contains("/build, outside the cluster; write /build to start"), "{error}");
    }
    assert_eq!(dfs_in(&project, &cluster, &["ls"]).text(), "build\nproject\nresults\n");

    // Each of these has only one meaning.
    dfs_in(&project, &cluster, &["mkdir", "results/one"]).ok();
    assert_eq!(dfs_in(&project, &cluster, &["ls", "results"]).text(), "one\n");
    dfs_in(&project, &cluster, &["rm", "-r", "../results"]).ok();
    dfs_in(mount.path(), &cluster, &["rm", "-r", "build"]).ok();
    assert_eq!(cluster.dfs(&["ls"]).text(), "project\n");
    assert!(project.join("build").exists());
}
