//! What the examples that measure share: real `dfs-node` and `dfs-mount` processes of this build.
//! They end when they are dropped.
#![allow(dead_code)]

use std::error::Error;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

pub type Result<T> = std::result::Result<T, Box<dyn Error + Send + Sync>>;

/// Time for a mount to appear and to end.
const MOUNT_WITHIN: Duration = Duration::from_secs(30);

/// A directory for temporary files, removed when dropped.
pub struct Scratch(PathBuf);

/// A storage node.
pub struct Node {
    child: Child,
    pub address: String,
}

/// A mount.
pub struct Mount {
    child: Child,
    pub directory: PathBuf,
}

/// Path of a program of this build. Fails if it is missing.
pub fn binary(name: &str) -> Result<PathBuf> {
    let directory = std::env::current_exe()?
        .parent()
        .and_then(Path::parent)
        .ok_or("no target directory")?
        .to_path_buf();
    let path = directory.join(name);
    if path.exists() {
        Ok(path)
    } else {
        Err(format!("{} is missing: cargo build --release --workspace", path.display()).into())
    }
}

pub fn is_mounted(directory: &Path) -> Result<bool> {
    let wanted = directory.to_string_lossy().to_string();
    Ok(fs::read_to_string("/proc/mounts")?
        .lines()
        .any(|line| line.split(' ').nth(1) == Some(wanted.as_str())))
}

/// Resident MiB of a process now.
pub fn resident_mib(pid: u32) -> f64 {
    status_mib(pid, "VmRSS:")
}

/// Most resident MiB that a process has had.
pub fn resident_mib_most(pid: u32) -> f64 {
    status_mib(pid, "VmHWM:")
}

/// The processor time that a thread has used, by its directory in `/proc`.
pub fn processor_time_of(thread: &Path) -> Result<Duration> {
    let times = fs::read_to_string(thread.join("schedstat"))?;
    Ok(Duration::from_nanos(times.split(' ').next().unwrap_or_default().parse()?))
}

fn status_mib(pid: u32, field: &str) -> f64 {
    let Ok(status) = fs::read_to_string(format!("/proc/{pid}/status")) else { return 0.0 };
    let line = status.lines().find(|line| line.starts_with(field)).unwrap_or("");
    line.split_whitespace().nth(1).and_then(|kib| kib.parse::<f64>().ok()).unwrap_or(0.0) / 1024.0
}

impl Scratch {
    pub fn new(name: &str) -> Result<Scratch> {
        Scratch::below(&std::env::temp_dir(), name)
    }

    /// Makes a directory in `parent`.
    pub fn below(parent: &Path, name: &str) -> Result<Scratch> {
        let directory = parent.join(format!("dfs-{name}-{}", std::process::id()));
        fs::create_dir_all(&directory)?;
        Ok(Scratch(directory))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl Node {
    /// Starts a node that forms a cluster, or joins that of `join`; returns when it is ready.
    pub fn start(memory: &str, join: Option<&str>) -> Result<Node> {
        Node::start_at("127.0.0.1:0", None, memory, join, &[])
    }

    /// As [`Node::start`], for a node that listens at `listen`. Others reach it at `advertise`, if
    /// that is given. `options`: more options of `dfs-node`.
    pub fn start_at(
        listen: &str,
        advertise: Option<&str>,
        memory: &str,
        join: Option<&str>,
        options: &[&str],
    ) -> Result<Node> {
        let mut command = Command::new(binary("dfs-node")?);
        command
            .args(["--listen", listen, "--memory", memory, "--log", "warn"])
            .args(options)
            .stdout(Stdio::piped());
        if let Some(address) = advertise {
            command.args(["--advertise", address]);
        }
        if let Some(address) = join {
            command.args(["--join", address]);
        }
        let mut child = command.spawn()?;
        let mut line = String::new();
        BufReader::new(child.stdout.take().ok_or("no stdout")?).read_line(&mut line)?;
        let listens = line
            .split_whitespace()
            .find_map(|word| word.strip_prefix("listen="))
            .ok_or("the node printed no ready line")?;
        Ok(Node { address: advertise.unwrap_or(listens).to_string(), child })
    }

    /// Starts a cluster of `count` nodes.
    pub fn start_all(memory: &str, count: usize) -> Result<Vec<Node>> {
        Node::start_all_with(memory, count, &[])
    }

    /// As [`Node::start_all`], with more options of `dfs-node`.
    pub fn start_all_with(memory: &str, count: usize, options: &[&str]) -> Result<Vec<Node>> {
        let mut nodes: Vec<Node> = Vec::new();
        while nodes.len() < count {
            let join = nodes.first().map(|first| first.address.as_str());
            let node = Node::start_at("127.0.0.1:0", None, memory, join, options)?;
            nodes.push(node);
        }
        Ok(nodes)
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Mount {
    /// Mounts the cluster at `directory`, which is made.
    pub fn start(nodes: &str, options: &[&str], directory: &Path) -> Result<Mount> {
        let mut command = Command::new(binary("dfs-mount")?);
        command.args(["-f", "--log", "warn", "--nodes", nodes]).args(options).arg(directory);
        Mount::with(command, directory)
    }

    /// Runs a command that mounts at `directory` and stays in the foreground.
    pub fn with(mut command: Command, directory: &Path) -> Result<Mount> {
        fs::create_dir_all(directory)?;
        let child = command.stdout(Stdio::null()).stderr(Stdio::inherit()).spawn()?;
        let mut mount = Mount { child, directory: directory.to_path_buf() };
        let end = Instant::now() + MOUNT_WITHIN;
        while !is_mounted(directory)? {
            if let Some(status) = mount.child.try_wait()? {
                return Err(format!("{command:?} did not mount: {status}").into());
            }
            if Instant::now() > end {
                return Err(format!("{command:?} did not mount in time").into());
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(mount)
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Unmounts, and waits for the process to end.
    pub fn unmount(mut self) -> Result<()> {
        let done = Command::new("umount").arg(&self.directory).status()?;
        if !done.success() {
            return Err("umount failed".into());
        }
        self.child.wait()?;
        Ok(())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(Some(_))) {
            return;
        }
        let _ =
            Command::new("umount").arg("-l").arg(&self.directory).stderr(Stdio::null()).status();
        let end = Instant::now() + MOUNT_WITHIN;
        while matches!(self.child.try_wait(), Ok(None)) && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(10));
        }
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
