//! Measures how the cost of a metadata operation depends on the number of files. It reports CPU
//! time and requests, which other load on the machine distorts less than elapsed time.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use dfs_test_support::{Mount, random_bytes};
use nix::sys::stat::{Mode, SFlag, mknod};

use crate::harness::{Result, peak_resident_mib, start_nodes, thread_cpu_time, unmount};

#[derive(clap::Args)]
pub struct Options {
    /// The numbers of files to compare.
    #[arg(long, value_delimiter = ',', default_value = "1000,10000,100000")]
    files: Vec<usize>,
    /// Spread the files over directories of this size [default: one directory].
    #[arg(long)]
    per_directory: Option<std::num::NonZeroUsize>,
    /// Number of files that the scattered workloads access.
    #[arg(long, default_value_t = 2000)]
    sample: usize,
}

/// A label, and a function that runs the workload and returns the number of operations.
type Workload = (&'static str, fn(&Tree) -> io::Result<usize>);

/// Each workload runs in a new mount, on the files that the earlier ones left.
const WORKLOADS: [Workload; 12] = [
    ("create all", Tree::create),
    ("scattered write", |tree| tree.sample(|path, n| fs::write(path, random_bytes(n, 4096)))),
    ("scattered stat", |tree| tree.sample(|path, _| path.metadata())),
    ("negative lookup", |tree| tree.sample(|path, _| path.with_extension("new").try_exists())),
    ("scattered open, read", |tree| tree.sample(|path, _| fs::read(path))),
    ("scattered rename", |tree| {
        tree.sample(|path, _| fs::rename(path, path.with_extension("new")))
    }),
    ("scattered unlink", |tree| tree.sample(|path, _| fs::remove_file(path.with_extension("new")))),
    ("scattered create", |tree| tree.sample(|path, _| create_empty(path))),
    ("stat all by name", |tree| {
        (0..tree.files).try_fold(0, |done, n| tree.path(n).metadata().map(|_| done + 1))
    }),
    ("readdir", |tree| tree.run("ls", "-fR")),
    ("ls -l", |tree| tree.run("ls", "-lUR")),
    ("rm -r", |tree| tree.run("rm", "-r")),
];

struct Tree {
    top: PathBuf,
    files: usize,
    per_directory: usize,
    sample: usize,
}

impl Tree {
    fn directory(&self, file: usize) -> PathBuf {
        self.top.join((file / self.per_directory).to_string())
    }

    fn path(&self, file: usize) -> PathBuf {
        self.directory(file).join(format!("file-{file:07}"))
    }

    fn create(&self) -> io::Result<usize> {
        for file in 0..self.files {
            if file % self.per_directory == 0 {
                fs::create_dir_all(self.directory(file))?;
            }
            create_empty(&self.path(file))?;
        }
        Ok(self.files)
    }

    /// Visits the same distinct files each time, scattered by a large prime stride.
    fn sample<T>(&self, visit: impl Fn(&Path, u64) -> io::Result<T>) -> io::Result<usize> {
        for number in 0..self.sample as u64 {
            visit(&self.path((number * 2_654_435_761 % self.files as u64) as usize), number)?;
        }
        Ok(self.sample)
    }

    fn run(&self, program: &str, flags: &str) -> io::Result<usize> {
        let status =
            Command::new(program).arg(flags).arg(&self.top).stdout(Stdio::null()).status()?;
        let failure = || io::Error::other(format!("{program} failed: {status}"));
        status.success().then_some(self.files).ok_or_else(failure)
    }
}

fn create_empty(path: &Path) -> io::Result<()> {
    Ok(mknod(path, SFlag::S_IFREG, Mode::S_IRUSR | Mode::S_IWUSR, 0)?)
}

pub fn run(options: &Options) -> Result<()> {
    println!("CPU time and the mount's requests to nodes, per operation");
    println!("  files  workload              mount µs  nodes µs  requests  mount's peak MiB");
    for &files in &options.files {
        let nodes = start_nodes("2GiB", 3, &["--one-release"]);
        let nodes_time = || nodes.iter().map(|node| cpu_time(node.pid())).sum::<Result<Duration>>();
        for (label, workload) in WORKLOADS {
            let mount = Mount::with(&["--nodes", &nodes[0].address]);
            let tree = Tree {
                top: mount.path().join("top"),
                files,
                per_directory: options.per_directory.map_or(files, usize::from),
                sample: options.sample.min(files),
            };
            let requests_before = requests(&mount);
            let mount_before = cpu_time(mount.pid())?;
            let nodes_before = nodes_time()?;
            let count = workload(&tree)? as f64;
            fs::File::open(mount.path())?.sync_all()?;
            let micros = |time: Duration| time.as_secs_f64() * 1e6 / count;
            println!(
                "{files:7}  {label:20}  {:8.1}  {:8.1}  {:8.3}  {:16.0}",
                micros(cpu_time(mount.pid())?.saturating_sub(mount_before)),
                micros(nodes_time()?.saturating_sub(nodes_before)),
                (requests(&mount) - requests_before) as f64 / count,
                peak_resident_mib(mount.pid()),
            );
            unmount(mount)?;
        }
    }
    Ok(())
}

fn requests(mount: &Mount) -> u64 {
    let report = mount.report();
    report["control"] + report["bulk"]
}

/// The CPU time of a process's running threads.
fn cpu_time(pid: u32) -> Result<Duration> {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))?.flatten();
    Ok(threads.filter_map(|thread| thread_cpu_time(&thread.path()).ok()).sum())
}
