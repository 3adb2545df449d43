//! Takes a large tree through its whole life on three nodes, with a fault between the steps. Fails
//! if a call fails, a healthy node is declared dead, a node exceeds its memory, or the memory does
//! not return to the system.
//!
//! With the default of ten million files, this takes most of an hour on two CPUs. A node's memory
//! peaks while a follower that was paused catches up from a Raft snapshot.

use std::collections::BTreeSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use dfs_client::Client;
use dfs_proto::cluster::map::MemberState;
use dfs_proto::types::Name;
use dfs_proto::wire::message::StatusReport;
use dfs_test_support::{Mount, Node, StartingNode, TempDir};

use super::files::create;
use super::latency::LatencyProbe;
use crate::harness::{ANY_PORT, Result, peak_resident_mib, resident_mib, start_mount, unmount};

const STEP_TIMEOUT: Duration = Duration::from_secs(1800);
/// A node is idle within this time, and then keeps at most this many MiB and 1/50 of its peak.
const IDLE_TIME: Duration = Duration::from_secs(60);
const IDLE_MIB: f64 = 64.0;

#[derive(clap::Args)]
pub struct Options {
    #[arg(long, default_value_t = 10_000_000)]
    count: u64,
    /// File size. Files of up to 1024 bytes are stored inline, larger ones in chunks.
    #[arg(long, default_value_t = 0)]
    bytes: usize,
    /// `--memory` of each node, in MiB.
    #[arg(long, default_value_t = 9216)]
    mib: u64,
}

struct Run {
    nodes: Vec<Node>,
    client: Client,
    mib: u64,
    logs: TempDir,
    /// The ID of the node that the current step has paused or killed.
    faulty: Option<String>,
    /// The log lines about dead nodes that were already checked.
    deaths: BTreeSet<String>,
}

fn start_node(listen: &str, mib: u64, join: Option<&Node>, logs: &TempDir) -> Result<Node> {
    let memory = format!("{mib}MiB");
    let mut arguments = vec!["--listen", listen, "--memory", &memory, "--one-release"];
    arguments.extend(join.iter().flat_map(|node| ["--join", &node.address]));
    let log = logs.path().join(std::fs::read_dir(logs.path())?.count().to_string());
    Ok(StartingNode::spawn(&arguments, &log).ready_within(STEP_TIMEOUT))
}

pub fn run(options: &Options) -> Result<()> {
    let (temp, logs) = (TempDir::new(), TempDir::new());
    let mut nodes = Vec::new();
    for _ in 0..3 {
        nodes.push(start_node(ANY_PORT, options.mib, nodes.first(), &logs)?);
    }
    let addresses = Vec::from_iter(nodes.iter().map(|node| node.address.clone()));
    let parsed: std::result::Result<Vec<_>, _> =
        addresses.iter().map(|text| text.parse()).collect();
    let client = Client::connect(&parsed?, dfs_client::Options::default())?;
    let mut run =
        Run { nodes, client, mib: options.mib, logs, faulty: None, deaths: BTreeSet::new() };
    let mount = start_mount(&addresses.join(","), &[], &temp.path().join("writer"));
    let probing = start_mount(&addresses.join(","), &[], &temp.path().join("probe"));

    run.step("create", &probing, |run| {
        std::fs::create_dir(mount.path().join("tree"))?;
        create(&mount, &mount.path().join("tree"), &run.nodes, options.count, options.bytes)
    })?;
    run.step("snapshot", &probing, |run| {
        Ok(run.client.snapshot(b"/tree", Name::new("all")?).map(drop)?)
    })?;
    run.step("pause a follower", &probing, |run| {
        let index = run.pick(false)?;
        run.nodes[index].pause();
        let result = outrun_log(&mount);
        run.nodes[index].resume();
        result
    })?;
    run.step("restart a follower", &probing, |run| run.restart(false))?;
    run.step("kill the leader", &probing, |run| run.restart(true))?;
    run.step("delete", &probing, |run| {
        run.client.remove_tree(b"/tree")?;
        // The probe's files take a few thousand inodes at most.
        run.wait(|report| report.inodes < 2000)
    })?;
    std::thread::sleep(IDLE_TIME);
    run.check("idle")?;
    let is_kept =
        |node: &Node| resident_mib(node.pid()) > IDLE_MIB + peak_resident_mib(node.pid()) / 50.0;
    if run.nodes.iter().any(is_kept) {
        return Err("a node has not returned its memory".into());
    }
    unmount(mount)?;
    unmount(probing)
}

