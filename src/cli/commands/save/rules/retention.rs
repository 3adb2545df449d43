//! Which saves stay in a directory. `src/doc/operations/backups.md` states these rules.
//!
//! Each directory decides from its own manifests, so it never relies on another saver's disk.

use std::collections::{BTreeMap, BTreeSet};

use super::{Listing, Save, UNRESTORED, bases};
use crate::commands::save::format::Manifest;

/// How many of the newest saves stay in any case.
#[derive(Clone, Copy, Debug)]
pub struct Keep {
    /// Of all automatic saves together.
    automatic: usize,
    /// Of each cluster that was saved by hand.
    by_hand: usize,
}

impl Keep {
    pub fn newest(count: usize) -> Keep {
        Keep { automatic: count, by_hand: count }
    }

    /// What a saver tries next if its disk is still full. Current files matter more than history.
    pub fn fewer(self) -> Option<Keep> {
        (self.automatic > 1).then_some(Keep { automatic: self.automatic / 2, ..self })
    }
}

/// What happens to a save, and why.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Verdict<'a> {
    /// It stays, as one of the newest.
    Recent,
    /// It stays, because it may have files that all later saves lack.
    Irreplaceable,
    /// It is renamed to end with [`UNRESTORED`], because its series went on from an earlier save.
    PassedOver,
    /// It is removed.
    Superseded { by: &'a str },
}

/// Decides on each save. The oldest comes first, so that an interrupted pruning has not removed
/// the reason for the rest. Decides nothing past an unreadable manifest, which could use any pack.
pub fn plan(listing: &Listing, keep: Keep) -> Vec<(&Save, Verdict<'_>)> {
    if listing.unreadable.is_some() {
        return Vec::new();
    }
    let saves = listing.newest_first();
    let automatic: BTreeSet<&str> =
        saves.iter().filter_map(|save| save.manifest.series.as_deref()).collect();
    let mut counts = BTreeMap::<Option<&str>, usize>::new();
    let mut verdicts = Vec::new();
    for (position, &save) in saves.iter().enumerate() {
        if save.is_unrestored() {
            verdicts.push((save, Verdict::Irreplaceable));
            continue;
        }
        let (group, limit) = match save.manifest.series() {
            series if automatic.contains(series) => (None, keep.automatic),
            cluster => (Some(cluster), keep.by_hand),
        };
        let count = counts.entry(group).or_default();
        *count += 1;
        let later = &saves[..position];
        let verdict = if is_passed_over(save, later) {
            Verdict::PassedOver
        } else if *count <= limit {
            Verdict::Recent
        } else if let Some(other) = later.iter().find(|other| supersedes(other, save)) {
            Verdict::Superseded { by: &other.file_name }
        } else if listing.second_name(save, UNRESTORED).is_none() {
            Verdict::Superseded { by: UNRESTORED }
        } else {
            Verdict::Irreplaceable
        };
        verdicts.push((save, verdict));
    }
    verdicts.reverse();
    verdicts
}

/// The save that must be set aside before `copy` takes its name. Even a damaged one can be the only
/// source of what a restore by hand has left out.
pub fn displaced_by<'a>(listing: &'a Listing, name: &str, copy: &Manifest) -> Option<&'a Save> {
    let copy = Save { file_name: name.into(), manifest: copy.clone(), is_intact: true };
    listing.find(name).filter(|old| !supersedes(&copy, old))
}

/// Whether the later save has every file of the earlier one, unless a user has changed it since.
fn supersedes(later: &Save, earlier: &Save) -> bool {
    let (new, old) = (&later.manifest, &earlier.manifest);
    let continues = if new.cluster == old.cluster {
        // Of two overlapping saves, the one that began first can get the later name.
        old.is_in(&new.includes) != Some(false)
    } else {
        new.series() == old.series() && !later.is_unrestored()
            || bases(new).any(|base| base.quality >= old.quality() && earlier.leads_to(base))
            || old.is_in(&new.includes) == Some(true)
    };
    continues && new.quality() >= old.quality() && (later.is_intact || !earlier.is_intact)
}

/// Whether a later cluster of the series has started from an earlier save, and none has this one.
fn is_passed_over(found: &Save, later: &[&Save]) -> bool {
    let save = &found.manifest;
    let has_it = |other: &Manifest| {
        save.is_in(&other.includes) == Some(true)
            || other.cluster != save.cluster
                && found.is_copy_in(&other.includes, other.base.as_ref())
    };
    if later.iter().any(|other| has_it(&other.manifest) && (other.is_intact || !found.is_intact)) {
        return false;
    }
    let mut later = later.iter().map(|other| &other.manifest);
    // Version vectors omit the IDs from before a recovery.
    let was_recovered = save
        .version()
        .is_some_and(|version| later.clone().any(|other| other.lineage.contains(&version.cluster)));
    let has_missed_it = |other: &Manifest| {
        let is_known = |cluster: &str| other.includes.iter().any(|it| it.cluster == cluster);
        // Releases that recorded no base recorded no lineage either.
        let has_branched_off = other.base.is_some()
            && !was_recovered
            && save.includes.iter().any(|ancestor| is_known(&ancestor.cluster));
        !has_it(other) && (has_branched_off || save.is_in(&other.includes) == Some(false))
    };
    later.any(|it| it.series() == save.series() && it.cluster != save.cluster && has_missed_it(it))
}
