//! Finds damage in a save while the cluster still has the data. Later saves reuse objects without
//! reading them, so it would otherwise show only in a restore.

use std::fs::File;

use dfs_proto::random::Random;
use dfs_runtime::entropy;

use super::format::Manifest;
use super::packs::{DAMAGED, Packs, path_in};
use super::repository::Repository;
use crate::failure::error_text;

/// Checks that the packs of a save are present, and verifies a random sample of about `bytes`.
/// Marks a damaged pack, so that the next save replaces it.
pub fn scrub(repository: &Repository, save: &Manifest, mut bytes: u64) -> Result<(), String> {
    let path = |pack, extension| path_in(&repository.packs_path(), pack, extension);
    for &pack in &save.packs {
        for file in [path(pack, "list"), path(pack, "pack")] {
            File::open(&file)
                .map_err(|error| format!("{}: {}", file.display(), error_text(&error)))?;
        }
        if path(pack, DAMAGED).exists() {
            return Err(format!("{}: is damaged", path(pack, "pack").display()));
        }
    }
    let mut random = Random::new(u64::from_ne_bytes(entropy::draw().unwrap_or_default()));
    let mut names = save.packs.clone();
    names.sort_by_cached_key(|_| random.next());
    while let Some(pack) = names.pop().filter(|_| bytes > 0) {
        let mut packs = Packs::new(repository.packs_path());
        let verified = packs.load(pack).and_then(|()| {
            let mut objects = packs.objects_in_order();
            let start = random.next() as usize % objects.len().max(1);
            objects.rotate_left(start);
            for object in objects {
                bytes = bytes.saturating_sub(packs.read(object)?.len() as u64);
                if bytes == 0 {
                    break;
                }
            }
            Ok(())
        });
        // If the disk takes no mark, it takes no save either.
        verified.inspect_err(|_| drop(File::create(path(pack, DAMAGED))))?;
    }
    Ok(())
}
