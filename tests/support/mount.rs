//! Real FUSE mounts, each served by a child process.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, unshare};

use crate::binaries::command;
use crate::cluster::{Cluster, READY_TIMEOUT};
use crate::files::{TempDir, detach};
use crate::process::{KillOnDrop, print_log_on_panic, send_signal, stdout_lines};
use crate::wait::{POLL_INTERVAL, wait_until};

/// A FUSE daemon running in the foreground, normally `dfs-mount -f`. Unmounted on drop.
pub struct Mount {
    child: KillOnDrop,
    directory: PathBuf,
    /// The device number (`major:minor`) from /proc/self/mountinfo.
    device: String,
    _temp: TempDir,
    pub log: PathBuf,
}

impl Mount {
    /// Mounts the cluster on a new temporary directory.
    pub fn new(cluster: &Cluster) -> Self {
        Self::with(&["--nodes", &cluster.addresses()])
    }

    /// Like [`Self::new`], with `-o buffered`, so that closed files can be lost.
    pub fn buffered(cluster: &Cluster) -> Self {
        Self::with(&["--nodes", &cluster.addresses(), "-o", "buffered"])
    }

    /// Mounts with these arguments (`--embedded`, `-o`, ...).
    pub fn with(arguments: &[&str]) -> Self {
        Self::in_namespaces(CloneFlags::empty(), arguments)
    }

    /// A mount with the shortest timeouts, for tests of what happens after them.
    pub fn impatient(cluster: &Cluster) -> Self {
        Self::with(&["--nodes", &cluster.addresses(), "-o", "op_timeout=10s,revoke_after=4s"])
    }

    /// Like [`Mount::with`], in a PID namespace from which the daemon cannot see its users.
    pub fn blind(arguments: &[&str]) -> Self {
        Self::in_namespaces(CloneFlags::CLONE_NEWPID, arguments)
    }

    fn in_namespaces(namespaces: CloneFlags, arguments: &[&str]) -> Self {
        let temp = TempDir::new();
        let directory = temp.path().join("mnt");
        fs::create_dir(&directory).expect("mount point");
        // Non-root users must be able to reach the mount point, regardless of the umask.
        fs::set_permissions(temp.path(), fs::Permissions::from_mode(0o755))
            .expect("chmod of the temporary directory");
        Self::start(temp, directory, namespaces, arguments)
    }

    /// Mounts on an existing directory.
    pub fn at(directory: &Path, arguments: &[&str]) -> Self {
        Self::start(TempDir::new(), directory.to_path_buf(), CloneFlags::empty(), arguments)
    }

    /// Runs any foreground FUSE daemon and waits until it has mounted `directory`, which is created
    /// if necessary. The daemon logs to our stderr instead of a file.
    pub fn from_command(command: Command, directory: &Path) -> Self {
        Self::from_command_within(command, directory, READY_TIMEOUT)
    }

    pub fn from_command_within(mut command: Command, directory: &Path, timeout: Duration) -> Self {
        fs::create_dir_all(directory).expect("mount point");
        let mut mount = Mount {
            child: KillOnDrop(command.stdout(Stdio::null()).spawn().expect("daemon starts")),
            directory: directory.to_path_buf(),
            device: String::new(),
            _temp: TempDir::new(),
            log: "/dev/null".into(),
        };
        wait_until(timeout, "the file system is mounted", || {
            assert!(matches!(mount.child.0.try_wait(), Ok(None)), "{command:?} failed to mount");
            mount.is_mounted()
        });
        mount
    }

    fn start(
        temp: TempDir,
        directory: PathBuf,
        namespaces: CloneFlags,
        arguments: &[&str],
    ) -> Self {
        let log = temp.path().join("mount.log");
        let mut command = command("dfs-mount");
        if let Some(options) = extra_mount_options() {
            command.args(["-o", &options]);
        }
        command.args(["-f", "--log", "info"]).args(arguments).arg(&directory);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(File::create(&log).expect("log file"));
        let mut spawn = || KillOnDrop(command.spawn().expect("dfs-mount starts"));
        let mut child = if namespaces.is_empty() {
            spawn()
        } else {
            // A thread that has left its PID namespace cannot start other threads.
            let isolated = || unshare(namespaces).map(|()| spawn()).expect("new namespaces");
            std::thread::scope(|scope| scope.spawn(isolated).join().expect("dfs-mount starts"))
        };
        let lines = stdout_lines(&mut child);
        let mut mount = Mount { child, directory, device: String::new(), _temp: temp, log };
        let line = lines.recv_timeout(READY_TIMEOUT);
        let ready = line.as_ref().is_ok_and(|line| line.starts_with("ready mount="));
        assert!(ready, "dfs-mount not ready ({line:?}); its log:\n{}", mount.log_text());
        let table = fs::read_to_string("/proc/self/mountinfo").expect("mounts");
        let entry =
            table.lines().rev().find(|line| line.split(' ').nth(4) == mount.directory.to_str());
        mount.device =
            entry.and_then(|line| line.split(' ').nth(2)).unwrap_or_default().to_string();
        mount
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.directory
    }

