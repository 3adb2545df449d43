//! Refuses paths that are probably a mistake, before a command does anything.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use dfs_runtime::discovery::mounted::working_mount;

use super::copy::destination::selects_contents;
use super::operands::{Operand, Operands, Role, check_namesake, from_root, serves};
use crate::args::{ClusterCommand, Global};
use crate::failure::Failure;
use crate::host::mounts::{MountedPath, is_bare, path_in_cluster};
use crate::output::note;
use crate::prompt::confirm;
use crate::store::{self, Store};

/// If `DFS_NODES` and the mount of the working directory disagree, refuses a shutdown and changes
/// by relative cluster paths. Other commands on files say which cluster they use.
pub(crate) fn check_variable(
    global: &Global,
    store: &Store,
    operands: &Operands,
) -> Result<(), Failure> {
    use ClusterCommand::{Ls, Restore, Save, Shutdown};
    let mut paths = operands.list.iter().filter(|it| it.local().is_none());
    let stops = matches!(operands.command, Shutdown { .. });
    let implies_root = matches!(
        operands.command,
        Ls { path: None, .. } | Save { path: None, .. } | Restore { path: None, .. }
    );
    if !global.are_nodes_inherited || !stops && !implies_root && paths.clone().count() == 0 {
        return Ok(());
    }
    let state = match working_mount().map(|mount| mount.map(|it| serves(store, &it))) {
        Ok(None | Some(Ok(true))) => return Ok(()),
        Ok(Some(Ok(false))) => "of another cluster than DFS_NODES",
        Ok(Some(Err(_))) | Err(_) => "that has ended or does not answer",
    };
    let conflict = format!("the current directory is in a mount {state}");
    let nodes = store::list(&global.nodes);
    let advice = format!("pass --nodes {nodes} for the variable's cluster");
    if stops {
        return Err(Failure::new(format!("{conflict}; {advice}, or unset the variable")));
    }
    if let Some(operand) = paths.find(|it| it.role != Role::Read && it.path().is_relative()) {
        let name = operand.text.display();
        return Err(
            operand.refusal(format!("{conflict}; write ./{name} for the mount, or {advice}"))
        );
    }
    note(format!(
        "using the cluster at {nodes}, from DFS_NODES, not the current directory's mount"
    ));
    Ok(())
}

/// Refuses a bare name that the user may have meant to start at the local working directory.
pub(crate) fn refuse_ambiguous(store: &Store, operands: &Operands) -> Result<(), Failure> {
    for operand in operands.list.iter().filter(|it| is_bare(it.path())) {
        let (path, role) = (operand.path(), operand.role);
        let literal = from_root(path)?;
        let here = MountedPath::find(&operands.mounts, Path::new("."));
        let is_ambiguous = match (here, MountedPath::find(&operands.mounts, path)) {
            (Some((here, _)), Some((local, _))) if here.mount.minor == local.mount.minor => {
                let meant = from_root(&local.in_cluster)?;
                meant != literal && role.fits(store, &meant)?
            }
            (Some(_), _) => match role {
                Role::Read | Role::Change => path.exists(),
                Role::Create => Path::new(".").join(path).parent().is_none_or(Path::exists),
                Role::CreateWithParents | Role::Delete => true,
            },
            _ if role == Role::Read => false,
            _ if matches!(operands.command, ClusterCommand::Restore { to: None, .. }) => false,
            (None, Some((local, entrance)))
                if Role::Read.fits(store, &from_root(&entrance)?)? =>
            {
                check_namesake(store, operand, &local)?;
                false
            }
            (None, local) => local.is_some(),
        };
        if is_ambiguous {
            return Err(operand.refusal(format!(
                "ambiguous; write ./{} to start at the current directory, or {} to start at the \
                 root of the cluster",
                path.display(),
                literal.display()
            )));
        }
    }
    Ok(())
}

/// Refuses to delete in the cluster's root unless it is written as `/`, because an unset shell
/// variable easily produces the other spellings. For local paths, refuses what rm(1) and mv(1) do.
pub(crate) fn refuse_protected(operands: &Operands) -> Result<(), Failure> {
    use ClusterCommand::{Fork, Get, Mv, Rm};
    for operand in operands.list.iter().filter(|it| it.role != Role::Read) {
        let is_source = matches!(
            (operands.command, operand.role),
            (Get { .. }, _) | (Fork { .. }, Role::Change)
        );
        if is_source && operand.local().is_some() {
            continue;
        }
        let path = operands.unresolved(operand.text)?.absolute();
        let is_implied = operand.local().is_some() || operand.text.as_bytes().contains(&b'.');
        if operand.role == Role::Delete && is_implied && path.name().is_none() {
            return Err(
                operand.refusal("this is the root of the cluster; if you mean that, write /")
            );
        }
        // The mount does not restrict a path that is equally valid as a cluster path.
        let literal = from_root(operand.path())?;
        let Some(local) = operand.local() else { continue };
        let unlinks =
            matches!((operands.command, operand.role), (Rm { .. }, _) | (Mv { .. }, Role::Change));
        if unlinks {
            require_entry(operands, operand)?;
        } else if matches!(operands.command, Mv { .. }) {
            require_target(operand)?;
        }
        if path != literal && unlinks && local.in_cluster == local.mount.root {
            return Err(operand.refusal("this is a mount point"));
        } else if path != literal && local.mount.is_read_only() {
            return Err(operand.refusal("read-only file system"));
        }
    }
    Ok(())
}

