//! The variables through which programs find a job's cluster.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use dfs_proto::types::Address;

use super::state_dir;

const SECRET: &str = "DFS_SECRET_FILE";
/// The value that [`SECRET`] had outside the job, which may be empty.
const OUTER_SECRET: &str = "DFS_OUTER_SECRET_FILE";

/// The variables for the job at `directory`. Returns `None` if the job's record is gone.
pub(super) fn variables(directory: &Path) -> Option<[(&'static str, String); 2]> {
    let record = state_dir::records().into_iter().find(|it| it.job.directory == directory)?;
    let nodes = Vec::from_iter(record.nodes.iter().map(Address::to_string));
    Some([("DFS_NODES", nodes.join(",")), (SECRET, record.secret_file.display().to_string())])
}

/// Points `command` to the job at `directory`.
pub(super) fn export(command: &mut Command, directory: &Path) -> Option<()> {
    command.envs(variables(directory)?);
    command.env(OUTER_SECRET, env::var_os(SECRET).unwrap_or_default());
    Some(())
}

/// The secret file to use for `nodes`, given the one in the environment. A job's secret fits only
/// its own nodes, and must not keep the job from copying its results to another cluster.
pub fn secret_for(nodes: &[Address], inherited: PathBuf) -> Option<PathBuf> {
    let Some(outer) = env::var_os(OUTER_SECRET) else { return Some(inherited) };
    let job = state_dir::records().into_iter().find(|record| record.secret_file == inherited);
    if job.is_none_or(|job| nodes.iter().any(|node| job.nodes.contains(node))) {
        return Some(inherited);
    }
    (!outer.is_empty()).then(|| outer.into())
}
