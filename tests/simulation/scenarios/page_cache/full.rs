//! Clusters that one user keeps at `ENOSPC`. The others can still overwrite their data and fill
//! their preallocated space, and read, lock and delete without delay.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, ROOT};
use dfs_proto::wire::namespace::WriteAt;
use libc::{O_DIRECT, O_RDONLY, O_RDWR};

use super::cache_bytes;
use super::jobs::{Job, create_with, locked, open, run_job};
use crate::calls::{create_file, name};
use crate::kernel::{Kernel, Linux, PAGE};
use crate::plan::Plan;
use crate::run::Run;
use crate::with_seeds;
use crate::world::network::{Pid, Speed};
use crate::world::{Compression, Death, SECOND};

const MIB: u64 = 1 << 20;
/// Neither a whole number of slots nor a size class.
const SIZE: u64 = 2 * MIB + 530_000;
const SAMPLES: usize = 8;

/// Writes every second stripe of a file. A writer on the other mount has the rest.
#[derive(Clone)]
struct Writer {
    file: &'static str,
    expected: Rc<RefCell<Vec<u8>>>,
    stripe: u64,
    rank: u64,
    is_mapped: bool,
}

impl Writer {
    async fn run(self, kernel: Kernel, mut random: Random) -> Result<(), Status> {
        let file = open(&kernel, self.file, O_RDWR).await?;
        let mapping = if self.is_mapped { kernel.map(file).await } else { None };
        for _ in 0..2 {
            let starts = (self.rank * self.stripe..SIZE).step_by(2 * self.stripe as usize);
            let mut starts = Vec::from_iter(starts);
            starts.sort_by_cached_key(|_| random.next());
            starts.truncate(if self.is_mapped { 200 } else { 12 });
            for start in starts {
                let mut bytes = random.bytes(self.stripe.min(SIZE - start) as usize);
                if self.file == "preallocated" && random.below(8) == 0 {
                    bytes.fill(0);
                }
                self.expected.borrow_mut()[start as usize..][..bytes.len()].copy_from_slice(&bytes);
                match mapping {
                    Some(mapping) => kernel.store(mapping, start, &bytes).await?,
                    None => kernel.write(file, WriteAt::Offset(start), bytes.into()).await?,
                }
            }
            kernel.sync(file).await?;
        }
        Ok(())
    }
}

async fn write_columns(kernel: &Kernel, data: &[u8]) -> Result<(), Status> {
    const WIDTH: usize = 64 << 10;
    let file = open(kernel, "data", O_RDWR).await?;
    for column in (0..MIB as usize).step_by(WIDTH) {
        for at in (column..data.len()).step_by(MIB as usize) {
            let piece = data[at..data.len().min(at + WIDTH)].to_vec();
            kernel.write(file, WriteAt::Offset(at as u64), piece.into()).await?;
        }
        kernel.sync(file).await?;
    }
    kernel.close(file).await
}

/// Returns whether the call was refused for lack of space.
fn is_refused(result: Result<(), Status>) -> Result<bool, Status> {
    if result == Err(Status::NoSpace) { Ok(true) } else { result.map(|()| false) }
}

/// Takes all space that it can get, by appending and by overwriting a copy.
async fn take_all_space(kernel: &Kernel, random: &mut Random) -> Result<(), Status> {
    let log = open(kernel, "log", O_RDWR).await?;
    for length in [MIB as usize, 64 << 10] {
        loop {
            let end = WriteAt::Offset(kernel.seek_end(log).await?);
            if is_refused(kernel.write(log, end, random.bytes(length).into()).await)? {
                break;
            }
        }
    }
    kernel.close(log).await?;
    let copy = open(kernel, "copy", O_RDWR).await?;
    for start in (0..MIB).step_by(64 << 10) {
        is_refused(kernel.write(copy, WriteAt::Offset(start), random.bytes(60_000).into()).await)?;
    }
    let mapping = kernel.map(copy).await.expect("a mapping");
    for start in (MIB..SIZE - PAGE).step_by(2 * PAGE as usize) {
        kernel.store(mapping, start, &random.bytes(PAGE as usize)).await?;
    }
    is_refused(kernel.sync(copy).await)?;
    kernel.unmap(mapping).await;
    is_refused(kernel.close(copy).await).map(drop)
}