/// Refuses a path that leads to a directory without naming its entry, as rmdir(2) and rename(2) do.
pub(crate) fn require_entry(operands: &Operands, operand: &Operand) -> Result<(), Failure> {
    if ends_in_dots(operand) {
        return Err(operand.refusal("write the directory's name instead of `.` or `..`"));
    }
    let entry = || MountedPath::resolve(&operands.mounts, operand.path(), |_| false);
    if operand.local().is_some() && matches!(entry(), Ok(None)) {
        return Err(operand.refusal("this is a link outside the cluster, not a directory"));
    }
    Ok(())
}

/// Refuses `new/.` and `link/` as the new name of a directory, as rename(2) does.
fn require_target(operand: &Operand) -> Result<(), Failure> {
    let path = operand.path();
    let enters_link =
        operand.text.as_bytes().ends_with(b"/") && path.components().as_path().is_symlink();
    if (ends_in_dots(operand) || enters_link) && path.try_exists().is_ok_and(|exists| !exists) {
        return Err(operand.refusal("no such directory"));
    }
    Ok(())
}

/// Looks at the text, because [`Path`] ignores a final `.`.
fn ends_in_dots(operand: &Operand) -> bool {
    let mut parts = operand.text.as_bytes().rsplit(|&byte| byte == b'/');
    matches!(parts.find(|part| !part.is_empty()), Some(b"." | b".."))
}

/// On a terminal, fails unless the user agrees to a command that can delete everything in a root.
pub(crate) fn confirm_emptying_root(store: &Store, operands: &Operands) -> Result<(), Failure> {
    use ClusterCommand::{Get, Put, Rm};
    let is_root =
        |path: &OsString| operands.unresolved(path).is_ok_and(|path| path.name().is_none());
    let doomed = match operands.command {
        Rm { recursive: true, yes: false, paths, .. } if paths.iter().any(is_root) => {
            format!("and snapshots of cluster {}", store.map()?.cluster)
        }
        Put { options, .. } | Get { options, .. }
            if !options.delete || options.dry_run || options.yes =>
        {
            return Ok(());
        }
        Put { src, path, .. }
            if is_root(path) && src.iter().any(|source| selects_contents(source.as_os_str())) =>
        {
            format!("of cluster {} that the source lacks", store.map()?.cluster)
        }
        Get { path, dst, .. } => {
            let name = Path::new(path).file_name().filter(|_| !selects_contents(path));
            let target = name.map_or(dst.clone(), |name| dst.join(name));
            if !is_local_root(&target) {
                return Ok(());
            }
            format!("in {} that the source lacks", target.display())
        }
        _ => return Ok(()),
    };
    let is_confirmed = confirm(&format!("This removes all files {doomed}."))?;
    if is_confirmed { Ok(()) } else { Err(Failure::new("nothing was removed")) }
}

/// Whether a local directory is the root of this machine, or of a mounted cluster.
fn is_local_root(directory: &Path) -> bool {
    let Ok(real) = directory.canonicalize() else { return false };
    let real = real.to_string_lossy();
    real == "/" || path_in_cluster(&real).is_some_and(|(_, path)| path == "/")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{self, Cli, Command};

    fn is_refused(cwd: &str, line: &str) -> bool {
        let words = shlex::split(&format!("dfs {line}")).unwrap();
        let Command::Cluster(command) = args::parse::<Cli>(words).unwrap().command else {
            panic!("{line}: not a cluster command")
        };
        let operands = Operands::of(&command, from_root(Path::new(cwd)).ok());
        operands.and_then(|operands| refuse_protected(&operands)).is_err()
    }

    #[test]
    fn only_reading_commands_take_an_empty_path() {
        let changing = "rm ''|rm -rf /a ''|put f ''|put -r d ''|put --tar t ''|mkdir -p ''|\
            mv /a ''|mv '' /a|fork '' /a|snapshot '' n|quota '' 1GiB|restore t ''|\
            get -r --delete '' d";
        for line in changing.split('|') {
            assert!(is_refused("/", line) && is_refused("/a", line), "{line}");
        }
        for line in ["ls ''", "du ''", "quota ''", "snapshot ''", "get -r '' d", "save t ''"] {
            assert!(!is_refused("/", line), "{line}");
        }
    }

    #[test]
    fn deleting_commands_need_a_slash_for_the_root() {
        for root in [".", "./", "..", "../..", "./.", "/.", "/..", "//./"] {
            assert!(is_refused("/", &format!("rm -r {root}")), "{root}");
            assert!(is_refused("/", &format!("put -r --delete d/. {root}")), "{root}");
        }
        assert!(is_refused("/a", "rm -r ..") && is_refused("/", "get -r --delete . d"));
        let allowed = "rm -r /|rm -r ./a|rm -r ../a|rm .hidden|put f .|mv /a/b .|\
            get -r --delete /. d";
        for line in allowed.split('|') {
            assert!(!is_refused("/", line), "{line}");
        }
        assert!(!is_refused("/a", "rm -r ."));
    }
}
