//! Directs automatic saves: chooses the saver, and has a new cluster restored before it serves.
//!
//! Nodes keep nothing on disk, so a new cluster learns of its savers during formation. The
//! bootstrap node records them and closes the cluster before it admits any node or client. Once
//! each has inspected its directory, the one with the newest save restores it and stays in charge.
//!
//! While that saver is away, another takes over if the next cluster would find its saves: because
//! formation waits for it, or because it shares the directory.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::cluster::map::{ClusterMap, Member, MemberState};
use dfs_proto::level::Needs;
use dfs_proto::limits;
use dfs_proto::types::{Address, ClusterId, NodeId};
use dfs_proto::wire::internal::saves::{
    Order, SAVES_SINCE, SaveId, SaverReport, SavesReport, SavesState, Task,
};
use dfs_proto::wire::message::Request;

use super::final_save::FinalSave;
use crate::namespace::{Command, Namespace, Raise, ShutdownStep};
use crate::node::io::{Io, Purpose};
use crate::node::replication::store::MetadataStore;
use crate::node::replication::tasks::LeaderTask;

#[derive(Default)]
pub struct Saves {
    /// The latest report of each live member, or `None` if it is known not to be a saver.
    reports: BTreeMap<NodeId, Option<SaverReport>>,
    pub final_save: FinalSave,
}

/// Whether this leader has just formed a cluster, and has yet to record the `founding` savers.
pub fn is_founding(namespace: &Namespace, founding: &BTreeSet<Address>) -> bool {
    !founding.is_empty()
        && namespace.saves().version == 0
        && namespace.map().members.len() <= 1
        && !namespace.has_had_sessions()
}

/// The running member at `address`.
fn member_at<'a>(map: &'a ClusterMap, address: &Address) -> Option<&'a Member> {
    map.members.iter().find(|one| one.address == *address && one.state != MemberState::Dead)
}

/// The newest save in a saver's directory, if it has looked since the state last changed.
fn inspection<'a>(namespace: &Namespace, report: &'a SaverReport) -> Option<&'a SaveId> {
    let order = report.last.as_ref().filter(|_| report.error.is_none())?;
    let current = (namespace.map().cluster, namespace.saves().version);
    report.newest.as_ref().filter(|_| (order.cluster, order.version) == current)
}

impl Saves {
    /// Records a member's report, and returns its order.
    pub fn on_report(
        &mut self,
        namespace: &Namespace,
        node: NodeId,
        report: SaverReport,
    ) -> Option<Order> {
        let (map, state) = (namespace.map(), namespace.saves());
        let address = &map.member(node).filter(|_| !map.is_forming())?.address;
        self.reports.insert(node, Some(report));
        let task = match &state.savers[..] {
            [saver] if saver == address && state.base.is_none() => Task::Restore,
            [saver] if saver == address => {
                // The cluster that wrote the save may still be running, out of this one's reach.
                if namespace.is_as_restored() && self.final_save.wanted() == 0 {
                    return None;
                }
                Task::Save(state.newest.clone())
            }
            _ => Task::Inspect,
        };
        let (version, index) = (state.version, namespace.applied());
        Some(Order { task, cluster: map.cluster, version, index, wanted: self.final_save.wanted() })
    }

    /// Records that a member runs without `--saves`.
    pub fn on_no_saver(&mut self, node: NodeId) {
        self.reports.insert(node, None);
    }

    /// Whether ordinary clients must wait for a restore.
    pub fn refuses_clients(&self, namespace: &Namespace) -> bool {
        let state = namespace.saves();
        let is_closing = state.version == 0 && self.savers(namespace.map()).next().is_some();
        state.is_closed || is_closing && namespace.level() >= SAVES_SINCE
    }

    /// Called periodically. Brings the replicated state up to date with the reports.
    pub fn advance(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        founding: &BTreeSet<Address>,
    ) {
        let namespace = &metadata.namespace;
        let (map, state) = (namespace.map(), namespace.saves());
        self.reports.retain(|node, _| map.is_live(*node));
        // A saver reports by itself. Silence proves nothing, so ask whether the setting is gone.
        for member in state.savers.iter().filter_map(|address| member_at(map, address)) {
            if !self.reports.contains_key(&member.id) && member.id != io.id {
                io.request(member.id, Request::Survey, Purpose::IsSaver, limits::ATTEMPT_TIMEOUT);
            }
        }
        let is_founding = is_founding(namespace, founding);
        if namespace.level() < SAVES_SINCE {
            if is_founding && map.is_live(io.id) {
                let raise = Raise { level: io.config.level, epoch: map.epoch };
                metadata.propose_task(io, LeaderTask::RaiseLevel, Command::Raise(Needs(raise)));
            }
            return;
        }
        let mut next = state.clone();
        if is_founding {
            (next.savers, next.is_closed) = (founding.iter().cloned().collect(), true);
        } else {
            self.record_result(namespace, &mut next);
            self.choose_saver(namespace, &mut next);
        }
        if next != *state {
            next.version += 1;
            metadata.propose_task(io, LeaderTask::SetSaves, Command::SetSaves(Needs(next)));
        }
    }

