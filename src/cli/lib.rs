//! The `dfs` command-line tool.
//!
//! Only results go to stdout. The exit code is 0 on success, 1 on failure (with one line on stderr)
//! and 2 for a usage error. `dfs diff` follows diff(1): 1 for differences, 2 on failure.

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
use dfs_runtime::discovery::local_node;
use dfs_runtime::internal::{choose_from_here, secret_for};

use crate::args::{Cli, ClusterCommand, Command};
#[doc(hidden)] // For tests/fuzz.
pub use crate::commands::copy::archive::unpack::parse_archive;
#[doc(hidden)] // For tests/fuzz.
pub use crate::commands::job::host_list::parse_host_file;
use crate::failure::Failure;

/// Runs the command given by the process arguments.
pub fn main() -> ExitCode {
    dfs_runtime::net::name_service::use_built_in_sources();
    dfs_runtime::man_pages::write_if_asked(Cli::command); // Handles `--manuals`.
    // Exits with 2 on a usage error, and with 0 after `--help`.
    let mut cli = Cli::from_process().unwrap_or_else(|error| error.exit());
    let result = find_cluster(&mut cli).and_then(|()| run(&cli));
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

/// Discovers the seed nodes and the secret file if the user did not specify them.
fn find_cluster(Cli { global, command, .. }: &mut Cli) -> Result<(), Failure> {
    if let Command::Cluster(command) = &command {
        // Report usage errors first, even if there is no cluster.
        commands::check_json(global, command.supports_json())?;
    }
    let nodes = global.named.concat();
    let mut secret = global.secret_file.take();
    if global.is_secret_inherited {
        secret = secret.and_then(|file| secret_for(&nodes, file));
    }
    let secret = secret.filter(|_| !global.insecure);
    (global.nodes, global.secret_file) = match command {
        Command::Local(command) if !command.contacts_cluster() => local_node::find(nodes, secret),
        _ => choose_from_here(nodes, secret).map_err(Failure::new)?,
    };
    global.secret_file.take_if(|_| global.insecure);
    Ok(())
}

fn run(Cli { global, command, .. }: &Cli) -> Result<(), Failure> {
    dfs_runtime::options::init_logging(&global.log, global.log_format, global.log_file.as_deref())
        .map_err(Failure::new)?;
    match command {
        Command::Cluster(command) => commands::run(global, command),
        Command::Local(command) => commands::run_local(global, command),
        Command::Shell => shell::run(global),
    }
}
