//! Interprets `--log` and `RUST_LOG`. In their syntax, any unknown word selects a module and turns
//! off all others, so a misspelled level would hide even errors.

use tracing::level_filters::LevelFilter;

/// The prefixes of the modules that log.
const MODULES: [&str; 8] = ["dfs", "fuser", "h2", "hyper", "mio", "raft", "rustyline", "tonic"];

/// Also accepts the spellings of syslog and of other logging libraries.
fn parse_level(word: &str) -> Option<LevelFilter> {
    Some(match word.trim().to_ascii_lowercase().as_str() {
        "none" | "silent" => LevelFilter::OFF,
        "err" | "errors" | "quiet" | "crit" | "critical" | "fatal" => LevelFilter::ERROR,
        "alert" | "emerg" | "emergency" | "panic" | "severe" => LevelFilter::ERROR,
        "warning" | "warnings" => LevelFilter::WARN,
        "notice" | "information" | "informational" => LevelFilter::INFO,
        "verbose" => LevelFilter::DEBUG,
        "all" => LevelFilter::TRACE,
        word => word.parse().ok()?,
    })
}

fn directives(filter: &str) -> impl Iterator<Item = &str> {
    filter.split(',').map(str::trim).filter(|directive| !directive.is_empty())
}

fn has_effect(directive: &str) -> bool {
    parse_level(directive).is_some()
        || directive.starts_with('[') // A span in any module.
        || MODULES.iter().any(|module| directive.starts_with(module))
}

/// Returns `RUST_LOG`, unless it is only meant for other programs.
pub(super) fn from_environment() -> Option<String> {
    std::env::var("RUST_LOG").ok().filter(|filter| directives(filter).any(has_effect))
}

/// Respells the levels. Modules for which the filter sets none log warnings and errors.
pub(super) fn normalize(filter: &str) -> String {
    let mut normalized = "warn".to_string();
    for directive in directives(filter) {
        let (module, level) = directive.split_at(directive.rfind('=').map_or(0, |at| at + 1));
        let level = parse_level(level).map_or(level.into(), |level| level.to_string());
        normalized += &format!(",{module}{level}");
    }
    normalized
}

/// Returns a warning if part of `filter` selects nothing.
pub fn log_warning(filter: &str) -> Option<String> {
    let unknown = directives(filter).find(|directive| !has_effect(directive))?;
    Some(format!("log level '{unknown}' has no effect; use error, warn, info, debug or trace"))
}
