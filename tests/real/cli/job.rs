//! `dfs up`, `dfs run` and `dfs down` over ssh, as a non-root user.
//!
//! Each host is a set of Linux namespaces with a real sshd and its own network, processes, mounts
//! and `/tmp`. Killing its init process simulates a power failure.

mod results;

use std::fs;
use std::io::Write;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use dfs_test_support::{KillOnDrop, TempDir, names, program, require, wait_child, wait_until};

use super::fixtures::terminal;

const UP: &str = "dfs up --memory 64MiB --hosts";
const TIMEOUT: Duration = Duration::from_secs(60);
/// Where `job_host.sh` installs the binaries on each host.
const BINARIES: &str = "/run/bin";

/// Hosts a, b, c, ... on one bridge. The name `z` resolves but is unreachable.
struct Hosts {
    hosts: Vec<KillOnDrop>,
    switch: KillOnDrop,
    temp: TempDir,
}

fn run(program: &str, line: &str) {
    let output = Command::new(program).args(line.split(' ')).output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}"));
    assert!(output.status.success(), "{program} {line}: {output:?}");
}

fn name(index: usize) -> String {
    char::from(b'a' + index as u8).to_string()
}

impl Hosts {
    fn start(count: usize) -> Hosts {
        let temp = TempDir::new();
        let at = |name: &str| temp.path().join(name).to_str().expect("text").to_string();
        run("chmod", &format!("755 {}", at("")));
        for key in ["id_ed25519", "host_key"] {
            let arguments = ["-q", "-t", "ed25519", "-N", "", "-f", &at(key)];
            assert!(Command::new("ssh-keygen").args(arguments).status().unwrap().success());
        }
        let key = fs::read_to_string(at("host_key.pub")).unwrap();
        let names: Vec<String> = (0..count).map(name).collect();
        let line = |(index, name)| format!("10.0.0.{} {name}\n", index + 1);
        let table: String = names.iter().enumerate().map(line).collect();
        temp.file("hosts", format!("127.0.0.1 localhost\n{table}10.0.0.99 z\n").as_bytes());
        temp.file("known_hosts", format!("{},z {key}", names.join(",")).as_bytes());
        let mut switch = Command::new("unshare");
        switch.args(["--net", "sh", "-c", "ip link add name switch type bridge && cat"]);
        let switch = KillOnDrop(switch.stdin(Stdio::piped()).spawn().expect("unshare runs"));
        let mut hosts = Hosts { hosts: Vec::new(), switch, temp };
        for name in &names {
            let own = hosts.temp.path().join(name);
            fs::create_dir(&own).unwrap();
            fs::copy(hosts.temp.path().join("id_ed25519.pub"), own.join("authorized_keys"))
                .unwrap();
            let mut host = Command::new("unshare");
            host.args(["--mount", "--uts", "--net", "--pid", "--fork", "--mount-proc"]);
            host.args(["--kill-child", "bash"]);
            host.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/real/cli/job_host.sh"));
            host.arg(name).arg(hosts.temp.path()).arg(env!("CARGO_MANIFEST_DIR"));
            host.arg(program("dfs").parent().expect("a directory")).stdin(Stdio::null());
            host.stdout(Stdio::null()).stderr(fs::File::create(own.join("log")).unwrap());
            hosts.hosts.push(KillOnDrop(host.spawn().expect("unshare runs")));
        }
        hosts.connect();
        hosts
    }

    /// Waits for each host's sshd, and attaches the host to the bridge.
    fn connect(&self) {
        let switch = self.switch.0.id();
        let has_bridge = || {
            let show = format!("-t {switch} -n ip link set switch up");
            let shown = Command::new("nsenter").args(show.split(' ')).output();
            shown.expect("nsenter runs").status.success()
        };
        wait_until(TIMEOUT, "the switch is there", has_bridge);
        for index in 0..self.hosts.len() {
            let (name, log) = (name(index), self.temp.path().join(name(index)).join("log"));
            wait_until(TIMEOUT, "sshd listens", || {
                fs::read_to_string(&log).unwrap_or_default().contains("Server listening")
            });
            let pid = self.pid(index);
            let peer = format!("netns {pid} type veth peer name {name} netns {switch}");
            run("ip", &format!("link add cable {peer}"));
            let host = format!("-t {pid} -n ip");
            let switch = format!("-t {switch} -n ip");
            run("nsenter", &format!("{switch} link set dev {name} master switch up"));
            run("nsenter", &format!("{host} address add 10.0.0.{}/24 dev cable", index + 1));
            run("nsenter", &format!("{host} link set cable up"));
        }
    }

