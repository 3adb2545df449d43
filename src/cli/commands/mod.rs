//! Dispatches a parsed command line to the module that implements the command.
//!
//! File data is streamed. All other results are printed only once they are complete.

pub(crate) mod can_stop;
mod choice;
pub(crate) mod clock_skew;
pub(crate) mod copy;
pub(crate) mod debug;
pub(crate) mod df;
pub(crate) mod diff;
pub(crate) mod doctor;
pub(crate) mod drain;
pub(crate) mod du;
mod evict;
pub(crate) mod fork;
pub(crate) mod fsck;
pub(crate) mod get;
pub(crate) mod job;
pub(crate) mod keygen;
mod keyless;
pub(crate) mod locate;
pub(crate) mod ls;
pub(crate) mod mkdir;
mod mount_risks;
mod mount_states;
pub(crate) mod mv;
pub(crate) mod operands;
pub(crate) mod put;
pub(crate) mod quota;
pub(crate) mod recover;
pub(crate) mod rm;
pub(crate) mod route;
pub(crate) mod save;
pub(crate) mod sessions;
pub(crate) mod shutdown;
pub(crate) mod slips;
pub(crate) mod snapshots;
pub(crate) mod stat;
pub(crate) mod status;
pub(crate) mod sync;
pub(crate) mod top;
pub(crate) mod unmount;

use std::ffi::OsString;
use std::path::Path;

use self::copy::archive::pack::Holes;
use self::operands::Operands;
use self::route::{Connection, Route};
use crate::args::{ClusterCommand, Global, LocalCommand};
use crate::bench;
use crate::failure::Failure;
use crate::output::{print, print_either, print_text};
use crate::shortage;
use crate::store::{Store, TreePath};

/// Runs one command, in a session of its own or through a mount.
pub(crate) fn run(global: &Global, command: &ClusterCommand) -> Result<(), Failure> {
    check_json(global, command.supports_json())?;
    let mut operands = Operands::of(command, None)?;
    let Connection { global, store } = match route::choose(global, &mut operands)? {
        Route::Direct(connection) => connection,
        Route::Mount(mount) => return keyless::run(mount.as_ref(), &operands, global.json),
    };
    operands.require_cluster(&store)?;
    slips::check_variable(&global, &store, &operands)?;
    slips::refuse_ambiguous(&store, &operands)?;
    run_in_session(&global, &store, &operands)
}

/// Runs a command in an open session.
pub(crate) fn run_in_session(
    global: &Global,
    store: &Store,
    operands: &Operands,
) -> Result<(), Failure> {
    let command = operands.command;
    check_json(global, command.supports_json())?;
    if let ClusterCommand::Put { options, .. } | ClusterCommand::Get { options, .. } = command {
        options.warn_if_unused();
    }
    slips::refuse_protected(operands)?;
    slips::confirm_emptying_root(store, operands)?;
    let is_save = matches!(command, ClusterCommand::Save { .. });
    store.client().set_inspecting(is_save || command.inspects_files() || command.ignores_files());
    let result = dispatch(global, store, operands);
    // After other failures, the cluster may not answer.
    let is_answered = result.as_ref().err().is_none_or(Failure::is_finding);
    if command.inspects_files() && is_answered {
        sessions::warn_about_silent_mounts(store);
    }
    result.map_err(|failure| name_shortage(store, operands, failure))
}

/// Adds the exhausted resource to a failure that is due to a full cluster or quota.
fn name_shortage(store: &Store, operands: &Operands, failure: Failure) -> Failure {
    let failure = shortage::name_resource(store, failure);
    let (source, target) = match operands.command {
        ClusterCommand::Put { path, .. } => (None, path),
        ClusterCommand::Fork { src, dst } => (Some(src), dst),
        ClusterCommand::Mv { from, to } => (Some(from), to),
        ClusterCommand::Snapshot { dir: Some(dir), .. } => (Some(dir), dir),
        _ => return failure,
    };
    let Ok(target) = operands.resolve(store, target) else { return failure };
    let entries_below = |source: &OsString| {
        let found = store.lookup(&operands.resolve(store, source).ok()?).ok()?;
        Some(store.client().totals_at(found.ino).ok()?.names)
    };
    shortage::name_limit(store, failure, &target, || {
        1 + source.and_then(entries_below).unwrap_or(0)
    })
}

