//! Interactive and scripted use of `dfs`: the shell, `status`, `top`, signals, and cleanup after
//! failures.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, symlink};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use dfs_test_support::{
    Cluster, KillOnDrop, Mount, Options, READY_TIMEOUT, StartingNode, TempDir, command, dfs_with,
    free_port, program, random_bytes, require, run_with_timeout, send_signal, wait_child,
    wait_until,
};

use super::fixtures::terminal;

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[test]
fn programs_that_are_built_in_a_clone_name_their_commit() {
    require!(Git);
    let mut git = Command::new("git");
    git.args(["rev-parse", "--show-prefix"]).current_dir(dfs_test_support::workspace_root());
    let is_clone = git.output().unwrap().stdout == b"\n";

    let versions = ["dfs", "dfs-node", "dfs-mount"].map(|name| {
        let line = dfs_test_support::run(name, &["--version"], None).text();
        line.strip_prefix(name).unwrap().to_string()
    });
    assert!(versions.iter().all(|version| *version == versions[0]), "{versions:?}");
    assert!(!is_clone || versions[0].contains(", commit "), "{versions:?}");
}

#[test]
fn script_uses_one_session_and_stops_on_error() {
    let cluster = Cluster::start(1);
    let local = cluster.temp.file("a file", b"content\n");
    let script = format!(
        "# a comment\n\nmkdir -p /a/b\ncd /a\ndfs put '{}' b/x\\ y\nls b\ncd b\npwd\ncat 'x y'\n\
        ls ..\ncd\npwd\nstatus --json\nls /missing\nmkdir /never\n",
        local.display()
    );
    let finished = cluster.dfs_input(&["shell"], script.as_bytes());
    assert!(finished.code() == 1 && finished.stderr().contains("/missing: no such file"));
    let shown = text(&finished.output.stdout);
    let (before, status) = shown.split_once('{').expect("the status");
    assert_eq!(before, "x y\n/a/b\ncontent\nb\n/\n");
    assert!(status.contains("\"sessions\":1"), "one session for all commands: {status}");
    assert_eq!(text(&cluster.dfs_ok(&["ls"])), "a\n");
    for (script, code) in [("ls 'x", 2), ("nonsense", 2), ("exit\nnonsense", 0), ("ls --help", 0)] {
        assert_eq!(cluster.dfs_input(&["shell"], script.as_bytes()).code(), code, "{script}");
    }
    let script = b"mkdir /d\nmv /d /d/\nstat /d\n";
    let shown = text(&cluster.dfs_input(&["--json", "shell"], script).ok());
    assert!(shown.starts_with('{'), "`--json` affects only commands that support it: {shown}");
}

