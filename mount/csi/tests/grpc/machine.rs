//! A Kubernetes machine. The test thread is the host. `dfs-mount` and the node driver each have
//! their own mount namespace, with the same propagation as their pods.

use std::ffi::CString;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use dfs_runtime::mountinfo::{self, MountEntry};
use dfs_test_support::{
    Cluster, KillOnDrop, TempDir, command, send_signal, wait_child, workspace_root,
};
use rustix::mount::{
    MountFlags, MountPropagationFlags as Propagation, UnmountFlags, mount, mount_change, unmount,
};

use crate::driver::{Driver, PATIENCE, spawn};
use crate::requests::publish;

pub struct Machine {
    mount: Option<KillOnDrop>,
    mount_arguments: &'static [&'static str],
    pub driver: Driver,
    temp: TempDir,
}

/// Three nodes, a controller and a machine that has mounted the cluster.
pub fn deploy() -> (Cluster, Driver, Machine) {
    let cluster = Cluster::start(3);
    let controller = Driver::controller(&cluster.addresses());
    let machine = Machine::new(&cluster);
    (cluster, controller, machine)
}

impl Machine {
    /// Has the chart's timeouts: the defaults of `dfs-mount`, and the driver's from its template.
    pub fn new(cluster: &Cluster) -> Machine {
        let template = workspace_root().join("examples/deploy/chart/templates/csi-node.yaml");
        let template = fs::read_to_string(template).unwrap();
        let timeout = template.split_whitespace().find(|word| word.starts_with("--timeout="));

        let mut machine = Machine::without_mount(&[timeout.unwrap()]);
        machine.start_mount(cluster);
        machine
    }

    /// For tests that would otherwise wait out the mount's timeouts several times.
    pub fn with_short_timeouts(cluster: &Cluster) -> Machine {
        let mut machine = Machine::without_mount(&[]);
        machine.mount_arguments = &["-o", "op_timeout=10s,revoke_after=4s"];
        machine.start_mount(cluster);
        machine
    }

    pub fn without_mount(driver_arguments: &[&str]) -> Machine {
        // Keeps a test's mounts away from other tests and from the real host.
        thread_local!(static HOST_NAMESPACE: () = {
            unshare_mounts().unwrap();
            mount_change("/", Propagation::PRIVATE | Propagation::REC).unwrap();
        });
        HOST_NAMESPACE.with(|()| ());
        let temp = TempDir::new();
        mount_tmpfs(temp.path());
        for name in ["dfs", "pods"] {
            mount_tmpfs(&temp.path().join(name));
            mount_change(temp.path().join(name), Propagation::SHARED).unwrap();
        }
        let dfs = c_path(temp.path().join("dfs"));
        let driver = Driver::start(|command| {
            command.args(["node", "--node-id", "machine-1"]).args(driver_arguments);
            command.arg("--mount").arg(temp.path().join("dfs/mnt"));
            in_container(command, move || mount_change(&dfs, Propagation::DOWNSTREAM))
        });
        Machine { mount: None, mount_arguments: &[], driver, temp }
    }

    pub fn mount_point(&self) -> PathBuf {
        self.temp.path().join("dfs/mnt")
    }

    pub fn start_mount(&mut self, cluster: &Cluster) {
        let _ = fs::create_dir(self.mount_point());
        let mut command = command("dfs-mount");
        command.args(["-f", "-o", "allow_other,keep_submounts,max_replicas=2"]);
        command.args(self.mount_arguments);
        command.args(["--nodes", &cluster.addresses()]).arg(self.mount_point());
        command.stderr(fs::File::create(self.temp.path().join("log")).unwrap());
        let pods = c_path(self.temp.path().join("pods"));
        let hide_pods = move || {
            mount_change(&pods, Propagation::PRIVATE | Propagation::REC)?;
            unmount(&pods, UnmountFlags::DETACH)
        };
        self.mount = Some(spawn(in_container(&mut command, hide_pods)));
    }

    pub fn mount_log(&self) -> String {
        fs::read_to_string(self.temp.path().join("log")).unwrap_or_default()
    }

    pub fn mount_pid(&self) -> u32 {
        self.mount.as_ref().unwrap().0.id()
    }

    pub fn signal_mount(&self, signal: i32) {
        send_signal(self.mount_pid(), signal);
    }

    pub fn wait_for_mount_exit(&mut self) {
        wait_child(&mut self.mount.take().unwrap().0, PATIENCE, "dfs-mount exits");
    }

    /// A target path that does not exist yet.
    pub fn target(&self, pod: &str) -> PathBuf {
        self.temp.path().join("pods").join(pod)
    }

    /// Publishes a volume and returns its target.
    #[track_caller]
    pub fn publish(&self, id: &str) -> PathBuf {
        let target = self.target(id);
        self.driver.ok(publish(id, &target));
        target
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- log of dfs-mount:\n{}", self.mount_log());
        }
    }
}

/// The mounts that the host sees on a path.
pub fn mounts_on(path: &Path) -> Vec<MountEntry> {
    let table = mountinfo::parse(&fs::read("/proc/thread-self/mountinfo").unwrap());
    table.into_iter().filter(|entry| entry.point == path).collect()
}

/// Runs a shell script in `directory` as an unprivileged user. Returns stderr if it fails.
pub fn run_in_pod(directory: &Path, script: &str) -> Result<(), String> {
    run_shell(Command::new("sh").uid(1000).gid(1000), directory, script)
}

/// Like [`run_in_pod`], as root with the file capabilities that Kubernetes' Baseline Pod Security
/// Standard allows.
pub fn run_in_root_pod(directory: &Path, script: &str) -> Result<(), String> {
    let capabilities = "--bounding-set=-all,+chown,+dac_override,+fowner,+fsetid,+mknod,+setfcap";
    run_shell(
        Command::new("setpriv").args(["--inh-caps=-all", capabilities, "sh"]),
        directory,
        script,
    )
}

fn run_shell(shell: &mut Command, directory: &Path, script: &str) -> Result<(), String> {
    shell.args(["-ec", script]).env("LC_ALL", "C").current_dir(directory);
    let output = shell.output().map_err(|error| error.to_string())?;
    output.status.success().then_some(()).ok_or(String::from_utf8_lossy(&output.stderr).into())
}

pub fn errno<T>(result: io::Result<T>) -> Option<i32> {
    result.err()?.raw_os_error()
}

pub fn mount_tmpfs(path: &Path) {
    fs::create_dir_all(path).unwrap();
    mount("tmpfs", path, "tmpfs", MountFlags::empty(), None).unwrap();
}

fn in_container(
    command: &mut Command,
    set_up: impl Fn() -> rustix::io::Result<()> + Send + Sync + 'static,
) -> &mut Command {
    // SAFETY: the child only makes system calls, with strings that were allocated before the fork.
    unsafe { command.pre_exec(move || unshare_mounts().and_then(|()| Ok(set_up()?))) }
}

fn unshare_mounts() -> io::Result<()> {
    // SAFETY: no pointers are passed, and the descriptor table stays shared.
    match unsafe { libc::unshare(libc::CLONE_NEWNS) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

fn c_path(path: PathBuf) -> CString {
    CString::new(path.into_os_string().into_vec()).unwrap()
}
