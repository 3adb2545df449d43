//! Parsing of hand-written configuration (`node.conf`, secret files, environment variables and
//! mount options), and the errors for common mistakes.

use std::fs;
use std::path::Path;

use dfs_test_support::{Cluster, Mount, StartingNode, TempDir, command, free_port, require, run};

/// A loopback address that no other test uses, so that the default port is free.
fn own_host() -> String {
    let [high, low] = free_port().to_be_bytes();
    format!("127.74.{high}.{low}")
}

/// Generates a secret. Returns its path and its key.
fn keygen(directory: &Path) -> (String, String) {
    let path = directory.join("the secret #1").to_str().unwrap().to_string();
    run("dfs", &["keygen", &path], None).ok();
    let key = fs::read_to_string(&path).unwrap().trim().to_string();
    (path, key)
}

#[test]
fn accepts_loosely_formatted_config() {
    require!(Fuse);
    let temp = TempDir::new();
    let (secret, key) = keygen(temp.path());
    let text = format!("\u{feff}# made with `dfs keygen`\r\n\r\n'{key}' \t; the first\r\n");
    fs::write(&secret, text).unwrap();
    let host = own_host();
    let lines = [
        "\u{feff}; The first node",
        "",
        &format!("Listen\t=\u{a0}{host}  # the default port"),
        &format!("peers = {host}:7400, "),
        &format!("secret = \"{secret}\""),
        "log_format = 'text'",
        "memory = 64 MiB # of 24 GiB",
        "zone=rack#7",
        "debug-faults = No\t; only for tests",
        "replicas = 1",
    ];
    let file = temp.file("node.conf", lines.join("\r\n").as_bytes());
    let arguments = ["--config", file.to_str().unwrap()];
    let node = StartingNode::spawn(&arguments, &temp.path().join("log")).ready();
    assert_eq!(node.address, format!("{host}:7400"));

    // Generated lists often have a trailing comma.
    let mut status = command("dfs");
    status.env("DFS_NODES", format!("{host}, ")).env("DFS_SECRET_FILE", &secret);
    let status = status.args(["--json", "status"]).output().unwrap();
    let shown = String::from_utf8_lossy(&status.stdout);
    assert!(shown.contains("\"rack#7\""), "{shown} {status:?}");
    let can_stop = ["--nodes", &host, "--secret-file", &secret, "can-stop", &host];
    assert!(
        run("dfs", &can_stop, None).failed().contains("must not stop"),
        "can-stop must find the node by an address without a port"
    );
    let mount = Mount::with(&["-o", &format!("secret_file={secret},cache=64MiB"), &host]);
    fs::write(mount.path().join("a"), "from the mount").unwrap();
    assert!(mount.unmount().success());
}

#[test]
fn empty_environment_variables_are_ignored() {
    for (program, arguments) in [("dfs", &["keygen", "-"][..]), ("dfs-node", &["--memory-limit"])] {
        let mut command = command(program);
        let output =
            command.env("DFS_NODES", "").env("DFS_SECRET_FILE", "").args(arguments).output();
        let output = output.unwrap();
        assert!(output.status.success(), "{program}: {output:?}");
    }
}

#[test]
fn misplaced_secret_is_never_printed() {
    require!(Fuse);
    let temp = TempDir::new();
    let (_, key) = keygen(temp.path());
    let point = temp.path().to_str().unwrap();
    let shows_no_key = |output: &std::process::Output| {
        let message = [output.stdout.clone(), output.stderr.clone()].concat();
        let message = String::from_utf8_lossy(&message).into_owned();
        let digits = key.rsplit('-').next().unwrap();
        assert!(!message.contains(&digits[..8]), "{}", message.replace(digits, "DIGITS"));
        message
    };
    let cluster = Cluster::start(1);
    let nodes = ["--nodes", &cluster.addresses()];
    for (program, arguments) in [
        ("dfs", [&nodes[..], &["ls"]].concat()),
        ("dfs", [&nodes[..], &["shell"]].concat()),
        ("dfs-mount", [&nodes[..], &[point]].concat()),
        ("dfs-node", vec!["--memory", "0"]),
    ] {
        let output = command(program).env("DFS_SECRET_FILE", &key).args(arguments).output();
        let output = output.unwrap();
        let message = shows_no_key(&output);
        assert_eq!(output.status.code(), Some(1), "{program}");
        assert!(message.contains("pass its path"), "{program}: {message}");
        let help = command(program).env("DFS_SECRET_FILE", &key).arg("--help").output().unwrap();
        shows_no_key(&help);
    }
    // The key was put into the configuration file by mistake.
    for line in [key.clone(), format!("secret {key}"), format!("secret-key = {key}")] {
        let file = temp.file("node.conf", line.as_bytes());
        let output = command("dfs-node").arg("--config").arg(&file).output().unwrap();
        let message = shows_no_key(&output);
        assert!(message.contains("node.conf:1: unknown option"), "{message}");
    }
    let output = command("dfs-mount").args(["-o", &format!("key={key}"), point]).output();
    shows_no_key(&output.unwrap());
}

#[test]
fn invalid_values_get_hints() {
    let temp = TempDir::new();
    let point = temp.path().to_str().unwrap();
    for (program, arguments, message) in [
        ("dfs-node", ["--memory", "8"], "8 bytes is too small: a storage node needs"),
        ("dfs-node", ["--rate", "20"], "add a unit"),
        ("dfs-node", ["--http", "10.0.0.1"], "for example, 10.0.0.1:7480"),
        ("dfs-node", ["--listen", "7400"], "expected host:port"),
        ("dfs-mount", ["-ocache=512", point], "add a unit"),
    ] {
        let refused = run(program, &arguments, None);
        assert_eq!(refused.code(), 2, "{arguments:?}");
        assert!(refused.stderr().contains(message), "{arguments:?}: {}", refused.stderr());
    }
    let file = temp.file("node.conf", b"# a node\nmemory = 8 # of 24\n");
    let refused = run("dfs-node", &["--config", file.to_str().unwrap()], None);
    assert!(refused.stderr().contains("node.conf:2: invalid value '8'"), "{}", refused.stderr());
}

/// A configuration file copied from a machine with more memory must not keep the node from
/// starting.
#[test]
fn warns_if_memory_exceeds_machine() {
    let temp = TempDir::new();
    let address = format!("unix:{}/node", temp.path().display());
    let arguments = ["--listen", &address, "--memory", "900TiB"];
    let node = StartingNode::spawn(&arguments, &temp.path().join("log")).ready();
    let log = node.log_text();
    assert!(log.contains("this machine or its cgroup has only"), "{log}");
}
