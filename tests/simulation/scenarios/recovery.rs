//! Recovery from quorum loss, as done by `dfs recover`: `dfs_proto::health::recovery` computes a
//! plan, and the nodes execute it.

use std::collections::BTreeSet;

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_node::node::Node;
use dfs_proto::health::recovery::{self, Plan as Recovery, Seen};
use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, ChunkHash, ClusterId, InodeId};

use crate::calls::{create_file, unlink, write};
use crate::plan::Plan;
use crate::run::{Run, address};
use crate::with_seeds;
use crate::world::network::{Host, Pid, Speed};
use crate::world::{Death, MILLISECOND, SECOND};

/// A cluster with some files, and the client that wrote them.
struct QuorumLoss {
    run: Run,
    client: Pid,
    /// Number of clients so far. Each has a host of its own.
    clients: usize,
    files: Vec<(InodeId, Bytes)>,
    /// The cluster before the loss.
    old: ClusterId,
}

fn read(ino: InodeId) -> Call {
    Call::Read { ino, range: ByteRange { offset: 0, length: 1 << 20 } }
}

impl QuorumLoss {
    /// Forms a cluster of `nodes` nodes, and stores some files in it.
    fn new(seed: u64, nodes: usize) -> Self {
        let speed = Speed {
            latency_ns: 50_000 << (seed % 6),
            jitter_ns: (seed % 3) * 2 * MILLISECOND,
            ns_per_byte: 1,
        };
        let memory = vec![64 << 20; nodes];
        let zones = vec![""; nodes];
        let drawn = Plan::basic(seed).without_faults();
        let mut run = Run::new(
            Plan {
                nodes: memory,
                zones,
                replicas: 2,
                uses_peer_list: false,
                mounts: false,
                clients: 1,
                speed,
                ..drawn
            },
            None,
        );
        run.form();
        let client = run.start_client(0);
        let mut files = Vec::new();
        for number in 0..24u8 {
            let ino = create_file(&mut run, client, &format!("file{number}"));
            let bytes: Bytes =
                (0..50_000u32).map(|at| (at % 249) as u8 ^ number).collect::<Vec<u8>>().into();
            run.call(client, write(ino, &bytes)).expect("a write");
            run.call(client, Call::Flush).expect("a flush");
            files.push((ino, bytes));
        }
        let old = run.world.nodes().next().expect("nodes").1.map().cluster;
        QuorumLoss { run, client, clients: 1, files, old }
    }

    fn node(&self, host: Host) -> Option<&Node> {
        self.run.world.node_on(host)
    }

    fn hosts(&self) -> Vec<Host> {
        (0..self.run.plan.nodes.len()).filter(|&host| self.node(host).is_some()).collect()
    }

    /// The hosts of two random voters. The leader may be one of them.
    fn two_voters(&mut self) -> [Host; 2] {
        let voters = self.node(0).expect("a node").map().voters.clone();
        let mut hosts: Vec<Host> = self
            .hosts()
            .into_iter()
            .filter(|&host| voters.contains(&self.node(host).expect("a running node").id()))
            .collect();
        [(); 2]
            .map(|()| hosts.swap_remove(self.run.world.random.below(hosts.len() as u64) as usize))
    }

    /// The files' chunks that have no replica on these hosts.
    fn lost(&self, hosts: &[Host]) -> BTreeSet<ChunkHash> {
        let nodes: Vec<&Node> = hosts.iter().filter_map(|&host| self.node(host)).collect();
        let hashes = self.files.iter().map(|(_, bytes)| ChunkHash::of(bytes));
        hashes.filter(|hash| !nodes.iter().any(|node| node.chunks().contains(hash))).collect()
    }

    fn kill(&mut self, host: Host) {
        let death =
            if self.run.world.random.chance(1, 2) { Death::Killed } else { Death::PowerLoss };
        self.run.world.kill(self.run.world.pid_on(host).expect("a running node"), death);
    }

