//! Checks retention by the contents of the saves, without regard to what their manifests say.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::disk::{Files, Save};

#[derive(Default)]
pub struct Ledger {
    /// `--save-keep`.
    pub keep: usize,
    /// How many restores have left files out. Each may leave one more save on a disk.
    pub losses: usize,
    /// The versions of files that were overwritten or removed on purpose.
    pub given_up: BTreeSet<(String, Bytes)>,
    /// Every save that was written, with its name.
    pub written: Vec<(String, Save)>,
}

impl Ledger {
    pub fn give_up(&mut self, files: &Files, name: &str) {
        self.given_up.extend(files.get(name).map(|bytes| (name.into(), bytes.clone())));
    }

    /// Each file of a removed save must still be on the same disk, unless it was given up.
    pub fn check_removal(&self, name: &str, removed: &Save, rest: &BTreeMap<String, Save>) {
        for (file, bytes) in &removed.files {
            let has_it = |save: &Save| save.files.get(file) == Some(bytes);
            let is_kept = rest.values().any(|it| has_it(it) && it.is_damaged <= removed.is_damaged);
            if is_kept || self.given_up.contains(&(file.clone(), bytes.clone())) {
                continue;
            }
            // What a copy has beyond its original was never reported as saved.
            let mut originals = self.written.iter().filter(|it| !it.1.is_copy());
            let is_extra = removed.is_copy()
                && originals.any(|(other, save)| name.starts_with(other) && !has_it(save));
            assert!(is_extra, "save {name} had the last copy of {file}; left: {:?}", rest.keys());
        }
    }

    /// Checks the number of saves after pruning. `before` counts the new one too.
    pub fn check_bound(&self, before: usize, saves: &BTreeMap<String, Save>, new: &Save) {
        let names = saves.keys();
        assert!(saves.len() >= before.min(self.keep), "too few saves: {names:?}");
        if saves.values().any(|save| save.manifest.is_none()) {
            return assert!(saves.len() >= before, "pruned past an unreadable manifest");
        }
        // Two levels of quality are better than the worst.
        let better = if new.is_complete { 0 } else { 2 };
        // The status asks the operator to deal with these.
        let reported = names.clone().filter(|name| name.ends_with(".unrestored")).count();
        let bound = self.keep + self.losses + better + reported;
        assert!(saves.len() <= bound, "more than {bound} saves: {names:?}");
    }
}
