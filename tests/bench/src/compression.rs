//! Compares mounts with and without `-o compress`: how much of a tree fits, and their speed.
//!
//! For `capacity`, a random sample of 50 to 100 MiB of each tree is enough. Large compressible
//! writes pay the most: the mount compresses each chunk, and both nodes decode it to verify its
//! hash.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use dfs_proto::random::Random;
use dfs_test_support::{Cluster, Mount};

use crate::harness::{Result, median, unmount};

const MIB: usize = 1 << 20;
const LARGE_MIB: usize = 256;
const PAGES: usize = 4000;

#[derive(clap::Subcommand)]
pub enum Workload {
    /// Copies each tree again and again into three nodes of 290 MiB, until they are full.
    Capacity { trees: Vec<PathBuf> },
    /// Paired runs on three nodes, each with a fresh mount.
    Speed {
        /// An uncompressed tar archive of sources. It also provides the compressible data.
        archive: PathBuf,
        /// A shell command that builds the unpacked sources.
        #[arg(long, default_value = "true")]
        build: String,
        #[arg(long, default_value_t = 7)]
        rounds: usize,
    },
}

pub fn run(workload: Workload) -> Result<()> {
    match workload {
        Workload::Capacity { trees } => trees.iter().try_for_each(|tree| capacity(tree)),
        Workload::Speed { archive, build, rounds } => {
            speed(&archive.canonicalize()?, &build, rounds)
        }
    }
}

fn start_cluster(memory: &'static str) -> Cluster {
    Cluster::start_with(3, dfs_test_support::Options { memory, ..Default::default() })
}

fn mount(cluster: &Cluster, compresses: bool) -> Mount {
    Mount::with(&[
        "--nodes",
        &cluster.addresses(),
        "-o",
        if compresses { "compress" } else { "rw" },
    ])
}

fn capacity(tree: &Path) -> Result<()> {
    let fill = |compresses| -> Result<f64> {
        let cluster = start_cluster("290MiB");
        let mount = mount(&cluster, compresses);
        let mut written = 0;
        let mut copy =
            |number: u64| copy_stamped(tree, &mount.path().join(number.to_string()), &mut written);
        let error = (0..).find_map(|number| copy(number).err()).expect("the cluster fills up");
        if error.kind() != ErrorKind::StorageFull {
            return Err(error.into());
        }
        unmount(mount)?;
        Ok(written as f64 / MIB as f64)
    };
    let (plain, compressed) = (fill(false)?, fill(true)?);
    let ratio = compressed / plain;
    println!("{plain:>6.0} MiB {compressed:>6.0} MiB {ratio:>6.2}  {}", tree.display());
    Ok(())
}

/// Copies the regular files of a tree, and adds their size to `written`.
fn copy_stamped(from: &Path, to: &Path, written: &mut usize) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_stamped(&entry.path(), &target, written)?;
        } else if entry.file_type()?.is_file() {
            let mut bytes = fs::read(entry.path())?;
            stamp(&mut bytes, *written);
            fs::write(target, &bytes)?;
            *written += bytes.len();
        }
    }
    Ok(())
}

/// Makes every 64 KiB unique, so that nothing is deduplicated.
fn stamp(bytes: &mut [u8], number: usize) {
    for (index, piece) in bytes.chunks_mut(64 << 10).enumerate() {
        piece.iter_mut().zip((number + index).to_le_bytes()).for_each(|(byte, new)| *byte = new);
    }
}

fn speed(archive: &Path, build: &str, rounds: usize) -> Result<()> {
    let cluster = start_cluster("1GiB");
    let mut text: Vec<u8> = fs::read(archive)?.into_iter().cycle().take(LARGE_MIB * MIB).collect();
    let mut random = Random::new(1).bytes(LARGE_MIB * MIB);
    let mut stamps = (0..).step_by(MIB);
    let mut times: Vec<(&str, [Vec<f64>; 2])> = Vec::new();
    for round in 0..rounds {
        for compresses in [round % 2 == 0, round % 2 == 1] {
            let mut row = 0;
            let mut measure = |name, work: &dyn Fn(&Path) -> Result<()>| {
                let mount = mount(&cluster, compresses);
                let started = Instant::now();
                work(mount.path())?;
                times.extend((row == times.len()).then(|| (name, Default::default())));
                times[row].1[usize::from(compresses)].push(started.elapsed().as_secs_f64() * 1e3);
                row += 1;
                unmount(mount)
            };
            cluster.dfs_ok(&["mkdir", "/run"]);
            stamp(&mut text, stamps.next().expect("endless"));
            stamp(&mut random, stamps.next().expect("endless"));
            measure("unpack the sources", &|root| shell(root, "tar xf \"$0\"", archive))?;
            measure("build them", &|root| shell(root, build, archive))?;
            measure("write compressible data", &|root| write(&root.join("run/text"), &text))?;
            measure("read it", &|root| read(&root.join("run/text")))?;
            measure("read 4 KiB at random offsets", &|root| read_pages(&root.join("run/text")))?;
            measure("write random data", &|root| write(&root.join("run/random"), &random))?;
            measure("read it", &|root| read(&root.join("run/random")))?;
            cluster.dfs_ok(&["rm", "-r", "/run"]);
        }
    }
    println!("{:<32}{:>12}{:>12}{:>8}", "", "plain", "compress", "speed");
    for (name, [plain, compressed]) in times {
        let speed = median(plain.iter().zip(&compressed).map(|(plain, other)| plain / other));
        println!("{name:<32}{:>9.0} ms{:>9.0} ms{speed:>8.2}", median(plain), median(compressed));
    }
    Ok(())
}

/// Runs a script, and waits until its files are committed.
fn shell(root: &Path, script: &str, argument: &Path) -> Result<()> {
    let mut command = Command::new("sh");
    let output =
        command.args(["-c", script]).arg(argument).current_dir(root.join("run")).output()?;
    if !output.status.success() {
        return Err(format!("{script}: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    Ok(File::open(root.join("run"))?.sync_all()?)
}

fn write(path: &Path, bytes: &[u8]) -> Result<()> {
    let file = File::create(path)?;
    for (index, piece) in bytes.chunks(MIB).enumerate() {
        file.write_all_at(piece, (index * MIB) as u64)?;
    }
    Ok(file.sync_all()?)
}

fn read(path: &Path) -> Result<()> {
    let (mut file, mut buffer) = (File::open(path)?, vec![0; MIB]);
    while file.read(&mut buffer)? > 0 {}
    Ok(())
}

fn read_pages(path: &Path) -> Result<()> {
    let (file, mut random, mut page) = (File::open(path)?, Random::new(1), [0; 4096]);
    let pages = (LARGE_MIB * MIB / page.len()) as u64;
    Ok((0..PAGES).try_for_each(|_| file.read_exact_at(&mut page, random.below(pages) * 4096))?)
}
