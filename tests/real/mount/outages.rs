//! Programs wait for a silent cluster or mount, unless they are killed or that mount is evicted.

use std::fs;
use std::io::{Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use dfs_test_support::{
    Cluster, Mount, TempDir, program, require, send_signal, two_mounts, wait_child, wait_until,
};

/// Far below the time for which a mount waits.
const TIMEOUT: Duration = Duration::from_secs(25);

/// Runs `setup` in a shell, which continues with `rest` after [`proceed`].
fn prepare(mount: &Mount, setup: &str, rest: &str) -> Child {
    let mut shell = Command::new("bash");
    shell
        .args(["-ec", &format!("ulimit -c 0; {setup}; echo; read; {rest}")])
        .current_dir(mount.path());
    let mut child = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    child
}

fn proceed(child: &mut Child) {
    writeln!(child.stdin.take().unwrap()).unwrap();
}

#[test]
fn programs_outlast_an_outage_unless_they_are_killed() {
    require!(Fuse, UtilLinux);
    let cluster = Cluster::start(1);
    cluster.dfs_input(&["put", "-", "/data"], &vec![1; 1 << 20]).ok();
    let mount = Mount::new(&cluster);
    let mut job = prepare(&mount, "trap : USR1; exec 3>log", "echo kept >&3; test -e data");
    let mut victims = [
        (libc::SIGKILL, "exec 3<data", "read -N 9 <&3"),
        (libc::SIGTERM, "exec 3>>locked; flock 3", "echo lost >&3"),
        (libc::SIGUSR2, "mkdir in; cd in", "exec mkdir new"),
        (libc::SIGABRT, ":", "exec ls"),
    ]
    .map(|(signal, setup, rest)| (signal, prepare(&mount, setup, rest)));

    cluster.nodes[0].pause();
    wait_until(TIMEOUT, "the log reports the wait", || {
        mount.log_text().contains("calls are waiting")
    });
    victims.iter_mut().map(|(_, child)| child).chain([&mut job]).for_each(proceed);
    let mut df = Command::new("df").arg(mount.path()).spawn().unwrap();
    assert!(!wait_child(&mut df, TIMEOUT, "df").success());

    send_signal(job.id(), libc::SIGUSR1);
    for (signal, child) in &mut victims {
        send_signal(child.id(), *signal);
        assert_eq!(wait_child(child, TIMEOUT, "a killed program").signal(), Some(*signal));
    }

    cluster.nodes[0].resume();
    assert!(wait_child(&mut job, TIMEOUT, "the job").success());
    assert_eq!(cluster.dfs(&["cat", "/log"]).text(), "kept\n");
    wait_until(TIMEOUT, "the log reports its end", || mount.log_text().contains("responds again"));
}

#[test]
fn no_way_of_unmounting_waits_out_an_outage() {
    require!(Fuse, UtilLinux);
    let (cluster, bound) = (Cluster::start(1), TempDir::new());
    let ways = [
        "! df $M; umount -i $M",
        "! sh examples/deploy/package/umount.fuse.dfs-mount $M",
        "! $DFS umount $M",
        "mount --bind $M $BOUND; trap 'umount -il $BOUND' EXIT; ! $DFS umount $M",
        "kill $PID",
    ];
    let options = ["--nodes", &cluster.addresses(), "-o", "op_timeout=10m,buffered"];
    let mut mounts = ways.map(|_| Mount::with(&options));
    // The first write reserves space, so that the mount can buffer the second.
    let setup = "exec 3>$$; echo stored >&3; sync $$";
    let mut writers = mounts.each_ref().map(|mount| prepare(mount, setup, "echo lost >&3"));

    cluster.nodes[0].pause();
    for writer in &mut writers {
        proceed(writer);
        assert!(wait_child(writer, TIMEOUT, "a buffered write").success());
    }
    let shells = Vec::from_iter(ways.iter().zip(&mounts).map(|(way, mount)| {
        let mut shell = Command::new("sh");
        shell.args(["-c", way]).current_dir(env!("CARGO_MANIFEST_DIR"));
        shell.env("M", mount.path()).env("PID", mount.pid().to_string());
        shell.env("DFS", program("dfs")).env("BOUND", bound.path()).spawn().unwrap()
    }));

    for ((way, mut shell), mount) in ways.iter().zip(shells).zip(&mut mounts) {
        assert!(wait_child(&mut shell, TIMEOUT, way).success(), "{way}");
        mount.wait(TIMEOUT);
        assert!(!mount.is_mounted(), "{way}");
    }
}

/// Both mounts run on this host. The stopped one stands for the session from before a reboot.
#[test]
fn evicting_a_host_during_an_election_keeps_its_responding_mount() {
    require!(Fuse);
    let (mut cluster, old, new) = two_mounts();
    let session_of = |cluster: &Cluster, mount: &Mount| {
        let sessions = cluster.dfs_json(&["sessions"]);
        sessions.as_array().unwrap().iter().find(|it| it["pid"] == mount.pid()).cloned()
    };
    wait_until(TIMEOUT, "the leader knows both mounts, and may fail", || {
        let are_known = [&old, &new].iter().all(|mount| session_of(&cluster, mount).is_some());
        are_known && cluster.dfs(&["status"]).code() == 0
    });
    let [old_session, new_session] = [&old, &new].map(|it| session_of(&cluster, it).unwrap());
    let [host, address] = ["host", "address"].map(|key| old_session[key].as_str().unwrap());

    let leader = cluster.leader();
    old.signal(libc::SIGSTOP);
    cluster.node(&leader).pause();
    let evicted = cluster.dfs(&["evict", address]).text();

    let [old_id, new_id] = [&old_session, &new_session].map(|it| it["client"].as_str().unwrap());
    assert!(evicted.contains(&format!("evicted {host} (client {old_id}")), "{evicted}");
    assert_eq!(session_of(&cluster, &old), None);
    assert_eq!(session_of(&cluster, &new).unwrap()["client"], new_id);

    assert!(cluster.dfs(&["evict", host]).text().contains(new_id), "a live host can be evicted");
    old.signal(libc::SIGCONT);
}

#[test]
fn eviction_ends_the_wait_for_a_silent_mount() {
    require!(Fuse);
    let (cluster, silent, other) = two_mounts();
    let mut reader = prepare(&other, ":", "exec ls job");
    fs::create_dir(silent.path().join("job")).unwrap();
    (0..20).for_each(|n| fs::write(silent.path().join(format!("job/{n}")), "data").unwrap());

    silent.signal(libc::SIGSTOP);
    proceed(&mut reader);
    let awaited = || cluster.dfs_json(&["status"])["waiting_for"][0].clone();
    wait_until(TIMEOUT, "the status names the mount", || awaited()["pid"] == silent.pid());
    let client = awaited()["client"].as_str().unwrap().to_string();
    assert!(cluster.dfs(&["status"]).text().contains(&format!("dfs evict {client}")));

    fs::write(other.path().join("unrelated"), "data").unwrap();
    assert!(cluster.dfs(&["evict", "no-such-host"]).failed().contains("dfs sessions"));
    assert!(reader.try_wait().unwrap().is_none());

    assert!(cluster.dfs(&["evict", &client]).text().contains(&client));
    assert!(wait_child(&mut reader, TIMEOUT, "the reader").success());
    silent.signal(libc::SIGCONT);
}

#[test]
fn commands_create_directories_below_a_silent_mounts_directory() {
    require!(Fuse);
    let (cluster, silent, _other) = two_mounts();
    cluster.dfs(&["mkdir", "-p", "/jobs/other"]).ok();
    let mut writer = prepare(&silent, "touch jobs/{1..40}", ":");
    silent.signal(libc::SIGSTOP);

    let mut mkdir = Command::new(program("dfs"));
    mkdir.args(["--nodes", &cluster.addresses(), "mkdir", "-p", "/jobs/other/new/deeper"]);
    assert!(wait_child(&mut mkdir.spawn().unwrap(), TIMEOUT, "mkdir -p").success());
    assert_eq!(cluster.dfs(&["ls", "/jobs/other/new"]).text(), "deeper\n");

    silent.signal(libc::SIGCONT);
    proceed(&mut writer);
    assert!(wait_child(&mut writer, TIMEOUT, "the writer").success());
}

#[test]
fn a_removal_that_waits_leaves_the_parent_unlocked() {
    require!(Fuse);
    let (cluster, silent, other) = two_mounts();
    cluster.dfs(&["mkdir", "-p", "/boxes/tree/sub"]).ok();
    let removal = format!("exec {} rm -r ./tree", program("dfs").display());
    let mut remover = prepare(&other, "cd boxes", &removal);
    let mut bystander = prepare(&other, "cd boxes", "touch new; ls >/dev/null");
    let mut writer = prepare(&silent, "exec 3>boxes/tree/sub/file; echo buffered >&3", ":");

    silent.signal(libc::SIGSTOP);
    proceed(&mut remover);
    wait_until(TIMEOUT, "the removal waits", || other.log_text().contains("not responding"));
    proceed(&mut bystander);
    assert!(wait_child(&mut bystander, TIMEOUT, "the bystander").success());

    silent.signal(libc::SIGCONT);
    proceed(&mut writer);
    assert!(wait_child(&mut writer, TIMEOUT, "the writer").success());
    assert!(wait_child(&mut remover, TIMEOUT, "the removal").success());
    assert_eq!(cluster.dfs(&["ls", "/boxes"]).text(), "new\n");
}
