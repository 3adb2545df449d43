//! Refuses cluster paths that are probably a mistake, before a command does anything.
//!
//! Outside `dfs shell`, a relative path starts at the cluster's root. An unset shell variable or a
//! `.` would therefore select the whole cluster, and a name typed inside a mount would select
//! another file than it does for `ls`. So would a path through a mount point, as from `$PWD` or tab
//! completion.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use dfs_proto::status::Status;
use dfs_runtime::internal::cluster_of;
use dfs_runtime::mountinfo::{self, MountEntry};

use super::copy::destination::selects_contents;
use crate::args::ClusterCommand;
use crate::failure::Failure;
use crate::host::mounts::{Destination, MountedPath, WorkingDirectory, path_in_cluster};
use crate::output::warn;
use crate::prompt::confirm;
use crate::store::{Store, TreePath};

/// What a command does with a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    /// Reads it, and changes nothing in the cluster.
    Read,
    /// Moves, clones or modifies an existing file or directory.
    Change,
    /// Creates or replaces it, in an existing directory.
    Create,
    CreateWithParents,
    /// Deletes it, or files below it.
    Delete,
}

impl Role {
    /// Whether the user may have meant a given path.
    fn makes_sense(self, exists: impl Fn() -> bool, parent_exists: impl Fn() -> bool) -> bool {
        match self {
            Role::Read | Role::Change => exists(),
            Role::Create => parent_exists(),
            // `rm -rf build` is often run where there is nothing to remove yet.
            Role::CreateWithParents | Role::Delete => true,
        }
    }
}

/// Returns the command's cluster paths.
fn operands(command: &ClusterCommand) -> Vec<(&OsString, Role)> {
    use ClusterCommand as C;
    use Role::*;
    fn all<'a>(
        paths: impl IntoIterator<Item = &'a OsString>,
        role: Role,
    ) -> Vec<(&'a OsString, Role)> {
        paths.into_iter().map(|path| (path, role)).collect()
    }
    match command {
        C::Put { path, options, .. } => all([path], if options.delete { Delete } else { Create }),
        // The path decides which local files are deleted. `/.` is the documented way to select the
        // root's contents.
        C::Get { path, options, .. } if options.delete && !is_absolute(path) => all([path], Delete),
        C::Get { path, .. } | C::Locate { path } => all([path], Read),
        C::Cat { paths } | C::Du { paths, .. } | C::Stat { paths } => all(paths, Read),
        C::Ls { path, .. } | C::Save { path, .. } => all(path, Read),
        C::Mkdir { parents: true, paths } => all(paths, CreateWithParents),
        C::Mkdir { paths, .. } => all(paths, Create),
        C::Rm { paths, .. } => all(paths, Delete),
        C::Fork { src: from, dst: to } | C::Mv { from, to } => vec![(from, Change), (to, Create)],
        C::Snapshot { dir, name } => all(dir, if name.is_some() { Change } else { Read }),
        C::Diff { old, new } => all([old, new], Read),
        C::Quota { dir, size: None, files: None } => all([dir], Read),
        C::Quota { dir, .. } => all([dir], Change),
        C::Restore { path, check: true, .. } => all(path, Read),
        C::Restore { path, .. } => all(path, CreateWithParents),
        C::Df { .. }
        | C::Status { .. }
        | C::Sync
        | C::Shutdown { .. }
        | C::Sessions
        | C::Top
        | C::Fsck
        | C::Drain { .. }
        | C::CanStop { .. }
        | C::Debug { .. } => Vec::new(),
    }
}

fn is_absolute(text: &OsStr) -> bool {
    text.as_bytes().starts_with(b"/")
}

/// Refuses an empty path in a command that changes something, and `.` or `..` for the root in one
/// that deletes. Relative paths start at `cwd`.
pub fn refuse_implied_root(cwd: &TreePath, command: &ClusterCommand) -> Result<(), Failure> {
    for (text, role) in operands(command) {
        if text.is_empty() && role != Role::Read {
            return Err(Failure::new("a path is empty; is a shell variable unset?"));
        }
        let has_dots = text.as_bytes().contains(&b'.');
        if role == Role::Delete && has_dots && cwd.resolve(text)?.name().is_none() {
            return Err(Failure::new(format!(
                "{}: this is the root of the cluster; if you mean that, write /",
                text.display()
            )));
        }
    }
    Ok(())
}

