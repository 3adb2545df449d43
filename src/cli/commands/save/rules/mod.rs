//! What to restore, keep and prune. These are pure functions that return a plan and its reason.
//! The commands gather the facts, log the plan and execute it, and so does the simulator.
//!
//! A cluster's ID ends with its last node, but its files live on through saves. Three records in a
//! manifest tell which earlier saves it *continues*, with no file lost on the way:
//!
//! - Its *series*. A cluster stays in the series of the save that it has restored, unless that was
//!   flawed or restored by hand.
//! - Its *base*, the last save that its cluster has restored in full.
//! - The versions of its own and earlier clusters that it includes, as a version vector.
//!
//! A *copy* is what a standby saver writes under the name of a save that it lacks. It is read from
//! the cluster, so it is a little ahead of its original. Only that counts as saved.

pub mod retention;
pub mod tasks;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use super::format::{Base, Manifest, Quality, Version};

/// Ends the name of a save that a restore has passed over. No release prunes such a name.
pub const UNRESTORED: &str = ".unrestored";
/// Ends the name of a save that has made way for a copy, but may have files that the copy lacks.
pub const REPLACED: &str = ".replaced";
/// How many restarts a version vector covers.
const ANCESTORS_MAX: usize = 32;

/// A manifest in a save directory.
#[derive(Clone, Debug)]
pub struct Save {
    pub file_name: String,
    pub manifest: Manifest,
    /// Whether none of its packs is missing or known to be damaged.
    pub is_intact: bool,
}

/// The saves of one path in a directory, except for those that a user has renamed.
#[derive(Debug, Default)]
pub struct Listing {
    pub saves: Vec<Save>,
    /// The error of a manifest that cannot be read.
    pub unreadable: Option<String>,
}

/// What the last full restore has brought back. The cluster keeps it for its next manifests.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Ancestry {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub includes: Vec<Version>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub base: Option<Base>,
}

/// The name under which a save was written.
pub fn original_name(file_name: &str) -> &str {
    let is_set_aside = file_name.ends_with(UNRESTORED) || file_name.ends_with(REPLACED);
    match file_name.split_once('.') {
        Some((name, _)) if is_set_aside => name,
        _ => file_name,
    }
}

/// The restored saves that a save continues, newest first.
fn bases(save: &Manifest) -> impl Iterator<Item = &Base> {
    save.base.iter().flat_map(|base| [base].into_iter().chain(&base.earlier))
}

impl Save {
    fn name(&self) -> &str {
        original_name(&self.file_name)
    }

    fn is_set_aside(&self) -> bool {
        self.name() != self.file_name
    }

    fn is_unrestored(&self) -> bool {
        self.file_name.ends_with(UNRESTORED)
    }

    /// Whether this is the base, or an earlier save of the same cluster.
    fn leads_to(&self, base: &Base) -> bool {
        self.manifest.cluster == base.cluster && self.name() <= base.name.as_str()
    }

    /// Whether this is a copy whose original a cluster with this ancestry has restored.
    fn is_copy_in(&self, includes: &[Version], base: Option<&Base>) -> bool {
        let save = &self.manifest;
        save.copy
            && (base.is_some_and(|base| base.name == self.name())
                || match save.original {
                    Some(_) => save.is_in(includes) == Some(true),
                    None => base.is_none_or(|base| self.leads_to(base)),
                })
    }
}

impl Listing {
    fn newest_first(&self) -> Vec<&Save> {
        let mut saves = Vec::from_iter(&self.saves);
        saves.sort_by_key(|save| (save.name(), !save.is_set_aside(), &save.file_name));
        saves.reverse();
        saves
    }

    pub fn find(&self, file_name: &str) -> Option<&Save> {
        self.saves.iter().find(|save| save.file_name == file_name)
    }

    /// A second name for a save, which ends with `suffix`. `None` if it has one already.
    pub fn second_name(&self, save: &Save, suffix: &str) -> Option<String> {
        let mut name = format!("{}{suffix}", save.name());
        let mut number = 1;
        while let Some(other) = self.find(&name) {
            if other.manifest == save.manifest {
                return None;
            }
            number += 1;
            name = format!("{}.{number}{suffix}", save.name());
        }
        Some(name)
    }
}

impl Ancestry {
    /// That of a cluster that has restored all of this save.
    pub fn after_restoring(name: &str, save: &Manifest) -> Ancestry {
        let cluster = save.cluster.clone();
        let quality = save.quality();
        let flawed =
            bases(save).filter(|it| it.quality < Quality::Complete && it.quality <= quality);
        let flatten = |base: &Base| Base { earlier: Vec::new(), ..base.clone() };
        let earlier = flawed.take(ANCESTORS_MAX).map(flatten).collect();
        let base = Base { name: original_name(name).into(), cluster, quality, earlier };
        let includes = if save.flaw.is_none() { save.includes.clone() } else { Vec::new() };
        Ancestry { includes, base: Some(base) }
    }
}