    /// The running savers.
    fn savers<'a>(
        &'a self,
        map: &'a ClusterMap,
    ) -> impl Iterator<Item = (&'a Address, &'a SaverReport)> {
        let live = self.reports.iter().filter(|(node, _)| map.is_live(**node));
        live.filter_map(|(node, report)| Some((&map.member(*node)?.address, report.as_ref()?)))
    }

    fn report_of(&self, map: &ClusterMap, address: &Address) -> Option<&SaverReport> {
        self.reports.get(&member_at(map, address)?.id)?.as_ref()
    }

    /// Takes in the last task of the saver in charge, if it succeeded.
    fn record_result(&self, namespace: &Namespace, next: &mut SavesState) {
        let [saver] = &next.savers[..] else { return };
        let Some(SaverReport {
            last: Some(order),
            newest: Some(newest),
            error: None,
            is_listed,
            ..
        }) = self.report_of(namespace.map(), saver)
        else {
            return;
        };
        match order.task {
            _ if order.cluster != namespace.map().cluster => return,
            Task::Restore if order.version == next.version => {
                // A restore by hand begins a new series, whose first save is due.
                let is_automatic = ![ClusterId(0), order.cluster].contains(&newest.series);
                if next.is_closed && is_automatic && *is_listed {
                    next.saved = Some(namespace.applied());
                }
                (next.base, next.is_closed) = (Some(newest.name.clone()), false);
            }
            Task::Save(_) if newest.name > next.newest.name => next.saved = Some(order.index),
            _ => return,
        }
        if newest.name >= next.newest.name {
            next.newest = newest.clone();
        }
    }

    fn choose_saver(&self, namespace: &Namespace, next: &mut SavesState) {
        let map = namespace.map();
        next.savers.retain(|address| {
            member_at(map, address).is_none_or(|member| self.reports.get(&member.id) != Some(&None))
        });
        let inspected = || {
            self.savers(map)
                .filter_map(|(address, it)| Some((address, it, inspection(namespace, it)?)))
        };
        let newest = inspected().max_by_key(|(_, report, save)| (&save.name, report.is_listed));
        let chosen = match (&next.savers[..], &next.base) {
            ([], _) => {
                let first = self.savers(map).next().map(|(address, _)| address);
                (next.is_closed, next.saved) = (first.is_some() && next.base.is_none(), None);
                first
            }
            ([_], None) => None,
            (all, None) => {
                let is_known = |address| inspected().any(|(known, ..)| known == address);
                newest.filter(|_| all.iter().all(is_known)).map(|(address, ..)| address)
            }
            ([saver, ..], Some(base)) => match newest_foreign(namespace, inspected(), base) {
                // This saver joined too late for the restore. Do not save over its files.
                Some(address) => {
                    next.base = None;
                    Some(address)
                }
                None if member_at(map, saver).is_some() => None,
                None => inspected()
                    .find(|(_, report, save)| {
                        report.is_listed
                            || namespace.has_written(save) && save.name >= next.newest.name
                    })
                    .map(|(address, ..)| address),
            },
        };
        if let Some(address) = chosen {
            next.savers = vec![address.clone()];
            // Its directory may lack the restored save.
            next.saved.take_if(|_| next.base.is_none() || namespace.is_as_restored());
        }
    }

    /// The running member that is in charge of saving.
    pub fn saver(&self, namespace: &Namespace) -> Option<NodeId> {
        let [address] = &namespace.saves().savers[..] else { return None };
        Some(member_at(namespace.map(), address)?.id)
    }

    /// Whether a member that has handed over everything may exit.
    pub fn may_release(&mut self, namespace: &Namespace, node: NodeId) -> bool {
        let saves = self.status(namespace).filter(|_| self.saver(namespace) == Some(node));
        saves.is_none_or(|saves| self.final_save.may_release(namespace, &saves, node))
    }

    pub fn may_take(&mut self, io: &Io, namespace: &Namespace, step: ShutdownStep) -> bool {
        let saves = self.status(namespace);
        saves.is_none_or(|saves| self.final_save.may_take(io.now, namespace, &saves, step))
    }

    /// Whether a shutdown would have to wait for someone to fix the saves.
    pub fn blocks_shutdown(&self, namespace: &Namespace) -> bool {
        self.status(namespace).is_some_and(|saves| self.final_save.obstacle(&saves).is_some())
    }

    /// The status, if the cluster has a saver. Other nodes than the leader use `Saves::default()`.
    pub fn status(&self, namespace: &Namespace) -> Option<SavesReport> {
        let (map, state) = (namespace.map(), namespace.saves());
        let report_of = |address| self.report_of(map, address);
        // Among several, name one that holds up the restore.
        let saver = state.savers.iter().min_by_key(|address| {
            let report = report_of(address);
            (
                report.and_then(|it| inspection(namespace, it)).is_some(),
                report.is_none_or(|it| it.error.is_none()),
            )
        });
        let saver = saver.or_else(|| Some(self.savers(map).next()?.0))?;
        Some(SavesReport {
            state: state.clone(),
            has_unsaved_changes: namespace.has_unsaved_changes(),
            saver: Some(saver.clone()),
            is_away: member_at(map, saver).is_none() && !map.is_forming(),
            report: report_of(saver).cloned(),
            failed_standby: self.savers(map).find_map(|(address, report)| {
                Some((address.clone(), report.error.clone().filter(|_| address != saver)?))
            }),
        })
    }
}

/// The saver that has the newest save of another cluster, if that is newer than `base`.
fn newest_foreign<'a>(
    namespace: &Namespace,
    inspected: impl Iterator<Item = (&'a Address, &'a SaverReport, &'a SaveId)>,
    base: &str,
) -> Option<&'a Address> {
    let newer = inspected.filter(|(.., save)| *save.name > *base && !namespace.has_written(save));
    newer.max_by_key(|(.., save)| &save.name).map(|(address, ..)| address)
}
