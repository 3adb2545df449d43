//! Decides whether a job has lost changes, which sets the exit code of `dfs run` and `dfs down`.
//!
//! A mount that has run to the end knows exactly. For all others, the cluster's conservative record
//! counts. If the cluster cannot be asked either, the job fails.

use std::collections::BTreeSet;

use dfs_proto::wire::mount_risks::MountAtRisk;

use super::protocol::MountEnd;

/// What has become of one host's mount.
pub(crate) struct HostReport {
    /// The host's name in the job.
    pub name: String,
    /// The name that it gives itself, if it has answered.
    pub host_name: Option<String>,
    pub end: MountEnd,
}

impl HostReport {
    fn is_host_of(&self, mount: &MountAtRisk) -> bool {
        mount.process.as_ref().is_some_and(|it| self.host_name.as_ref() == Some(&it.host_name))
    }

    fn vouches_for(&self, mount: &MountAtRisk) -> bool {
        let MountEnd::Flushed { pids } = &self.end else { return false };
        self.is_host_of(mount) && mount.process.as_ref().is_some_and(|it| pids.contains(&it.pid))
    }

    /// Whether only the cluster can tell if this host has lost changes.
    pub(crate) fn is_in_doubt(&self) -> bool {
        matches!(self.end, MountEnd::Died | MountEnd::Missing | MountEnd::Unknown)
    }
}

/// The hosts whose changes may be lost. `at_risk` is `None` if the cluster has not answered.
pub(crate) fn hosts_with_losses(
    hosts: &[HostReport],
    at_risk: Option<&[MountAtRisk]>,
) -> BTreeSet<String> {
    let names_of = |matches: fn(&HostReport) -> bool| {
        BTreeSet::from_iter(hosts.iter().filter(|it| matches(it)).map(|it| it.name.clone()))
    };
    let mut names = names_of(|host| host.end == MountEnd::LostChanges);
    let suspects = &names | &names_of(HostReport::is_in_doubt);
    let Some(at_risk) = at_risk else { return suspects };

    for mount in at_risk.iter().filter(|it| !hosts.iter().any(|host| host.vouches_for(it))) {
        let own_hosts = Vec::from_iter(hosts.iter().filter(|host| host.is_host_of(mount)));
        match (&own_hosts[..], &mount.process) {
            ([host], _) => _ = names.insert(host.name.clone()),
            (_, Some(process)) => _ = names.insert(process.host_name.clone()),
            _ if suspects.is_empty() => _ = names.insert(format!("client {:08x}", mount.client)),
            _ => names.extend(suspects.iter().cloned()),
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use dfs_proto::wire::mount_risks::{MountProcess, MountState};

    use super::*;

    fn lost(host_name: &str, pid: u32) -> MountAtRisk {
        let process = Some(MountProcess { host_name: host_name.into(), pid });
        MountAtRisk { client: 1, process, state: MountState::Lost }
    }

    fn verdict(end: MountEnd, at_risk: Option<&[MountAtRisk]>) -> Vec<String> {
        let host = HostReport { name: "alias".into(), host_name: Some("b".into()), end };
        Vec::from_iter(hosts_with_losses(&[host], at_risk))
    }

    #[test]
    fn cluster_answers_for_a_host_that_cannot() {
        let anonymous = [MountAtRisk { process: None, ..lost("", 0) }];
        for end in [MountEnd::Died, MountEnd::Missing, MountEnd::Unknown] {
            assert!(verdict(end.clone(), Some(&[])).is_empty());
            assert_eq!(verdict(end.clone(), Some(&[lost("b", 7)])), ["alias"]);
            assert_eq!(verdict(end.clone(), Some(&anonymous)), ["alias"]);
            assert_eq!(verdict(end, None), ["alias"]);
        }
        assert_eq!(verdict(MountEnd::NotMounted, Some(&anonymous)), ["client 00000001"]);
    }

    #[test]
    fn mount_answers_only_for_its_own_process() {
        let flushed = || MountEnd::Flushed { pids: vec![7] };

        assert!(verdict(flushed(), None).is_empty());
        assert!(verdict(flushed(), Some(&[lost("b", 7)])).is_empty());
        assert_eq!(verdict(flushed(), Some(&[lost("b", 6), lost("c", 7)])), ["alias", "c"]);
        assert_eq!(verdict(MountEnd::LostChanges, Some(&[])), ["alias"]);
    }
}