/// Writes more inline data than any node's log retains, so that a paused node needs a snapshot.
fn outrun_log(mount: &Mount) -> Result<()> {
    let file = File::create(mount.path().join("tree/busy"))?;
    for round in 0..16_000_u32 {
        file.write_all_at(&round.to_le_bytes().repeat(4000), 0)?;
        file.sync_all()?;
    }
    Ok(())
}

impl Run {
    /// Runs `work` beside a latency probe, and waits until all nodes have caught up.
    fn step(
        &mut self,
        name: &str,
        probing: &Mount,
        work: impl FnOnce(&mut Run) -> Result<()>,
    ) -> Result<()> {
        let started = Instant::now();
        let probe = LatencyProbe::start(probing);
        work(self)?;
        let applied = self.client.status()?.applied;
        self.wait(|report| {
            let live = report.members.iter().filter(|node| node.member.state == MemberState::Live);
            let caught_up = live.filter(|node| node.voter && node.metadata.applied >= applied);
            caught_up.count() == 3
        })?;
        println!("{name}: {:.0} s", started.elapsed().as_secs_f64());
        probe.stop("meanwhile")?;
        self.check(name)
    }

    /// Polls the leader's status until `is_done` holds.
    fn wait(&self, is_done: impl Fn(&StatusReport) -> bool) -> Result<()> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        while Instant::now() < deadline {
            let report = self.client.status()?;
            if report.from_leader && is_done(&report) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        Err("timed out".into())
    }

    fn check(&mut self, step: &str) -> Result<()> {
        let faulty = self.faulty.take();
        for node in &self.nodes {
            let log = node.log_text();
            for line in log.lines().filter(|line| line.contains("declaring a node dead")) {
                let is_faulty = faulty.as_ref().is_some_and(|id| line.contains(id));
                if self.deaths.insert(line.to_string()) && !is_faulty {
                    return Err(format!("a healthy node was declared dead: {line}").into());
                }
            }
        }
        let all =
            |mib: fn(u32) -> f64| Vec::from_iter(self.nodes.iter().map(|node| mib(node.pid())));
        let (resident, peak) = (all(resident_mib), all(peak_resident_mib));
        let metadata = self.client.status()?.namespace_bytes >> 20;
        println!("{step}: metadata {metadata} MiB, resident {resident:.0?}, peak {peak:.0?}");
        if peak.iter().any(|mib| *mib > 1.1 * self.mib as f64) {
            return Err("a node has exceeded its memory".into());
        }
        Ok(())
    }

    /// Returns the index of the leader or of a follower, and marks that node as faulty.
    fn pick(&mut self, is_leader: bool) -> Result<usize> {
        let leader = self.client.status()?.leader.ok_or("no leader")?.to_string();
        let index = self.nodes.iter().position(|node| (node.id == leader) == is_leader);
        let index = index.ok_or("no such node")?;
        self.faulty = Some(self.nodes[index].id.clone());
        Ok(index)
    }

    fn restart(&mut self, is_leader: bool) -> Result<()> {
        let index = self.pick(is_leader)?;
        let mut old = self.nodes.remove(index);
        old.kill();
        self.nodes.push(start_node(&old.address, self.mib, self.nodes.first(), &self.logs)?);
        Ok(())
    }
}