fn dispatch(global: &Global, store: &Store, operands: &Operands) -> Result<(), Failure> {
    let json = global.json;
    // A shell has one session for all of its commands.
    if operands.are_all_local()
        && let Some(mount) = route::mount_for_reader(global, store, operands)
    {
        return keyless::run(Some(&mount), operands, json);
    }

    let command = operands.command;
    let resolve = |path: &OsString| operands.resolve(store, path);
    let each = |paths: &[OsString], action: &dyn Fn(&TreePath) -> Result<(), Failure>| {
        paths.iter().try_for_each(|path| action(&resolve(path)?))
    };
    // Set for every command, because those of a shell share the session.
    store.client().set_compression(matches!(
        command,
        ClusterCommand::Put { compress: true, .. } | ClusterCommand::Restore { compress: true, .. }
    ));
    match command {
        ClusterCommand::Put { src, path, options, .. } if options.recursive => {
            copy::put::run(store, src, &resolve(path)?, options)?.print(json)
        }
        ClusterCommand::Put { src, path, options, .. } if options.tar => {
            let [archive] = &src[..] else {
                return Err(Failure::Usage("--tar takes one archive and one PATH".to_string()));
            };
            copy::archive::unpack::run(store, archive, &resolve(path)?)?.print(json)
        }
        ClusterCommand::Put { src, path, .. } => put::run(store, src, &resolve(path)?),
        ClusterCommand::Get { path, dst, options, .. } if options.recursive => {
            copy::get::run(store, &resolve(path)?, dst, options)?.print(json)
        }
        ClusterCommand::Get { path, dst, options, sparse, no_sparse } if options.tar => {
            let holes = match (sparse, no_sparse) {
                (true, _) => Holes::Sparse,
                (_, true) => Holes::Zeros,
                _ => Holes::Auto,
            };
            copy::archive::pack::run(store, &resolve(path)?, dst, holes)
        }
        ClusterCommand::Get { path, dst, .. } => get::run(store, &resolve(path)?, dst),
        ClusterCommand::Cat { paths } => each(paths, &|path| get::run(store, path, Path::new("-"))),
        ClusterCommand::Ls { holders, long, path, .. } => {
            let path = path.as_ref().map_or(Ok(operands.cwd.absolute()), resolve)?;
            ls::run(store, &path, *holders, *long, json)
        }
        ClusterCommand::Mkdir { parents, paths } => each(paths, &|path| {
            let created = if *parents {
                mkdir::with_parents(store, path)
            } else {
                store.make_directory(path)
            };
            created.map_err(|failure| shortage::name_limit(store, failure, path, || 1))
        }),
        ClusterCommand::Rm { recursive, force, .. } => rm::each(&operands.list, |it| {
            if it.local().is_some() && route::is_checked_by_linux(global, command) {
                keyless::remove::run(it.path(), *recursive, *force)
            } else {
                rm::run(store, &resolve(it.text)?, *recursive, *force)
            }
        }),
        ClusterCommand::Fork { src, dst } => {
            match fork::fork(store, &resolve(src)?, &resolve(dst)?)? {
                fork::Outcome::Forked => Ok(()),
                fork::Outcome::NotInstant { reason, .. } if operands.are_all_local() => {
                    keyless::copy::run(src.as_ref(), dst.as_ref(), reason)
                }
                fork::Outcome::NotInstant { failure, .. } => Err(failure),
            }
        }
        ClusterCommand::Snapshot { dir: Some(dir), name: Some(name) } => {
            fork::snapshot(store, &resolve(dir)?, name)
        }
        ClusterCommand::Snapshot { dir, .. } => {
            let below = dir.as_ref().map(resolve).transpose()?;
            let all = snapshots::list(store, below.as_ref())?;
            print_either(json, || snapshots::json(&all), || snapshots::text(&all))
        }
        ClusterCommand::Diff { old, new } => {
            diff::print(&diff::run(store, &resolve(old)?, &resolve(new)?)?, json)
        }
        ClusterCommand::Du { depth, allocated, by_owner, paths } => {
            let paths: Result<Vec<TreePath>, Failure> = paths.iter().map(resolve).collect();
            let usage = du::usage(store, &paths?, *depth, *by_owner)?;
            print_either(json, || du::json(&usage), || du::text(&usage, *allocated, *by_owner))
        }
        ClusterCommand::Quota { dir, size: None, files: None } => {
            let found = quota::find(store, &resolve(dir)?)?;
            print_either(json, || quota::json(&found), || quota::text(&found))
        }
        ClusterCommand::Quota { dir, size, files } => {
            let set = quota::set(store, &resolve(dir)?, size.as_deref(), *files)?;
            print_either(json, || quota::json(&set), || quota::text(&set))
        }
        ClusterCommand::Mv { from, to } => mv::run(store, &resolve(from)?, &resolve(to)?),
        ClusterCommand::Stat { paths } => each(paths, &|path| stat::run(store, path, json)),
        ClusterCommand::Locate { path } => locate::run(store, &resolve(path)?, json),
        ClusterCommand::Df { breakdown } => df::run(store, *breakdown, json),
        ClusterCommand::Status { watch } => status::run(global, store, *watch),
        ClusterCommand::Sessions => sessions::run(store, json),
        ClusterCommand::Evict { client } => evict::run(store, client),
        ClusterCommand::Top => top::run(global, store),
        ClusterCommand::Fsck => {
            let report = store.fsck(global.op_timeout)?;
            let temporary = store.temporary_files()?;
            print_either(
                json,
                || fsck::json(&report, &temporary),
                || fsck::text(&report, &temporary),
            )?;
            fsck::verdict(&report)
        }
        ClusterCommand::Sync => sync::run(store, global.op_timeout),
        ClusterCommand::Save { target: None, .. } => save::request::run(store, json),
        ClusterCommand::Save {
            keep,
            partial,
            every,
            allow_empty,
            target: Some(target),
            path,
            ..
        } => {
            let path = path.as_ref().map_or(Ok(TreePath::root()), resolve)?;
            let keep = keep.map(|count| count as usize);
            let options = save::create::Options {
                target,
                keep,
                partial: *partial,
                every: *every,
                allows_empty: *allow_empty,
                previous: None,
                live: false,
                is_copy: false,
            };
            let saved = save::create::run(store, &path, &options)?;
            print_either(json, || saved.json(), || saved.text())
        }
        ClusterCommand::Restore { save, to, partial, check, compress, target, path } => {
            // This is a path in the save.
            let path = path.as_ref().map(|path| operands.unresolved(path)).transpose()?;
            let to = to.as_ref().map(resolve).transpose()?;
            let options = save::restore::Options {
                target,
                save: save.as_deref(),
                to: to.as_ref(),
                partial: *partial,
                check: *check,
                compress: *compress,
                is_automatic: false,
            };
            store.check_level()?;
            let restored = save::restore::run(store, path.as_ref(), &options)?;
            print_either(json, || restored.json(), || restored.text())
        }
        ClusterCommand::Debug { action } => print(debug::run(store, action)?.as_bytes()),
        ClusterCommand::Shutdown { yes, no_save } => shutdown::run(store, global, *yes, *no_save),
        ClusterCommand::Drain { node } => print_text(drain::run(store, node)?.as_bytes()),
        ClusterCommand::CanStop { node, graceful } => {
            let stop = if *graceful { can_stop::Stop::Graceful } else { can_stop::Stop::Immediate };
            print_text(can_stop::run(store, node, stop, global.op_timeout)?.as_bytes())
        }
    }
}

