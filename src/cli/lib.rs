//! The `dfs` command-line tool.
//!
//! Only results go to stdout. The exit code is 0 on success, 1 on failure (with one line on stderr)
//! and 2 for a usage error. `dfs diff` follows diff(1): 1 for differences, 2 on failure.
#![warn(unreachable_pub)]

mod args;
mod bench;
mod commands;
mod failure;
mod host;
mod interrupt;
mod names;
mod output;
mod pipelined;
mod prompt;
mod shell;
mod shortage;
mod store;
mod tree;

use std::process::ExitCode;

use clap::CommandFactory;
use dfs_workspace_hack as _;

use crate::args::{Cli, ClusterCommand, Command};
// For tests/fuzz.
pub use crate::commands::copy::archive::unpack::parse_archive;
// For tests/fuzz.
pub use crate::commands::job::host_list::parse_host_file;
use crate::commands::route;
use crate::failure::Failure;

/// The rules of saves, which the simulator runs too.
pub mod saves {
    pub use crate::commands::save::format::Manifest;
    pub use crate::commands::save::report::Saved;
    pub use crate::commands::save::rules::*;
}

/// The command line of `dfs`, from which a test generates `src/doc/reference/commands.md`.
pub fn definition() -> clap::Command {
    Cli::command()
}

/// Runs the command given by the process arguments.
pub fn main() -> ExitCode {
    dfs_runtime::net::name_service::use_built_in_sources();
    dfs_runtime::man_pages::write_if_asked(Cli::command); // Handles `--manuals`.
    // Exits with 2 on a usage error, and with 0 after `--help`.
    let cli = Cli::from_process().unwrap_or_else(|error| error.exit());
    let result = run(&cli);
    interrupt::raise_deferred_signal();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            let is_diff = matches!(cli.command, Command::Cluster(ClusterCommand::Diff { .. }));
            let has_failed = is_diff && !matches!(failure, Failure::Reported(_));
            let code = failure.report();
            ExitCode::from(if has_failed { code.max(2) } else { code })
        }
    }
}

fn run(Cli { global, command, .. }: &Cli) -> Result<(), Failure> {
    dfs_runtime::options::init_logging(&global.log, global.log_format, global.log_file.as_deref())
        .map_err(Failure::new)?;
    match command {
        Command::Cluster(command) => commands::run(global, command),
        Command::Local(command) => {
            commands::run_local(&route::for_local(global, command)?, command)
        }
        Command::Shell => shell::run(&route::discover(global)?),
    }
}