    /// Hides the dfs binaries from a host.
    fn hide_binaries(&self, host: usize) {
        run("nsenter", &format!("-t {} -m mount -t tmpfs none {BINARIES}", self.pid(host)));
    }

    /// Removes the faster substitute that `job_host.sh` installs.
    fn use_real_sha256sum(&self) {
        for host in 0..self.hosts.len() {
            run("nsenter", &format!("-t {} -m -p umount -l /usr/bin/sha256sum", self.pid(host)));
        }
    }

    /// The PID of a host's init process, or an empty string if the host is dead.
    fn pid(&self, index: usize) -> String {
        let outer = self.hosts[index].0.id();
        let children = fs::read_to_string(format!("/proc/{outer}/task/{outer}/children"));
        children.expect("a process").trim().to_string()
    }

    /// Builds a shell command that runs on `host` as a non-root user.
    fn command(&self, host: usize, line: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["-t", &self.pid(host), "-a", "setpriv", "--reuid=2001", "--regid=2001"]);
        let path = format!("PATH={}:{BINARIES}:/usr/bin:/bin", self.temp.path().display());
        command.args(["--clear-groups", "env", "-i", "HOME=/tmp/ann", "USER=ann", &path]);
        command.args(["bash", "-c", line]).stdin(Stdio::null());
        command
    }

    fn run(&self, host: usize, line: &str) -> Output {
        let mut command = self.command(host, &format!("timeout 120 {line}"));
        command.output().expect("nsenter runs")
    }

    /// Asserts that the command succeeds, and returns its stdout.
    fn ok(&self, host: usize, line: &str) -> String {
        let output = self.run(host, line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8_lossy(&output.stdout).trim_end().to_string()
    }

    /// Asserts that the command exits with `code`, and returns its stderr.
    fn fails(&self, host: usize, line: &str, code: i32) -> String {
        let output = self.run(host, line);
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    /// Lists leftover files, mounts and processes on the live hosts.
    fn leftovers(&self) -> String {
        let look = "ls -d /tmp/* /var/tmp/dfs-job-* /dev/shm/dfs-job-* 2>/dev/null | \
            grep -vxFf /run/tmp-at-start; \
            grep fuse.dfs /proc/mounts; ps -eo comm= | grep ^dfs";
        let live = (0..self.hosts.len()).filter(|&index| !self.pid(index).is_empty());
        let outputs = live.map(|index| self.command(index, look).output().expect("nsenter runs"));
        outputs.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).collect()
    }

    fn assert_nothing_left(&self) {
        assert_eq!(self.leftovers(), "");
    }
}

