//! Finds damage in a save while the cluster still has the data. Later saves reuse objects without
//! reading them, so it would otherwise show only in a restore.

use std::fs::File;

use dfs_proto::random::Random;
use dfs_runtime::entropy;

use super::format::{Manifest, ObjectName};
use super::packs::{DAMAGED, Packs, path_in};
use super::repository::Repository;
use crate::failure::error_text;

/// Checks that the packs of a save are present, and verifies a random sample of about `bytes`.
/// Damage is rarely confined to one pack, so after finding any it verifies all of them. It marks
/// the damaged ones, so that the next save replaces them.
pub(crate) fn scrub(
    repository: &Repository,
    save: &Manifest,
    mut bytes: u64,
) -> Result<(), String> {
    let mut result = save.packs.iter().try_for_each(|&pack| check_files(repository, pack));
    result = result.and_then(|()| check_lists(repository, save));
    if bytes == 0 {
        return result;
    }
    let mut random = Random::new(u64::from_ne_bytes(entropy::draw().unwrap_or_default()));
    let mut names = save.packs.clone();
    names.retain(|&pack| check_files(repository, pack).is_ok());
    names.sort_by_cached_key(|_| random.next());
    for pack in names {
        if result.is_err() {
            bytes = u64::MAX;
        } else if bytes == 0 {
            break;
        }
        if let Err(why) = verify(repository, pack, random.next() as usize, &mut bytes) {
            // If the disk takes no mark, it takes no save either.
            let _ = File::create(path_in(&repository.packs_path(), pack, DAMAGED));
            result = result.and(Err(why));
        }
    }
    result
}

fn check_files(repository: &Repository, pack: ObjectName) -> Result<(), String> {
    let path = |extension| path_in(&repository.packs_path(), pack, extension);
    for file in [path("list"), path("pack")] {
        File::open(&file).map_err(|error| format!("{}: {}", file.display(), error_text(&error)))?;
    }
    if path(DAMAGED).exists() {
        return Err(format!("{}: is damaged", path("pack").display()));
    }
    Ok(())
}

/// Reads the pack's objects, from number `start` on and around its end, until `bytes` are used up.
fn verify(
    repository: &Repository,
    pack: ObjectName,
    start: usize,
    bytes: &mut u64,
) -> Result<(), String> {
    let mut packs = Packs::new(repository.packs_path());
    packs.load(pack)?;
    let mut objects = packs.objects_in_order();
    let start = start % objects.len().max(1);
    objects.rotate_left(start);
    for object in objects {
        *bytes = bytes.saturating_sub(packs.read(object)?.len() as u64);
        if *bytes == 0 {
            break;
        }
    }
    Ok(())
}

/// Checks that the lists that the manifest names exist. No hash protects the manifest itself.
fn check_lists(repository: &Repository, save: &Manifest) -> Result<(), String> {
    let mut missing = [&save.top.names[..], &save.snapshots, &save.emptied, &save.forks].concat();
    let mut names = save.packs.clone();
    // They are written last, so one index usually suffices.
    names.sort_by_cached_key(|&pack| {
        let index = path_in(&repository.packs_path(), pack, "list");
        index.metadata().and_then(|file| file.modified()).ok()
    });
    while let Some(list) = missing.first() {
        let mut packs = Packs::new(repository.packs_path());
        packs.load(names.pop().ok_or_else(|| format!("object {} is missing", list.0))?)?;
        missing.retain(|&list| packs.length(list).is_none());
    }
    Ok(())
}
