//! The `dfs` command and the option parsing of all three binaries.

mod bench;
mod command_line;
mod copy_differential;
pub mod fixtures;
mod fsck;
mod job;
mod manual;
mod mistakes;
mod options;
mod paths;
mod policy;
mod recorded_saves;
mod recursive_copy;
mod save;
mod save_snapshot;
mod save_space;
mod sessions;
mod snapshot_list;
mod space_holders;
mod subtrees;
mod tar_archives;
mod tar_differential;

/// A script for a new mount namespace, which would keep other tests' mounts alive. It spares `$M`.
pub const DETACH_OTHER_MOUNTS: &str = r#"findmnt -nro FSTYPE,TARGET | while read -r kind point; do
    [[ $kind != fuse* || $point == "$M" ]] || umount -ilc "$(printf %b "$point")" || true
done"#;