/// Refuses a relative path that makes sense both from the cluster's root and from `here`.
pub fn refuse_ambiguous(
    store: &Store,
    here: &WorkingDirectory,
    command: &ClusterCommand,
) -> Result<(), Failure> {
    for (text, role) in operands(command) {
        let from_root = TreePath::root().resolve(text)?.absolute();
        if text.is_empty() || is_absolute(text) {
            continue;
        }
        let other_meaning = match here.resolve(Path::new(text)) {
            Destination::Cluster(path) => {
                let path = TreePath::root().resolve(path.as_os_str())?.absolute();
                let is_ambiguous = path != from_root
                    && role.makes_sense(
                        || may_exist(store, &path),
                        || may_exist(store, &path.parent()),
                    );
                is_ambiguous.then(|| {
                    format!("write {} to start at the current directory, or", path.display())
                })
            }
            Destination::Outside(path) => role
                .makes_sense(|| path.exists(), || path.parent().is_none_or(Path::exists))
                .then(|| format!("here it is {}, outside the cluster; write", path.display())),
        };
        if let Some(other_meaning) = other_meaning {
            return Err(Failure::new(format!(
                "{}: ambiguous inside a mount; {other_meaning} {} to start at the root of the \
                 cluster",
                text.display(),
                from_root.display()
            )));
        }
    }
    Ok(())
}

fn may_exist(store: &Store, path: &TreePath) -> bool {
    !matches!(store.lookup(path), Err(Status::NotFound | Status::NotDirectory))
}

fn serves_other_cluster(store: &Store, mount: &MountEntry) -> Result<bool, Failure> {
    let own = store.map()?.cluster;
    Ok(cluster_of(mount).ok().flatten().is_some_and(|cluster| cluster != own))
}

/// Whether the command would change or delete a file, and `text` also names a local one.
fn has_local_namesake(text: &OsStr, role: Role) -> bool {
    matches!(role, Role::Change | Role::Delete) && Path::new(text).symlink_metadata().is_ok()
}

/// Refuses the name of a file in the current directory, if `DFS_NODES` selects another cluster.
pub fn refuse_other_cluster(
    store: &Store,
    here: &WorkingDirectory,
    command: &ClusterCommand,
) -> Result<(), Failure> {
    for (text, role) in operands(command) {
        // Replacing a file is a change, unless the local one is the source.
        let is_replaced = matches!(command, ClusterCommand::Put { src, .. }
            if Path::new(text).is_file() && !src.iter().any(|source| source.ends_with(text)));
        if !is_absolute(text)
            && (is_replaced || has_local_namesake(text, role))
            && serves_other_cluster(store, here.mount())?
        {
            return Err(Failure::new(format!(
                "{}: this file is in another cluster than the one in DFS_NODES; unset that \
                 variable, or write an absolute path to use its cluster",
                text.display()
            )));
        }
    }
    Ok(())
}

/// Refuses to change a path that is a local path into a mount. Checks only the selected paths.
///
/// A cluster that is mounted at `/data` may also have a directory `/data`. A path below that gets
/// only a warning, unless it would hit a file's namesake.
pub fn refuse_local_paths(
    store: &Store,
    command: &ClusterCommand,
    is_selected: fn(&Path) -> bool,
) -> Result<(), Failure> {
    let mut operands = operands(command);
    operands.retain(|(text, role)| {
        *role != Role::Read && is_selected(Path::new(text)) && !text.as_bytes().starts_with(b"/./")
    });
    // A restore accepts only the paths in its save.
    if operands.is_empty() || matches!(command, ClusterCommand::Restore { .. }) {
        return Ok(());
    }
    let mounts = mountinfo::read().unwrap_or_default();
    if !mounts.iter().any(|mount| mount.is_dfs() && mount.point != Path::new("/")) {
        return Ok(());
    }
    let parse = |path: &Path| TreePath::root().resolve(path.as_os_str()).map(|it| it.absolute());
    for (text, role) in operands {
        let Some(local) = MountedPath::find(&mounts, Path::new(text)) else { continue };
        let literal = parse(Path::new(text))?;
        let meant = parse(&local.in_cluster)?;
        let advice = if serves_other_cluster(store, &local.mount)? {
            "which belongs to another cluster; write".to_string()
        } else if meant != literal {
            format!(
                "but dfs takes paths in the cluster; write {} for that file, or",
                meant.display()
            )
        } else {
            continue;
        };
        let message = format!(
            "{}: this leads into the mount at {}, {advice} /.{} to take the path literally",
            text.display(),
            local.mount.point.display(),
            literal.display()
        );
        if !may_exist(store, &parse(&local.entrance)?) || has_local_namesake(text, role) {
            return Err(Failure::new(message));
        }
        warn(message + ", as this command does");
    }
    Ok(())
}

/// On a terminal, fails unless the user agrees to a command that can delete everything in a root.
pub fn confirm_emptying_root(
    store: &Store,
    cwd: &TreePath,
    command: &ClusterCommand,
) -> Result<(), Failure> {
    use ClusterCommand::{Get, Put, Rm};
    let is_root = |path: &OsString| cwd.resolve(path).is_ok_and(|path| path.name().is_none());
    let doomed = match command {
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
        refuse_implied_root(&TreePath::root().resolve(OsStr::new(cwd)).unwrap(), &command).is_err()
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
