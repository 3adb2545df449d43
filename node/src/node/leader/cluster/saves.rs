//! Directs automatic saves: chooses the saver, and has a new cluster restored before it serves.
//!
//! Nodes keep nothing on disk, so a new cluster learns of its savers during formation. The
//! bootstrap node records them and closes the cluster before it admits any node or client. Once
//! each has inspected its directory, the one with the newest save restores it and stays in charge.
//!
//! The others are standbys, which copy each save that their directory lacks. While the saver is
//! away, failing or overdue, one takes over if the next cluster would find its saves: because
//! formation waits for it, or because it shares the directory.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dfs_proto::cluster::map::{ClusterMap, Member, MemberState};
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::types::{Address, ClusterId, NodeId};
use dfs_proto::wire::message::{RepairReport, Request};
use dfs_proto::wire::saves::{Order, SaveId, SaverReport, SavesReport, SavesState, Task};

use super::final_save::FinalSave;
use crate::namespace::{Command, Namespace, Shutdown, ShutdownStep};
use crate::node::io::{Io, Purpose};
use crate::node::replication::store::MetadataStore;
use crate::node::replication::tasks::LeaderTask;

/// How long a saver that was replaced for failing cannot take over again.
const PROBATION: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(crate) struct Saves {
    /// The latest report of each live member, or `None` if it is known not to be a saver.
    reports: BTreeMap<NodeId, Option<SaverReport>>,
    pub final_save: FinalSave,
    /// A save at this log index or later should not wait for the end of the interval.
    requested: u64,
    /// The savers that were replaced for failing since the last success, and when.
    replaced: BTreeMap<Address, Time>,
    /// Whether the running save has had to give up its snapshot.
    pub has_given_way: bool,
    lost_chunks: u64,
}

/// Whether this leader has just formed a cluster, and has yet to record the `founding` savers.
pub(crate) fn is_founding(namespace: &Namespace, founding: &BTreeSet<Address>) -> bool {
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

/// The newest save in a saver's directory, if the cluster should have restored it.
fn missed_save<'a>(
    namespace: &Namespace,
    state: &SavesState,
    report: &'a SaverReport,
) -> Option<&'a SaveId> {
    let foreign = report.newest.as_ref().filter(|save| !namespace.has_written(save));
    foreign.filter(|save| state.has_missed(save, &report.notes))
}

fn wants_copies(namespace: &Namespace) -> bool {
    let state = namespace.saves();
    state.base.is_some() && !state.newest.name.is_empty()
}

fn is_failing(report: &SaverReport) -> bool {
    report.error.is_some() || report.is_overdue
}

impl Saves {
    /// Records a member's report, and returns its order.
    pub(crate) fn on_report(
        &mut self,
        namespace: &Namespace,
        now: Time,
        node: NodeId,
        report: SaverReport,
    ) -> Option<Order> {
        let (map, state) = (namespace.map(), namespace.saves());
        let address = &map.member(node).filter(|_| !map.is_forming())?.address;
        let has_failed = report.error.is_some();
        self.reports.insert(node, Some(report));
        let wanted = self.final_save.wanted().max(self.requested);
        let task = match &state.savers[..] {
            [saver] if saver == address && state.base.is_none() => {
                // Two restores must not run at once.
                if self.substitute(now, namespace, state).is_some() {
                    return None;
                }
                Task::Restore
            }
            // The cluster that wrote the save may still be running, out of this one's reach.
            [saver] if saver == address && namespace.is_as_restored() && wanted == 0 => {
                Task::Inspect
            }
            [saver] if saver == address => {
                // Let the standbys catch up with the final save.
                if namespace.shutdown().is_some() && state.saved >= Some(wanted) && !has_failed {
                    return None;
                }
                Task::Save(state.newest.clone())
            }
            _ if wants_copies(namespace) => Task::Copy(state.newest.clone()),
            _ => Task::Inspect,
        };
        let (version, index) = (state.version, namespace.applied());
        Some(Order { task, cluster: map.cluster, version, index, wanted })
    }

    /// Has the changes up to this log index saved now.
    pub(crate) fn request_save(&mut self, index: u64) {
        self.requested = self.requested.max(index);
    }

