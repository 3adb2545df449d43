//! The helper process that `dfs up`, `dfs run` and `dfs down` (the coordinator) start on each host.
//! It starts and stops that host's node and mount, following requests on stdin.
//!
//! Stdin acts as a dead man's switch. It reaches EOF when the coordinator exits for any reason or
//! the connection drops, and missing heartbeats count as EOF too. The helper then tears everything
//! down, so a failed start never leaves a partial cluster. After a successful start, the
//! coordinator sends `Request::Keep`, which disables this teardown.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, TryRecvError};
use std::time::Duration;

use dfs_client::{Call, Client, Options};
use dfs_proto::types::{Address, ROOT};
use dfs_proto::wire::mount_risks::MountProcess;
use dfs_proto::wire::namespace::{Op, SetAttributes};
use dfs_runtime::mountinfo;
use dfs_runtime::secret::SecretFile;
use dfs_runtime::text::read_lossy;
use dfs_runtime::timeout::Timeout;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::unistd::{getegid, geteuid};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use super::mapped_stores;
use super::network;
use super::protocol::{Greeting, IDLE_TIMEOUT, JobSpec, MountEnd, Reply, Request};
use super::scheduler;
use super::state_dir::{self, Record, StateDir};
use crate::commands::{mount_risks, shutdown, sync, unmount};
use crate::failure::{Failure, error_text};
use crate::host::identity;
use crate::host::mount_requirements;
use crate::host::mounts::is_mounted;
use crate::output::print;

/// How long a node may take to become a member.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// How often waits check for EOF on stdin.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long a mount may take to flush. A mount that makes no progress gives up earlier.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(60);
/// Flush timeout when the data does not matter, because the cluster never became ready.
const ABORT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a process may take to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// The `/proc/PID/fd` link target of a memfd that a mount process empties at its exit, unless the
/// mount has ever lost changes.
const LOSS_RECORD: &str = "/memfd:dfs-losses (deleted)";

/// Serves requests from stdin until EOF.
pub(crate) fn run(state_dir: &Path) -> Result<(), Failure> {
    // A scheduler sends these signals to every process of a job it cancels. Survive them: the
    // coordinator exits, which triggers the normal teardown. Use a no-op handler, because the node
    // and the mount would inherit `SIG_IGN`.
    for signal in [SIGTERM, SIGINT, SIGHUP] {
        signal_hook::flag::register(signal, Arc::default())
            .map_err(|error| Failure::local("cannot handle signals", &error))?;
    }
    let input = io::stdin().as_fd().try_clone_to_owned();
    let input = input.map_err(|error| Failure::local("standard input", &error))?;
    let state_dir = StateDir::open(state_dir).map_err(Failure::new)?;
    let input = read_requests(TimeoutReader { input: input.into(), idle_timeout: IDLE_TIMEOUT });
    let mut helper =
        Helper { state_dir, input, on_exit: OnExit::RemoveIfUnused, stopped_mount: None };
    let _ = send_reply(&Reply::Hello(greeting(&helper.state_dir)));
    while let Ok(request) = helper.input.recv() {
        let reply = helper.handle(request).unwrap_or_else(Reply::Failed);
        // Ignore write errors: if stdout is closed, stdin is at EOF too, which ends this loop.
        let _ = send_reply(&reply);
    }
    let ended = helper.clean_up();
    let _ = send_reply(&ended.map_or_else(Reply::Left, |()| Reply::Gone));
    Ok(())
}

fn send_reply(reply: &Reply) -> Result<(), Failure> {
    let line = serde_json::to_string(reply).map_err(|error| Failure::new(error.to_string()))?;
    print((line + "\n").as_bytes())
}

/// A reader that reports EOF after `idle_timeout` without data.
struct TimeoutReader {
    input: File,
    idle_timeout: Duration,
}

