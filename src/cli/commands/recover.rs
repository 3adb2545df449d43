//! `dfs recover`: forms a new cluster from the surviving nodes after a permanent loss of quorum.
//!
//! It collects status reports from all reachable nodes, gets a plan from [`recovery`], and
//! instructs the survivors one at a time. `dfs status` uses the same survey to explain why a
//! cluster has no leader.
#![allow(clippy::disallowed_methods)] // A command waits in real time.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use dfs_client::{Call, Client, Options, Reply};
use dfs_proto::health::recovery::{self, Joiner, Plan, Seen};
use dfs_proto::status::Status;
use dfs_proto::types::{Address, ClusterId};
use dfs_proto::wire::message::StatusReport;
use dfs_runtime::secret::SecretFile;
use dfs_runtime::timeout::Timeout;

use crate::args::Global;
use crate::commands::save::directory::describe_save;
use crate::failure::Failure;
use crate::store;

/// Timeout for one request to a node. The survey before a recovery may wait longer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a node may take to carry out an instruction. A joining node copies the namespace, which
/// can be large.
const INSTRUCTION_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Surveys all nodes to explain why the cluster has no leader. Returns `None` if the cluster has a
/// leader, or if there is no cluster.
///
/// `report` may come from a node that is partitioned or still waiting to join. The report is
/// replaced if another node has a better view.
pub(crate) fn explain(global: &Global, report: &mut StatusReport) -> Option<String> {
    if report.from_leader {
        return None;
    }
    let mut start: Vec<Address> =
        report.members.iter().map(|member| member.member.address.clone()).collect();
    start.extend(global.nodes.iter().cloned());
    let reports = survey(&start, store::secret(global).ok()?.as_ref(), REQUEST_TIMEOUT);
    let cluster = report.cluster;
    let members = reports
        .iter()
        .map(|(_, other)| other)
        .filter(|other| other.cluster.0 != 0 && (cluster.0 == 0 || other.cluster == cluster));
    let best = members.max_by_key(|other| (other.from_leader, other.recovery.log));
    if let Some(best) = best.filter(|best| best.from_leader || cluster.0 == 0) {
        *report = best.clone();
    }
    let text = recovery::explain(&reports, report.cluster).filter(|_| !report.from_leader)?;
    let advice = save_advice(&reports).filter(|_| recovery::plan(&reports).is_ok());
    Some(advice.map_or(text.clone(), |advice| format!("{text}; {advice}")))
}

/// Says what the newest automatic save offers after a loss of quorum.
fn save_advice(reports: &[Seen]) -> Option<String> {
    let known = reports.iter().filter_map(|(_, report)| report.findings.saves.as_ref());
    let saves = known.max_by_key(|saves| &saves.state.newest.name)?;
    let (saver, name) = (saves.saver.as_ref()?, &saves.state.newest.name);
    (!name.is_empty()).then(|| {
        format!(
            "{saver} has {}, from which it puts lost data back after a recovery; to return to \
             that save instead, kill all nodes and start them again",
            describe_save(name)
        )
    })
}

/// Plans the recovery, and carries it out if `yes`. Returns the text to print. If it fails, only
/// the error is printed.
pub(crate) fn run(global: &Global, yes: bool) -> Result<String, Failure> {
    let secret = store::secret(global)?;
    // Allow the full timeout, so that a slow node is not mistaken for a dead one. If that node has
    // the longest Raft log, recovering without it would lose log entries.
    let reports = survey(&global.nodes, secret.as_ref(), global.op_timeout.max(REQUEST_TIMEOUT));
    if reports.is_empty() {
        let list = store::list(&global.nodes);
        return Err(Failure::new(format!(
            "no node responds at {list}; specify surviving nodes with --nodes"
        )));
    }
    let plan =
        recovery::plan(&reports).map_err(|why| Failure::new(format!("cannot recover: {why}")))?;
    let last = if yes {
        let new = execute(&plan, secret.as_ref())?;
        format!(
            "done     cluster {new}; mount again unless it has --saves, and see dfs fsck for the \
            files whose data is lost\n"
        )
    } else {
        "nothing was done: if the unresponsive nodes are permanently lost, run it again with \
        --yes\n"
            .to_string()
    };
    Ok(describe(&plan, &reports) + &last)
}

fn describe(plan: &Plan, reports: &[Seen]) -> String {
    let responding: BTreeSet<&Address> = reports.iter().map(|(address, _)| address).collect();
    let silent: BTreeSet<String> = addresses_in_maps(reports)
        .into_iter()
        .filter(|address| !responding.contains(address))
        .map(|address| address.to_string())
        .collect();
    let mut out = String::new();
    if !silent.is_empty() {
        out += &format!("silent   {}\n", silent.into_iter().collect::<Vec<_>>().join(" "));
    }
    match plan.lost {
        Some(cluster) => {
            out += &format!(
                "lost     cluster {cluster}; files open on its mounts will return errors\n"
            );
            out += &format!(
                "leads    {} with the namespace up to log entry {}, as a new cluster\n",
                plan.address, plan.entry
            );
        }
        None => out += &format!("leads    {} has the namespace and a leader\n", plan.address),
    }
    out.extend(save_advice(reports).map(|advice| format!("saved    {advice}\n")));
    let joins = plan
        .joiners
        .iter()
        .map(|joiner| format!("joins    {} with the chunks that it holds\n", joiner.address));
    out + &joins.collect::<String>()
}