    /// Starts a new client and sends the call to the node that it addresses.
    fn begin(&mut self, call: Call) -> (Pid, u64) {
        // The client knows only that node. If it reached a node of another cluster first, it could
        // not talk to this one.
        let (Call::Status(Some(to))
        | Call::Recover { address: to, .. }
        | Call::Rejoin { address: to, .. }) = &call
        else {
            panic!("{call:?} does not address a node");
        };
        let pid =
            self.run.world.start_client(self.run.plan.client_host(self.clients), vec![to.clone()]);
        self.clients += 1;
        (pid, self.run.send(pid, call))
    }

    fn end(&mut self, pid: Pid, token: u64) -> Result<Reply, Status> {
        let result = self.run.wait(token);
        self.run.world.kill(pid, Death::Killed);
        result
    }

    /// Makes one call with a new client.
    fn call_once(&mut self, call: Call) -> Result<Reply, Status> {
        let (pid, token) = self.begin(call);
        self.end(pid, token)
    }

    /// Asks the nodes on these hosts for their status.
    fn survey(&mut self, hosts: &[Host]) -> Vec<Seen> {
        let mut seen = Vec::new();
        for &host in hosts {
            if let Ok(Reply::Status(report)) = self.call_once(Call::Status(Some(address(host)))) {
                seen.push((address(host), *report));
            }
        }
        seen
    }

    /// Waits until these nodes have been leaderless long enough to permit recovery. Returns their
    /// status.
    fn survey_leaderless(&mut self, hosts: &[Host]) -> Vec<Seen> {
        let until = self.run.world.now + 30 * SECOND;
        let leaderless_min = limits::LEADERLESS_MIN.as_millis() as u64;
        loop {
            let seen = self.survey(hosts);
            if seen.len() == hosts.len()
                && seen.iter().all(|(_, report)| report.recovery.leaderless_ms >= leaderless_min)
            {
                return seen;
            }
            assert!(self.run.world.now < until, "there is still a leader: {seen:?}");
            self.run.run_for(200 * MILLISECOND);
        }
    }

    /// Sends the recovery request to the chosen survivor, sometimes twice concurrently.
    fn recover(&mut self, plan: &Recovery) {
        let old_cluster = plan.lost.expect("there is something to recover");
        let call = Call::Recover { address: plan.address.clone(), old_cluster };
        let twice = self.run.world.random.chance(1, 2).then(|| self.begin(call.clone()));
        let mut results = vec![self.call_once(call.clone())];
        results.extend(twice.map(|(pid, token)| self.end(pid, token)));
        // The second client's connection may be closed. It has learned the old cluster ID by then,
        // so it cannot reconnect to the new cluster.
        assert!(
            results.iter().all(|result| matches!(result, Ok(_) | Err(Status::WrongCluster))),
            "{results:?}"
        );
        let host = self.run.world.hosts[&plan.address];
        let new = self.node(host).expect("a running node").map().cluster;
        // A late duplicate changes nothing.
        self.call_once(call).expect("recovery is idempotent");
        assert_eq!(
            self.node(host).expect("a running node").map().cluster,
            new,
            "a repeated recovery request must not create another cluster"
        );
        assert_ne!(new, old_cluster);
    }

    /// Makes the other survivors join.
    fn rejoin(&mut self, plan: &Recovery) {
        for joiner in &plan.joiners {
            let call = Call::Rejoin {
                address: joiner.address.clone(),
                old_cluster: joiner.cluster,
                join_at: plan.address.clone(),
            };
            self.call_once(call).expect("a rejoin");
        }
    }