    pub fn pid(&self) -> u32 {
        self.child.0.id()
    }

    pub fn log_text(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Returns the FUSE request and network counters that the mount logs on SIGUSR1.
    pub fn report(&self) -> BTreeMap<String, u64> {
        let lines = || {
            self.log_text()
                .lines()
                .filter(|line| line.contains(": report "))
                .map(str::to_string)
                .collect::<Vec<_>>()
        };
        let before = lines().len();
        self.signal(libc::SIGUSR1);
        wait_until(Duration::from_secs(10), "the mount logs its counters", || {
            lines().len() > before
        });
        let line = lines().pop().expect("set while polling");
        line.split_whitespace()
            .filter_map(|word| word.split_once('='))
            .map(|(key, value)| (key.into(), value.parse().unwrap()))
            .collect()
    }

    /// Runs `umount` and waits for the process to exit.
    pub fn unmount(mut self) -> ExitStatus {
        self.unmount_in_place()
    }

    /// Like [`Mount::unmount`], but keeps the directory and the log.
    pub fn unmount_in_place(&mut self) -> ExitStatus {
        // Retry on `EBUSY`: processes spawned by other tests briefly inherit our descriptors.
        let umount = || Command::new("umount").arg(&self.directory).status().expect("umount runs");
        wait_until(Duration::from_secs(10), "umount succeeds", || umount().success());
        self.wait(Duration::from_secs(60))
    }

    /// Waits for the process to exit.
    pub fn wait(&mut self, timeout: Duration) -> ExitStatus {
        let end = Instant::now() + timeout;
        loop {
            if let Some(status) = self.child.0.try_wait().expect("child status") {
                return status;
            }
            assert!(
                Instant::now() < end,
                "after {timeout:?} dfs-mount has not exited:\n{}\nits log:\n{}",
                self.diagnose_hang(),
                self.log_text()
            );
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Describes where the daemon's threads are blocked and which processes still see the mount. A
    /// mount namespace that was cloned before the unmount keeps the mount alive.
    pub fn diagnose_hang(&self) -> String {
        let mut lines = Vec::new();
        let entries = |directory: String| fs::read_dir(directory).into_iter().flatten().flatten();
        for thread in entries(format!("/proc/{}/task", self.pid())) {
            let read = |name: &str| {
                fs::read_to_string(thread.path().join(name)).unwrap_or_default().trim().to_string()
            };
            let state = read("stat")
                .rsplit_once(") ")
                .map_or(String::new(), |(_, rest)| rest[..1].to_string());
            lines.push(format!(
                "thread {} {state} in {}: {}",
                read("comm"),
                read("wchan"),
                read("syscall")
            ));
        }
        for process in entries("/proc".to_string())
            .filter(|entry| entry.file_name().as_encoded_bytes()[0].is_ascii_digit())
        {
            let table = fs::read_to_string(process.path().join("mountinfo")).unwrap_or_default();
            if table.lines().any(|line| line.split(' ').nth(2) == Some(&self.device)) {
                let name = fs::read_to_string(process.path().join("comm")).unwrap_or_default();
                lines.push(format!(
                    "process {} {} has the mount",
                    process.file_name().display(),
                    name.trim()
                ));
            }
        }
        lines.join("\n")
    }

    pub fn signal(&self, signal: i32) {
        send_signal(self.pid(), signal);
    }

    /// Whether any file system is mounted on the mount point.
    pub fn is_mounted(&self) -> bool {
        let table = fs::read_to_string("/proc/self/mountinfo").expect("mounts");
        let wanted = self.directory.to_str();
        table.lines().any(|line| line.split(' ').nth(4) == wanted)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        print_log_on_panic("dfs-mount", &self.log);
        // Unmount before the process is killed.
        if !detach(&self.directory) && !nix::unistd::geteuid().is_root() {
            // Non-root users can unmount only through the setuid `umount` binary.
            let _ = Command::new("umount").arg("-l").arg(&self.directory).output();
        }
    }
}

/// The options in `DFS_MOUNT_OPTIONS`, which every [`Mount`] gets in addition to its own.
pub fn extra_mount_options() -> Option<String> {
    std::env::var("DFS_MOUNT_OPTIONS").ok().filter(|options| !options.is_empty())
}

/// A cluster of three nodes, and two mounts of it.
pub fn two_mounts() -> (Cluster, Mount, Mount) {
    let cluster = Cluster::start(3);
    let a = Mount::new(&cluster);
    let b = Mount::new(&cluster);
    (cluster, a, b)
}
