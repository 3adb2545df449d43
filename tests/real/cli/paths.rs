//! Commands act on the cluster and the path that the user means, or refuse.

use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use dfs_test_support::{Cluster, CommandResult, Mount, command, program, require, two_mounts};

use super::DETACH_OTHER_MOUNTS;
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
        ("rm -r build", "./build", "/build"),
        ("rm -rf results", "./results", "/results"),
        ("mkdir new", "./new", "/new"),
        ("mkdir -p new/deep", "./new/deep", "/new/deep"),
        ("mv /results old", "./old", "/old"),
        ("snapshot build one", "./build", "/build"),
    ] {
        let error = dfs_in(&project, &cluster, &Vec::from_iter(line.split(' '))).failed();
        let shows = |path| error.contains(&format!(" {path} to start"));
        assert!(shows(from_here) && shows(from_root), "{line}: {error}");
    }
    for (directory, path) in [(mount.path(), "../build"), (project.as_path(), "../../build")] {
        let error = dfs_in(directory, &cluster, &["rm", "-r", path]).failed();
        assert!(error.contains("outside the cluster; write /build to start"), "{error}");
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
fn paths_into_a_mount_are_local_unless_the_cluster_has_them() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    let here = cluster.temp.path();
    let dfs = |line: &str| dfs_in(here, &cluster, &Vec::from_iter(line.split(' ')));
    fs::create_dir(mount.path().join("old")).unwrap();
    std::os::unix::fs::symlink(mount.path(), here.join("link")).unwrap();
    let point = mount.path().to_str().unwrap();
    for command in ["rm -rf", "mkdir -p", "put -r .", "put --tar -", "mv /old", "fork /old"] {
        let error = dfs(&format!("{command} link/old")).failed();
        assert!(error.contains("write ./link/old to start"), "{error}");
    }
    for prefix in [point, here.join("link").to_str().unwrap(), "./link/"] {
        dfs(&format!("mkdir -p {prefix}/new/deep")).ok();
        assert_eq!(dfs(&format!("ls {prefix}")).text(), "new\nold\n");
        dfs(&format!("rm -r {prefix}")).failed();
        dfs(&format!("rm -r {prefix}/new")).ok();
    }
    let script = format!("mkdir {point}/old/new\ncd {point}/old\nrm ./new\n");
    cluster.dfs_input(&["shell"], script.as_bytes()).ok();
    assert_eq!(dfs("ls").text(), "old\n");

    // Now the cluster has a directory with the path of the mount point.
    dfs(&format!("mkdir -p /.{point}/old")).ok();
    let created = dfs(&format!("mkdir {point}/new"));
    assert!(created.code() == 0 && created.stderr().contains("warning"), "{}", created.stderr());
    dfs(&format!("rm -r {point}/old")).failed();
    assert_eq!(dfs(&format!("ls {point}")).text(), "new\nold\n");
    // Only the mount has the source, so the target is local too.
    dfs("mkdir /a").ok();
    dfs(&format!("mv {point}/a {point}/b")).ok();
    assert!(mount.path().join("b").exists());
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
    remove(isolated(), &unlisted).ok();
    let listing = isolated().arg("ls").current_dir(unlisted.path()).output().unwrap();
    assert!(String::from_utf8_lossy(&listing.stderr).contains("name a cluster with --nodes"));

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
        ("$0 rm -r ./build $(realpath --relative-to . $1)/build", "another cluster"),
        ("DFS_NODES=$2 $0 rm -rf missing", "pass --nodes"),
        ("DFS_NODES=$2 $0 mkdir -p missing/deep", "pass --nodes"),
        ("DFS_NODES=$2 $0 shutdown --yes", "pass --nodes"),
        ("DFS_NODES=$2 $0 mv ./build /moved", "another cluster"),
        ("echo mkdir missing | DFS_NODES=$2 $0 shell", "pass --nodes"),
        ("$0 --nodes $2 mkdir ./missing", "another cluster"),
        ("cd sub; $0 rm -r ./", "directory's name"),
        ("$0 rm -r ./missing/../build", "no such file"),
        ("touch old new; DFS_NODES=$2 $0 put new old", "another cluster"),
        ("unshare --mount sh -c 'umount -i -l $PWD && $0 rm -r build' $0", "has ended"),
    ] {
        let result = run(script);
        assert!(result.failed().contains(message), "{script}: {}", result.stderr());
    }
    assert!(mount.path().join("build").exists() && other.dfs_ok(&["ls"]).is_empty());
    assert!(run("DFS_NODES=$2 $0 put new /new").stderr().contains("from DFS_NODES"));
    run("DFS_NODES=$2 $0 mkdir ./here $PWD/there && $0 mkdir $1/beside").ok();
    run("test -d here -a -d there -a -d $1/beside").ok();
    run("cd sub && printf 'cd /\nrm -r build' | $0 shell").ok();
    assert!(!mount.path().join("build").exists() && neighbor.path().join("new").exists());
}

/// Runs a script in a mount namespace of its own, with `dfs` as `$0`.
fn isolated(directory: &Path, script: &str) -> CommandResult {
    let mut shell = Command::new("unshare");
    shell.args(["--mount", "bash", "-ec", script]).arg(program("dfs")).env_remove("DFS_NODES");
    CommandResult { line: script.into(), output: shell.current_dir(directory).output().unwrap() }
}

