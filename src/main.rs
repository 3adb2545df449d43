//! The `dfs` command. It is implemented in the `dfs-cli` crate.

fn main() -> std::process::ExitCode {
    dfs_runtime::version::set_commit(dfs_commit::commit!());
    dfs_cli::main()
}
