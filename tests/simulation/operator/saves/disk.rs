//! A model of a saver's directory, and of the ways in which its disk fails.

use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_proto::wire::internal::saves::{SaveId, SaveNotes};

/// The files of the root directory.
pub type Files = BTreeMap<String, Bytes>;

#[derive(Clone, Default)]
pub struct Save {
    pub id: SaveId,
    pub notes: SaveNotes,
    pub files: Files,
    /// Whether it has damage, which only a scrub or a restore notices.
    pub has_rotted: bool,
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
    /// The number of saves that were ever written.
    pub written: u64,
    /// Counts the mounts, each of which hides the work directories of running saves.
    pub mounts: u64,
    /// Whether a marker outside the disk shows that it has had saves.
    pub has_marker: bool,
}

impl Disk {
    /// The newest save, or the default if there is none.
    pub fn newest(&self) -> Result<Save, String> {
        if self.condition == Condition::Unmounted {
            return Err("not mounted".into());
        }
        let mut none = Save { has_rotted: self.has_marker, ..Save::default() };
        none.notes.is_damaged = self.has_marker;
        Ok(self.saves.values().next_back().cloned().unwrap_or(none))
    }

    /// Whether a restore from this disk gives these files.
    pub fn has(&self, files: &Files) -> bool {
        self.newest().is_ok_and(|it| !it.id.name.is_empty() && !it.has_rotted && it.files == *files)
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
        if let Some((name, save)) = self.saves.iter_mut().next_back() {
            *save = Save { has_rotted: true, ..Save::default() };
            save.id.name = name.clone();
        }
        self.scrub();
    }

    pub fn scrub(&mut self) {
        for save in self.saves.values_mut().filter(|save| save.has_rotted) {
            (save.notes.is_damaged, save.notes.warning) = (true, Some("is damaged".into()));
        }
    }

    pub fn publish(&mut self, save: Save) -> Result<(), String> {
        if matches!(self.condition, Condition::Full | Condition::Unmounted) {
            return Err(format!("the disk is {:?}", self.condition));
        }
        self.written += 1;
        self.saves.insert(save.id.name.clone(), save);
        if self.saves.len() > 6 {
            self.saves.pop_first();
        }
        Ok(())
    }
}