#[test]
fn local_paths_mean_what_they_mean_to_linux() {
    require!(Fuse, UtilLinux);
    let cluster = Cluster::start(1);
    let mount = Mount::with(&[&cluster.addresses()]);
    let script = format!(
        r#"M={} T=$PWD
        {DETACH_OTHER_MOUNTS}
        mkdir -p $M/p/a/b $M/a bind
        for d in . p p/a p/a/b a; do echo $d >$M/$d/f; done
        ln -s a/b $M/p/deep; ln -s $M/a $M/p/absolute; ln -s ../a $M/p/up; ln -s $M/p link
        mount --bind $M/p bind
        for d in $M $M/p $T/bind $T/link/a; do
            cd $d
            for f in ./f ../f ./a/f ./deep/../f ./absolute/f ./up/f $PWD/f $T/link/deep/f; do
                [ "$(cat $f)" = "$($0 cat $f)" ] || echo "$f differs in $d"
            done
        done
        cd $T/link; $0 --json du . | grep -qF '"path":"."'
        $0 get -r $PWD $T/bind/a/b/copy 2>&1 | grep -q itself
        $0 get -r ./a/. $T/copy >&2; test -f $T/copy/b/f
        $0 rm ./absolute; test -d $M/a -a ! -L absolute
        cd $T; $0 rm -r ./bind 2>&1 | grep -q 'mount point'
        mount -i -o remount,bind,ro bind; $0 rm ./bind/f 2>&1 | grep -q read-only"#,
        mount.path().display()
    );
    assert_eq!(isolated(cluster.temp.path(), &script).text(), "");
}

#[test]
fn forced_removals_of_the_same_files_succeed() {
    require!(Fuse);
    let (cluster, first, second) = two_mounts();
    let paths = Vec::from_iter((0..200).map(|number| format!("./{number}")));
    for path in &paths {
        fs::write(first.path().join(path), "data").unwrap();
    }
    let arguments = Vec::from_iter(["rm", "-f"].into_iter().chain(paths.iter().map(|it| &**it)));

    std::thread::scope(|scope| {
        for directory in [first.path(), second.path()].repeat(2) {
            let mut dfs = command("dfs");
            dfs.args(&arguments).current_dir(directory);
            scope.spawn(move || assert!(dfs.status().unwrap().success()));
        }
    });

    assert_eq!(cluster.dfs(&["ls", "/"]).text(), "");
}

#[test]
fn rm_and_mv_need_the_name_of_a_local_directory() {
    require!(Fuse, UtilLinux);
    let cluster = Cluster::start(1);
    let mount = Mount::with(&[&cluster.addresses()]);
    let script = format!(
        r#"M={} T=$PWD
        {DETACH_OTHER_MOUNTS}
        mkdir -p $M/p/e/sub $M/y; ln -s $M/p/e outer; cd $M/p; ln -s e link; ln -s none dangling
        before=$(find $M | sort)
        refuses() {{ if $0 "$@"; then echo "accepted: $*"; fi; }}
        for path in ./e/. ./e/.// ./e/sub/.. ./e/sub/../. $PWD/e/. {{./link,$T/outer}}{{/,/.}}; do
            refuses rm -r $path; refuses mv $path ./new
        done
        refuses rm ./e/sub/.; refuses mv ./e ./new/.; refuses mv ./e ./dangling/
        # These do not mean the cluster's /y.
        refuses mv ./y /moved; refuses mv ../../y /moved
        [[ $(find $M | sort) == "$before" ]]
        $0 mv ./link/sub/ ./e/..; $0 mv ./sub ./link/.; $0 mv ./e/ ./e./; $0 rm -r ././e.//
        $0 rm -r /y/.; ls $M; ls"#,
        mount.path().display()
    );
    assert_eq!(isolated(cluster.temp.path(), &script).text(), "p\ndangling\nlink\n");
}

#[test]
fn an_inherited_secret_yields_to_the_mount_and_to_insecure() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    let key = cluster.temp.file("key", &cluster.dfs_ok(&["keygen", "-"]));
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    let node = "--insecure --listen 127.0.0.1:0 --bootstrap --memory-limit";
    for (name, line, refusal) in [("dfs", "ls /", 1), ("dfs", "ls .", 1), ("dfs-node", node, 2)] {
        let mut program = command(name);
        program.args(line.split(' ')).env("DFS_SECRET_FILE", &key).current_dir(mount.path());
        assert!(program.output().unwrap().status.success(), "{line}");
        let explicit = program.arg("--secret-file").arg(&key).output().unwrap();
        assert_eq!(explicit.status.code(), Some(refusal), "{line}");
    }
}

#[test]
fn diagnosis_runs_in_a_crashed_mount() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mount = Mount::with(&[&cluster.addresses()]);
    let script = r#"$0 doctor; kill -STOP $1
        until grep -q '^State:.T' /proc/$1/status; do sleep 0.05; done
        $0 doctor; kill -KILL $1
        while stat -f . >/dev/null; do sleep 0.05; done
        $0 doctor; $0 status && $0 sessions"#;
    let mut shell = Command::new("sh");
    shell.args(["-c", script]).arg(program("dfs")).arg(mount.pid().to_string());
    let output = shell.env_remove("DFS_NODES").current_dir(mount.path()).output().unwrap();
    let shown = CommandResult { line: script.into(), output }.text();
    for state in ["is running", "is suspended", "has crashed"] {
        assert!(shown.contains(&format!("{} {state}", mount.path().display())), "{shown}");
    }
}

#[test]
fn mv_warns_when_a_file_replaces_a_link_to_a_directory() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    fs::create_dir(mount.path().join("run")).unwrap();
    std::os::unix::fs::symlink("run", mount.path().join("latest")).unwrap();
    for (target, warns) in [("/latest/", false), ("/latest", true), ("/latest", false)] {
        fs::write(mount.path().join("file"), "").unwrap();
        let moved = cluster.dfs(&["mv", "/file", target]);
        assert_eq!((moved.code(), moved.stderr().contains("write /latest/")), (0, warns));
    }
}
