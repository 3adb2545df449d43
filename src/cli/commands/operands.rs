//! Refuses cluster paths that are probably a mistake, before a command does anything.
//!
//! Outside `dfs shell`, a relative path starts at the cluster's root. An unset shell variable or a
//! `.` would therefore select the whole cluster, and a name typed inside a mount would select
//! another file than it does for `ls`.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use dfs_proto::status::Status;

use crate::args::ClusterCommand;
use crate::failure::Failure;
use crate::host::mounts::{Destination, WorkingDirectory};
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
        C::Df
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
    let may_exist = |path: &TreePath| {
        !matches!(store.lookup(path), Err(Status::NotFound | Status::NotDirectory))
    };
    for (text, role) in operands(command) {
        let from_root = TreePath::root().resolve(text)?.absolute();
        if text.is_empty() || is_absolute(text) {
            continue;
        }
        let other_meaning = match here.resolve(Path::new(text)) {
            Destination::Cluster(path) => {
                let path = TreePath::root().resolve(path.as_os_str())?.absolute();
                let is_ambiguous = path != from_root
                    && role.makes_sense(|| may_exist(&path), || may_exist(&path.parent()));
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
