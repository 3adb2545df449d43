//! `dfs bench`: benchmarks and compares directories on any file systems.
//!
//! It uses ordinary system calls and needs no cluster. Each round runs every workload in each
//! directory in turn, so that variations in the machine's speed affect all directories equally.

mod chart;
mod content;
mod cpu;
mod git;
mod large;
pub(crate) mod options;
mod results;
mod run;
mod scratch;
mod shared;
mod shuffled;
mod small;
mod source_tree;
mod synced;
mod table;
mod trees;
pub(crate) mod workloads;

use std::fs::{self, File};
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use dfs_proto::random::Random;
use dfs_runtime::clock;
use dfs_runtime::mountinfo;

use self::content::ensure;
use self::options::Options;
use self::results::{Results, Target, WorkloadResult};
use self::run::{Plan, Run, Sample, Sizes};
use self::scratch::Scratch;
use self::source_tree::SourceTree;
use self::workloads::Workload;
use crate::failure::{Failure, error_text};
use crate::host::local_file::LocalFile;
use crate::interrupt;

/// Runs the benchmark and returns the text to print.
pub(crate) fn run(options: &Options, json: bool) -> Result<String, Failure> {
    let directories = match options.directories.as_slice() {
        [] => vec![PathBuf::from(".")],
        given => given.to_vec(),
    };
    if options.svg.is_some() && directories.len() < 2 {
        return Err(Failure::Usage("--svg needs at least two directories".to_string()));
    }
    let also = &options.also;
    if !also.is_empty() && also.len() != directories.len() {
        return Err(Failure::Usage("--also must be given once for each directory".to_string()));
    }
    if let Some(workload) =
        options.only.iter().find(|selected| selected.is_shared && also.is_empty())
    {
        let name = workload.name;
        return Err(Failure::Usage(format!("{name} needs --also DIR, on another mount")));
    }
    if options.cold {
        run::drop_caches().map_err(|error| {
            let why = error_text(&error);
            Failure::new(format!("--cold cannot drop the kernel's caches: {why}; run it as root"))
        })?;
    }
    // Create the output file first, so that a bad path fails before the long measurement.
    let svg_file = match &options.svg {
        Some(path) => Some(LocalFile::create(path, 0o666).map_err(|error| failed(path, &error))?),
        None => None,
    };
    let results = measure(options, &directories)?;
    if let (Some(mut svg_file), Some(path)) = (svg_file, &options.svg) {
        let drawn = svg_file.write_all(chart::svg(&results).as_bytes());
        drawn.and_then(|()| svg_file.finish()).map_err(|error| failed(path, &error))?;
    }
    Ok(if json { format!("{}\n", results.json()) } else { table::text(&results) })
}

fn failed(path: &Path, error: &io::Error) -> Failure {
    Failure::local(path.display(), error)
}

