//! Settings that have no effect, and names that could mislead the reader of a report.

use std::fs;
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::process::Stdio;
use std::time::Duration;

use dfs_test_support::{Cluster, KillOnDrop, TempDir, command, wait_until};

use super::fixtures::terminal;

/// Starts a node in an empty directory, and returns its log once that contains `text`.
fn await_log(options: &str, rust_log: &str, text: &str) -> String {
    let temp = TempDir::new();
    let log = temp.path().join("log");
    let mut node = command("dfs-node");
    node.args(["--listen=127.0.0.1:0", "--memory=64MiB"]).args(options.split(' '));
    node.env("RUST_LOG", rust_log).current_dir(temp.path()).stdout(Stdio::null());
    let _node = KillOnDrop(node.stderr(fs::File::create(&log).unwrap()).spawn().unwrap());
    let read = || fs::read_to_string(&log).unwrap();
    wait_until(Duration::from_secs(30), &format!("{options}: {text}"), || read().contains(text));
    read()
}

#[test]
fn log_levels_do_not_hide_warnings() {
    for (level, rust_log, is_unused) in [
        ("Warning", "", false),
        ("verbose", "", false),
        ("err,dfs_node=warning", "", false),
        ("dfs_client=debug", "", false),
        ("warn", "other_program=debug", false),
        ("wran", "", true),
        ("off", "notice", true),
    ] {
        let log = await_log(&format!("--debug-faults --log={level}"), rust_log, "may corrupt");
        assert_eq!(log.contains("has no effect"), is_unused, "{level}: {log}");
    }
    let log = await_log("--debug-faults --log=err,dfs_node::node=info", "", "INFO");
    assert!(!log.contains("WARN"), "{log}");
}

#[test]
fn node_warns_about_unused_settings() {
    await_log("--save-every=1m", "", "--save-every has no effect");
    await_log("--saves=off --save-keep=2", "", "--save-keep has no effect");
    let cluster = Cluster::start(1);
    await_log(&format!("--replicas=3 --join={}", cluster.addresses()), "", "formed with 2");
}

#[test]
fn mount_explains_unused_options_and_subdirectories() {
    for (source, options, code, expected) in [
        ("a", "rw,log=warning,replace,break_locks_after=1s", 0, ""),
        ("a", "log=loud", 0, "'loud' has no effect"),
        ("a", "log_file=syslog", 0, "means ./syslog"),
        ("a", "break_locks_after=1s", 0, "--break-locks-after has no effect"),
        ("a", "remount,cache=1GiB", 0, "--cache has no effect"),
        ("a", "ro,compress", 0, "--compress has no effect"),
        ("a", "nocache,relaxed=5", 0, "relaxed has no effect"),
        ("a", "insecure,secret=/key", 0, "secret has no effect"),
        ("a:/data", "rw", 2, "mount --bind /mnt/dfs/data"),
        ("a,[::1]:7400:/x/y", "rw", 2, "mount --bind /mnt/dfs/x/y"),
    ] {
        // `mount -f` only checks the command line.
        let mut mount = command("dfs-mount");
        let output =
            mount.arg0("mount.dfs").args([source, "/none", "-fo", options]).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{options}: {stderr}");
        assert!(
            stderr.contains(expected) && stderr.is_empty() == expected.is_empty(),
            "{options}: {stderr}"
        );
    }
}

#[test]
fn command_warns_about_unused_options() {
    let cluster = Cluster::start(1);
    for line in ["ls --log=loud", "ls --insecure --secret-file=/none", "get --tar --exclude=a / -"]
    {
        let result = cluster.dfs(&Vec::from_iter(line.split(' ')));
        assert!(result.stderr().contains("has no effect"), "{line}: {}", result.stderr());
        result.ok();
    }
}

#[test]
fn dry_run_with_tar_changes_nothing() {
    let cluster = Cluster::start(1);
    let path = cluster.temp.path().join("empty.tar");
    fs::write(&path, [0u8; 1024]).unwrap();
    let archive = path.to_str().unwrap();
    for [verb, from, to] in [["put", archive, "/new"], ["get", "/", archive]] {
        let result = cluster.dfs(&[verb, "--tar", "--dry-run", from, to]);
        assert_eq!(result.code(), 2, "{verb}: {}", result.stderr());
    }
    assert_eq!(cluster.dfs(&["ls", "/"]).text(), "");
    assert_eq!(fs::read(&path).unwrap(), [0u8; 1024]);
}

#[test]
fn names_cannot_forge_rows_on_a_terminal() {
    const NAME: &str = "/a\n\t\u{202e}\u{2028}b";
    let cluster = Cluster::start(1);
    cluster.dfs_ok(&["mkdir", NAME]);
    cluster.dfs_input(&["put", "-", &format!("{NAME}{NAME}")], b"data").ok();
    for line in [
        "ls /",
        "ls -l --where NAME",
        "stat NAME",
        "stat NAME/missing",
        "du --depth 1 /",
        "quota NAME",
        "get -rn / copy",
        "save saves NAME",
        "restore --check saves",
        "status",
        "quota NAME 1GiB",
    ] {
        let (mut screen, program) = terminal();
        let mut dfs = command("dfs");
        dfs.args(line.split(' ').map(|word| word.replace("NAME", NAME)));
        dfs.env("DFS_NODES", cluster.addresses()).current_dir(cluster.temp.path());
        dfs.stderr(program.try_clone().unwrap()).stdout(program).status().unwrap();
        drop(dfs);
        let mut shown = Vec::new();
        let _ = screen.read_to_end(&mut shown); // A closed terminal ends with EIO.
        let shown = String::from_utf8_lossy(&shown);
        assert!(shown.contains("a????b") || line.starts_with("save"), "{line}: {shown}");
        assert!(!shown.contains("\n\t") && !shown.contains('\u{202e}'), "{line}: {shown}");
    }
    assert_eq!(cluster.dfs(&["ls", "/"]).text().trim_end(), &NAME[1..]);
    assert_eq!(cluster.dfs_json(&["ls", "/"])[0]["name"], NAME[1..]);
}