#[test]
fn up_shares_directory_and_down_cleans_up() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    let hosts = Hosts::start(3);
    hosts.use_real_sha256sum();
    hosts.hide_binaries(2);
    let stderr = hosts.run(0, &format!("{UP} a,b,c /tmp/x/job"));
    assert!(stderr.status.success(), "{stderr:?}");
    let stderr = String::from_utf8_lossy(&stderr.stderr).into_owned();
    assert!(stderr.contains("c: copying the binaries"), "{stderr}");
    assert!(!stderr.contains("b: copying"), "{stderr}");

    for host in 0..3 {
        hosts.ok(host, &format!("echo {host} >/tmp/x/job/{host}"));
        (0..3)
            .for_each(|other| assert_eq!(hosts.ok(other, "cat /tmp/x/job/*").len(), 2 * host + 1));
    }
    assert!(hosts.ok(1, "dfs status").starts_with("Healthy: 3 nodes"));

    let number =
        hosts.ok(1, "bash -c 'cd /tmp/x/job; mkdir d; touch d/f; stat -c %i d/f; rm -r d'");
    assert!(number.parse::<u32>().is_ok(), "32-bit programs cannot use inode {number}");

    let secret = hosts.ok(1, "cat /tmp/dfs-job-2001-b-*/secret");
    assert!(
        !hosts
            .ok(1, "cat /proc/*/cmdline /proc/*/environ 2>/dev/null | tr '\\0' ' '")
            .contains(&secret)
    );
    assert_eq!(hosts.ok(1, "stat -c %a /tmp/dfs-job-2001-b-*{,/secret}"), "700\n1600");
    let refused = hosts.fails(1, &format!("{UP} b,c /tmp/x/job"), 1);
    assert!(refused.contains("b: /tmp/x/job is already up"), "{refused}");

    // `dfs down` cleans up a dead mount whose attributes are still cached, and is idempotent.
    hosts.ok(0, "dfs sync");
    hosts.ok(1, "bash -c 'stat /tmp/x/job >/dev/null; pkill -9 -x dfs-mount; dfs down'");
    hosts.assert_nothing_left();
    hosts.ok(1, "dfs down");
    hosts.ok(0, "dfs down --hosts a,b,c /tmp/x/job");
    hosts.assert_nothing_left();

    // With a private `/tmp`, as in a systemd service, `dfs down` cannot see the job's state on its
    // own host. It must then reach that host through ssh too.
    hosts.ok(0, &format!("{UP} a,b /tmp/job"));
    let hide = "umount -l /tmp/job; mount -t tmpfs none /tmp/dfs-job-*; exec \"$@\"";
    let own = hosts.command(0, "dfs down --hosts a,b /tmp/job");
    let mut down = Command::new("nsenter");
    down.args(own.get_args().take(3)).args(["unshare", "--mount", "sh", "-c", hide, "sh"]);
    let output = down.args(own.get_args().skip(3)).output().expect("nsenter runs");
    assert!(output.status.success(), "{output:?}");
    hosts.assert_nothing_left();
}

#[test]
fn up_does_not_trust_binaries_below_a_world_writable_directory() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    let hosts = Hosts::start(2);
    run("nsenter", &format!("-t {} -m chmod 1777 {BINARIES}/..", hosts.pid(0)));

    let output = hosts.ok(0, &format!("{UP} a,b /tmp/job 2>&1"));
    assert!(output.contains("b: copying the binaries"), "{output}");

    hosts.ok(0, "dfs down");
    hosts.assert_nothing_left();
}

#[test]
fn up_starts_several_nodes_per_host() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    let hosts = Hosts::start(3);
    hosts.ok(0, &format!("{UP} a,b,c --count 2 --port 7500 /tmp/job"));
    let status = hosts.ok(1, "dfs status");
    assert!(status.contains("6 nodes") && status.contains("10.0.0.3:7501"), "{status}");
    // This process has the job's secret from discovery, not from its command line.
    hosts.ok(2, "dfs-mount --replace /tmp/job");
    hosts.ok(2, "dfs down");
    hosts.assert_nothing_left();
}

#[test]
fn up_passes_on_mount_and_node_options() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    let hosts = Hosts::start(2);
    for (option, code, cause) in [
        ("-o nonsense", 1, "nonsense'"),
        ("--node-option replicas=nonsense", 1, "nonsense'"),
        ("-o secret=/key", 2, "its own secret"),
    ] {
        let stderr = hosts.fails(0, &format!("{UP} a,b {option} /tmp/job"), code);
        assert!(stderr.contains(cause), "{stderr}");
        hosts.assert_nothing_left();
    }
    let mount = "-o cache=32MiB,noexec,log_file=/var/tmp/mount.log";
    let node = "--node-option replicas=1 --node-option log_file=/var/tmp/node.log";
    hosts.ok(0, &format!("{UP} a,b {mount} {node} /tmp/job"));
    hosts.ok(1, "ls /var/tmp/mount.log /var/tmp/node.log");
    assert!(hosts.ok(1, "grep /tmp/job /proc/mounts").contains("noexec"));
    assert!(hosts.ok(1, "pgrep -a -x dfs-node").contains(" --replicas=1"));
    hosts.ok(0, "dfs down");
    hosts.assert_nothing_left();
}

