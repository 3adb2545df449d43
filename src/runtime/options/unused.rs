//! Finds settings that have no effect. They get warnings, because earlier releases accepted them.

use std::path::{Path, PathBuf};

use clap::ArgMatches;
use clap::parser::ValueSource;

use super::log_level;

/// The warnings about one command line.
pub struct UnusedOptions<'a> {
    matches: &'a ArgMatches,
    pub warnings: Vec<String>,
}

impl<'a> UnusedOptions<'a> {
    /// Starts with the logging options, which all programs have.
    pub fn new(matches: &'a ArgMatches) -> Self {
        let level = matches.get_one::<String>("log").expect("--log has a default");
        let warnings = Vec::from_iter(log_level::log_warning(level));
        let mut unused = UnusedOptions { matches, warnings };
        if log_level::from_environment().is_some_and(|filter| filter != *level) {
            unused.add(&["log"], "while RUST_LOG is set");
        }
        unused.check_path("log_file");
        unused
    }

    /// Whether the option with this ID comes from neither a default nor the environment.
    pub fn is_given(&self, id: &str) -> bool {
        self.matches.value_source(id) == Some(ValueSource::CommandLine)
    }

    /// Warns about those of the options that are given.
    pub fn add(&mut self, ids: &[&str], when: &str) {
        for id in ids {
            if self.is_given(id) {
                self.warnings.push(format!("--{} has no effect {when}", id.replace('_', "-")));
            }
        }
    }

    /// Warns if a path was probably meant as a keyword.
    pub fn check_path(&mut self, id: &str) {
        const WORDS: [&str; 7] = ["on", "yes", "true", "-", "stderr", "stdout", "syslog"];
        if let Some(path) = self.matches.get_one::<PathBuf>(id)
            && (means_off(path) || WORDS.iter().any(|word| path.as_os_str() == *word))
        {
            let (option, path) = (id.replace('_', "-"), path.display());
            self.warnings.push(format!("--{option} takes a path, so '{path}' means ./{path}"));
        }
    }
}

/// Whether the value of a path option is a word for turning it off.
pub fn means_off(path: &Path) -> bool {
    let words = ["off", "no", "none", "false", "never", "disabled"];
    words.iter().any(|word| path.as_os_str().eq_ignore_ascii_case(word))
}
