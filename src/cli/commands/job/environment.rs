//! The variables through which programs find a job's cluster.

use std::path::Path;
use std::process::Command;

use dfs_runtime::job_secret::job_variables;

use super::state_dir;

/// The variables for the job at `directory`. Returns `None` if the job's record is gone.
pub(super) fn variables(directory: &Path) -> Option<[(&'static str, String); 3]> {
    let record = state_dir::records().into_iter().find(|it| it.job.directory == directory)?;
    Some(job_variables(&record.nodes, &record.secret_file))
}

/// Points `command` to the job at `directory`.
pub(super) fn export(command: &mut Command, directory: &Path) -> Option<()> {
    command.envs(variables(directory)?);
    Some(())
}