fn check_contents(run: &mut Run, mount: Pid, files: [(&'static str, Rc<RefCell<Vec<u8>>>); 2]) {
    for (file, expected) in files {
        let found = run_job(run, mount, async move |kernel| {
            let file = open(&kernel, file, O_RDONLY | O_DIRECT).await?;
            Ok(kernel.read(file, 0..2 * SIZE).await?.bytes)
        });
        assert!(found == *expected.borrow(), "{file} has the wrong content");
    }
}

fn start(seed: u64, count: usize) -> (Run, [Pid; 2]) {
    let speed = Speed { latency_ns: 20_000, jitter_ns: 100_000, ns_per_byte: 1 };
    let (nodes, zones) = (vec![16 * MIB; count], vec![""; count]);
    let plan = Plan::basic(seed).without_faults();
    let plan =
        Plan { nodes, zones, replicas: 2, clients: 2, mounts: true, older_nodes: 0, speed, ..plan };
    let mut run = Run::new(if seed % 3 == 1 { plan.with_workers() } else { plan }, None);
    run.world.compression = Compression::Half;
    run.world.cache_bytes = cache_bytes(seed).map(|bytes| 64 * bytes);
    run.form();
    let mounts = [run.start_client(0), run.start_client(1)];
    let linux = Linux::ALL[(seed / 2) as usize % Linux::ALL.len()];
    mounts.iter().for_each(|mount| run.world.mount(*mount).set_linux(linux));
    (run, mounts)
}

#[test]
fn only_growth_is_refused() {
    with_seeds(11, work_in_a_full_cluster);
}

/// One mount has the turn at the nodes' spare memory, and its commit recalls the other's pages.
#[test]
fn recalled_writeback_does_not_wait_for_the_commit_that_recalled_it() {
    work_in_a_full_cluster(6_000_179);
}

fn work_in_a_full_cluster(seed: u64) {
    let nodes = 1 + seed as usize % 5;
    let (mut run, mounts) = start(seed, nodes);
    let mut random = Random::new(seed);
    let data = random.bytes(SIZE as usize);
    // Writing by columns makes each chunk span all slots.
    let by_columns = seed % 2 == 1;
    create_with(&mut run, mounts[0], "data", if by_columns { &data[..1] } else { &data });
    create_with(&mut run, mounts[0], "template", &random.bytes(SIZE as usize));
    for n in 0..SAMPLES {
        create_with(&mut run, mounts[0], &format!("sample{n}"), &random.bytes(20_000));
    }
    for file in ["preallocated", "copy", "log"] {
        create_file(&mut run, mounts[0], file);
    }
    run_job(&mut run, mounts[0], async |kernel| {
        let file = open(&kernel, "preallocated", O_RDWR).await?;
        kernel.allocate(file, ByteRange { offset: 0, length: SIZE }).await
    });
    if by_columns {
        let data = data.clone();
        run_job(&mut run, mounts[0], async move |kernel| write_columns(&kernel, &data).await);
    }
    let mut greedy = random.fork();
    let mut greedy = run_job(&mut run, mounts[1], async move |kernel| {
        let template = open(&kernel, "template", O_RDONLY).await?;
        kernel.copy(template, open(&kernel, "copy", O_RDWR).await?, SIZE).await?;
        take_all_space(&kernel, &mut greedy).await.map(|()| greedy)
    });
    assert!(run.namespace().space().available < MIB / 4);
    if nodes >= 3 {
        let victim = run.world.pid_on(random.below(nodes as u64) as usize).expect("a node");
        run.world.kill(victim, Death::Killed);
        run.run_for(6 * SECOND);
    }

    let is_over = Rc::new(Cell::new(false));
    let stop = is_over.clone();
    let greedy = Job::start(&mut run, mounts[1], async move |kernel| {
        while !stop.get() {
            take_all_space(&kernel, &mut greedy).await?;
            kernel.sleep(Duration::from_millis(500)).await;
        }
        Ok(())
    });
    let files = [("data", data), ("preallocated", vec![0; SIZE as usize])];
    let files = files.map(|(file, bytes)| (file, Rc::new(RefCell::new(bytes))));
    let mut jobs = Vec::new();
    for (file, expected) in &files {
        let stripe = [3000, PAGE, 70_000, 528_384, MIB][random.below(5) as usize];
        for (rank, mount) in (0..).zip(mounts) {
            let is_mapped = random.below(2) == 0;
            let writer = Writer { file, expected: expected.clone(), stripe, rank, is_mapped };
            let random = random.fork();
            jobs.push(Job::start(&mut run, mount, async |kernel| writer.run(kernel, random).await));
        }
    }
    for n in 0..SAMPLES {
        let began = run.world.now;
        run_job(&mut run, mounts[1], async move |kernel| {
            let text = format!("sample{n}");
            let file = open(&kernel, &text, O_RDONLY).await?;
            locked(&kernel, file, kernel.read(file, 0..MIB)).await?;
            kernel.close(file).await?;
            kernel.unlink(ROOT, &name(&text)).await
        });
        let waited = run.world.now - began;
        assert!(waited < 5 * SECOND, "a bystander waited for {waited} ns");
        run.run_for(SECOND / 20 * u64::from(jobs.iter().any(Job::is_running)));
    }
    jobs.into_iter().for_each(|job| job.join(&mut run));
    is_over.set(true);
    greedy.join(&mut run);
    check_contents(&mut run, mounts[0], files);
}

/// The pages take several rewrites on a slow link, so the recall lasts much longer than a lease.
#[test]
fn reader_does_not_revoke_a_mount_that_is_writing_back() {
    const LENGTH: u64 = 10 * MIB;
    with_seeds(2, |seed| {
        let (mut run, mounts) = start(seed * 6 + 2, 3);
        let mut random = Random::new(seed);
        let mut data = random.bytes(LENGTH as usize);
        create_with(&mut run, mounts[0], "data", &data);
        create_with(&mut run, mounts[1], "copy", &random.bytes(SIZE as usize));
        create_file(&mut run, mounts[1], "log");
        data.chunks_mut(2 * PAGE as usize).for_each(|row| row[0] ^= 1);
        let stored = data.clone();
        let file = run_job(&mut run, mounts[0], async move |kernel| {
            let file = open(&kernel, "data", O_RDWR).await?;
            // Repeated writes get the delegation.
            for _ in 0..8 {
                kernel.write(file, WriteAt::Offset(0), stored[..1].to_vec().into()).await?;
            }
            let mapping = kernel.map(file).await.expect("a mapping");
            for at in (0..LENGTH).step_by(2 * PAGE as usize) {
                kernel.store(mapping, at, &stored[at as usize..][..1]).await?;
            }
            Ok(file)
        });
        run_job(&mut run, mounts[1], async move |kernel| {
            take_all_space(&kernel, &mut random).await
        });
        run.world.network.speed.ns_per_byte = 600;
        let reader = Job::start(&mut run, mounts[1], async |kernel| {
            kernel.read(open(&kernel, "data", O_RDONLY).await?, 0..1).await
        });
        let found = run_job(&mut run, mounts[0], async move |kernel| {
            kernel.sleep(Duration::from_secs(1)).await;
            kernel.sync(file).await?;
            let file = open(&kernel, "data", O_RDONLY | O_DIRECT).await?;
            Ok(kernel.read(file, 0..LENGTH).await?.bytes)
        });
        assert!(found == data);
        reader.join(&mut run);
    });
}