impl Read for TimeoutReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut timeout = Timeout::new(self.idle_timeout);
        loop {
            let wait = PollTimeout::try_from(timeout.next_wait()).unwrap_or(PollTimeout::MAX);
            match poll(&mut [PollFd::new(self.input.as_fd(), PollFlags::POLLIN)], wait) {
                Ok(0) if timeout.is_over() => return Ok(0),
                Ok(0) | Err(Errno::EINTR) => {}
                Ok(_) => return self.input.read(buffer),
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Reads requests on a separate thread, so that the helper can detect EOF during other waits.
fn read_requests(input: TimeoutReader) -> Receiver<Request> {
    let (sender, requests) = mpsc::channel();
    let read = move || {
        let lines = BufReader::new(input).lines().map_while(Result::ok);
        let lines = lines.filter(|line| !line.is_empty());
        for request in lines.map_while(|line| serde_json::from_str(&line).ok()) {
            let _ = sender.send(request);
        }
    };
    let _ = std::thread::Builder::new().name("requests".into()).spawn(read);
    requests
}

fn greeting(state_dir: &StateDir) -> Greeting {
    let machine = machine_id();
    let name = identity::host_name();
    Greeting {
        machine,
        name,
        address: network::ssh_address(),
        has_record: state_dir.record().is_some(),
        is_running: state_dir.is_in_use(),
    }
}

/// Returns an ID that is unique to this boot and mount namespace.
pub(crate) fn machine_id() -> String {
    identity::namespace_id("mnt")
}

/// Determines what happens to the job's state directory at EOF.
enum OnExit {
    /// Nothing was started. Remove the directory if it is unused.
    RemoveIfUnused,
    /// Stop the job's processes and remove the directory.
    TearDown,
    /// Leave everything running.
    KeepRunning,
}

struct Helper {
    state_dir: StateDir,
    input: Receiver<Request>,
    on_exit: OnExit,
    /// The mount point after `Request::Unmount`. Known even if the record has been deleted.
    stopped_mount: Option<PathBuf>,
}

impl Helper {
    fn handle(&mut self, request: Request) -> Result<Reply, String> {
        match request {
            Request::Claim { job, own, secret, mounts } => self.claim(job, own, &secret, mounts)?,
            Request::Lend { join, arguments, network, port, peer } => {
                let address = network::listen_address(network.as_deref(), peer)?;
                return self.start_node(join, &arguments, address, port).map(Reply::Lends);
            }
            Request::Connect { nodes, owns_root } => {
                network::check_reachable(&nodes)?;
                if owns_root && !geteuid().is_root() {
                    self.own_root(&nodes)?;
                }
            }
            Request::Mount { nodes, arguments, has_log } => {
                let log = (!has_log).then(|| self.state_dir.mount_log());
                return self.mount(&nodes, &arguments, log).map(Reply::Mounted);
            }
            Request::Attach { pbs_job } => {
                for pid in self.state_dir.all_processes() {
                    scheduler::attach_to_pbs_job(&pbs_job, pid)?;
                }
            }
            Request::Keep { nodes } => {
                let recorded = self.state_dir.update_record(|record| record.nodes = nodes);
                recorded.map_err(|error| error_text(&error))?;
                self.on_exit = OnExit::KeepRunning;
            }
            Request::Unmount { directory } => {
                self.stopped_mount = self.mount_point().or(Some(directory));
                // Set this before locking, so that the teardown at EOF happens even if locking
                // fails.
                self.on_exit = OnExit::TearDown;
                self.state_dir.lock_exclusive()?;
                return self.finish_mount().map(Reply::Unmounted);
            }
            Request::Audit => {
                let mounts = mount_risks::list_after_sync(&self.connect()?);
                return mounts.map(Reply::AtRisk).map_err(|status| status.to_string());
            }
            Request::Shutdown => self.shut_down_cluster()?,
            Request::ShutdownIfUsed => {
                let report = self.connect()?.status().map_err(|error| error.to_string())?;
                // One session has asked for the report.
                if report.sessions > 1 {
                    self.shut_down_cluster()?;
                }
            }
            Request::WriteBack => return self.write_back().map(Reply::WrittenBack),
        }
        Ok(Reply::Done)
    }

    fn claim(
        &mut self,
        job: JobSpec,
        own: Option<usize>,
        secret: &str,
        mounts: bool,
    ) -> Result<(), String> {
        self.state_dir.lock_exclusive()?;
        let display_path = job.directory.display().to_string();
        if self.state_dir.is_in_use() {
            return Err(format!(
                "{display_path} is already up; stop it first: dfs down {display_path}"
            ));
        }
        // Clean up leftovers from before a reboot, or from a job whose processes were killed.
        self.on_exit = OnExit::TearDown;
        self.unmount(ABORT_TIMEOUT)?;
        self.remove_created_directories();
        self.state_dir.clear();
        let (made, point) = match mounts {
            true => {
                unmount::detach_dead(&job.directory).map_err(|failure| failure.to_string())?;
                mount_requirements::check().map_err(|why| why + "; or add --no-mount")?;
                prepare_mount_point(&job.directory)?
            }
            false => (Vec::new(), PathBuf::new()),
        };
        let record = Record {
            job,
            own,
            point,
            made,
            host_id: state_dir::host_id(),
            nodes: Vec::new(),
            secret_file: self.state_dir.secret(),
            is_unmounted: false,
        };
        let written = self.state_dir.write(&record, secret);
        written.map_err(|error| {
            remove_directories(&record.made);
            format!("cannot write to {}: {}", self.state_dir.display(), error_text(&error))
        })
    }

    /// Starts the nodes, waits until all are members, and returns the first one's address.
    fn start_node(
        &self,
        join: Option<Address>,
        arguments: &[String],
        address: IpAddr,
        port: u16,
    ) -> Result<Address, String> {
        let log = self.state_dir.node_log();
        let failed = |error| format!("cannot start dfs-node: {}", error_text(&error));
        let mut command = Command::new(program("dfs-node"));
        command.arg("--secret-file").arg(self.state_dir.secret());
        command.arg("--listen").arg(std::net::SocketAddr::new(address, port).to_string());
        match &join {
            None => command.args(["--bootstrap", "--one-release"]),
            Some(bootstrap_node) => {
                network::check_reachable(std::slice::from_ref(bootstrap_node))?;
                command.arg("--join").arg(bootstrap_node.to_string())
            }
        };
        command.args(arguments);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        command.stderr(File::create(&log).map_err(failed)?);
        // Start a new session, so that the node outlives this terminal or connection.
        // SAFETY: the closure only calls `setsid`, which is async-signal-safe.
        unsafe { command.pre_exec(|| Ok(nix::unistd::setsid().map(drop)?)) };
        let mut node = command.spawn().map_err(failed)?;
        let line = self.await_ready_line(&mut node)?;
        let listen = line.and_then(|line| {
            line.split(' ').find_map(|word| word.strip_prefix("listen="))?.parse().ok()
        });
        listen.ok_or_else(|| format!("node did not start: {}", self.last_log_message()))
    }

    /// Waits for the node's `ready` line. Returns `None` if the node exits first.
    fn await_ready_line(&self, node: &mut Child) -> Result<Option<String>, String> {
        let (sender, line) = mpsc::channel();
        let output = node.stdout.take().expect("stdout is piped");
        let read = move || {
            let mut line = String::new();
            let _ = BufReader::new(output).read_line(&mut line);
            let _ = sender.send(line);
        };
        let thread = std::thread::Builder::new().name("ready".into()).spawn(read);
        thread.map_err(|error| format!("cannot start a thread: {error}"))?;
        let mut timeout = Timeout::new(READY_TIMEOUT);
        loop {
            match line.recv_timeout(CHECK_INTERVAL) {
                Ok(line) => return Ok(Some(line).filter(|line| !line.is_empty())),
                Err(RecvTimeoutError::Disconnected) => return Ok(None),
                Err(RecvTimeoutError::Timeout) if timeout.is_over() => {
                    let why = self.last_log_message();
                    return Err(format!("node did not join within {READY_TIMEOUT:?}: {why}"));
                }
                Err(RecvTimeoutError::Timeout) => self.check_input()?,
            }
        }
    }

    /// Returns the node's last log message, which explains why it exited or cannot join.
    fn last_log_message(&self) -> String {
        let log = read_lossy(self.state_dir.node_log()).unwrap_or_default();
        let line = error_line(&log).unwrap_or("no log output");
        let before = ["dfs-node: ", "no cluster yet, trying again: "];
        let words = before.iter().find_map(|before| Some(line.split_once(before)?.1));
        words.unwrap_or(line).to_string()
    }

    /// Fails if stdin is at EOF. `try_recv` cannot swallow a request here, because the coordinator
    /// sends the next request only after it has received our reply.
    fn check_input(&self) -> Result<(), String> {
        match self.input.try_recv() {
            Err(TryRecvError::Empty) => Ok(()),
            _ => Err("interrupted".into()),
        }
    }

    fn connect(&self) -> Result<Client, String> {
        self.state_dir.record().ok_or("the job's state directory is missing")?.connect()
    }

    fn shut_down_cluster(&self) -> Result<(), String> {
        let client = self.connect()?;
        let report = client.status().map_err(|error| error.to_string())?;
        client.shutdown().map_err(|error| error.to_string())?;

        // The leader must not be killed before it has told the others. A lost node never confirms.
        let _ = shutdown::await_exit(&report, SecretFile::open(&self.state_dir.secret()).ok());
        Ok(())
    }

    /// Returns the mount's processes.
    fn write_back(&self) -> Result<Vec<MountProcess>, String> {
        let pids = self.state_dir.mount_processes();
        if let Some(point) = self.mount_point().filter(|_| !pids.is_empty()) {
            sync::with_timeout(FLUSH_TIMEOUT, move || mapped_stores::write_back(&point))
                .map_err(|error| format!("cannot sync mapped files: {}", error_text(&error)))?;
        }

        let process = |pid| MountProcess { host_name: identity::host_name(), pid };
        Ok(pids.into_iter().map(process).collect())
    }

    fn own_root(&self, nodes: &[Address]) -> Result<(), String> {
        let secret = Some(SecretFile::open(&self.state_dir.secret())?);
        let (uid, gid) = (Some(geteuid().as_raw()), Some(getegid().as_raw()));
        let set = SetAttributes { uid, gid, ..SetAttributes::default() };
        let call = Call::Op(Op::SetAttributes { ino: ROOT, set, required_owner: None });
        let client = Client::connect(nodes, Options { secret, ..Options::default() });
        let done = client.map_err(|error| error.status).and_then(|client| client.call(call));
        done.map(drop).map_err(|status| format!("cannot set the owner of /: {status}"))
    }

    fn mount(
        &self,
        nodes: &[Address],
        arguments: &[String],
        log: Option<PathBuf>,
    ) -> Result<Vec<String>, String> {
        let record = self.state_dir.record().ok_or("the job's state directory is missing")?;
        let list = crate::store::list(nodes);
        let mut command = Command::new(program("dfs-mount"));
        command.arg("--secret-file").arg(self.state_dir.secret());
        if let Some(log) = log {
            command.arg("--log-file").arg(log);
        }
        command.args(arguments);
        command.args(["--nodes", &list]).arg("--").arg(&record.point).stdin(Stdio::null());
        let output = command
            .output()
            .map_err(|error| format!("cannot start dfs-mount: {}", error_text(&error)))?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        if output.status.success() {
            let warnings = stderr.lines().filter_map(|line| line.strip_prefix("dfs-mount: "));
            return Ok(warnings.map(String::from).collect());
        }
        let line = error_line(&stderr).unwrap_or("dfs-mount failed");
        Err(line.trim_start_matches("dfs-mount: ").to_string())
    }

    fn mount_point(&self) -> Option<PathBuf> {
        self.state_dir.record().map(|record| record.point).or_else(|| self.stopped_mount.clone())
    }

    /// Unmounts at the end of the job, and finds out whether all changes have reached the cluster.
    fn finish_mount(&self) -> Result<MountEnd, String> {
        let with_record = |pid| Some((pid, unmount::open_record(pid, LOSS_RECORD)?));
        let processes = self.state_dir.mount_processes();
        let (pids, losses): (Vec<_>, Vec<_>) =
            processes.iter().copied().filter_map(with_record).unzip();
        let was_mounted = self.mount_point().is_some_and(|point| is_mounted(&point));

        self.unmount(FLUSH_TIMEOUT)?;

        let is_empty = |file: &File| file.metadata().is_ok_and(|found| found.len() == 0);
        Ok(match self.state_dir.record() {
            _ if !losses.iter().all(is_empty) => MountEnd::LostChanges,
            _ if !processes.is_empty() => MountEnd::Flushed { pids },
            Some(record) if record.is_unmounted => MountEnd::NotMounted,
            _ if was_mounted => MountEnd::Died,
            Some(record) if record.host_id == state_dir::host_id() => MountEnd::NotMounted,
            _ => MountEnd::Missing,
        })
    }

    /// Flushes and unmounts. Also detaches a mount whose process was killed.
    fn unmount(&self, timeout: Duration) -> Result<(), String> {
        let flushed = self.state_dir.stop_mount(timeout);
        if let Some(point) = self.mount_point() {
            unmount::detach_dead(&point).map_err(|failure| failure.to_string())?;
        }
        if flushed { Ok(()) } else { Err(format!("mount did not flush within {timeout:?}")) }
    }

    /// Cleans up at EOF, according to [`OnExit`].
    fn clean_up(&self) -> Result<(), String> {
        match self.on_exit {
            OnExit::KeepRunning => return Ok(()),
            OnExit::RemoveIfUnused => {
                let is_unused = self.state_dir.try_lock_exclusive()
                    && self.state_dir.record().is_none()
                    && !self.state_dir.is_in_use();
                return if is_unused { self.state_dir.remove() } else { Ok(()) };
            }
            OnExit::TearDown => {}
        }
        let flushed = self.unmount(ABORT_TIMEOUT);
        if !self.state_dir.kill(KILL_TIMEOUT) {
            return Err("a process is still running after SIGKILL".into());
        }
        // Retry, because the mount process may have only just been killed.
        if flushed.is_err() {
            self.unmount(ABORT_TIMEOUT)?;
        }
        if let Some(point) = self.stopped_mount.as_ref().filter(|point| is_mounted(point)) {
            // Keep the state directory only if it has a record for the next attempt.
            let _ = self.state_dir.update_record(|record| record.is_unmounted = true);
            if self.state_dir.record().is_none() {
                self.state_dir.remove()?;
            }
            return Err(format!("{0} is still mounted; see `findmnt {0}`", point.display()));
        }
        self.remove_created_directories();
        self.state_dir.remove()
    }

    /// Removes the directories that were created for the mount point.
    fn remove_created_directories(&self) {
        self.state_dir.record().iter().for_each(|record| remove_directories(&record.made));
    }
}

/// Returns the line of a program's stderr that says why it failed. That is the last one, except
/// that a usage error is followed by advice.
fn error_line(stderr: &str) -> Option<&str> {
    let usage_error = stderr.lines().find_map(|line| line.strip_prefix("error: "));
    usage_error.or_else(|| stderr.trim_end().lines().last())
}

/// Returns the path of a binary in the same directory as this executable.
fn program(name: &str) -> PathBuf {
    std::env::current_exe().unwrap_or_default().with_file_name(name)
}

/// Creates the mount point if necessary. Returns the created directories, outermost first, and the
/// canonical path. Fails if mounting there would hide files or another mount.
fn prepare_mount_point(directory: &Path) -> Result<(Vec<PathBuf>, PathBuf), String> {
    let display_path = directory.display();
    let missing = directory.ancestors().take_while(|path| fs::symlink_metadata(path).is_err());
    let mut made: Vec<PathBuf> = missing.map(Path::to_path_buf).collect();
    made.reverse();
    let prepared = fs::create_dir_all(directory)
        .and_then(|()| fs::canonicalize(directory))
        .and_then(|point| Ok((fs::read_dir(&point)?.next().is_none(), point)));
    let reason = match prepared {
        Ok((_, point))
            if mountinfo::read().is_ok_and(|all| all.iter().any(|one| one.point == point)) =>
        {
            format!("{display_path} is already a mount point; choose another directory")
        }
        Ok((true, point)) => return Ok((made, point)),
        Ok((false, _)) => {
            format!(
                "{display_path} is not empty, and its files would be hidden; \
                 choose another directory"
            )
        }
        Err(error) => format!("cannot use {display_path}: {}", error_text(&error)),
    };
    remove_directories(&made);
    Err(reason)
}

/// Removes the directories innermost first, skipping any that are not empty.
fn remove_directories(made: &[PathBuf]) {
    made.iter().rev().for_each(|path| _ = fs::remove_dir(path));
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn idle_timeout_reads_as_eof() {
        let (input, mut output) = io::pipe().unwrap();
        let input = std::os::fd::OwnedFd::from(input).into();
        let mut reader = TimeoutReader { input, idle_timeout: Duration::from_millis(10) };
        output.write_all(b"line").unwrap();
        // The write end is still open, so only the timeout can cause EOF.
        assert_eq!(io::read_to_string(&mut reader).unwrap(), "line");
    }
}
