//! What a saver does with an order to restore or to save, and what it records in a manifest.

use dfs_proto::types::ClusterId;
use dfs_proto::wire::message::StatusReport;
use dfs_proto::wire::saves::{Order, SaveId, SaveNotes, SavesState, Task};

use super::{ANCESTORS_MAX, Ancestry, Listing, Save};
use crate::commands::save::format::{Manifest, Quality, Version};
use crate::commands::save::report::Saved;

/// The newest save in a directory, as a task reports it. The default stands for none.
#[derive(Clone, Debug, Default)]
pub struct Newest {
    pub id: SaveId,
    pub notes: SaveNotes,
}

impl Newest {
    pub fn of(name: &str, save: &Manifest) -> Newest {
        let parse = |text| ClusterId(u128::from_str_radix(text, 16).unwrap_or(0));
        let id = SaveId {
            name: name.into(),
            cluster: parse(&save.cluster),
            series: parse(save.series()),
        };
        let notes =
            SaveNotes { warning: save.flaw.clone(), is_copy: save.copy, ..Default::default() };
        Newest { id, notes }
    }

    /// Whether the task is to copy a save that the directory has already.
    pub fn fulfills(&self, task: &Task) -> bool {
        let Task::Copy(wanted) = task else { return false };
        let is_readable = self.id.cluster.0 != 0;
        let has_it = self.id.name == wanted.name && !self.notes.is_damaged;
        is_readable && (has_it || self.id.name > wanted.name)
    }
}

/// What a cluster knows about its past.
pub struct Cluster {
    pub report: StatusReport,
    pub ancestry: Ancestry,
    /// The locations of the directories that it has restored anything from.
    pub sources: Vec<String>,
}

#[derive(Debug)]
pub enum RestorePlan {
    /// Fail, because the leader may have chosen another saver since.
    OrderIsOutdated,
    /// Start empty, unless the directory should have a save.
    NoSave,
    /// The cluster has the files, because it has written the save.
    OwnSave(Newest),
    /// Leave the files as they are. The save must be set aside if it `is_passed_over`.
    RestoredByHand { newest: Newest, is_passed_over: bool },
    /// If the cluster `is_closed`, first remove what an unfinished restore has left.
    Restore { newest: Newest, is_closed: bool },
}

#[derive(Debug)]
pub enum SavePlan {
    /// Fail, because the cluster does not have its files yet.
    AwaitRestore,
    /// Only report the newest save, which the leader then has restored.
    ReportMissed,
    /// Fail, because only the operator knows which cluster's files to keep.
    RefuseToBuryMissed,
    /// Set these saves aside, and write one in this series.
    Write { passed_over: Vec<String>, series: ClusterId },
}

impl Cluster {
    fn state(&self) -> SavesState {
        self.report.findings.saves.as_ref().map(|it| it.state.clone()).unwrap_or_default()
    }

    /// Whether the cluster has this ID, or had it before `dfs recover`.
    fn is_own(&self, id: &str) -> bool {
        let mut own = self.report.recovery.lineage.iter().chain([&self.report.cluster]);
        own.any(|own| own.to_string() == id)
    }

    /// `newest` is the name and manifest of the newest save in the directory at `location`.
    pub fn plan_restore(
        &self,
        order: &Order,
        location: &str,
        newest: Option<&(String, Manifest)>,
    ) -> RestorePlan {
        let SavesState { is_closed, version, .. } = self.state();
        if version != order.version {
            return RestorePlan::OrderIsOutdated;
        }
        let save = newest.map(|(_, save)| save);
        let mut newest = newest.map(|(name, save)| Newest::of(name, save)).unwrap_or_default();
        if self.sources.iter().any(|source| is_closed || source == location) {
            newest.id.series = order.cluster;
            let warning = "may differ from the files that `dfs restore` has put in place";
            newest.notes = SaveNotes { warning: Some(warning.into()), ..SaveNotes::default() };
            // In an open cluster, that restore may have read what was beneath the mount point.
            let is_unknown =
                |it: &Version| !self.is_own(&it.cluster) && !it.is_in(&self.ancestry.includes);
            let version = save.and_then(|save| save.includes.first());
            let is_passed_over = !is_closed && version.is_some_and(is_unknown);
            return RestorePlan::RestoredByHand { newest, is_passed_over };
        }
        let Some(save) = save else { return RestorePlan::NoSave };
        if self.is_own(&save.cluster) {
            return RestorePlan::OwnSave(newest);
        }
        // Whatever this directory holds, another saver's may have a better save.
        if save.quality() < Quality::Complete {
            newest.id.series = order.cluster;
        }
        newest.notes.warning = save.restore_warning();
        RestorePlan::Restore { newest, is_closed }
    }

