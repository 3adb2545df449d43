//! Runs a saver's tasks as child processes, so that the node itself never waits for a disk.

use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use dfs_proto::time::Time;
use dfs_proto::types::Address;
use dfs_proto::wire::access::Access;
use dfs_proto::wire::internal::saves::{Order, SaveId, TaskOutput};
use dfs_runtime::secret::Secret;

use crate::node::{Node, Saver};

/// How often a running child is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The length at which a line of a child's output is cut off.
const LINE_BYTES: usize = 4096;

/// The values of `--saves` and `--save-every`.
#[derive(Clone, Debug)]
pub struct SaveOptions {
    pub(crate) directory: PathBuf,
    pub(crate) every: Duration,
}

/// Finds the `dfs` program, beside this one or in `PATH`.
fn find_program() -> Result<PathBuf, String> {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name("dfs"));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&path).map(|directory| directory.join("dfs"));
    let is_program = |path: &PathBuf| {
        path.metadata().is_ok_and(|it| it.is_file() && it.permissions().mode() & 0o111 != 0)
    };
    let program = beside.into_iter().chain(in_path).find(is_program);
    Ok(program.ok_or("--saves needs the `dfs` program beside dfs-node or in PATH")?)
}

pub(crate) struct SaveTasks {
    program: PathBuf,
    directory: PathBuf,
    /// Where the children reach this node.
    node: Address,
    running: Option<Running>,
    poll_at: Time,
}

struct Running {
    child: Child,
    /// The child's stdout and stderr.
    output: UnixStream,
    line: Vec<u8>,
    /// The outcome according to the last line.
    result: Option<Result<SaveId, String>>,
}

impl SaveTasks {
    /// Makes `node` a saver.
    pub fn new(options: &SaveOptions, node: &mut Node, address: Address) -> Result<Self, String> {
        let program = find_program()?;
        let directory = std::path::absolute(&options.directory).map_err(|it| it.to_string())?;
        node.enable_saves(directory.display().to_string(), options.every);
        Ok(SaveTasks { program, directory, node: address, running: None, poll_at: Time(0) })
    }

    /// Starts a due task, or checks the running one. Returns when to call this again.
    pub fn advance(&mut self, now: Time, saver: &mut Saver, secret: Option<&Secret>) -> Time {
        if let Some(order) = saver.poll_task(now) {
            match self.spawn(&order, secret) {
                Ok(running) => self.running = Some(running),
                Err(error) => {
                    let program = self.program.display();
                    saver.on_finished(now, Err(format!("cannot run {program}: {error}")));
                }
            }
        }
        let Some(running) = &mut self.running else { return Time::NEVER };
        if now >= self.poll_at {
            self.poll_at = now + POLL_INTERVAL;
            let status = running.child.try_wait().transpose();
            running.read_output(saver);
            if let Some(status) = status {
                let end = status.map_or_else(|error| error.to_string(), |it| it.to_string());
                let result = running.result.take();
                saver.on_finished(now, result.unwrap_or(Err(format!("`dfs` ended with {end}"))));
                self.running = None;
            }
        }
        self.poll_at
    }

    /// Uses no `pre_exec`, which would make the node fork and copy its page tables.
    fn spawn(&self, order: &Order, secret: Option<&Secret>) -> io::Result<Running> {
        let (output, writer) = UnixStream::pair()?;
        output.set_nonblocking(true)?;
        let mut command = Command::new(&self.program);
        command.arg(format!("--nodes={}", self.node)).env_remove("DFS_SECRET_FILE");
        match secret {
            // The secret's file may be gone, or be a pipe that cannot be read again.
            Some(secret) => {
                let (reader, mut writer) = io::pipe()?;
                let key = secret.key_for(Access::Client).map_err(io::Error::other)?;
                writer.write_all(key.line().as_bytes())?;
                command.arg("--secret-file=/dev/stdin").stdin(reader)
            }
            None => command.arg("--insecure").stdin(Stdio::null()),
        };
        command.arg("save-task").arg(&self.directory).arg(serde_json::to_string(order)?);
        command.stdout(OwnedFd::from(writer.try_clone()?)).stderr(OwnedFd::from(writer));
        // Ctrl-C at the node's terminal must not interrupt a save.
        let child = command.process_group(0).spawn()?;
        Ok(Running { child, output, line: Vec::new(), result: None })
    }
}

impl Running {
    fn read_output(&mut self, saver: &mut Saver) {
        let mut bytes = Vec::new();
        // This ends with `WouldBlock` while the child runs.
        let _ = self.output.read_to_end(&mut bytes);
        for byte in bytes {
            if byte != b'\n' {
                self.line.extend((self.line.len() < LINE_BYTES).then_some(byte));
                continue;
            }
            let line = String::from_utf8_lossy(&std::mem::take(&mut self.line)).into_owned();
            match serde_json::from_str(&line) {
                Ok(TaskOutput::Progress(progress)) => saver.on_progress(progress),
                Ok(TaskOutput::Done(save)) => self.result = Some(Ok(save)),
                Err(_) if matches!(self.result, Some(Ok(_))) => {}
                Err(_) => self.result = Some(Err(line.trim_start_matches("dfs: ").into())),
            }
        }
    }
}
