//! Executes the [`retention`] plan, and explains a disk that stays full.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;

use super::disk::Disk;
use super::repository::{Repository, WorkDir};
use super::rules::UNRESTORED;
use super::rules::retention::{self, Keep, Verdict};
use crate::failure::short_list;
use crate::output::format::size_text;

/// Removes older saves of `path`, and the packs that no save needs.
pub(crate) fn run(
    repository: &Repository,
    disk: &Disk,
    work: Option<&WorkDir>,
    path: &[u8],
    keep: Keep,
) -> io::Result<()> {
    let listing = repository.list(path)?;
    for (save, verdict) in retention::plan(&listing, keep) {
        tracing::debug!(save = save.file_name, ?verdict, "retention");
        match verdict {
            Verdict::Recent | Verdict::Irreplaceable => continue,
            Verdict::PassedOver => repository.set_aside(disk, &save.file_name, UNRESTORED)?,
            Verdict::Superseded { .. } => {}
        }
        repository.remove_save(disk, &save.file_name)?;
    }
    match work {
        Some(work) => repository.remove_packs(disk, work),
        // On a full disk, there may have been no room for this before.
        None => repository.remove_packs(disk, &WorkDir::create(repository, disk)?),
    }
}

/// Names the saves that hold the most space. A shared pack counts for its newest save.
pub(crate) fn describe_space(repository: &Repository) -> io::Result<String> {
    if let Some(obstacle) = repository.pruning_obstacle() {
        return Ok(obstacle);
    }
    let mut counted = BTreeSet::new();
    let mut sizes = Vec::new();
    for name in repository.restorable_saves()?.into_iter().rev() {
        let mut packs = repository.read(&name).unwrap_or_default().packs;
        packs.retain(|pack| counted.insert(*pack));
        sizes.push((name, repository.size_of(&packs)));
    }
    let [(newest, bytes), older @ ..] = &mut sizes[..] else {
        return Ok("it has no saves yet, so free other space or use a larger disk".into());
    };
    let newest = format!("the newest save, {newest}, holds {}", size_text(*bytes));
    if older.is_empty() {
        return Ok(format!("{newest}; free other space or use a larger disk"));
    }
    older.sort_by_key(|(_, bytes)| Reverse(*bytes));
    let older = older.iter().map(|(name, bytes)| format!("{name} ({})", size_text(*bytes)));
    Ok(format!(
        "{newest}, and these hold more: {}. They may have files that it lacks; delete those that \
         you do not need from {}",
        short_list(&Vec::from_iter(older)),
        repository.saves_path().display()
    ))
}