/// Instructs the surviving nodes according to the plan. Returns the new cluster.
fn execute(plan: &Plan, secret: Option<&SecretFile>) -> Result<ClusterId, Failure> {
    if let Some(old_cluster) = plan.lost {
        let call = Call::Recover { address: plan.address.clone(), old_cluster };
        send(&plan.address, secret, call, "cannot form the new cluster").or_else(|failure| {
            if has_recovered(plan, secret, old_cluster) { Ok(()) } else { Err(failure) }
        })?;
    }
    let new = wait(&plan.address, secret, "the new cluster has no leader yet", |report| {
        report.from_leader
    })?
    .cluster;
    for Joiner { address, cluster, copies_tree } in &plan.joiners {
        let call = Call::Rejoin {
            address: address.clone(),
            old_cluster: *cluster,
            join_at: plan.address.clone(),
        };
        let sent = send(address, secret, call, "cannot join");
        if cluster.0 == 0 {
            // This node belongs to no cluster, so it holds nothing that could be lost. There is no
            // need to wait until it has joined.
            continue;
        }
        // Join one node at a time. A joining node has no replica of the namespace until it has
        // caught up, so joining all nodes together would leave only the leader with a replica.
        let joined = |report: &StatusReport| recovery::has_joined(report, new, *copies_tree);
        // The request may have succeeded even though its reply was lost.
        if let Err(failure) = sent
            && !fetch_report(address, secret, REQUEST_TIMEOUT)
                .is_some_and(|report| report.cluster == new || report.cluster.0 == 0)
        {
            return Err(Failure::new(format!("{failure}; run dfs recover again")));
        }
        let context = "node has not joined yet; see its log, then run dfs recover again";
        wait(address, secret, context, joined)?;
    }
    Ok(new)
}

/// Whether the node has formed a successor of `cluster`. Used when its reply may have been lost.
fn has_recovered(plan: &Plan, secret: Option<&SecretFile>, cluster: ClusterId) -> bool {
    fetch_report(&plan.address, secret, REQUEST_TIMEOUT)
        .is_some_and(|report| report.recovery.lineage.contains(&cluster))
}

/// Waits until `done` accepts the node's report.
fn wait(
    address: &Address,
    secret: Option<&SecretFile>,
    context: &str,
    done: impl Fn(&StatusReport) -> bool,
) -> Result<StatusReport, Failure> {
    let mut timeout = Timeout::new(INSTRUCTION_TIMEOUT).with_step(REQUEST_TIMEOUT);
    loop {
        match fetch_report(address, secret, REQUEST_TIMEOUT).filter(&done) {
            Some(report) => return Ok(report),
            None if timeout.is_over() => {
                return Err(Failure::new(format!("{address}: {context}")));
            }
            None => thread::sleep(POLL_INTERVAL),
        }
    }
}

/// Sends one request to one node. Each request uses a new client, because a client that has
/// connected to the old cluster cannot talk to the new one.
fn request(
    address: &Address,
    secret: Option<&SecretFile>,
    call: Call,
    timeout: Duration,
) -> Result<Reply, Status> {
    let secret = secret.cloned();
    let options = Options { op_timeout: timeout, secret, ..Options::default() };
    let client = Client::connect_in_background(std::slice::from_ref(address), options)
        .map_err(|error| error.status)?;
    client.call(call)
}

fn send(
    address: &Address,
    secret: Option<&SecretFile>,
    call: Call,
    context: &str,
) -> Result<(), Failure> {
    request(address, secret, call, REQUEST_TIMEOUT).map(drop).map_err(|status| match status {
        Status::Conflict => Failure::new(format!(
            "{address}: {context}: it had a leader a moment ago; see dfs status"
        )),
        status => Failure::status(format!("{address}: {context}"), status),
    })
}

fn fetch_report(
    address: &Address,
    secret: Option<&SecretFile>,
    timeout: Duration,
) -> Option<StatusReport> {
    match request(address, secret, Call::Status(Some(address.clone())), timeout) {
        Ok(Reply::Status(report)) => Some(*report),
        _ => None,
    }
}

/// Returns the reports of all nodes that respond in time. Starts with the given addresses, and
/// follows the cluster maps in the replies to discover the rest.
pub(super) fn survey(
    start: &[Address],
    secret: Option<&SecretFile>,
    timeout: Duration,
) -> Vec<Seen> {
    let mut queried: BTreeSet<Address> = BTreeSet::new();
    let mut next: BTreeSet<Address> = start.iter().cloned().collect();
    let mut reports: Vec<Seen> = Vec::new();
    while !next.is_empty() {
        queried.extend(next.iter().cloned());
        let found: Vec<Seen> = thread::scope(|scope| {
            let threads: Vec<_> = next
                .iter()
                .map(|address| {
                    scope.spawn(move || {
                        Some((address.clone(), fetch_report(address, secret, timeout)?))
                    })
                })
                .collect();
            threads.into_iter().filter_map(|thread| thread.join().ok().flatten()).collect()
        });
        recovery::add_answers(&mut reports, found);
        next = addresses_in_maps(&reports)
            .into_iter()
            .filter(|address| !queried.contains(address))
            .collect();
    }
    reports.sort_by(|a, b| a.0.cmp(&b.0));
    reports
}

/// Returns every address in the cluster maps of the responding nodes.
fn addresses_in_maps(reports: &[Seen]) -> BTreeSet<Address> {
    reports
        .iter()
        .flat_map(|(_, report)| &report.members)
        .map(|member| member.member.address.clone())
        .collect()
}
