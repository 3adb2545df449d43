//! Commands act on the cluster and the path that the user means, or refuse.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::Command;

use dfs_test_support::{Cluster, CommandResult, Mount, command, program, require};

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

#[test]
fn deleting_copies_into_a_root_need_the_same_confirmation() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    fs::create_dir_all(cluster.temp.path().join("out/new")).unwrap();
    let download = format!("get /keep/. {}", mount.path().display());
    for (line, typed, succeeds, is_emptied) in [
        ("put out/. /", "n\n", false, false),
        ("put out out/. //", "n\n", false, false),
        (&download, "n\n", false, false),
        ("put out /", "n\n", true, false),
        ("put --dry-run out/. /", "n\n", true, false),
        ("put out/. /", "y\n", true, true),
        ("put --yes out/. /", "n\n", true, true),
    ] {
        cluster.dfs_ok(&["mkdir", "-p", "/keep/inner"]);
        let (mut keys, program_end) = terminal();
        keys.write_all(typed.as_bytes()).expect("a terminal");
        let mut dfs = command("dfs");
        dfs.args(["--nodes", &cluster.addresses()]).args(line.split(' ')).args(["-r", "--delete"]);
        dfs.stdin(program_end.try_clone().expect("a descriptor")).stderr(program_end);
        let output = dfs.current_dir(cluster.temp.path()).output().expect("dfs runs");
        assert_eq!(output.status.success(), succeeds, "{line}");
        assert_eq!(!mount.path().join("keep").exists(), is_emptied, "{line}");
    }
}

#[test]
fn local_paths_into_a_mount_are_not_taken_for_cluster_paths() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    let here = cluster.temp.path();
    let dfs = |line: &str| dfs_in(here, &cluster, &Vec::from_iter(line.split(' ')));
    fs::create_dir(mount.path().join("old")).unwrap();
    std::os::unix::fs::symlink(mount.path(), here.join("link")).unwrap();
    let point = mount.path().to_str().unwrap();
    for prefix in [point, here.join("link").to_str().unwrap(), "link", "./link/"] {
        for command in ["rm -rf", "mkdir -p", "put -r .", "put --tar -", "mv /old", "fork /old"] {
            let error = dfs(&format!("{command} {prefix}/old")).failed();
            assert!(error.contains("write /old for that file"), "{error}");
        }
    }
    let script = format!("mkdir -p {point}/new\n");
    assert_eq!(cluster.dfs_input(&["shell"], script.as_bytes()).code(), 1);
    assert_eq!(dfs("ls").text(), "old\n");

    // Now the cluster has a directory with the path of the mount point.
    dfs(&format!("mkdir -p /.{point}/old")).ok();
    let created = dfs(&format!("mkdir {point}/new"));
    assert!(created.code() == 0 && created.stderr().contains("warning"), "{}", created.stderr());
    dfs(&format!("rm -r {point}/old")).failed();
    assert_eq!(dfs(&format!("ls {point}")).text(), "new\nold\n");
}

#[test]
fn the_mount_of_the_working_directory_selects_the_cluster() {
    require!(Fuse, UtilLinux);
    let [meant, other] = [(); 2].map(|()| Cluster::start(1));
    let mount = Mount::with(&[&meant.addresses()]);
    let unlisted = Mount::new(&meant);
    let remove = |mut dfs: Command, mount: &Mount| {
        meant.dfs_ok(&["mkdir", "-p", "/build"]);
        let output = dfs.args(["rm", "-r", "build"]).current_dir(mount.path()).output().unwrap();
        assert_eq!(meant.dfs_ok(&["ls"]).is_empty(), output.status.success(), "{output:?}");
        CommandResult { line: "rm -r build".into(), output }
    };
    other.dfs_ok(&["mkdir", "/build"]);
    remove(command("dfs"), &mount).ok();
    remove(command("dfs"), &unlisted).ok();

    // Like another user's command, this one has no access to the records of the processes.
    let isolated = || {
        let mut unshare = Command::new("unshare");
        unshare.arg("--mount").arg(program("dfs")).env_remove("DFS_NODES");
        unshare
    };
    remove(isolated(), &mount).ok();
    assert!(remove(isolated(), &unlisted).failed().contains("name a cluster with --nodes"));

    let mut with_variable = command("dfs");
    with_variable.env("DFS_NODES", other.addresses());
    assert!(remove(with_variable, &mount).failed().contains("another cluster"));
    let local = mount.path().join("build");
    assert!(
        other.dfs(&["rm", "-rf", local.to_str().unwrap()]).failed().contains("another cluster")
    );
    assert_eq!(dfs_in(mount.path(), &other, &["ls"]).text(), "build\n");
    dfs_in(mount.path(), &other, &["rm", "-r", "build"]).ok();
    assert!(local.exists() && other.dfs_ok(&["ls"]).is_empty());
}

#[test]
fn relative_paths_are_checked_in_the_shell_and_across_mounts() {
    require!(Fuse, UtilLinux);
    let [meant, other] = [(); 2].map(|()| Cluster::start(1));
    let [mount, neighbor] = [&meant, &other].map(Mount::new);
    meant.dfs_ok(&["mkdir", "-p", "/build", "/sub/build"]);
    let run = |script: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).arg(program("dfs")).arg(neighbor.path()).arg(other.addresses());
        let output = shell.env_remove("DFS_NODES").current_dir(mount.path()).output().unwrap();
        CommandResult { line: script.into(), output }
    };
    for (script, message) in [
        ("cd sub; echo rm -r build | $0 shell", "ambiguous"),
        ("$0 rm -r $(realpath --relative-to . $1)/build", "outside the cluster"),
        ("touch old new; DFS_NODES=$2 $0 put new old", "another cluster"),
        ("unshare --mount sh -c 'umount -i -l $PWD && $0 rm -r build' $0", "has ended"),
    ] {
        let result = run(script);
        assert!(result.failed().contains(message), "{script}: {}", result.stderr());
    }
    assert!(mount.path().join("build").exists() && other.dfs_ok(&["ls"]).is_empty());
    run("DFS_NODES=$2 $0 put new new && cd sub && printf 'cd /\nrm -r build' | $0 shell").ok();
    assert!(!mount.path().join("build").exists() && neighbor.path().join("new").exists());
}