    /// Records that a member runs without `--saves`.
    pub(crate) fn on_no_saver(&mut self, node: NodeId) {
        self.reports.insert(node, None);
    }

    /// Whether ordinary clients must wait for a restore.
    pub(crate) fn refuses_clients(&self, namespace: &Namespace) -> bool {
        let state = namespace.saves();
        let is_closing = state.version == 0 && self.savers(namespace.map()).next().is_some();
        state.is_closed || is_closing
    }

    /// Called periodically. Brings the replicated state up to date with the reports.
    pub(crate) fn advance(
        &mut self,
        io: &mut Io,
        metadata: &mut MetadataStore,
        repair: &RepairReport,
        founding: &BTreeSet<Address>,
    ) {
        let namespace = &metadata.namespace;
        let (map, state) = (namespace.map(), namespace.saves());
        self.reports.retain(|node, _| map.is_live(*node));
        let is_saving = self.savers(map).any(|(_, report)| report.progress.is_some());
        self.has_given_way &= is_saving;
        if repair.known {
            // A save first puts lost chunks back, and is complete again once none is lost.
            let before = std::mem::replace(&mut self.lost_chunks, repair.lost_chunks);
            if repair.lost_chunks > before || before > 0 && repair.lost_chunks == 0 {
                self.request_save(namespace.applied());
            }
        }
        // A saver reports by itself. Silence proves nothing, so ask whether the setting is gone.
        for member in state.savers.iter().filter_map(|address| member_at(map, address)) {
            if !self.reports.contains_key(&member.id) && member.id != io.id {
                io.request(member.id, Request::Survey, Purpose::IsSaver, limits::ATTEMPT_TIMEOUT);
            }
        }
        let is_founding = is_founding(namespace, founding);
        let mut next = state.clone();
        if is_founding {
            (next.savers, next.is_closed) = (founding.iter().cloned().collect(), true);
        } else {
            self.record_restore(namespace, &mut next);
            self.record_saves(namespace, &mut next);
            if (&next.base, &next.newest) != (&state.base, &state.newest) {
                self.replaced.clear();
                self.has_given_way = false;
            }
            self.choose_saver(io.now, namespace, &mut next);
        }
        if next != *state {
            next.version += 1;
            metadata.propose_task(io, LeaderTask::SetSaves, Command::SetSaves(next));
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

    /// The savers that have an [`inspection`], with its result.
    fn inspected<'a>(
        &'a self,
        namespace: &'a Namespace,
    ) -> impl Iterator<Item = (&'a Address, &'a SaverReport, &'a SaveId)> {
        let savers = self.savers(namespace.map());
        savers.filter_map(|(address, it)| Some((address, it, inspection(namespace, it)?)))
    }

    /// Opens the cluster once the saver in charge has restored it.
    fn record_restore(&self, namespace: &Namespace, next: &mut SavesState) {
        let restored = self.inspected(namespace).find(|(_, report, _)| {
            report.last.as_ref().is_some_and(|order| order.task == Task::Restore)
        });
        let Some((_, report, save)) = restored else { return };
        // A restore by hand begins a new series, whose first save is due.
        let is_automatic = ![ClusterId(0), namespace.map().cluster].contains(&save.series);
        // After a copy, the next cluster could restore the original, which may have older files.
        let is_repeatable = report.is_listed && !report.notes.is_copy;
        if next.is_closed && is_automatic && is_repeatable {
            next.saved = Some(namespace.applied());
        }
        (next.base, next.is_closed) = (Some(save.name.clone()), false);
        next.base_warning = report.notes.warning.clone();
        if save.name >= next.newest.name {
            next.newest = save.clone();
        }
    }

    /// Keeps track of the save that a new cluster would restore. That may come from a saver that
    /// was replaced meanwhile.
    fn record_saves(&mut self, namespace: &Namespace, next: &mut SavesState) {
        let map = namespace.map();
        let mut wanted = 0;
        for (address, report) in self.savers(map) {
            let Some(order) = report.last.as_ref().filter(|it| it.cluster == map.cluster) else {
                continue;
            };
            let found = report.newest.as_ref().filter(|_| report.error.is_none());
            // A copy may have later changes than its original, and only one of them was restored.
            if report.notes.is_copy && found.is_some_and(|save| !namespace.has_written(save)) {
                wanted = wanted.max(1);
            }
            match (&order.task, found) {
                (Task::Save(_), Some(save)) if save.cluster == map.cluster => {
                    let saved = next.saved.unwrap_or(0);
                    if save.name > next.newest.name {
                        (next.newest, next.saved) = (save.clone(), Some(order.index));
                    } else if order.index > saved || order.index < saved && *save == next.newest {
                        // Two savers overlapped, and the names do not show whose files are newer.
                        wanted = wanted.max(order.index.max(saved) + 1);
                    }
                }
                (Task::Inspect, _) if order.version == next.version => {
                    let is_lost = report.notes.is_damaged
                        || found.is_none_or(|save| save.name < namespace.saves().newest.name);
                    next.saved.take_if(|_| is_lost && next.savers.contains(address));
                }
                _ => {}
            }
        }
        self.request_save(wanted);
    }

    /// The standby that should take over from the saver in charge, if any.
    fn substitute(&self, now: Time, namespace: &Namespace, state: &SavesState) -> Option<Address> {
        let saver = state.savers.first()?;
        let is_away = member_at(namespace.map(), saver).is_none();
        let report = self.report_of(namespace.map(), saver);
        let mut standbys = self.inspected(namespace).filter(|(address, standby, _)| {
            let has_failed = self.replaced.get(address).is_some_and(|at| now < *at + PROBATION);
            *address != saver && !standby.is_overdue && !has_failed
        });
        let found = if state.base.is_none() {
            // Only another copy of the same save will do.
            let failed = report.filter(|it| it.error.is_some() && it.progress.is_none())?;
            let wanted = failed.newest.as_ref().filter(|save| !save.name.is_empty())?;
            standbys.find(|(_, standby, save)| {
                let is_shared = !standby.notes.is_copy && !failed.notes.is_copy;
                state.is_closed && standby.is_listed && save.name == wanted.name && !is_shared
            })
        } else if is_away || report.is_some_and(is_failing) {
            standbys.find(|(_, standby, save)| {
                let is_original = namespace.has_written(save) && !standby.notes.is_copy;
                standby.is_listed || is_original && save.name >= state.newest.name
            })
        } else {
            // A saver with `--join` is in charge only for lack of one that a new cluster waits for.
            standbys
                .find(|(_, standby, _)| standby.is_listed && report.is_some_and(|it| !it.is_listed))
        };
        found.map(|(address, ..)| address.clone())
    }

    fn choose_saver(&mut self, now: Time, namespace: &Namespace, next: &mut SavesState) {
        let map = namespace.map();
        next.savers.retain(|address| {
            member_at(map, address).is_none_or(|member| self.reports.get(&member.id) != Some(&None))
        });
        let inspected = || self.inspected(namespace);
        let chosen = match (&next.savers[..], &next.base) {
            ([], _) => {
                let first = self.savers(map).next().map(|(address, _)| address.clone());
                (next.is_closed, next.saved) = (first.is_some() && next.base.is_none(), None);
                first
            }
            (all @ [_, _, ..], None) => {
                let is_known = |address| inspected().any(|(known, ..)| known == address);
                let newest = inspected().max_by_key(|(_, report, save)| {
                    let notes = &report.notes;
                    // If none has a save, one that has lost its saves keeps the cluster closed.
                    let is_preferred = notes.is_damaged == save.name.is_empty();
                    (
                        &save.name,
                        is_preferred,
                        report.is_listed,
                        notes.warning.is_none(),
                        notes.is_copy,
                    )
                });
                newest.filter(|_| all.iter().all(is_known)).map(|(address, ..)| address.clone())
            }
            ([saver, ..], _) => match self.newest_missed(namespace, next) {
                // This saver or its disk came too late for the restore. Do not save over its files.
                Some(address) => {
                    next.base = None;
                    Some(address)
                }
                None => self.substitute(now, namespace, next).inspect(|_| {
                    if self.report_of(map, saver).is_some_and(is_failing) {
                        self.replaced.insert(saver.clone(), now);
                    }
                }),
            },
        };
        if let Some(address) = chosen {
            tracing::debug!(%address, "chose the saver");
            next.savers = vec![address];
            // Its directory may lack the restored save.
            next.saved.take_if(|_| next.base.is_none() || namespace.is_as_restored());
        }
    }

    /// The saver that has the newest of the saves that the cluster should have restored.
    fn newest_missed(&self, namespace: &Namespace, state: &SavesState) -> Option<Address> {
        let missed = self.inspected(namespace).filter(|(address, report, save)| {
            missed_save(namespace, state, report).is_some()
                && (!state.savers.contains(address) || state.came_too_late(save))
        });
        missed.max_by_key(|(.., save)| &save.name).map(|(address, ..)| address.clone())
    }

    /// The running member that is in charge of saving.
    pub(crate) fn saver(&self, namespace: &Namespace) -> Option<NodeId> {
        let [address] = &namespace.saves().savers[..] else { return None };
        Some(member_at(namespace.map(), address)?.id)
    }

    /// Whether a member that has handed over everything may exit.
    pub(crate) fn may_release(&mut self, namespace: &Namespace, node: NodeId) -> bool {
        let saves = self.status(namespace).filter(|_| self.saver(namespace) == Some(node));
        saves.is_none_or(|saves| self.final_save.may_release(namespace, &saves, node))
    }

    pub(crate) fn may_take(&mut self, io: &Io, namespace: &Namespace, next: Shutdown) -> bool {
        let saves = self.status(namespace);
        saves.is_none_or(|saves| self.final_save.may_take(io.now, namespace, &saves, next))
            && (next.step == ShutdownStep::Closed || !self.awaits_copy(namespace))
    }

    /// Whether a working standby has yet to copy the final save.
    fn awaits_copy(&self, namespace: &Namespace) -> bool {
        let state = namespace.saves();
        let is_copying = |(address, report): (&Address, &SaverReport)| {
            let lacks_it = report.newest.as_ref().is_none_or(|it| it.name < state.newest.name);
            lacks_it && !is_failing(report) && !state.savers.contains(address)
        };
        wants_copies(namespace)
            && !self.final_save.is_waived
            && self.savers(namespace.map()).any(is_copying)
    }

    /// Whether a shutdown would have to wait for someone to fix the saves.
    pub(crate) fn blocks_shutdown(&self, namespace: &Namespace) -> bool {
        self.status(namespace).is_some_and(|saves| self.final_save.blocks_shutdown(&saves))
    }

    /// The status, if the cluster has a saver. Other nodes than the leader use `Saves::default()`.
    pub(crate) fn status(&self, namespace: &Namespace) -> Option<SavesReport> {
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
            shortfall: self.savers(map).find_map(|(address, report)| {
                Some((address.clone(), self.shortfall(namespace, address, report)?))
            }),
        })
    }

    /// See [`SavesReport::shortfall`].
    fn shortfall(
        &self,
        namespace: &Namespace,
        saver: &Address,
        report: &SaverReport,
    ) -> Option<String> {
        let (state, directory) = (namespace.saves(), &report.directory);
        let is_in_charge = state.savers.contains(saver);
        if self.has_given_way && report.progress.is_some() {
            Some(
                "had to restart its save, because writers needed the space of its snapshot; add \
                  nodes or use a faster disk"
                    .into(),
            )
        } else if report.is_overdue {
            Some(format!("is slow to save; check the disk of {directory}"))
        } else if let Some(save) = missed_save(namespace, state, report) {
            Some(format!("reports that {}", save.describe_as_missed(directory)))
        } else if let Some((save, warning)) =
            report.newest.as_ref().zip(report.notes.warning.as_ref())
        {
            Some(format!("reports that save {} {warning}", save.name))
        } else {
            let is_pending = is_in_charge && (state.saved.is_none() || !self.replaced.is_empty());
            // A standby learns that it is behind only from its next order.
            let name = report.newest.as_ref().map(|save| &save.name).filter(|it| !it.is_empty());
            let lacks_base = wants_copies(namespace) && name < state.base.as_ref();
            (report.is_behind || is_pending || lacks_base)
                .then(|| format!("has no current save in {directory} yet, and is writing one"))
        }
    }
}
