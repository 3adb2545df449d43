//! `dfs-node`: parses the command line, and runs one node or supervises a group of them.

use std::io::{self, Write};
use std::process::ExitCode;

use dfs_node::args::{self, Args, Options};
use dfs_node::event_loop::{self, Stop};
use dfs_proto::types::Address;
use dfs_runtime::discovery::host_name::loopback_warning;
use sd_notify::NotifyState;

mod allocator;
mod group;
mod notify;

/// What `--memory-limit` adds for the child process that saves or restores: an eighth, because its
/// index grows with the number of chunks, but at least this much.
const SAVES_HEADROOM_MIN: u64 = 512 << 20;

fn main() -> ExitCode {
    dfs_runtime::version::set_commit(dfs_commit::commit!());
    dfs_runtime::net::name_service::use_built_in_sources();
    dfs_runtime::man_pages::write_if_asked(args::command);
    let args = dfs_node::config_file::parse(std::env::args_os().collect())
        .unwrap_or_else(|error| error.exit());
    if let Err(line) = args.check_usage().and_then(|()| group::check_usage(&args)) {
        return fail(&line, 2);
    }
    if args.print_memory_limit {
        let headroom = |limit: u64| match args.saves {
            Some(_) => SAVES_HEADROOM_MIN.max((limit.div_ceil(1 << 20) / 8) << 20),
            None => 0,
        };
        let limit = group::memory_limit(&args)
            .map_or("infinity".to_string(), |limit| (limit + headroom(limit)).to_string());
        println!("{limit}");
        return ExitCode::SUCCESS;
    }
    match run(&args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(line) => fail(&line, 1),
    }
}

/// Prints an error and returns the exit code. Avoids `eprintln!`, which panics if stderr is closed
/// or its disk is full.
fn fail(line: &str, code: u8) -> ExitCode {
    let _ = writeln!(io::stderr(), "dfs-node: {line}");
    ExitCode::from(code)
}

fn run(args: &Args) -> Result<(), String> {
    // Set up logging first, because validating the options may log warnings.
    dfs_runtime::options::init_logging(&args.log, args.log_format, args.log_file.as_deref())?;
    let options = Options {
        return_memory: Some(allocator::return_memory),
        watchdog: notify::watchdog(),
        on_progress: Some(notify::progress),
        ..args.options()?
    };
    args.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    warn_about_loopback(&options);
    dfs_runtime::oom::avoid_oom_killer();
    notify::systemd(NotifyState::Status("waiting to become a member of a cluster"));
    if args.count > 1 {
        return group::run(&options);
    }
    let stop = Stop::default();
    event_loop::stop_on_signals(&stop);
    event_loop::serve(&options, &stop, notify::ready)
}

/// These are not errors, because all nodes may be on this machine, or behind a tunnel.
fn warn_about_loopback(Options { listen, advertise, http, .. }: &Options) {
    if let Address::Tcp { port, .. } = listen {
        let public = advertise.as_ref().unwrap_or(listen);
        let is_hidden = listen.is_local() && !public.is_local();
        let hidden = is_hidden.then(|| format!("other machines cannot connect to {listen}"));
        if let Some(warning) = hidden.or_else(|| loopback_warning(listen)) {
            tracing::warn!("{warning}; use --listen 0.0.0.0:{port} --advertise {public}");
        }
    }
    if let Some(http @ Address::Tcp { port, .. }) = http
        && let Some(warning) = loopback_warning(http)
    {
        tracing::warn!("{warning}; use --http 0.0.0.0:{port}");
    }
}
