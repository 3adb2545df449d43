//! Finds the options of `dfs-mount` that have no effect.

use clap::ArgMatches;
use dfs_runtime::options::unused::UnusedOptions;

use super::args::MountOptions;

/// Options that a guard uses too.
const PROCESS: [&str; 4] = ["log", "log_file", "log_format", "op_timeout"];
/// Options that only the process that serves the mount uses.
const SERVING: [&str; 9] = [
    "cache",
    "http",
    "keep_submounts",
    "noacl",
    "nocache",
    "nopoll",
    "read_ahead",
    "revoke_after",
    "threads",
];
const WRITING: [&str; 5] = ["buffered", "compress", "durable", "max_replicas", "placement"];

pub(super) fn warnings(matches: &ArgMatches, options: &MountOptions) -> Vec<String> {
    let mut unused = UnusedOptions::new(matches);
    let has = |flag| options.flags & flag != 0;
    if options.remount {
        let fixed = [&PROCESS[..], &SERVING, &WRITING, &["embedded", "replace"]].concat();
        unused.add(&fixed, "on a remount; it applies to the next mount");
    } else if unused.is_given("guard") {
        let connecting = ["nodes", "secret_file", "wait"];
        unused.add(&[&SERVING[..], &WRITING, &connecting].concat(), "with --guard");
    } else if has(libc::MS_RDONLY) {
        unused.add(&WRITING, "while the mount is read-only");
    }
    if !unused.is_given("replace") && !unused.is_given("supervised") {
        unused.add(&["break_locks_after"], "without --replace or --supervised");
    }
    match unused.is_given("embedded") {
        true => unused.add(&["wait"], "with --embedded"),
        false => unused.add(&["memory"], "without --embedded"),
    }
    let (is_relaxed, has_secret) = (!options.relaxed.is_zero(), options.secret_file.is_some());
    for (applies, option, when) in [
        (has_secret && unused.is_given("insecure"), "secret", "with --insecure"),
        (has_secret && unused.is_given("secret_file"), "secret", "with --secret-file"),
        (is_relaxed && unused.is_given("nocache"), "relaxed", "with nocache"),
        (options.idmap && options.remount, "idmap", "on a remount"),
        (has(libc::MS_STRICTATIME), "strictatime", "in dfs; it acts as relatime"),
        (has(libc::MS_DIRSYNC), "dirsync", "in dfs; use -o durable"),
    ] {
        if applies {
            unused.warnings.push(format!("-o {option} has no effect {when}"));
        }
    }
    unused.warnings
}