/// Runs a command that needs no session, because it concerns this machine or a cluster that may be
/// down.
pub(crate) fn run_local(global: &Global, command: &LocalCommand) -> Result<(), Failure> {
    check_json(global, command.supports_json())?;
    match command {
        LocalCommand::Up(options) => job::up::run(options),
        LocalCommand::Run(options) => job::run::run(options),
        LocalCommand::Down(options) => job::down::run(options),
        LocalCommand::JobHelper { place } => job::helper::run(place),
        LocalCommand::SaveTask { directory, order } => save::task::run(global, directory, order),
        LocalCommand::Umount { dir } => unmount::run(dir, global.op_timeout),
        LocalCommand::Recover { yes } => print_text(recover::run(global, *yes)?.as_bytes()),
        LocalCommand::Bench(options) => print(bench::run(options, global.json)?.as_bytes()),
        LocalCommand::Doctor => {
            let (text, problems) = doctor::run(global);
            print_text(text.as_bytes())?;
            doctor::verdict(problems)
        }
        LocalCommand::Keygen { role, encryption, file } => {
            keygen::run(global.secret_file.as_deref(), *role, *encryption, file)
        }
    }
}

/// Rejects `--json` for a command that does not support it.
pub(crate) fn check_json(global: &Global, supports_json: bool) -> Result<(), Failure> {
    if global.json && !supports_json {
        let message = "--json is only supported by ls, stat, locate, df, du, quota, diff, snapshot \
                       (listing), status, sessions, top, fsck, put -r, put --tar, get -r, save, \
                       restore and bench";
        return Err(Failure::Usage(message.to_string()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_error_lists_the_copy_modes_that_support_it() {
        let cli: crate::args::Cli = crate::args::parse("dfs --json put a /b".split(' ')).unwrap();
        let Err(Failure::Usage(message)) = check_json(&cli.global, false) else {
            panic!("expected a usage error")
        };
        for mode in ["put -r", "put --tar", "get -r"] {
            assert!(message.contains(mode), "{message}");
        }
    }
}
