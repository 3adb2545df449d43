//! Runs a saver's tasks as child processes, so that the node itself never waits for a disk.

use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use dfs_proto::level::Level;
use dfs_proto::time::Time;
use dfs_proto::types::Address;
use dfs_proto::wire::access::Access;
use dfs_proto::wire::saves::{
    Order, SETTINGS_VARIABLE, SaveId, SaveNotes, TaskOutput, TaskSettings,
};
use dfs_runtime::net::Net;
use dfs_runtime::net::inherited::known_hosts;
use dfs_runtime::secret::Secret;

use crate::node::{Node, Saver};

/// How often a running child is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The length at which a line of a child's output is cut off.
const LINE_BYTES: usize = 4096;
/// Linux starts no program with an environment variable of 128 KiB.
const SETTINGS_BYTES_MAX: usize = 120 << 10;

/// The values of `--saves`, `--save-every` and `--save-keep`.
#[derive(Clone, Debug)]
pub struct SaveOptions {
    pub directory: PathBuf,
    pub every: Duration,
    pub keep: u32,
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
    keep: u32,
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
    notes: SaveNotes,
    /// The outcome according to the last line.
    result: Option<Result<SaveId, String>>,
}

impl SaveTasks {
    pub(crate) fn new(options: &SaveOptions, address: Address) -> Result<Self, String> {
        let program = find_program()?;
        let directory = std::path::absolute(&options.directory).map_err(|it| it.to_string())?;
        let keep = options.keep;
        Ok(SaveTasks { program, directory, keep, node: address, running: None, poll_at: Time(0) })
    }

    /// Starts a due task, or checks the running one. Returns when to call this again.
    pub(crate) fn advance(&mut self, now: Time, node: &mut Node, net: &mut Net) -> Time {
        let order = node.saver.as_mut().and_then(|saver| saver.poll_task(now));
        let members = node.map().members.iter().map(|member| &member.address);
        let due = order.map(|order| (order, known_hosts(net, &Vec::from_iter(members))));
        let Some(saver) = &mut node.saver else { return Time::NEVER };
        if let Some((order, hosts)) = due {
            let (scrubs, heals) = (saver.should_scrub(), saver.should_heal());
            let settings = TaskSettings { keep: Some(self.keep), scrubs, heals, hosts };
            match self.spawn(&order, settings, net.secret()) {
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
                let result =
                    running.result.take().unwrap_or(Err(format!("`dfs` ended with {end}")));
                saver.on_finished(now, result.map(|save| (save, running.notes.clone())));
                self.running = None;
            }
        }
        self.poll_at
    }

    /// Uses no `pre_exec`, which would make the node fork and copy its page tables.
    fn spawn(
        &self,
        order: &Order,
        settings: TaskSettings,
        secret: Option<&Secret>,
    ) -> io::Result<Running> {
        let (output, writer) = UnixStream::pair()?;
        output.set_nonblocking(true)?;
        let mut command = Command::new(&self.program);
        command.arg(format!("--nodes={}", self.node)).env_remove("DFS_SECRET_FILE");
        match secret {
            // The secret's file may be gone, or be a pipe that cannot be read again.
            Some(secret) => {
                let (reader, mut writer) = io::pipe()?;
                // The search for lost chunks needs this role.
                let key = secret.key_for(Access::Admin).map_err(io::Error::other)?;
                writer.write_all(key.line().as_bytes())?;
                command.arg("--secret-file=/dev/stdin").stdin(reader)
            }
            None => command.arg("--insecure").stdin(Stdio::null()),
        };
        let order = Level::OWN.on_link(|| serde_json::to_string(order))?;
        command.arg("save-task").arg(&self.directory).arg(order);
        command.env(SETTINGS_VARIABLE, encode(settings)?);
        command.stdout(OwnedFd::from(writer.try_clone()?)).stderr(OwnedFd::from(writer));
        // Ctrl-C at the node's terminal must not interrupt a save.
        let child = command.process_group(0).spawn()?;
        Ok(Running { child, output, line: Vec::new(), notes: SaveNotes::default(), result: None })
    }
}

/// Leaves out hosts until the rest fit. The child has to look those up.
fn encode(mut settings: TaskSettings) -> serde_json::Result<String> {
    loop {
        let json = serde_json::to_string(&settings)?;
        if json.len() <= SETTINGS_BYTES_MAX {
            return Ok(json);
        }
        settings.hosts = settings.hosts.into_iter().skip(1).step_by(2).collect();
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
            match Level::OWN.on_link(|| serde_json::from_str(&line)) {
                Ok(TaskOutput::Progress(progress)) => saver.on_progress(progress),
                Ok(TaskOutput::Notes(notes)) => {
                    // A save that finds its predecessor damaged reports that first.
                    if let Some(why) = std::mem::replace(&mut self.notes, notes).warning {
                        tracing::warn!("the previous save {why}");
                    }
                }
                Ok(TaskOutput::Done(save)) => self.result = Some(Ok(save)),
                Err(_) if line.starts_with("dfs: warning: ") => {
                    tracing::warn!("{}", line.trim_start_matches("dfs: warning: "));
                }
                Err(_) if matches!(self.result, Some(Ok(_))) => {}
                Err(_) => self.result = Some(Err(line.trim_start_matches("dfs: ").into())),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde::Serialize;
    use serde::de::DeserializeOwned;

    use super::*;

    fn rewrite<T: Serialize + DeserializeOwned>(json: &str) -> serde_json::Result<String> {
        Level::OWN.on_link(|| serde_json::to_string(&serde_json::from_str::<T>(json)?))
    }

    #[test]
    fn settings_fit_into_the_environment() {
        let hosts = (0..1024).map(|number| (format!("{number:0200}"), Vec::new())).collect();
        let json = encode(TaskSettings { hosts, ..TaskSettings::default() }).unwrap();
        assert!((SETTINGS_BYTES_MAX / 2..=SETTINGS_BYTES_MAX).contains(&json.len()));
    }

    #[test]
    fn json_of_released_nodes_and_children_is_unchanged() {
        let recorded = include_str!("../../tests/frozen/save_tasks.txt").lines();
        for line in recorded.filter(|line| !line.starts_with('#')) {
            let (kind, json) = line.split_once(' ').unwrap();
            let rewritten = match kind {
                "order" => rewrite::<Order>(json),
                "settings" => rewrite::<TaskSettings>(json),
                _ => rewrite::<TaskOutput>(json),
            };
            assert_eq!(rewritten.unwrap(), json);
        }
    }
}