#[test]
fn works_with_customized_ssh_logins() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    let hosts = Hosts::start(2);
    let config = "HostName b\nIdentityFile key\nControlMaster auto\nControlPath ~/master\n\
        ControlPersist yes\nLocalForward 8888 localhost:22\nExitOnForwardFailure yes\n\
        RequestTTY force\n";
    hosts.ok(0, &format!("mv ~/.ssh/id_ed25519 ~/key; echo '{config}' >~/config"));
    hosts.ok(1, r#"echo 'printf "gr\374n\n"; printf "gr\374n\n" >&2' >~/.bashrc"#);
    // This shared connection occupies the forwarded port.
    hosts.ok(0, "env -C ~ ssh -F config alias true >/dev/null 2>&1");
    let log = hosts.temp.path().join("b/log");
    let logins = || fs::read_to_string(&log).unwrap().matches("Accepted publickey").count();
    for (environment, expected_logins) in [("", 1), ("SLURM_JOB_ID=1", 3)] {
        hosts.ok(0, &format!("env -C ~ {environment} {UP} alias --ssh 'ssh -F config' /tmp/job"));
        hosts.ok(0, &format!("env -C / {environment} dfs down"));
        assert_eq!(logins(), expected_logins);
        hosts.assert_nothing_left();
    }
}

#[test]
fn down_checks_that_nothing_is_left() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    let hosts = Hosts::start(2);
    let as_root = |host, line: &str| run("nsenter", &format!("-t {} -a {line}", hosts.pid(host)));
    // Both hosts are renamed, and one is missing from `--hosts`.
    hosts.ok(0, &format!("{UP} a,b /tmp/job"));
    (0..2).for_each(|host| as_root(host, &format!("hostname new-{host}")));
    hosts.ok(0, "dfs down --hosts localhost");
    hosts.assert_nothing_left();
    // The state directory is deleted.
    hosts.ok(0, &format!("{UP} localhost,b /tmp/job"));
    hosts.ok(1, "rm -r /tmp/dfs-job-*");
    assert!(hosts.fails(1, "dfs down", 1).contains("record is missing"));
    assert!(hosts.fails(1, "dfs down /tmp/job", 1).contains("no job record"));
    // Another mount hides the job's mount.
    as_root(0, "mount --no-canonicalize -t tmpfs none /tmp/job");
    assert!(hosts.fails(0, "dfs down", 1).contains("/tmp/job is still mounted"));
    as_root(0, "umount /tmp/job");
    hosts.ok(0, "dfs down");
    hosts.ok(1, "rmdir /tmp/job");
    hosts.assert_nothing_left();
}

#[test]
fn run_ranks_its_command_just_above_its_node_and_mount() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    let hosts = Hosts::start(1);
    let score = |prefix: &str| -> i64 {
        hosts.ok(0, &format!("{prefix} cat /proc/self/oom_score_adj")).trim().parse().unwrap()
    };
    let (own, total) = (score(""), dfs_runtime::options::memory::machine_memory().unwrap() as i64);
    let above = |mebibytes: i64| (own + (mebibytes << 20) * 1000 / total).min(1000);

    for (options, largest) in [
        ("--memory 64MiB --no-mount", 64),
        ("--memory 64MiB -o cache=512MiB", 512),
        ("--memory 384MiB -o cache=32MiB", 384),
    ] {
        let found = score(&format!("dfs run {options} --hosts a /tmp/job --"));
        let expected = above(largest)..=above(largest + 128) + 1;
        assert!(expected.contains(&found), "{options}: {found} is not in {expected:?}");
    }
}

#[test]
fn run_mounts_locally_and_forwards_exit_code() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    let hosts = Hosts::start(2);
    let run = "dfs run --memory 64MiB --hosts b /tmp/job --";
    let output =
        hosts.run(0, &format!("{run} sh -c 'ssh b touch /tmp/job/b; ls /tmp/job; exit 7'"));
    assert_eq!((output.status.code(), &output.stdout[..]), (Some(7), &b"b\n"[..]), "{output:?}");
    hosts.assert_nothing_left();
    // Signals are forwarded to the command, which chooses the exit code.
    for signal in ["TERM", "USR1"] {
        let script =
            format!("trap 'exit 9' {signal}; echo >/tmp/ann/begun; while :; do sleep 0.1; done");
        let line = format!("echo $$ >/tmp/ann/pid; exec {run} bash -c \"{script}\"");
        let mut running = KillOnDrop(hosts.command(0, &line).spawn().expect("nsenter runs"));
        let has_started = || hosts.run(0, "rm /tmp/ann/begun").status.success();
        wait_until(TIMEOUT, "the command runs", has_started);
        hosts.ok(0, &format!("bash -c 'kill -{signal} $(cat /tmp/ann/pid)'"));
        assert_eq!(wait_child(&mut running.0, TIMEOUT, "dfs run ends").code(), Some(9), "{signal}");
        hosts.assert_nothing_left();
    }
    hosts.fails(0, &format!("{run} bash -c 'kill -9 $$'"), 137);
    hosts.fails(0, &format!("{run} nonsense"), 127);
    hosts.assert_nothing_left();
}