    /// Waits until these nodes form one cluster and have recorded and repaired all surviving
    /// chunks. Returns the hashes of the lost chunks.
    fn settle(&mut self, hosts: &[Host]) -> BTreeSet<ChunkHash> {
        let wanted: Vec<ChunkHash> =
            self.files.iter().map(|(_, bytes)| ChunkHash::of(bytes)).collect();
        self.run.run_until(90 * SECOND, "recovery", |run| {
            let nodes: Vec<&Node> =
                hosts.iter().filter_map(|&host| run.world.node_on(host)).collect();
            let Some(leader) = nodes.iter().find(|node| node.leader_term().is_some()) else {
                return Some("no leader".to_string());
            };
            let map = leader.map();
            let has_joined = |node: &&Node| {
                node.is_ready() && node.map().cluster == map.cluster && map.is_live(node.id())
            };
            if nodes.len() != hosts.len()
                || !nodes.iter().all(has_joined)
                || map.members.len() != hosts.len()
            {
                return Some(format!("some nodes have not joined: {map:?}"));
            }
            wanted.iter().find_map(|hash| {
                let Some(held) = leader.namespace().placed_chunk(hash) else {
                    return Some(format!("{hash:?} is not recorded"));
                };
                let holder_count = nodes.iter().filter(|node| node.chunks().contains(hash)).count();
                let recorded = nodes
                    .iter()
                    .filter(|node| {
                        held.holders.contains(&node.id()) && node.chunks().contains(hash)
                    })
                    .count();
                let enough = holder_count == 0 || recorded >= hosts.len().min(2);
                (!enough).then(|| {
                    format!("{hash:?} is on {holder_count} nodes and recorded on {recorded}")
                })
            })
        });
        self.lost(hosts)
    }

    /// Checks that the new cluster works, and that only files with lost chunks cannot be read.
    fn check(&mut self, lost: &BTreeSet<ChunkHash>) {
        let client = self.run.start_client(self.clients);
        self.clients += 1;
        for (ino, bytes) in self.files.clone() {
            match self.run.call(client, read(ino)) {
                Ok(Reply::Bytes(seen)) => {
                    assert!(seen == bytes && !lost.contains(&ChunkHash::of(&bytes)), "{ino:?}")
                }
                Err(status) => {
                    assert!(
                        lost.contains(&ChunkHash::of(&bytes)),
                        "{ino:?} returned {status} although a replica survived"
                    );
                    assert_eq!(status.errno(), libc::EIO, "{status}");
                }
                other => panic!("read returned {other:?}"),
            }
        }
        let bytes = Bytes::from(vec![7; 60_000]);
        let ino = create_file(&mut self.run, client, "new");
        self.run.call(client, write(ino, &bytes)).expect("a write");
        self.run.call(client, Call::Flush).expect("a flush");
        assert!(
            matches!(self.run.call(client, read(ino)), Ok(Reply::Bytes(seen)) if seen == bytes)
        );
        self.run.call(client, unlink("new")).expect("an unlink");
        // A file whose data is lost still exists and can be removed.
        let gone = self.files.iter().position(|(_, bytes)| lost.contains(&ChunkHash::of(bytes)));
        if let Some(number) = gone {
            self.run.call(client, unlink(&format!("file{number}"))).expect("an unlink");
        }
        self.run.world.kill(client, Death::Killed);
    }

    /// Checks that the new cluster does not serve a client of the old one.
    fn check_old_client(&mut self) {
        let status = self
            .run
            .call(self.client, read(self.files[0].0))
            .expect_err("a client of the old cluster must be refused");
        assert_ne!(status.errno(), libc::ENOENT, "{status}");
    }
}

/// Two voters die simultaneously. Recovery must preserve every chunk that still has a replica.
fn two_voters_die(seed: u64, nodes: usize) {
    let mut loss = QuorumLoss::new(seed, nodes);
    let dead = loss.two_voters();
    dead.into_iter().for_each(|host| loss.kill(host));
    let hosts = loss.hosts();
    let lost = loss.lost(&hosts);
    // The node must refuse to recover, because it was in contact with a leader a moment ago.
    let refused =
        loss.call_once(Call::Recover { address: address(hosts[0]), old_cluster: loss.old });
    assert_eq!(refused.unwrap_err(), Status::Conflict);
    let seen = loss.survey_leaderless(&hosts);
    let explanation = recovery::explain(&seen, loss.old).expect("an explanation");
    assert!(
        explanation.starts_with("no quorum: 1 of 3 voters reachable")
            && explanation.contains("`dfs recover`"),
        "{explanation}"
    );
    let plan = recovery::plan(&seen).expect("a recovery plan");
    let applied = hosts
        .iter()
        .map(|&host| loss.node(host).expect("a running node").namespace().applied())
        .max();
    assert!(Some(plan.entry) >= applied, "recovery must use the longest log");
    let epoch =
        hosts.iter().map(|&host| loss.node(host).expect("a running node").map().epoch).max();
    loss.recover(&plan);
    loss.rejoin(&plan);
    assert_eq!(loss.settle(&hosts), lost);
    assert!(
        loss.node(hosts[0]).map(|node| node.map().epoch) > epoch,
        "recovery must raise the cluster map's epoch"
    );
    loss.check(&lost);
    loss.check_old_client();
    let seen = loss.survey(&hosts);
    assert!(recovery::plan(&seen).unwrap_err().contains("has a leader"));
}

