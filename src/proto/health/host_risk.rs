//! The `HOST_RISK` check: whether the cluster would survive the loss of any one failure domain.

use std::collections::{BTreeMap, BTreeSet};

use super::plural::count;
use crate::cluster::failure_domain::FailureDomain;
use crate::cluster::map::MemberState;
use crate::wire::message::{MemberReport, StatusReport};

/// Silence after which `HOST_RISK` no longer counts on a member, although it has not been declared
/// dead yet. This is more than two heartbeats of a data node.
const SUSPECT_AFTER_MS: u64 = 900;

/// What the cluster would lose with a failure domain.
#[derive(Default)]
struct Stake {
    voters: usize,
    has_storage: bool,
}

/// Explains the risk, if there is one. A cluster on a single host in a single zone has nothing to
/// spread across, and gets no warning.
pub(super) fn host_risk(report: &StatusReport) -> Option<String> {
    let mut domains = BTreeMap::<FailureDomain, Stake>::new();
    let mut hosts = BTreeMap::<String, Vec<FailureDomain>>::new();
    for node in &report.members {
        let is_live = node.member.state != MemberState::Dead;
        let domain = FailureDomain::of(&node.member);
        hosts.entry(node.member.host()).or_default().extend(is_live.then(|| domain.clone()));
        let stake = domains.entry(domain).or_default();
        stake.voters += usize::from(node.voter && is_live);
        stake.has_storage |= node.member.takes_chunks();
    }
    // `TOO_FEW_NODES` takes precedence.
    if domains.len().max(hosts.len()) < 2 || report.why_degraded.is_some() {
        return None;
    }
    if let Some(node) = report.members.iter().find(|node| report.from_leader && is_suspect(node)) {
        return Some(format!(
            "{} is not responding; stop no other host until it is back or has been replaced",
            node.member.address
        ));
    }
    unprotected_host(&hosts).or_else(|| essential_domain(report, &domains))
}

/// Finds a host with several nodes that the zones hide from placement. Surviving the loss of a
/// domain says nothing about a host that spans domains, or about the hosts within the only domain.
/// `hosts` has the domain of each live node.
fn unprotected_host(hosts: &BTreeMap<String, Vec<FailureDomain>>) -> Option<String> {
    let is_one_domain = hosts.values().flatten().collect::<BTreeSet<_>>().len() == 1;
    let is_one_host = hosts.values().filter(|nodes| !nodes.is_empty()).count() == 1;
    hosts.iter().filter(|_| !is_one_host).find_map(|(host, nodes)| match &nodes[..] {
        [first, others @ ..] if others.iter().any(|other| other != first) => Some(format!(
            "the nodes on host {host} are in different zones, so it may get all replicas of a \
             chunk; give them the same --zone"
        )),
        [only, _, ..] if is_one_domain => Some(format!(
            "all nodes are in {only}, so host {host} may get all replicas of a chunk; use three \
             or more zones, or none"
        )),
        _ => None,
    })
}

/// Finds a domain that the quorum or some data depends on.
fn essential_domain(
    report: &StatusReport,
    domains: &BTreeMap<FailureDomain, Stake>,
) -> Option<String> {
    if domains.len() < 2 {
        return None;
    }
    let has_zones = domains.keys().any(|domain| matches!(domain, FailureDomain::Zone(_)));
    let (place, kind) = if has_zones { ("in", "zone") } else { ("on", "host") };
    let live_voters: usize = domains.values().map(|stake| stake.voters).sum();
    let storage_domains = domains.values().filter(|stake| stake.has_storage).count();
    for (domain, stake) in domains {
        if 2 * (live_voters - stake.voters) <= report.voters {
            return Some(format!(
                "losing {domain}, with {} of {} voters, would leave no quorum; start a node \
                 {place} another {kind}",
                stake.voters, report.voters
            ));
        }
        if stake.has_storage && storage_domains == 1 && report.replicas > 1 {
            return Some(format!(
                "all replicas are {place} {domain}; add storage {place} another {kind}"
            ));
        }
    }
    let colocated = report.findings.colocated_chunks;
    let advice = match report.repair.misplaced_chunks {
        0 => &format!("add memory {place} the other {kind}s"),
        _ => "rebalancing is running",
    };
    (colocated > 0).then(|| {
        let chunks = count(colocated, "chunk has", "chunks have");
        format!("{chunks} all replicas {place} one {kind}; {advice}")
    })
}