#[test]
fn run_fails_if_any_host_has_lost_changes() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    let hosts = Hosts::start(2);
    // On a busy machine, the mount may commit the write before it is stopped. The final `sync`
    // takes the error, which must not hide the loss from `dfs run`.
    let pause = r#"for ((n = 0; ; n++)); do
            echo result >/tmp/job/$n
            kill -STOP $mount
            found=$(ssh -n a cat /tmp/job/$n || true)
            kill -CONT $mount
            [[ $found ]] || break
        done
        if sync /tmp/job || touch /tmp/job/_SUCCESS; then exit 9; fi
        touch /tmp/job/_SUCCESS
        sync /tmp/job"#;
    let kill = "mkdir /tmp/job/out; echo result >/tmp/job/out/result; kill -9 $mount";

    for (fault, reason) in [(pause, "has lost changes"), (kill, "process has died")] {
        let script = format!("mount=$(pgrep -x dfs-mount)\n{fault}\n");
        hosts.temp.file("fault", script.as_bytes());
        let command = format!("ssh b bash -e <{}/fault", hosts.temp.path().display());
        let run = "dfs run --memory 64MiB --hosts a,b --buffered -o revoke_after=4s /tmp/job";

        let stderr = hosts.fails(0, &format!("{run} -- {command}"), 1);
        assert!(stderr.contains(&format!("b: the mount {reason}")), "{stderr}");
        assert!(stderr.contains("changes made on b may be lost"), "{stderr}");
        hosts.assert_nothing_left();
    }
}

