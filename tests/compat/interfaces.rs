//! Checks that the names which scripts and monitoring depend on still exist: commands, flags,
//! environment variables, JSON keys, metrics, health codes and HTTP routes.
//!
//! The test runs the real binaries and looks for every name in `interfaces.txt`. Never remove a
//! name from that file. To add the names of a new release, run:
//!
//!     DFS_FREEZE=1 cargo test --test compat

use std::collections::BTreeSet;
use std::time::Duration;
use std::{fs, thread};

use dfs_test_support::{
    Cluster, Mount, Options, free_port, http, require, run, wait_until, workspace_root,
};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Commands to run with `--json`, in order. `TMP` stands for a local directory. These also cover
/// the short flags that have no line of their own in `--help`.
const JSON_COMMANDS: &[&str] = &[
    "put -R --dry-run TMP/in /dir",
    "put -a TMP/in /dir",
    "get -R --dry-run /dir TMP/out",
    "get -a /dir TMP/out",
    "ls -a --where /dir",
    "stat /dir/file",
    "locate /dir/file",
    "df",
    "df --breakdown",
    "du /dir",
    "du --by-owner /dir",
    "quota /dir 1GiB",
    "snapshot",
    "diff /live/.snap/empty /live",
    "save TMP/saves",
    "restore --check TMP/saves",
    "fsck",
    "status",
    "sessions",
    "bench --quick --rounds 1 --only stat TMP/out",
];

/// The observed names, each as `scope: name`.
#[derive(Default)]
struct Names(BTreeSet<String>);

impl Names {
    fn add(&mut self, scope: &str, name: &str) {
        self.0.insert(format!("{scope}: {name}"));
    }

    /// Adds the flags, environment variables and subcommands from `--help`, recursively.
    fn add_help(&mut self, command: &str) {
        let words: Vec<&str> = command.split(' ').chain(["--help"]).collect();
        let help = run(words[0], &words[1..], None).text();
        let options =
            help.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --"));
        let flags = options
            .flat_map(|line| line.split_whitespace().take_while(|word| word.starts_with('-')));
        let variables = help.split(|c: char| !c.is_ascii_uppercase() && c != '_');
        for name in flags.chain(variables.filter(|word| word.starts_with("DFS_"))) {
            let name = name.split([',', '[']).next().unwrap();
            // Global options are listed once, under the binary.
            if !self.0.contains(&format!("{}: {name}", words[0])) {
                self.add(command, name);
            }
        }
        let section = help.lines().skip_while(|line| *line != "Commands:").skip(1);
        for line in section.map_while(|line| line.strip_prefix("  ")) {
            let name = line.split(' ').next().unwrap();
            if !matches!(name, "" | "help") {
                self.add(command, name);
                self.add_help(&format!("{command} {name}"));
            }
        }
    }

    /// Adds the path of every key, such as `.nodes[].address`.
    fn add_keys(&mut self, scope: &str, path: &str, value: &Value) {
        match value {
            Value::Object(fields) => {
                for (key, value) in fields {
                    let path = format!("{path}.{key}");
                    self.add(scope, &path);
                    self.add_keys(scope, &path, value);
                }
            }
            Value::Array(items) => {
                items.iter().for_each(|item| self.add_keys(scope, &format!("{path}[]"), item));
            }
            _ => {}
        }
    }

    fn add_command(&mut self, cluster: &Cluster, line: &str) {
        let temp = cluster.temp.path().to_str().unwrap();
        let words: Vec<String> = line.split(' ').map(|word| word.replace("TMP", temp)).collect();
        let words: Vec<&str> = words.iter().map(String::as_str).chain(["--json"]).collect();
        // Ignore the exit code, which `diff` and `status` use to report their result.
        let result = cluster.dfs(&words);
        let value = serde_json::from_str(&result.stdout())
            .unwrap_or_else(|error| panic!("`{line}`: {error}: {}", result.stderr()));
        self.add_keys(&format!("dfs {} --json", words[0]), "", &value);
    }

    fn add_http(&mut self, binary: &str, address: &str) {
        for route in ["/", "/healthz", "/readyz", "/status.json", "/metrics"] {
            let (200, _, body) = http::get(address, route, &[]) else { continue };
            self.add(&format!("{binary} routes"), route);
            match route {
                "/status.json" => self.add_keys(route, "", &serde_json::from_str(&body).unwrap()),
                "/metrics" => self.add_metrics(&body),
                _ => {}
            }
        }
    }

    /// Adds the metric names, and the health codes, which are labels of one metric.
    fn add_metrics(&mut self, text: &str) {
        for line in text.lines() {
            if let Some(rest) = line.strip_prefix("# TYPE ") {
                self.add("metrics", rest.split(' ').next().unwrap());
            } else if let Some((_, rest)) = line.split_once("code=\"") {
                self.add("health codes", rest.split('"').next().unwrap());
            }
        }
    }
}

#[test]
fn released_names_still_exist() {
    require!(Fuse);
    let path = workspace_root().join("tests/compat/interfaces.txt");
    let mut recorded: BTreeSet<String> =
        fs::read_to_string(&path).unwrap().lines().map(String::from).collect();
    let mut names = Names::default();
    for command in ["dfs", "dfs debug", "dfs-node", "dfs-mount"] {
        names.add_help(command);
    }

    let extra = vec!["--http", "127.0.0.1:0", "--debug-faults", "--one-release"];
    let mut cluster = Cluster::start_with(3, Options { extra, ..Options::default() });
    let mount_http = format!("127.0.0.1:{}", free_port());
    let mount = Mount::with(&["--nodes", &cluster.addresses(), "--http", &mount_http]);
    fs::create_dir(cluster.temp.path().join("in")).unwrap();
    cluster.temp.file("in/file", &[1; 100_000]);
    cluster.dfs_ok(&["mkdir", "/live"]);
    cluster.dfs_input(&["put", "-", "/live/file"], b"").ok();
    wait_until(TIMEOUT, "the protocol level allows snapshots", || {
        cluster.dfs(&["snapshot", "/live", "empty"]).code() == 0
    });
    fs::write(mount.path().join("live/file"), "changed").unwrap();
    for line in JSON_COMMANDS {
        names.add_command(&cluster, line);
    }
    cluster.dfs_ok(&["rm", "-R", "/dir"]);
    names.add_command(&cluster, "restore TMP/saves /dir");

    // Some keys appear only under load or while a node is down, so sample several times.
    let leader = cluster.leader();
    let follower = cluster.nodes.iter().position(|node| node.id != leader).unwrap();
    cluster.nodes.remove(follower).kill();
    let is_recording = std::env::var_os("DFS_FREEZE").is_some();
    for _ in 0..15 {
        thread::scope(|scope| {
            let top = scope.spawn(|| names.add_command(&cluster, "top"));
            while !top.is_finished() {
                cluster.dfs_ok(&["mkdir", "/live/busy"]);
                fs::remove_dir(mount.path().join("live/busy")).unwrap();
            }
        });
        names.add_command(&cluster, "status");
        names.add_http("dfs-mount", &mount_http);
        for node in &cluster.nodes {
            names.add_http("dfs-node", &http::http_address(node));
        }
        if recorded.is_subset(&names.0) && !is_recording {
            break;
        }
    }

    let missing: Vec<_> = recorded.difference(&names.0).collect();
    assert!(missing.is_empty(), "released names are missing: {missing:#?}");
    if is_recording {
        recorded.extend(names.0);
        fs::write(path, recorded.into_iter().map(|line| line + "\n").collect::<String>()).unwrap();
    }
}