/// Whether the cluster relies on a member that may have just failed, according to the leader.
fn is_suspect(node: &MemberReport) -> bool {
    // A voter that is merely behind in the log has no `silent_ms` either, but has reported to this
    // leader.
    let has_reported = node.metadata.applied > 0 || node.resident > 0;
    node.member.state != MemberState::Dead
        && (node.voter || node.recorded_chunks > 0)
        && node.silent_ms.map_or(!has_reported, |silence| silence >= SUSPECT_AFTER_MS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::map::Member;
    use crate::health::tests::healthy;

    use crate::types::Address;

    /// A report with one node per word, given as `HOST` or `HOST/ZONE`. The first three vote.
    fn report(layout: &str) -> StatusReport {
        let mut report = healthy();
        let template = report.members[0].clone();
        let node = |(port, word): (u16, &str)| {
            let (host, zone) = word.split_once('/').unwrap_or((word, ""));
            let address = Address::Tcp { host: host.into(), port };
            let member = Member { address, zone: zone.into(), ..template.member.clone() };
            MemberReport { member, voter: port < 3, ..template.clone() }
        };
        report.members = (0..).zip(layout.split(' ')).map(node).collect();
        report
    }

    #[test]
    fn judges_every_mix_of_hosts_and_zones() {
        for (layout, expected) in [
            ("a a a", ""),
            ("a b c a", ""),
            ("a a b c", "losing host a, with 2 of 3 voters"),
            ("a/x b/y c/z d/x", ""),
            ("a/x b/x c/y d/z", "losing zone x, with 2 of 3 voters"),
            ("a/x b c d/x", ""),
            ("a/x b/x c d", "losing zone x"),
            ("a/b b c", ""),
            ("a/x a/y a/z", ""),
            ("a/x a/x a/y", "losing zone x"),
            ("a/x b/y c/z a/w", "the nodes on host a are in different zones"),
            ("a/x b c a", "the nodes on host a are in different zones"),
            ("a/x a/x a/x", ""),
            ("a/x b/x c/x d/x", ""),
            ("a/x b/x c/x c/x", "all nodes are in zone x, so host c"),
            ("a/x b/y c/x d/y e/x f/y", "losing zone x"),
        ] {
            let report = report(layout);
            let text = host_risk(&report).unwrap_or_default();
            assert!(text.starts_with(expected), "{layout}: {text}");
            assert_eq!(text.is_empty(), expected.is_empty(), "{layout}: {text}");
        }
    }

    #[test]
    fn data_in_one_zone_is_a_risk() {
        let mut report = report("a/x b/y c/z d/x");
        report.findings.colocated_chunks = 2;
        assert!(host_risk(&report).unwrap().starts_with("2 chunks have all replicas in one zone"));
        (report.members[1].member.memory, report.members[2].member.memory) = (0, 0);
        assert!(host_risk(&report).unwrap().starts_with("all replicas are in zone x"));
    }

    #[test]
    fn previous_zone_of_a_restarted_host_does_not_count() {
        let mut report = report("a/x b/y c/z a");
        report.members[3].member.state = MemberState::Dead;
        assert_eq!(host_risk(&report), None);
    }

    #[test]
    fn silent_host_is_a_risk_before_it_is_declared_dead() {
        for layout in ["a b c", "a/x b/x c/x", "a/x a/y a/z"] {
            let is_risk = |silent_ms, applied| {
                let mut report = report(layout);
                report.members[2].silent_ms = silent_ms;
                report.members[2].metadata.applied = applied;
                host_risk(&report).is_some()
            };
            assert!(!is_risk(Some(SUSPECT_AFTER_MS - 1), 1));
            assert!(is_risk(Some(SUSPECT_AFTER_MS), 1));
            assert!(is_risk(None, 0), "it has never answered this leader");
            assert!(!is_risk(None, 1), "it is catching up");
        }
    }
}