#[test]
fn run_and_down_save_before_the_end() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    let hosts = Hosts::start(2);
    let check = "dfs run --memory 64MiB --hosts b --save /tmp/ann";
    let script = "sh -c 'echo 1 >/tmp/job/result; exit 7'";
    hosts.fails(0, &format!("{check}/first /tmp/job -- {script}"), 7);
    hosts.ok(0, "ln -s /tmp /tmp/ann/link; cp -r ~/first ~/locked; chmod 500 ~/locked/packs");
    for target in ["", "/no/disk", "/.ssh/known_hosts", "/locked", "/link/job", "/../job/saves"] {
        let stderr = hosts.fails(0, &format!("{check}{target} /tmp/job -- {script}"), 1);
        assert_eq!(stderr.lines().count(), 1, "nothing may start: {stderr}");
    }
    // The cluster outlives a failed save.
    hosts.ok(0, "mkdir /tmp/ann/no");
    let script = "sh -c 'echo 1 >/tmp/job/result; rm -r /tmp/ann/no'";
    let stderr = hosts.fails(0, &format!("{check}/no/disk /tmp/job -- {script}"), 1);
    assert!(stderr.contains("dfs down --save DIR /tmp/job"), "{stderr}");
    hosts.fails(0, "dfs down --save /tmp/ann/no/disk", 1);
    hosts.ok(0, "dfs down --save /tmp/ann/second");
    let name = hosts.ok(0, "ls /tmp/ann/second/saves");
    for directory in ["", "/tmp/job"] {
        let stderr = hosts.fails(0, &format!("dfs down --save /tmp/ann/second {directory}"), 1);
        assert!(stderr.contains("no job is running") && stderr.contains(&name), "{stderr}");
    }
    for name in ["first", "second"] {
        let manifest = hosts.ok(0, &format!("sh -c 'cat /tmp/ann/{name}/saves/*'"));
        assert!(manifest.contains(r#""files":1,"#), "{manifest}");
    }
    hosts.assert_nothing_left();
}

#[test]
fn jobs_work_without_fuse() {
    require!(Fuse, NetworkNamespaces, Ip, Procps, Sshd, UtilLinux);
    let hosts = Hosts::start(2);
    (0..2).for_each(|host| run("nsenter", &format!("-t {} -a chmod 0 /run/fuse", hosts.pid(host))));
    assert!(hosts.fails(0, &format!("{UP} a /tmp/job"), 1).contains("--no-mount"));
    let exports = hosts.ok(0, &format!("{UP} a,b --no-mount"));
    assert!(exports.contains("DFS_NODES=") && exports.contains("DFS_SECRET_FILE="), "{exports}");
    // A launcher passes the same variables to every host.
    hosts.ok(1, &format!("true; {exports}; echo 1 | dfs put - /input && dfs snapshot / first"));
    // A second job runs beside the first, whose key stays in use for its nodes.
    let second = format!("{UP} b --no-mount second");
    let switch = format!("true; {exports}; first=$DFS_NODES; eval \"$({second})\"");
    assert_eq!(hosts.ok(0, &format!("{switch}; dfs --nodes $first cat /input")), "1");
    // Of several jobs, a plain `dfs down` stops the one in the environment.
    hosts.ok(0, &format!("true; eval \"$({UP} b --no-mount)\"; dfs down"));
    hosts.ok(0, "dfs down second");
    let job = "dfs run --no-mount --memory 64MiB --hosts b";
    assert_eq!(hosts.ok(0, &format!("{job} -- dfs ls /")), "");
    hosts.ok(0, "env HOME=/tmp dfs down --save ~/input");
    // DIR is only a name, so it may hold files, and the save.
    let script = "sh -c 'dfs restore ~/input && dfs mv /input /output; exit 7'";
    let stderr = hosts.fails(0, &format!("{job} --compress --save ~/output ~ -- {script}"), 7);
    assert!(stderr.contains("no effect") && stderr.contains("saved 1 file"), "{stderr}");
    assert!(!stderr.contains("without a snapshot"), "{stderr}");
    hosts.assert_nothing_left();
}

#[test]
fn own_host_name_on_loopback_is_explained() {
    require!(Fuse, NetworkNamespaces, Ip, Procps, Sshd, UtilLinux);
    let hosts = Hosts::start(2);
    fs::write(hosts.temp.path().join("hosts"), "127.0.1.1 a\n10.0.0.2 b\n").unwrap();
    let node = "dfs-node --insecure --memory 64MiB --listen a --peers a,b 2>~/log";
    let _node = KillOnDrop(hosts.command(0, node).spawn().unwrap());
    let advice = "--listen 0.0.0.0:7400 --advertise a:7400";
    for text in [advice, "cannot reach b:7400 (10.0.0.2: connection refused)"] {
        wait_until(TIMEOUT, text, || hosts.ok(0, "touch ~/log; cat ~/log").contains(text));
    }
    assert!(hosts.ok(0, "dfs --nodes a doctor || true").contains(advice));
    let stderr = hosts.fails(0, "dfs --nodes b --op-timeout 1s ls", 1);
    assert!(stderr.contains("b:7400 (10.0.0.2:7400)"), "{stderr}");
}

#[test]
fn members_that_only_the_client_cannot_reach_are_named() {
    require!(Fuse, NetworkNamespaces, Ip, Procps, Sshd, UtilLinux);
    let hosts = Hosts::start(3);
    let exports = hosts.ok(2, &format!("{UP} a,b --no-mount --port 7400"));
    run("nsenter", &format!("-t {} -n ip route add unreachable 10.0.0.2", hosts.pid(2)));
    let setup = format!("true; {exports}; DFS_NODES=a;");
    for command in ["head -c 1M /dev/urandom | dfs --op-timeout 4s put - /f", "dfs doctor >&2"] {
        let stderr = hosts.fails(2, &format!("{setup} {command}"), 1);
        assert!(
            stderr.contains("10.0.0.2:7400") && stderr.contains("no route to host"),
            "{stderr}"
        );
    }
}

#[test]
fn failed_hosts_are_reported() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    let hosts = Hosts::start(4);
    hosts.ok(1, "install -D /dev/null /tmp/job/mine");
    fs::write(hosts.temp.path().join("c/authorized_keys"), "").unwrap();
    let stderr = hosts.fails(0, &format!("{UP} a,b,d /tmp/job"), 1);
    assert!(stderr.contains("b: /tmp/job is not empty"), "{stderr}");
    assert!(
        stderr.ends_with(
            "1 of 3 hosts failed, see above; fix them, or start without them: --allow-missing 1\n"
        ),
        "{stderr}"
    );
    hosts.ok(1, "rm -r /tmp/job");
    hosts.assert_nothing_left();
    let started = Instant::now();
    hosts.ok(0, &format!("{UP} a,b,c,d,z --allow-missing 2 /tmp/job 2>/tmp/ann/said"));
    assert!(started.elapsed() < TIMEOUT);
    let stderr = hosts.ok(0, "cat /tmp/ann/said");
    assert!(stderr.contains("c: ssh cannot log in without a password"), "{stderr}");
    assert!(stderr.contains("z: ") && stderr.contains("3 hosts share /tmp/job"), "{stderr}");
    // A host crashes. Its data survives, and `dfs down` reports the host.
    hosts.ok(3, "echo kept >/tmp/job/file && sync /tmp/job/file && mkdir /tmp/job/unfinished");
    Command::new("kill").args(["-9", &hosts.pid(3)]).status().expect("kill runs");
    assert_eq!(hosts.ok(1, "cat /tmp/job/file"), "kept");
    let stderr = hosts.fails(1, "dfs down", 1);
    assert!(stderr.contains("d: ") && stderr.contains("dfs down --hosts d /tmp/job"), "{stderr}");
    hosts.assert_nothing_left();
}

