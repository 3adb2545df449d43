//! A model of a saver's directory, and of the ways in which its disk fails.

use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_cli::saves as rules;
use dfs_cli::saves::retention::{self, Keep, Verdict};
use dfs_cli::saves::tasks::Newest;
use dfs_cli::saves::{Listing, Manifest, REPLACED, UNRESTORED};

use super::ledger::Ledger;

/// The files of the root directory.
pub type Files = BTreeMap<String, Bytes>;

#[derive(Clone, Default)]
pub struct Save {
    /// `None` if it is unreadable.
    pub manifest: Option<Manifest>,
    pub files: Files,
    /// Whether it has damage, which only a scrub or a restore notices.
    pub has_rotted: bool,
    /// Whether a scrub has noticed.
    pub is_damaged: bool,
    /// Whether all files were read from a snapshot.
    pub is_complete: bool,
    /// Whether that snapshot has skipped a dead mount.
    pub is_partial: bool,
}

impl Save {
    pub fn is_copy(&self) -> bool {
        self.manifest.as_ref().is_some_and(|manifest| manifest.copy)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Condition {
    #[default]
    Working,
    /// A save takes seconds.
    Slow,
    /// Writes block.
    Hung,
    /// Writes fail.
    Full,
    /// The reads for healing fail.
    Flaky,
    Unmounted,
}

#[derive(Default)]
pub struct Disk {
    pub saves: BTreeMap<String, Save>,
    pub condition: Condition,
    /// How many saves fit, if that is limited.
    pub room: Option<usize>,
    /// The number of saves that were ever written.
    pub written: u64,
    /// Counts the mounts, each of which hides the work directories of running saves.
    pub mounts: u64,
    /// Whether a marker outside the disk shows that it has had saves.
    pub has_marker: bool,
}

impl Disk {
    /// The newest save and its name.
    pub fn newest(&self) -> Result<Option<(String, Save)>, String> {
        if self.condition == Condition::Unmounted {
            return Err("not mounted".into());
        }
        Ok(self.last().map(|(name, save)| (name.clone(), save.clone())))
    }

    pub fn last(&self) -> Option<(&String, &Save)> {
        self.saves.iter().rfind(|(name, _)| !name.contains('.'))
    }

    pub fn inspect(&self) -> Result<Newest, String> {
        let mut newest = Newest::default();
        let Some((name, save)) = self.newest()? else {
            newest.notes.is_damaged = self.has_marker;
            return Ok(newest);
        };
        match &save.manifest {
            Some(manifest) => newest = Newest::of(&name, manifest),
            None => newest.id.name = name,
        }
        if save.is_damaged {
            (newest.notes.is_damaged, newest.notes.warning) = (true, Some("is damaged".into()));
        } else if let Some(name) = self.saves.keys().find(|name| name.ends_with(UNRESTORED)) {
            newest.notes.warning.get_or_insert(format!("may lack files of {name}"));
        }
        Ok(newest)
    }

    pub fn list(&self) -> Listing {
        let mut listing = Listing::default();
        for (name, save) in &self.saves {
            let (file_name, is_intact) = (name.clone(), !save.is_damaged);
            match save.manifest.clone() {
                Some(manifest) => {
                    listing.saves.push(rules::Save { file_name, manifest, is_intact })
                }
                None => listing.unreadable = Some(file_name),
            }
        }
        listing
    }

    /// Whether a restore from this disk gives these files.
    pub fn has(&self, files: &Files) -> bool {
        self.condition != Condition::Unmounted
            && self.last().is_some_and(|(_, save)| !save.has_rotted && save.files == *files)
    }

    pub fn mount(&mut self, saves: BTreeMap<String, Save>) {
        (self.saves, self.condition) = (saves, Condition::Working);
        self.mounts += 1;
    }

    pub fn rot(&mut self) {
        self.saves.values_mut().for_each(|save| save.has_rotted = true);
    }

    /// Leaves only the name of the newest save.
    pub fn truncate_manifest(&mut self) {
        if let Some((name, _)) = self.last() {
            self.saves.insert(name.clone(), Save { has_rotted: true, ..Save::default() });
        }
        self.scrub();
    }

    pub fn scrub(&mut self) {
        self.saves.values_mut().for_each(|save| save.is_damaged = save.has_rotted);
    }

    pub fn set_aside(&mut self, name: &str, suffix: &str) {
        let listing = self.list();
        if let Some(second) = listing.find(name).and_then(|save| listing.second_name(save, suffix))
        {
            self.saves.insert(second, self.saves[name].clone());
        }
    }

    pub fn publish(&mut self, name: &str, save: Save, ledger: &mut Ledger) -> Result<(), String> {
        let mut next_keep = Some(Keep::newest(ledger.keep));
        while self.condition == Condition::Full
            || self.room.is_some_and(|it| it <= self.saves.len())
        {
            let keep = next_keep.ok_or("the disk is full")?;
            self.prune(keep, ledger);
            next_keep = keep.fewer();
        }
        let manifest = save.manifest.as_ref().expect("a new save is readable");
        if retention::displaced_by(&self.list(), name, manifest).is_some() {
            self.set_aside(name, REPLACED);
        }
        self.written += 1;
        ledger.written.push((name.into(), save.clone()));
        if let Some(replaced) = self.saves.insert(name.into(), save.clone()) {
            ledger.check_removal(name, &replaced, &self.saves);
        }
        let before = self.saves.keys().filter(|name| !name.ends_with(UNRESTORED)).count();
        self.prune(Keep::newest(ledger.keep), ledger);
        ledger.check_bound(before, &self.saves, &save);
        Ok(())
    }

    fn prune(&mut self, keep: Keep, ledger: &Ledger) {
        for (save, verdict) in retention::plan(&self.list(), keep) {
            let name = &save.file_name;
            let Manifest { cluster, series, includes, base, original, flaw, .. } = &save.manifest;
            tracing::info!(name, ?verdict, cluster, series, ?includes, ?base, ?original, flaw);
            match verdict {
                Verdict::Recent | Verdict::Irreplaceable => continue,
                Verdict::PassedOver => self.set_aside(name, UNRESTORED),
                Verdict::Superseded { .. } => {}
            }
            let removed = self.saves.remove(name).expect("a listed save");
            ledger.check_removal(name, &removed, &self.saves);
        }
    }
}
