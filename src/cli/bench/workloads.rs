//! The table of `dfs bench` workloads. Names must stay stable, because scripts pass them to
//! `--only` and look them up in the JSON output.

use std::io;

use super::run::Run;
use super::{git, large, shared, shuffled, small, synced, trees};

/// The unit of a workload's throughput.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unit {
    /// Operations per second.
    Operations,
    /// Megabytes per second. An operation moves 1 MiB.
    Megabytes,
}

/// A workload and its description.
#[derive(Debug)]
pub(crate) struct Workload {
    pub name: &'static str,
    /// One-line description for `--help` and the results table.
    pub about: &'static str,
    pub unit: Unit,
    /// External program that the workload needs. The workload is skipped if the program is not
    /// installed.
    pub program: Option<&'static str>,
    /// Whether it needs two mounts of one directory.
    pub is_shared: bool,
    /// Runs the workload once and accumulates the result in [`Run::sample`].
    pub measure: fn(&mut Run) -> io::Result<()>,
}

const fn operations(
    name: &'static str,
    about: &'static str,
    measure: fn(&mut Run) -> io::Result<()>,
) -> Workload {
    Workload { name, about, unit: Unit::Operations, program: None, is_shared: false, measure }
}

const fn shared(
    name: &'static str,
    about: &'static str,
    measure: fn(&mut Run) -> io::Result<()>,
) -> Workload {
    Workload { is_shared: true, ..operations(name, about, measure) }
}

const fn megabytes(
    name: &'static str,
    about: &'static str,
    measure: fn(&mut Run) -> io::Result<()>,
) -> Workload {
    Workload { unit: Unit::Megabytes, ..operations(name, about, measure) }
}

/// All workloads, in the order in which they run.
pub(crate) const ALL: &[Workload] = &[
    operations("create", "create, write and close a file of 4 KiB", small::create),
    operations("create-8", "create files of 4 KiB in 8 threads", small::create_8),
    operations("untar", "unpack a file of a source tree", trees::untar),
    operations("copy", "copy a file of a source tree (cp -r)", trees::copy),
    operations("remove", "remove a file of a source tree (rm -rf)", trees::remove),
    Workload {
        program: Some("git"),
        ..operations("clone", "check out a file of a source tree (git clone)", git::clone)
    },
    Workload {
        program: Some("git"),
        ..operations("add", "add a file of a source tree, with hard links (git add)", git::add)
    },
    operations("mkdir", "create and remove a directory", small::mkdir),
    operations("rename", "rename a file", small::rename),
    operations("unlink", "remove a file of 4 KiB", small::unlink),
    operations("stat", "get the attributes of a file", small::stat),
    operations("list", "list an entry with its attributes (ls -l)", small::list),
    operations("read-small", "open, read and close a file of 4 KiB", small::read_small),
    operations("overwrite", "overwrite 4 KiB in a file, fsync", synced::overwrite),
    operations("append", "append 4 KiB to a file, fsync", synced::append),
    operations("transaction", "change a row as sqlite does, with a journal", synced::transaction),
    operations("read-random", "read 4 KiB at random offsets in large files", large::random),
    operations("read-random-16", "read 4 KiB at random offsets in 16 threads", large::random_16),
    megabytes("write", "write a large file, fsync", large::write),
    megabytes("write-4", "write 4 large files in parallel, fsync", large::write_4),
    megabytes("read", "read large files one by one", large::read),
    megabytes("read-4", "read 4 large files in parallel", large::read_4),
    shared("shared-remove", "remove a file of the other mount's tree (rm -rf)", shared::remove),
    shared("shared-copy", "copy a file of the other mount's tree (cp -r)", shared::copy),
    shared("shared-chmod", "set the mode of the other mount's files (chmod -R)", shared::chmod),
    shared("shared-touch", "set the times of the other mount's files", shared::touch),
    Workload {
        program: Some("git"),
        ..shared("shared-checkout", "restore a file changed by the other mount", git::checkout)
    },
    shared("shared-open", "write a new file, then read it on the other mount", shared::open),
    shared("shared-log", "append a line; the other mount runs ls -l every second", shared::log),
    shared("shared-tail", "append a line; the other mount runs tail -f", shared::tail),
    shared(
        "shared-turns",
        "write 16 bytes to the same file from both mounts",
        shared::interleaved_writes,
    ),
    shared("shared-stat", "stat the other mount's files, shuffled", shuffled::stat),
    shared("shared-read", "read the other mount's 4 KiB files, shuffled", shuffled::read),
    shared("shared-images", "read the other mount's 150 kB files, shuffled", shuffled::images),
    shared("shared-rename", "rename the other mount's files in 50 directories", shuffled::rename),
    shared("shared-unlink", "remove the other mount's files in 50 directories", shuffled::unlink),
];

/// Finds a workload by its name.
pub(crate) fn find(name: &str) -> Result<&'static Workload, String> {
    ALL.iter()
        .find(|workload| workload.name == name)
        .ok_or_else(|| "no such workload; `dfs bench --help` lists them".to_string())
}

/// Lists all workloads for `--help`.
pub(crate) fn help() -> String {
    let line = |workload: &Workload| format!("  {:<15}  {}\n", workload.name, workload.about);
    format!(
        "Workloads (shared-* require --also):\n{}\n\
        A round takes about 15 seconds per DIR, a few seconds with --quick, and twice as long\n\
         with --also. The two mounts for --also can be on the same machine.\n\
        All files are in a new directory DIR/.dfs-bench-PID, which is removed at the end.\n\
        CPU time is measured for the whole machine, so leave it otherwise idle.",
        ALL.iter().map(line).collect::<String>()
    )
}
