//! `dfs sessions`, the lock holders in `dfs stat`, and what commands do to a paused mount.

use std::fs::File;
use std::io::{Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::{Command, Stdio};
use std::time::Duration;

use dfs_test_support::posix::flock;
use dfs_test_support::{Cluster, Mount, require, wait_until};
use serde_json::{Value, json};

/// Waits until the leader knows the mount point, and returns the mount's entry.
fn described(cluster: &Cluster, mount: &Mount) -> Value {
    let name = mount.path().file_name().unwrap().to_str().unwrap();
    let is_mount = |it: &&Value| it["mount_point"].as_str().is_some_and(|at| at.ends_with(name));
    let find = || {
        let sessions = cluster.dfs(&["--json", "sessions"]).stdout();
        serde_json::from_str::<Vec<Value>>(&sessions).ok()?.iter().find(is_mount).cloned()
    };
    let mut found = None;
    wait_until(Duration::from_secs(60), "the mount is listed", || {
        found = find();
        found.is_some()
    });
    found.unwrap()
}

#[test]
fn mounts_and_lock_holders_are_listed_across_elections() {
    require!(Fuse);
    let mut cluster = Cluster::start(3);
    let mount = Mount::new(&cluster);
    let listed = described(&cluster, &mount);
    assert_eq!((&listed["kind"], &listed["lock_count"]), (&json!("mount"), &json!(0)));

    // The mount may grant this lock locally, under the new file's write delegation.
    let file = File::create(mount.path().join("locked")).unwrap();
    flock(&file, libc::LOCK_EX).unwrap();
    let stat = cluster.dfs_json(&["stat", "/locked"]);
    assert_eq!(stat["locks"][0]["mode"], "exclusive", "{stat}");
    assert_eq!(stat["locks"][0]["holder"]["client"], listed["client"], "{stat}");
    let text = cluster.dfs(&["stat", "/locked"]).text();
    assert!(text.contains("\nlock   exclusive flock, pid "), "{text}");
    assert_eq!(cluster.dfs_json(&["stat", "/"])["locks"], json!([]));

    let leader = cluster.leader();
    cluster.node(&leader).kill();
    let listed = described(&cluster, &mount);
    assert_eq!(listed["locks"][0]["path"], "/locked", "{listed}");
}

/// Runs `meanwhile` while the mount is stopped with a lock and buffered files in `/job`, and checks
/// that it has lost none of them.
fn survives_pause(cluster: &Cluster, mount: &Mount, meanwhile: impl FnOnce()) {
    // Another process holds the files, because each fork of this one would flush them on exec.
    let script = "mkdir job job/sub; cd job; exec 9>lock; flock 9; sync .; \
        for n in $(seq 20); do echo $n >sub/$n; done; \
        kill -STOP $0; echo; read _; echo data >&9; sync . lock";
    let mut job = Command::new("bash");
    job.args(["-ec", script, &mount.pid().to_string()]).current_dir(mount.path());
    let mut job = job.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    job.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
    let outcome = catch_unwind(AssertUnwindSafe(meanwhile));
    mount.signal(libc::SIGCONT);
    writeln!(job.stdin.take().unwrap()).unwrap();
    assert!(job.wait().unwrap().success(), "{}", mount.log_text());
    outcome.unwrap();
    assert_eq!(cluster.dfs(&["ls", "/job/sub"]).text().lines().count(), 20);
    assert_eq!(cluster.dfs(&["cat", "/job/sub/20", "/job/lock"]).text(), "20\ndata\n");
}

#[test]
fn diagnostic_commands_name_a_paused_mount_and_take_nothing_from_it() {
    require!(Fuse, UtilLinux);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    let client = described(&cluster, &mount)["client"].as_str().unwrap().to_string();
    survives_pause(&cluster, &mount, || {
        let lines = "stat /job/lock|du --depth 3 /|ls -l /job|ls --where /job/sub|locate /job/lock|\
            quota /job|snapshot /job|fsck|diff /job /job/sub|stat /job/missing";
        for line in lines.split('|') {
            let result = cluster.dfs(&Vec::from_iter(line.split(' ')));
            let has_finding = line.starts_with("diff") || line.ends_with("missing");
            assert_eq!(result.code(), i32::from(has_finding), "{line}: {}", result.stderr());
            assert!(result.stderr().contains(&client), "{line}: {}", result.stderr());
        }
        for command in ["status", "df", "sessions", "doctor"] {
            cluster.dfs(&[command]);
        }
        cluster.dfs_input(&["shell"], b"mkdir /other\ncd /job/sub\n").ok();
    });
}

#[test]
fn revoke_after_makes_others_wait_for_a_paused_mount() {
    require!(Fuse, UtilLinux);
    let cluster = Cluster::start(1);
    let mount = Mount::with(&["--nodes", &cluster.addresses(), "-o", "revoke_after=5m"]);
    survives_pause(&cluster, &mount, || {
        cluster.dfs(&["--op-timeout", "7s", "cat", "/job/lock"]).failed();
    });
}
