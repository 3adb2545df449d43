//! Finds what a path names in a save. Snapshots are stored apart from the tree, so a path through
//! `.snap` is resolved here.

use dfs_proto::types::Name;

use super::check::{self, Snapshots};
use super::format::{Entry, Manifest};
use super::packs::Packs;

/// What to restore.
pub(crate) struct Selection {
    /// The path of `entry`, relative to the root of the save.
    pub names: Vec<Name>,
    pub entry: Entry,
    pub snapshots: Snapshots,
    /// Whether only snapshots are wanted. `entry` is then their directory, without its contents.
    pub is_only_snapshots: bool,
}

impl Selection {
    /// Selects the file, directory or `.snap` at `names`.
    pub(crate) fn find(
        packs: &mut Packs,
        save: &Manifest,
        names: &[Name],
    ) -> Result<Option<Selection>, String> {
        let mut found = check::find(packs, &save.top, names)?;
        if found.is_none() && names.contains(&Name::snapshots()) {
            let all = check::snapshots(packs, save, &[]);
            for snapshot in &all.entries {
                if let Some(rest) = names.strip_prefix(&path_of(snapshot)?[..]) {
                    found = found.or(check::find(packs, snapshot, rest)?);
                }
            }
            if found.is_none() && !all.damaged.is_empty() {
                return Err(all.damaged.join(", "));
            }
        }
        match found {
            Some(entry) => {
                let snapshots = check::snapshots(packs, save, names);
                Ok(Some(Selection {
                    names: names.into(),
                    entry,
                    snapshots,
                    is_only_snapshots: false,
                }))
            }
            None if names.last() == Some(&Name::snapshots()) => {
                Selection::whole_snapshots(packs, save, names)
            }
            None => Ok(None),
        }
    }

    /// Selects the snapshot that contains `names`, or all in that `.snap`. A snapshot is read-only,
    /// so it can return to its place only as a whole.
    pub(crate) fn whole_snapshots(
        packs: &mut Packs,
        save: &Manifest,
        names: &[Name],
    ) -> Result<Option<Selection>, String> {
        // An ordinary directory may have that name too.
        for position in (0..names.len()).filter(|at| names[*at] == Name::snapshots()) {
            let (directory, rest) = names.split_at(position);
            let wanted = &rest[..rest.len().min(2)];
            let mut snapshots = check::snapshots(packs, save, directory);
            snapshots.entries.retain(|it| path_of(it).is_ok_and(|path| path.starts_with(wanted)));
            snapshots.emptied.retain(|it| it.snapshot_of().is_ok_and(|of| of.is_empty()));
            let whole = if rest.len() == 1 { snapshots.emptied.last() } else { None };
            let Some(newest) = snapshots.entries.last().or(whole) else {
                continue;
            };
            let mut entry = check::find(packs, &save.top, directory)?.unwrap_or(newest.clone());
            entry.names.clear();
            let names = directory.into();
            return Ok(Some(Selection { names, entry, snapshots, is_only_snapshots: true }));
        }
        Ok(None)
    }
}

/// The path of a snapshot, relative to the tree for which it was read.
pub(crate) fn path_of(snapshot: &Entry) -> Result<Vec<Name>, String> {
    let name = Name::new(snapshot.name()?).map_err(|status| status.to_string())?;
    Ok([snapshot.snapshot_of()?, vec![Name::snapshots(), name]].concat())
}
