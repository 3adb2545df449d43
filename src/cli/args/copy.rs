//! Command-line options and help text shared by `dfs put` and `dfs get`.

use std::ffi::OsString;

use clap::Args;

pub(crate) const PUT_HELP: &str = "\
With -r: if PATH is an existing directory, SRC is copied into it, as with `cp -r`. The exception \
is a PATH that an earlier `dfs put -r` created from the same SRC: it is updated in place, so \
repeating a command does not nest a second copy inside the first. `SRC/.` copies only the contents \
of SRC. A file is skipped if its size and modification time match at the destination. Files that \
exist only in PATH are kept unless --delete is given.

A file appears only when it is complete. If the command is killed, the cluster frees the \
unfinished data when the session ends.";

pub(crate) const GET_HELP: &str = "\
With -r: if DST is an existing directory, PATH is copied into it, as with `cp -r`. The exception \
is a DST that an earlier `dfs get -r` created from the same PATH: it is updated in place, so \
repeating a command does not nest a second copy inside the first. `PATH/.` copies only the \
contents of PATH. A file is skipped if its size and modification time match at the destination. \
Files that exist only in DST are kept unless --delete is given.

If a new cluster has replaced the one that DST was downloaded from, for example after a power \
failure, the command refuses to update DST, which may hold the only remaining copy of the files. \
It continues if the cluster was restored from a save that has everything that was downloaded.";

#[derive(Args, Clone, Debug, Default)]
pub(crate) struct Options {
    /// Copy directories recursively and preserve metadata, like `rsync -aHS`
    #[arg(short, long, visible_short_alias = 'R', short_alias = 'a')]
    pub recursive: bool,
    /// Extract a tar archive into the cluster (put), or write PATH as a tar archive (get); `-` is
    /// standard input or output. put detects gzip, zstd, xz and bzip2 compression
    #[arg(long, conflicts_with = "recursive")]
    pub tar: bool,
    /// With -r: delete destination files that are not in the source. They are deleted after the
    /// copy, and only if it had no errors
    #[arg(long, requires = "recursive")]
    pub delete: bool,
    /// With --delete: do not ask before deleting in the root. The command asks only on a terminal
    #[arg(long, requires = "delete")]
    pub yes: bool,
    /// With -r: only show what would be done
    #[arg(short = 'n', long, requires = "recursive", conflicts_with = "tar")]
    pub dry_run: bool,
    /// With -r: neither copy nor delete matching paths. Uses .gitignore syntax: `*.o` matches
    /// anywhere, `/build` only at the top level, `cache/` only directories
    #[arg(long, requires = "recursive", value_name = "PATTERN")]
    pub exclude: Vec<OsString>,
}

impl Options {
    /// clap waives `requires = "recursive"` with `--tar`, because those two conflict.
    pub(crate) fn warn_if_unused(&self) {
        let excludes = !self.exclude.is_empty();
        for (name, is_given) in [("delete", self.delete), ("exclude", excludes)] {
            if is_given && self.tar {
                crate::output::warn(format!("--{name} has no effect with --tar"));
            }
        }
    }
}