#[test]
fn interrupted_up_cleans_up() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Nft, Procps, Sshd, UtilLinux);
    let hosts = Hosts::start(3);
    // Firewall the node on c, so that `dfs up` blocks waiting for it.
    for rule in [
        "add table ip wall",
        "add chain ip wall in { type filter hook input priority 0 ; }",
        "add rule ip wall in tcp dport != 22 ct state new drop",
    ] {
        run("nsenter", &format!("-t {} -n nft {rule}", hosts.pid(2)));
    }
    let node_runs = || hosts.run(1, "pgrep -x dfs-node").status.success();
    let up = format!("echo $$ >/tmp/ann/pid; exec {UP} a,b,c /tmp/job");
    for end in ["Ctrl-C", "the terminal closes", "kill -9", "its network fails"] {
        let (mut keys, screen) = terminal();
        let stdio = || Stdio::from(screen.try_clone().expect("a descriptor"));
        let mut command = hosts.command(0, &format!("exec setsid --ctty bash -c '{up}'"));
        command.stdin(stdio()).stdout(stdio()).stderr(stdio()).process_group(0);
        // Restore the default actions, because a shell's background job ignores SIGINT.
        //
        // SAFETY: the closure makes only async-signal-safe calls.
        unsafe {
            command.pre_exec(|| {
                for signal in [libc::SIGINT, libc::SIGHUP] {
                    libc::signal(signal, libc::SIG_DFL);
                }
                Ok(())
            })
        };
        let mut running = KillOnDrop(command.spawn().expect("nsenter runs"));
        drop((command, screen));
        wait_until(TIMEOUT, "a node runs", node_runs);
        let code = match end {
            "Ctrl-C" => keys.write_all(b"\x03").map(|()| 128 + libc::SIGINT).unwrap(),
            "kill -9" => {
                hosts.ok(0, "bash -c 'kill -9 $(cat /tmp/ann/pid)'");
                128 + libc::SIGKILL
            }
            // The other hosts do not even see the connection close.
            "its network fails" => {
                run("nsenter", &format!("-t {} -n ip link set cable down", hosts.pid(0)));
                1
            }
            _ => {
                drop(keys);
                128 + libc::SIGHUP
            }
        };
        let status = wait_child(&mut running.0, TIMEOUT, "dfs up ends");
        let ended = status.code().or(status.signal().map(|signal| 128 + signal));
        wait_until(TIMEOUT, end, || hosts.leftovers().is_empty());
        assert_eq!(ended, Some(code), "{end}");
    }
}