#[test]
fn signal_terminates_idle_script() {
    let cluster = Cluster::start(1);
    let local = cluster.temp.file("local", b"content");
    let mut child = command("dfs")
        .args(["--nodes", &cluster.addresses(), "shell"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("dfs starts");
    let mut input = child.stdin.take().expect("piped");
    // After the first `put`, the shell catches signals in order to remove partial uploads.
    writeln!(input, "put '{}' /file\npwd", local.display()).expect("a pipe");
    let mut output = BufReader::new(child.stdout.take().expect("piped"));
    output.read_line(&mut String::new()).expect("the output of `pwd`");
    terminate(&mut child);
}

/// Sends SIGTERM and asserts that it terminates the process.
fn terminate(child: &mut Child) {
    send_signal(child.id(), libc::SIGTERM);
    let status = wait_child(child, Duration::from_secs(20), "the process exits");
    assert_eq!(status.signal(), Some(libc::SIGTERM));
}

/// Starts a `dfs` subcommand with `terminal` as its controlling terminal.
fn start_on(terminal: &File, cluster: &Cluster, command: &str) -> KillOnDrop {
    let stdio = || Stdio::from(terminal.try_clone().expect("a descriptor"));
    let child = Command::new("setsid")
        .args(["--ctty", program("dfs").to_str().expect("text")])
        .args(["--nodes", &cluster.addresses(), command])
        .env("XDG_STATE_HOME", cluster.temp.path())
        .env("TERM", "xterm")
        .stdin(stdio())
        .stdout(stdio())
        .stderr(stdio())
        .spawn();
    KillOnDrop(child.expect("util-linux has `setsid`"))
}

#[test]
fn terminal_output_masks_control_characters() {
    let cluster = Cluster::start(1);
    cluster.dfs_ok(&["mkdir", "/a\x1b[2Jb"]);
    assert_eq!(text(&cluster.dfs_ok(&["ls"])), "a\x1b[2Jb\n", "piped output is not masked");
    let (mut screen, program_end) = terminal();
    let mut ls = command("dfs");
    ls.args(["--nodes", &cluster.addresses(), "ls"]).stdout(program_end);
    assert!(ls.status().expect("dfs runs").success());
    drop(ls); // Closes its copy of the slave.
    let mut shown = Vec::new();
    let _ = screen.read_to_end(&mut shown); // A pty reports EOF as EIO.
    assert_eq!(text(&shown), "a?[2Jb\r\n");
    let refused = cluster.dfs(&["rm", "/a\x1b[2Jb/c"]).failed();
    assert!(!refused.contains('\x1b'), "{refused:?}");
}

#[test]
fn ctrl_c_cancels_command_but_not_shell() {
    require!(UtilLinux);
    let cluster = Cluster::start(1);
    let (mut keys, shell_end) = terminal();
    let mut shell = start_on(&shell_end, &cluster, "shell");
    let mut screen = keys.try_clone().expect("a descriptor");
    // Drain the output so that the shell does not block. Finishes when the slave is closed.
    let shown = std::thread::spawn(move || {
        let mut shown = Vec::new();
        let _ = screen.read_to_end(&mut shown); // A pty reports EOF as EIO.
        text(&shown)
    });
    let mut press = |text: &str| keys.write_all(text.as_bytes()).expect("a terminal");
    let exists = |path: &str| cluster.dfs(&["stat", path]).code() == 0;
    press("mkdir /one\r");
    wait_until(Duration::from_secs(20), "the first command is done", || exists("/one"));
    // This `put` blocks on stdin. Meanwhile, its partial file is a third inode.
    press("put - /one/file\r");
    let is_waiting = || cluster.dfs_json(&["df"])["inodes"] == 3;
    wait_until(Duration::from_secs(20), "`put` waits for input", is_waiting);
    press("\x03");
    wait_until(Duration::from_secs(20), "the partial file is removed", || !is_waiting());
    press("mkdir /on\ttwo\r");
    wait_until(Duration::from_secs(20), "Tab has completed the path", || exists("/one/two"));
    // The next `get` blocks on a FIFO whose reader opens it late and reads only one byte.
    cluster.dfs_input(&["put", "-", "/large"], &random_bytes(1, 1 << 20)).ok();
    let pipe = cluster.temp.path().join("pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().expect("mkfifo runs").success());
    press(&format!("get /large '{}'\r", pipe.display()));
    let reader = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(&pipe);
    let mut reader = reader.expect("a pipe");
    let has_bytes = || reader.read(&mut [0]).is_ok_and(|count| count == 1);
    wait_until(Duration::from_secs(20), "the file begins to arrive", has_bytes);
    press("\x03");
    wait_until(Duration::from_secs(20), "the prompt returns", || {
        press("mkdir /one/three\r");
        exists("/one/three")
    });
    // Ctrl-D takes effect only at the prompt.
    let mut ended = None;
    wait_until(Duration::from_secs(20), "Ctrl-D has ended the shell", || {
        press("\x04");
        ended = shell.0.try_wait().expect("a child");
        ended.is_some()
    });
    drop(shell_end);
    let shown = shown.join().expect("the output is read to its end");
    assert_eq!(ended.and_then(|status| status.code()), Some(0), "{shown}");
    let history = cluster.temp.path().join("dfs/history");
    let kept = fs::read_to_string(&history).expect("a history");
    assert!(kept.contains("mkdir /one/two"), "{kept}");
    assert_eq!(history.metadata().unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn pasted_lines_are_separate_commands() {
    require!(UtilLinux);
    let cluster = Cluster::start(1);
    let (mut keys, shell_end) = terminal();
    let _shell = start_on(&shell_end, &cluster, "shell");
    let mut wait_for_prompt = {
        let mut screen = BufReader::new(keys.try_clone().expect("a descriptor"));
        // The line editor enables bracketed paste for each prompt.
        move || {
            let mut shown = Vec::new();
            while !shown.ends_with(b"\x1b[?2004h") {
                screen.read_until(b'h', &mut shown).expect("a terminal");
            }
        }
    };

    wait_for_prompt();
    let lines = "mkdir /a # it's first\r\rmkdir '/b\rc' \\\r  /d \\\r# /e\r\
                 cd /missing\rmkdir /skipped\r";
    write!(keys, "\x1b[200~{lines}\x1b[201~\r").expect("a terminal");
    wait_for_prompt();
    assert_eq!(text(&cluster.dfs_ok(&["ls"])), "a\nb\nc\nd\n");
}

/// The first shell is signaled in the middle of a command. The second has almost finished its
/// command or is back at the prompt.
#[test]
fn terminated_shell_leaves_no_partial_files() {
    require!(UtilLinux);
    let cluster = Cluster::start(1);
    let local = cluster.temp.file("local", b"content");
    for line in ["put - /file\r".to_string(), format!("put '{}' /file\r", local.display())] {
        let (mut keys, shell_end) = terminal();
        let mut shell = start_on(&shell_end, &cluster, "shell");
        keys.write_all(line.as_bytes()).expect("a terminal");
        let has_started = || cluster.dfs_json(&["df"])["inodes"] == 2;
        wait_until(Duration::from_secs(20), "the command has begun", has_started);
        terminate(&mut shell.0);
        let left = text(&cluster.dfs_ok(&["ls"]));
        assert!(!left.starts_with('.'), "{line:?} leaves {left}");
        let is_freed = || cluster.dfs_json(&["df"])["inodes"] == 1 + left.lines().count();
        wait_until(Duration::from_secs(20), "the partial file is freed", is_freed);
    }
}

#[test]
fn top_exits_on_hangup() {
    require!(UtilLinux);
    let cluster = Cluster::start(1);
    let (mut screen, top_end) = terminal();
    let mut top = start_on(&top_end, &cluster, "top");
    drop(top_end);
    let mut shown = String::new();
    let mut piece = [0; 4096];
    while !shown.contains("quit") {
        let length = screen.read(&mut piece).expect("`top` draws its screen");
        shown += &text(&piece[..length]);
    }
    drop(screen);
    let status = wait_child(&mut top.0, Duration::from_secs(20), "the process exits");
    assert_eq!(status.signal(), Some(libc::SIGHUP));
}

#[test]
fn top_reconnects_to_new_cluster() {
    require!(UtilLinux);
    let mut cluster = Cluster::start_with(1, Options { unix: true, ..Options::default() });
    let (mut screen, top_end) = terminal();
    let _top = start_on(&top_end, &cluster, "top");
    // Drain the output so that `top` does not block.
    std::thread::spawn(move || std::io::copy(&mut screen, &mut std::io::sink()));
    // Expect two sessions: one for `top`, and one for the `dfs shell` that requests the status.
    let has_session = |cluster: &Cluster| {
        let shown = text(&cluster.dfs_input(&["shell"], b"status --json\n").ok());
        shown.contains("\"sessions\":2")
    };
    wait_until(Duration::from_secs(20), "`top` has a session", || has_session(&cluster));
    cluster.dfs_ok(&["shutdown"]);
    cluster.nodes[0].wait(Duration::from_secs(20));
    cluster.nodes.clear();
    cluster.add(); // At the same address.
    wait_until(Duration::from_secs(30), "`top` has reconnected", || has_session(&cluster));
}

#[test]
fn log_and_status_use_same_node_ids() {
    let cluster = Cluster::start(1);
    let leader = cluster.leader();
    let log = cluster.nodes[0].log_text();
    let mut lines = log.lines().filter(|line| line.contains("leader changed"));
    assert!(
        lines.next_back().is_some_and(|line| line.contains(&format!("leader={leader} "))),
        "{log}"
    );
}

#[test]
fn shutdown_prompts_for_confirmation() {
    require!(UtilLinux);
    let mut cluster = Cluster::start(1);
    cluster.dfs_ok(&["mkdir", "/d"]);
    for (answer, code) in [("n\r", 1), ("\r", 1), ("\x04", 1), ("yes\r", 0)] {
        let (mut screen, shutdown_end) = terminal();
        let mut shutdown = start_on(&shutdown_end, &cluster, "shutdown");
        drop(shutdown_end);
        let mut shown = String::new();
        let mut piece = [0; 4096];
        while !shown.contains("[y/N] ") {
            let length = screen.read(&mut piece).expect("the confirmation prompt");
            shown += &text(&piece[..length]);
        }
        assert!(shown.contains("1 node, 1 file or directory ("), "{shown}");
        screen.write_all(answer.as_bytes()).expect("a terminal");
        let mut rest = Vec::new();
        let _ = screen.read_to_end(&mut rest); // A pty reports EOF as EIO.
        let status = wait_child(&mut shutdown.0, Duration::from_secs(20), "the process exits");
        assert_eq!(status.code(), Some(code), "{answer:?}: {}", text(&rest));
        assert_eq!(text(&rest).contains("dfs: shut down cluster"), code == 0, "{}", text(&rest));
        if code == 1 {
            cluster.dfs_ok(&["ls"]);
        }
    }
    std::net::TcpListener::bind(&cluster.nodes[0].address).expect("the address is free again");
    assert!(cluster.nodes[0].wait(Duration::from_secs(20)).success());
}

#[test]
fn status_starts_with_health_verdict() {
    let mut cluster = Cluster::start(3);
    let first_line = |cluster: &Cluster| {
        let shown = text(&cluster.dfs_ok(&["status"]));
        shown.lines().next().unwrap_or_default().to_string()
    };
    let healthy = "Healthy: 3 nodes, every chunk has 2 copies.";
    wait_until(Duration::from_secs(20), "healthy", || first_line(&cluster) == healthy);
    cluster.nodes[2].kill();
    let codes = |cluster: &Cluster| {
        let status = cluster.dfs_json(&["status"]);
        let problems = status["problems"].as_array().expect("problems").clone();
        let code = |problem: &serde_json::Value| problem["code"].as_str().map(str::to_string);
        (status["health"].clone(), problems.iter().filter_map(code).collect::<Vec<_>>())
    };
    wait_until(Duration::from_secs(20), "the failure is reported", || {
        codes(&cluster) == ("degraded".into(), vec!["TOO_FEW_NODES".into(), "NODE_DOWN".into()])
    });
    assert!(first_line(&cluster).ends_with("start 1 more node. [TOO_FEW_NODES]"));
    cluster.nodes[1].kill();
    wait_until(Duration::from_secs(30), "there is no leader", || {
        first_line(&cluster).starts_with("Critical: no quorum: 1 of 3 voters reachable")
    });
}

/// The usage text of `dfs` is covered by its unit tests.
#[test]
fn usage_omits_optional_flags() {
    for (name, arguments, usage) in [
        ("dfs-node", vec!["--zone", "a", "--join", "a:1", "--peers", "a:1"], "[OPTIONS]"),
        ("dfs-mount", vec!["--cache", "1GiB"], "[OPTIONS] [SOURCE] MOUNTPOINT"),
    ] {
        let refused = command(name).args(arguments).output().expect("the program starts");
        assert_eq!(refused.status.code(), Some(2));
        let shown = text(&refused.stderr);
        assert!(shown.contains(&format!("\nUsage: {name} {usage}\n")), "{shown}");
    }
}

/// The first node in `--nodes` may be outside the cluster while it is restarting or partitioned.
#[test]
fn status_skips_node_without_cluster() {
    let cluster = Cluster::start(1);
    let [alone, nobody] = [0; 2].map(|_| format!("127.0.0.1:{}", free_port()));
    let arguments = ["--listen", &alone, "--join", &nobody, "--memory", "64MiB"];
    let _waits = StartingNode::spawn(&arguments, &cluster.temp.path().join("alone.log"));
    let first_line = |nodes: &str| {
        let shown = dfs_with(nodes, &["--op-timeout", "2s", "status"], None).stdout();
        shown.lines().next().unwrap_or_default().to_string()
    };
    let waits = "Critical: no cluster yet: waiting for the nodes given with --join. [NO_CLUSTER]";
    wait_until(Duration::from_secs(20), "the node responds", || first_line(&alone) == waits);
    for _ in 0..5 {
        let shown = first_line(&format!("{alone},{}", cluster.addresses()));
        assert!(shown.starts_with("Degraded: 1 node stores data"), "{shown}");
    }
}

#[test]
fn status_watch_repeats() {
    let cluster = Cluster::start(1);
    let child = command("dfs")
        .args(["--nodes", &cluster.addresses(), "status", "--watch"])
        .stdout(Stdio::piped())
        .spawn();
    let mut watch = KillOnDrop(child.expect("dfs starts"));
    let output = BufReader::new(watch.0.stdout.take().expect("piped"));
    let reports = output.lines().map_while(Result::ok).filter(|line| line.starts_with("Degraded:"));
    let (shown, _) =
        run_with_timeout(Duration::from_secs(60), "two reports", move || reports.take(2).count());
    assert_eq!(shown, 2);
}

#[test]
fn status_watch_json_keeps_errors_off_stdout() {
    let temp = TempDir::new();
    let out = temp.path().join("out");
    let err = temp.path().join("err");
    let child = command("dfs")
        .args(["--nodes", "unix:/nonexistent/node", "--op-timeout", "100ms"])
        .args(["--json", "status", "--watch"])
        .stdout(File::create(&out).unwrap())
        .stderr(File::create(&err).unwrap())
        .spawn();
    let watch = KillOnDrop(child.expect("dfs starts"));
    let read_text = |path: &Path| fs::read_to_string(path).unwrap();
    let has_failed = || !(read_text(&out) + &read_text(&err)).is_empty();
    wait_until(Duration::from_secs(20), "an error is printed", has_failed);
    drop(watch);
    assert_eq!(read_text(&out), "");
}

#[test]
fn doctor_causes_no_node_warnings() {
    let cluster = Cluster::start(1);
    // Ignore the exit code: this machine may be unable to mount.
    let shown = cluster.dfs(&["doctor"]).stdout();
    assert!(shown.contains(", like this program"), "{shown}");
    let log = cluster.nodes[0].log_text();
    assert!(!log.contains("closed a connection"), "{log}");
}

#[test]
fn unwritable_log_is_not_fatal() {
    require!(Fuse);
    let temp = TempDir::new();
    let address = format!("unix:{}", temp.path().join("node").display());
    let full = Path::new("/dev/full");
    let node = StartingNode::spawn(&["--listen", &address, "--memory", "64MiB"], full);
    assert!(node.is_ready_within(READY_TIMEOUT), "the node survives a failed log write");
    let mut command = command("dfs");
    command.args(["--nodes", &address, "ls", "/missing"]).stderr(File::create(full).unwrap());
    assert_eq!(command.status().expect("dfs runs").code(), Some(1));
    let quiet = |program: &str, arguments: &[&str]| {
        let mut command = dfs_test_support::command(program);
        command.args(arguments).stdout(Stdio::null()).stderr(File::create(full).unwrap());
        command.status().expect("the program runs").code()
    };
    assert_eq!(
        quiet("dfs-node", &["--listen", "0.0.0.0:0"]),
        Some(1),
        "a public address requires a secret"
    );
    let point = temp.path().join("mnt");
    fs::create_dir(&point).unwrap();
    let point = point.to_str().expect("UTF-8");
    // `suid` makes the mount print a warning.
    assert_eq!(quiet("dfs-mount", &["--nodes", &address, "-o", "suid", point]), Some(0));
    dfs_test_support::run("dfs", &["umount", point], None).ok();
}

#[test]
fn failed_get_preserves_local_file() {
    let options = Options { extra: vec!["--debug-faults"], ..Options::default() };
    let cluster = Cluster::start_with(1, options);
    let directory = cluster.temp.path().join("local");
    fs::create_dir(&directory).unwrap();
    let copy = directory.join("copy");
    fs::write(&copy, "the copy of yesterday").unwrap();
    let target = copy.to_str().expect("UTF-8");
    cluster.dfs_input(&["put", "-", "/file"], &random_bytes(1, 1 << 20)).ok();
    let located = cluster.dfs_json(&["locate", "/file"]);
    cluster.dfs_ok(&["debug", "drop", located["extents"][0]["chunk"].as_str().expect("a chunk")]);
    cluster.dfs(&["--op-timeout", "3s", "get", "/file", target]).failed();
    assert_eq!(fs::read_to_string(&copy).expect("still there"), "the copy of yesterday");
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 1, "no partial file remains");
    cluster.dfs_input(&["put", "-", "/file"], b"the copy of today").ok();
    cluster.dfs_ok(&["get", "/file", target]);
    assert_eq!(fs::read_to_string(&copy).unwrap(), "the copy of today");
}

#[test]
fn interrupted_put_cleans_up() {
    let cluster = Cluster::start(1);
    let mut child = command("dfs")
        .args(["--nodes", &cluster.addresses(), "put", "-", "/file"])
        .stdin(Stdio::piped())
        .spawn()
        .expect("dfs starts");
    let is_waiting = || cluster.dfs_json(&["df"])["inodes"] == 2;
    wait_until(Duration::from_secs(20), "`put` waits for input", is_waiting);
    // A logout sends both signals together. Avoid SIGINT, which is ignored if the tests run as a
    // shell's background job.
    send_signal(child.id(), libc::SIGTERM);
    send_signal(child.id(), libc::SIGHUP);
    let status = wait_child(&mut child, Duration::from_secs(20), "the process exits");
    let was_signaled = matches!(status.signal(), Some(libc::SIGTERM | libc::SIGHUP));
    assert!(was_signaled, "must re-raise the signal: {status}");
    assert_eq!(text(&cluster.dfs_ok(&["ls"])), "");
    wait_until(Duration::from_secs(20), "the partial file is freed", || !is_waiting());
}

/// With many small files, the signal often arrives while a create is in flight.
#[test]
fn interrupted_multi_file_put_cleans_up() {
    let cluster = Cluster::start(3);
    let files: Vec<_> = (0..500).map(|n| cluster.temp.file(&format!("f{n}"), b"x")).collect();
    for round in 0..20 {
        let directory = format!("/d{round}");
        cluster.dfs_ok(&["mkdir", &directory]);
        let mut command = command("dfs");
        command.args(["--nodes", &cluster.addresses(), "put"]).args(&files).arg(&directory);
        let mut put = KillOnDrop(command.spawn().expect("dfs starts"));
        let list = || text(&cluster.dfs_ok(&["ls", &directory]));
        wait_until(Duration::from_secs(20), "the upload has started", || !list().is_empty());
        send_signal(put.0.id(), libc::SIGTERM);
        wait_child(&mut put.0, Duration::from_secs(20), "the process exits");
        let left = list();
        assert!(!left.lines().any(|name| name.starts_with('.')), "round {round}: {left}");
    }
}

#[test]
fn put_and_mv_refuse_accidental_overwrite() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let local = cluster.temp.file("local", b"content");
    let local = local.to_str().expect("UTF-8");
    let refused = |arguments: &[&str], why: &str| cluster.dfs(arguments).failed().contains(why);
    // If this created a file named `missing`, the next upload would overwrite it.
    assert!(refused(&["put", local, "/missing/"], "not a directory"));
    cluster.dfs_ok(&["put", local, "/file"]);
    assert!(refused(&["put", local, "/file/"], "not a directory"));
    assert!(refused(&["mv", "/file", "/missing/"], "not a directory"));
    cluster.dfs_ok(&["mkdir", "/a/"]);
    cluster.dfs_ok(&["mv", "/a", "/b/"]);
    cluster.dfs_ok(&["mv", "/file", "/b/"]);
    cluster.dfs_ok(&["put", local, "/b/"]);
    assert_eq!(text(&cluster.dfs_ok(&["ls", "/b"])), "file\nlocal\n");
    let elsewhere = cluster.temp.path().join("elsewhere");
    fs::create_dir(&elsewhere).unwrap();
    fs::write(elsewhere.join("local"), b"other content").unwrap();
    let other = elsewhere.join("local").display().to_string();
    assert!(refused(&["put", local, &other, "/b"], "same name"));
    assert_eq!(cluster.dfs_ok(&["cat", "/b/local"]), b"content");
    let mount = Mount::new(&cluster);
    symlink("b", mount.path().join("link")).unwrap();
    cluster.dfs_ok(&["put", &other, "/link"]);
    assert_eq!(cluster.dfs_ok(&["cat", "/b/local"]), b"other content");
    assert!(mount.path().join("link").is_symlink());
    symlink("loop", mount.path().join("loop")).unwrap();
    assert!(refused(&["put", local, "/loop"], "specify the link's target"));
}

#[test]
fn put_and_get_preserve_mode() {
    let cluster = Cluster::start(1);
    let script = cluster.temp.file("script", b"#!/bin/sh\n");
    fs::set_permissions(&script, fs::Permissions::from_mode(0o700)).unwrap();
    cluster.dfs_ok(&["put", script.to_str().expect("UTF-8"), "/script"]);
    let listed = text(&cluster.dfs_ok(&["ls", "-l"]));
    assert!(listed.starts_with("-rwx------ "), "{listed}");
    let back = cluster.temp.path().join("back");
    cluster.dfs_ok(&["get", "/script", back.to_str().expect("UTF-8")]);
    assert_eq!(back.metadata().unwrap().permissions().mode() & 0o777, 0o700);
}

#[test]
fn concurrent_recursive_removes_succeed() {
    let cluster = Cluster::start(1);
    let paths: Vec<String> = (0..300).map(|number| format!("/d/{number}")).collect();
    let paths = paths.iter().map(String::as_str);
    cluster.dfs_ok(&["mkdir", "-p"].into_iter().chain(paths).collect::<Vec<_>>());
    let nodes = cluster.addresses();
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| dfs_with(&nodes, &["rm", "-rf", "/d"], None).ok());
        }
    });
}

#[test]
fn put_respects_umask_and_existing_mode() {
    let cluster = Cluster::start(1);
    let put = |umask: &str| {
        let dfs = program("dfs");
        let nodes = cluster.addresses();
        let line = format!("umask {umask}; echo | '{}' --nodes {nodes} put - /key", dfs.display());
        let status = Command::new("sh").args(["-c", &line]).status().expect("sh runs");
        assert!(status.success());
        text(&cluster.dfs_ok(&["ls", "-l"]))
    };
    assert!(put("077").starts_with("-rw------- "), "a new file follows the umask");
    assert!(put("022").starts_with("-rw------- "), "an overwritten file keeps its mode");
}

/// The node is suspended for five seconds.
#[test]
fn recover_waits_for_slow_node() {
    let cluster = Cluster::start(1);
    let node = cluster.nodes[0].pid();
    send_signal(node, libc::SIGSTOP);
    let wakes = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_secs(5));
        send_signal(node, libc::SIGCONT);
    });
    let error = cluster.dfs(&["recover"]).failed();
    wakes.join().expect("the node resumes");
    assert!(error.contains("cannot recover: "), "a slow node needs no recovery: {error}");
}
