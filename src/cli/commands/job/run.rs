//! `dfs run`: starts a cluster like `dfs up`, runs one command, and stops the cluster.

use std::io;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Command, ExitStatus};

use super::parallel::print_status;
use super::{environment, oom, save, stop, up};
use crate::args::job::Run;
use crate::failure::{Failure, error_text};
use crate::interrupt;

/// The shell's exit codes for a command that is not found or not executable.
const EXIT_NOT_FOUND: u8 = 127;
const EXIT_NOT_EXECUTABLE: u8 = 126;

/// Runs the user's command and propagates its exit code, unless that would hide lost changes.
pub(crate) fn run(options: &Run) -> Result<(), Failure> {
    let job = stop::without_local_host(up::start(&options.up, true, options.save.as_deref())?);
    let code = match execute(options, &job.directory) {
        Ok(status) => exit_code(status),
        Err(error) => {
            let shown = options.command[0].to_string_lossy();
            print_status("dfs", &format!("cannot run {shown}: {}", error_text(&error)));
            let is_missing = error.kind() == io::ErrorKind::NotFound;
            if is_missing { EXIT_NOT_FOUND } else { EXIT_NOT_EXECUTABLE }
        }
    };
    if let Some(target) = &options.save {
        save::run(&job, target)?;
    }

    let verdict = stop::stop(&job, &[]).and_then(|stopped| {
        // A cleanup failure does not change the exit code.
        if let Err(failure) = stopped.cleanup {
            print_status("dfs", &failure.to_string());
        }
        stopped.verdict
    });

    if code == 0 {
        return verdict.map_err(|why| Failure::new(format!("the command succeeded, but {why}")));
    }
    if let Err(failure) = verdict {
        print_status("dfs", &failure.to_string());
    }
    Err(Failure::Reported(code))
}

/// Runs the command, forwarding signals to it.
#[expect(unsafe_code, reason = "runs code between fork and exec")]
fn execute(options: &Run, directory: &Path) -> io::Result<ExitStatus> {
    if let Some(nodes) = std::env::var_os("DFS_NODES").filter(|nodes| !nodes.is_empty()) {
        let advice = format!("use `dfs --nodes {}` for that cluster", nodes.display());
        crate::output::warn(format!("in the command, the job replaces your DFS_NODES; {advice}"));
    }
    let mut command = Command::new(&options.command[0]);
    environment::export(&mut command, directory)
        .ok_or_else(|| io::Error::other("the job's state directory is missing"))?;

    // Without root, the node and the mount cannot protect themselves.
    if let Some(adjustment) = oom::command_adjustment(&options.up.start, directory) {
        let adjustment = adjustment.to_string();
        let die_first = move || {
            dfs_runtime::oom::adjust_oom_score(adjustment.as_bytes());
            Ok(())
        };
        // SAFETY: the closure is async-signal-safe.
        unsafe { command.pre_exec(die_first) };
    }

    let mut child = command.args(&options.command[1..]).spawn()?;
    let _forwarding = interrupt::forward_signals(child.id());
    child.wait()
}

fn exit_code(status: ExitStatus) -> u8 {
    let signal = status.signal().map(|signal| 128 + signal);
    status.code().or(signal).and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}