/// Fakes the scheduler's environment variables and its tools.
#[test]
fn example_scripts_work() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    let hosts = Hosts::start(3);
    let examples = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/job");
    // The working directory of a job is on a disk that all hosts share.
    let work = hosts.temp.path().join("work");
    fs::create_dir_all(work.join("input")).unwrap();
    let script = |path: &Path, text: &str| {
        fs::write(path, format!("#!/bin/bash\n{text}\n")).unwrap();
        run("chmod", &format!("755 {}", path.display()));
    };
    let everywhere = "while [[ $1 == -* ]]; do shift; done\n\
        for host in a b c; do ssh $host \"cd $PWD && $*\" || exit; done";
    ["srun", "mpiexec"].iter().for_each(|name| script(&hosts.temp.path().join(name), everywhere));
    let nodes = "for host in a b c; do echo NodeName=node-$host NodeHostName=$host; done";
    script(&hosts.temp.path().join("scontrol"), nodes);
    script(&hosts.temp.path().join("pbs_attach"), "echo $2 $(ps -o comm= $4) >>~/attached");
    for host in 1..3 {
        hosts.ok(host, "echo PATH=$PATH >~/.bashrc");
    }
    script(&work.join("task"), "mkdir -p $1/output && ls -d $1/input >$1/output/$(hostname)");
    script(&work.join("test"), "[[ $(hostname) == $1 ]] && echo $1 passed");
    fs::write(work.join("nodes"), "a\na\nb\nb\nc\nc\n").unwrap();
    run("chown", &format!("-R 2001 {}", work.display()));
    let at = work.display();
    let start = |line: &str| hosts.ok(0, &format!("bash -euc 'cd {at}; {line}'"));
    for line in [
        "SLURM_JOB_ID=7 SLURM_JOB_NODELIST=node-a,node-b,node-c $0/slurm.sh",
        "PBS_JOBID=8.x PBS_O_WORKDIR=$PWD PBS_NODEFILE=nodes $0/pbs.sh",
    ] {
        start(&line.replace("$0", examples));
        assert_eq!(names(&work.join("output")), ["a", "b", "c"], "{line}");
        fs::remove_dir_all(work.join("output")).unwrap();
        hosts.assert_nothing_left();
    }
    for host in 0..3 {
        assert_eq!(hosts.ok(host, "sort -u ~/attached"), "8.x dfs-mount\n8.x dfs-node");
    }
    let passed = start(&format!("HOSTS=a,b,c {examples}/ci.sh"));
    assert_eq!(passed.lines().filter(|line| line.ends_with(" passed")).count(), 3, "{passed}");
    let page = include_str!("../../../src/doc/start/jobs.md");
    let lines: Vec<&str> = page.lines().filter_map(|line| line.strip_prefix("    ")).collect();
    assert_eq!(start(&lines.join("; ")), "");
    assert!(lines.len() == 6 && work.join("results").exists(), "{lines:?}");
    hosts.assert_nothing_left();
}

#[test]
fn commands_of_a_job_use_its_cluster_beside_a_standing_one() {
    require!(Fuse, NetworkNamespaces, Fusermount, Ip, Procps, Sshd, UtilLinux);
    let hosts = Hosts::start(1);
    let standing = "dfs --nodes 127.0.0.1";
    hosts.ok(0, "setsid -f dfs-node --listen 127.0.0.1 --memory 64MiB --replicas 1 &>/dev/null");
    let create = format!("{standing} mkdir -p /build");
    wait_until(TIMEOUT, "the node serves", || hosts.run(0, &create).status.success());
    let script = format!(
        "dfs mkdir /build /input; {standing} mkdir /results; \
         mkdir /tmp/other; dfs-mount 127.0.0.1 /tmp/other; dfs umount /tmp/other; \
         cd /tmp/job; unset DFS_NODES DFS_SECRET_FILE; dfs rm -r build; ls"
    );
    let job = format!("dfs run --memory 64MiB --hosts a /tmp/job -- sh -ec '{script}'");
    assert_eq!(hosts.ok(0, &job), "input");
    assert_eq!(hosts.ok(0, &format!("{standing} ls")), "build\nresults");
}