    /// Plans the successor or a copy of `previous`.
    pub fn plan_save(
        &self,
        task: &Task,
        previous: &SaveId,
        newest: &Newest,
        listing: &Listing,
    ) -> SavePlan {
        let state = self.state();
        if state.base.is_none() {
            return SavePlan::AwaitRestore;
        }
        let is_own = self.is_own(&newest.id.cluster.to_string());
        if !is_own && state.has_missed(&newest.id, &newest.notes) {
            return match matches!(task, Task::Copy(_)) || state.came_too_late(&newest.id) {
                true => SavePlan::ReportMissed,
                false => SavePlan::RefuseToBuryMissed,
            };
        }
        let series = if previous.series.0 == 0 { self.report.cluster } else { previous.series };
        // This disk may have been absent while the cluster, or one before it, was restored. If its
        // last save is flawed, the better ones before that were passed over too.
        let mut passed_over = Vec::new();
        let mut best = None;
        for save in listing.newest_first().into_iter().filter(|save| !save.is_set_aside()) {
            // What is left of an earlier series was judged when that ended.
            if save.manifest.series() != newest.id.series.to_string()
                || self.accounts_for(&state, save)
            {
                break;
            }
            if Some(save.manifest.quality()) > best {
                best = Some(save.manifest.quality());
                passed_over.push(save.file_name.clone());
            }
        }
        SavePlan::Write { passed_over, series }
    }

    /// Whether the cluster has the files of a save, or else retention can tell from the next
    /// manifest that it does not.
    fn accounts_for(&self, state: &SavesState, found: &Save) -> bool {
        let (name, save) = (found.name(), &found.manifest);
        let base = state.base.as_deref().unwrap_or_default();
        if name == base
            || self.is_own(&save.cluster)
            || save.includes.iter().any(|version| self.is_own(&version.cluster))
            || self.ancestry.base.as_ref().is_some_and(|base| found.leads_to(base))
        {
            return true;
        }
        let inherited = &self.ancestry.includes;
        let is_in_series = save.series() == state.newest.series.to_string();
        let is_earlier = is_in_series && name < base;
        match save.includes.first() {
            Some(version) if !is_in_series => version.is_in(inherited),
            _ if is_earlier && found.is_copy_in(inherited, self.ancestry.base.as_ref()) => true,
            Some(_) => inherited.iter().any(|it| it.cluster == save.cluster),
            // Earlier releases recorded no versions.
            None => is_earlier && !save.chunks,
        }
    }

    /// Whether the successor of `previous` takes unreadable files from the save `last`.
    pub fn may_fill_in(&self, previous: &SaveId, last: &Manifest) -> bool {
        let earlier = [previous.cluster, previous.series].map(|id| id.to_string());
        let is_related = |id: &str| self.is_own(id) || earlier.iter().any(|it| it == id);
        is_related(&last.cluster) || is_related(last.series())
    }

    /// Whether another saver has written later files into the directory since the report. A save
    /// that began then must be dropped: it would get the later name, and a restore would use it.
    pub fn is_overtaken(&self, previous: &SaveId, listing: &Listing) -> bool {
        let cluster = self.report.cluster.to_string();
        let is_later = |it: &Version| it.cluster == cluster && it.index > self.report.applied;
        let saves = listing.newest_first().into_iter().filter(|save| !save.is_set_aside());
        saves
            .take_while(|it| {
                it.is_intact && it.manifest.cluster == cluster && it.manifest.series.is_some()
            })
            .any(|save| {
                save.file_name > previous.name && save.manifest.version().is_some_and(is_later)
            })
    }

    /// The changes that the status reports as saved.
    fn saved_version(&self) -> Version {
        let SavesState { newest, saved, .. } = self.state();
        let cluster = newest.cluster.to_string();
        if self.is_own(&cluster) {
            return Version { cluster, index: saved.unwrap_or(self.report.applied) };
        }
        let start = Version { cluster: self.report.cluster.to_string(), index: 0 };
        self.ancestry.includes.first().cloned().unwrap_or(start)
    }

    /// Records how good a save is, and what it continues. It must have begun after the report.
    pub fn describe(&self, save: &mut Manifest, saved: &Saved, series: Option<ClusterId>) {
        save.series = series.map(|series| series.to_string());
        save.lineage = self.report.recovery.lineage.iter().map(ToString::to_string).collect();
        save.flaw = saved.flaw();
        save.partial = saved.is_partial;
        save.left_out = (saved.unreadable.len() + saved.outdated.len()) as u64;
        save.original = save.copy.then(|| self.saved_version());
        if series.is_some() {
            save.base = self.ancestry.base.clone();
        }
        if save.is_of_root() && save.flaw.is_none() {
            let own = Version { cluster: save.cluster.clone(), index: self.report.applied };
            save.includes = [&[own], &self.ancestry.includes[..]].concat();
            save.includes.truncate(ANCESTORS_MAX);
        }
    }
}
