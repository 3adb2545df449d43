//! The `dfs-csi` binary.

use std::process::ExitCode;

use clap::Parser;

fn main() -> ExitCode {
    dfs_runtime::version::set_commit(dfs_commit::commit!());
    match dfs_csi::run(dfs_csi::Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("dfs-csi: {message}");
            ExitCode::FAILURE
        }
    }
}
