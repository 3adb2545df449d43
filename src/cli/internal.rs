//! For this project's tests. Not offered to users: it may change in any release.

/// The command line of `dfs`, from which a test generates `src/doc/reference/commands.md`.
pub fn definition() -> clap::Command {
    <crate::args::Cli as clap::CommandFactory>::command()
}

/// The rules of saves, which the simulator runs too.
pub mod saves {
    pub use crate::commands::save::format::Manifest;
    pub use crate::commands::save::report::Saved;
    pub use crate::commands::save::rules::*;
}