fn measure(options: &Options, directories: &[PathBuf]) -> Result<Results, Failure> {
    let sizes = if options.quick { Sizes::QUICK } else { Sizes::FULL };
    let archive = options.tar.as_ref().map(|path| {
        File::open(path).and_then(|_| fs::canonicalize(path)).map_err(|error| failed(path, &error))
    });
    let plan = Plan {
        sizes,
        tree: SourceTree::new(sizes.tree_files),
        archive: archive.transpose()?,
        cold: options.cold,
    };
    let selected = workloads::ALL.iter().filter(|workload| options.is_selected(workload));
    let (selected, skipped): (Vec<_>, Vec<_>) =
        selected.partition(|workload| workload.program.is_none_or(is_installed));
    if selected.is_empty() {
        return Err(Failure::new("git is not installed, so there is nothing to measure"));
    }
    let also = options.also.iter().map(Some).chain(std::iter::repeat(None));
    let targets = directories.iter().zip(also).map(|(path, also)| resolve_target(path, also));
    let targets = targets.collect::<Result<Vec<_>, _>>()?;

    let background_load =
        || cpu::background_load().map_err(|error| failed(Path::new("/proc/stat"), &error));
    let load_before = background_load()?;

    // Remove the scratch directories even if a signal arrives.
    interrupt::defer_exit().map_err(|error| Failure::local("cannot handle signals", &error))?;
    let scratches: Vec<Scratch> =
        targets.iter().map(|target| Scratch::new(&target.path)).collect::<Result<_, _>>()?;
    let remote =
        scratches.iter().zip(&targets).map(|(scratch, target)| scratch.remote_path(target));
    let remote = remote.collect::<Result<Vec<_>, _>>()?;
    let mut workloads: Vec<WorkloadResult> = selected
        .iter()
        .map(|workload| WorkloadResult { workload, samples: vec![Vec::new(); targets.len()] })
        .collect();
    let mut random = Random::new(clock::now().0);
    for round in 0..options.rounds() {
        for result in &mut workloads {
            for position in 0..targets.len() {
                // Rotate the order of the directories from round to round.
                let index = (position + usize::from(round)) % targets.len();
                let display_path = directories[index].display();
                let name = result.workload.name;
                progress(&format!(
                    "round {} of {}: {name} in {display_path}",
                    round + 1,
                    options.rounds()
                ));
                // Clear the top bits, so that workloads can add small numbers to the seed without
                // overflow.
                let seed = random.next() >> 8;
                let scratch = scratches[index].path();
                let sample =
                    measure_once(result.workload, &plan, scratch, remote[index].as_deref(), seed);
                progress("");
                let sample = sample
                    .map_err(|error| explain(&format!("{name} in {display_path}"), &error))?;
                result.samples[index].push(sample);
            }
        }
    }
    Ok(Results {
        rounds: options.rounds(),
        quick: options.quick,
        cold: options.cold,
        cpus: std::thread::available_parallelism().map_or(1, usize::from),
        background_load: load_before.max(background_load()?),
        targets,
        workloads,
        skipped,
    })
}

/// Resolves a directory under test. `also` is the same directory on another mount.
fn resolve_target(path: &Path, also: Option<&PathBuf>) -> Result<Target, Failure> {
    let absolute = |path: &Path| fs::canonicalize(path).map_err(|error| failed(path, &error));
    let (absolute, also) = (absolute(path)?, also.map(|path| absolute(path)).transpose()?);
    let mounts = mountinfo::read().map_err(|error| failed(Path::new(mountinfo::PATH), &error))?;
    let mounted = mountinfo::containing(&mounts, &absolute);
    let file_system = mounted.map_or("unknown", |mounted| &mounted.fs_type).to_string();
    Ok(Target { path: absolute, file_system, also })
}

fn is_installed(program: &str) -> bool {
    let mut command = Command::new(program);
    command.arg("--version").stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

/// Runs a workload once in `scratch/now`, which is removed afterwards. Fixtures that later rounds
/// reuse are in `scratch/kept`. `remote` is the path of `scratch` on the other mount.
fn measure_once(
    workload: &Workload,
    plan: &Plan,
    scratch: &Path,
    remote: Option<&Path>,
    seed: u64,
) -> io::Result<Sample> {
    let directory = scratch.join("now");
    let fixtures = scratch.join("kept");
    fs::create_dir_all(&fixtures)?;
    fs::create_dir(&directory)?;
    let mut run = Run::new(plan, directory, fixtures, seed);
    run.remote = remote.map(|remote| remote.join("now"));
    (workload.measure)(&mut run)?;
    // A workload performs no operations if the `--tar` archive is empty.
    ensure(run.sample.operations > 0, || "nothing to measure".to_string())?;
    fs::remove_dir_all(&run.directory)?;
    Ok(run.sample)
}

fn explain(message: &str, error: &io::Error) -> Failure {
    let advice = match error.raw_os_error() {
        Some(libc::ENOSPC | libc::EDQUOT) => "; the benchmark needs up to 600 MB (--quick: 100 MB)",
        _ => "",
    };
    Failure::new(format!("{message}: {}{advice}", error_text(error)))
}

/// Overwrites the status line if stderr is a terminal.
fn progress(line: &str) {
    if io::stderr().is_terminal() {
        eprint!("\r\x1b[K{line}");
    }
}