/// Of three voters, one dies, one is paused, and the cluster is recovered from the third. When the
/// paused voter resumes, it has no quorum, and joins the new cluster only on request.
fn old_voter_returns(seed: u64) {
    let mut loss = QuorumLoss::new(seed, 3);
    let [dead, stopped] = loss.two_voters();
    loss.kill(dead);
    let paused = loss.run.world.pid_on(stopped).expect("a running node");
    loss.run.world.pause(paused);
    let survivor: Vec<Host> = loss.hosts().into_iter().filter(|&host| host != stopped).collect();
    let seen = loss.survey_leaderless(&survivor);
    let plan = recovery::plan(&seen).expect("a recovery plan");
    loss.recover(&plan);
    loss.settle(&survivor);
    loss.run.world.resume(paused);
    loss.run.run_for(10 * SECOND);
    let old = loss.node(stopped).expect("a running node");
    assert!(
        old.map().cluster == loss.old && old.leader_term().is_none(),
        "the resumed voter must stay in the old cluster and not become leader"
    );
    let new = loss.node(survivor[0]).expect("a running node");
    assert!(
        new.leader_term().is_some() && new.map().members.len() == 1,
        "the survivor must lead the new cluster as its only member"
    );
    // The old voter keeps its chunk replicas when it joins the new cluster.
    let both = loss.hosts();
    let seen = loss.survey(&both);
    let rest = recovery::plan(&seen).expect("a plan for the remaining node");
    assert_eq!((rest.lost, rest.joiners.len()), (None, 1));
    loss.rejoin(&rest);
    let lost = loss.settle(&both);
    assert!(lost.is_empty(), "every file has a replica on one of the two survivors");
    loss.check(&lost);
    loss.check_old_client();
}

/// Three of five voters die. The cluster is recovered from one survivor, which then dies before or
/// while the other one joins.
fn survivor_dies(seed: u64) {
    let mut loss = QuorumLoss::new(seed, 5);
    assert_eq!(loss.node(0).expect("a running node").map().voters.len(), 5);
    let [one, other] = loss.two_voters();
    let third = loss
        .hosts()
        .into_iter()
        .find(|host| ![one, other].contains(host))
        .expect("the cluster has a third node");
    [one, other, third].into_iter().for_each(|host| loss.kill(host));
    let hosts = loss.hosts();
    let seen = loss.survey_leaderless(&hosts);
    let plan = recovery::plan(&seen).expect("a recovery plan");
    loss.recover(&plan);
    let first = loss.run.world.hosts[&plan.address];
    if seed.is_multiple_of(2) {
        loss.rejoin(&plan);
        let delay = loss.run.world.random.below(2 * SECOND);
        loss.run.run_for(delay);
    }
    loss.kill(first);
    loss.run.run_for(6 * SECOND);
    let hosts = loss.hosts();
    let seen = loss.survey(&hosts);
    let again = match recovery::plan(&seen) {
        Ok(again) => again,
        // The second survivor discarded its metadata replica in order to join, and had not received
        // a new one yet. The only metadata replica was lost with the first survivor.
        Err(why) => {
            return assert!(seed.is_multiple_of(2) && why.contains("metadata replica"), "{why}");
        }
    };
    loss.recover(&again);
    let lost = loss.settle(&hosts);
    loss.check(&lost);
}

/// A cluster of three or four nodes loses two voters and is recovered from a survivor.
#[test]
fn recovery_preserves_surviving_data() {
    with_seeds(8, |seed| two_voters_die(seed, 3 + (seed % 2) as usize));
}

#[test]
fn old_voter_is_fenced_after_recovery() {
    with_seeds(6, old_voter_returns);
}

#[test]
fn recovery_can_be_repeated_if_survivor_dies() {
    with_seeds(6, survivor_dies);
}
