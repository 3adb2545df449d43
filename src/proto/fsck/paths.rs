//! Finds all paths of a set of files. Forks and snapshots share directories as well as files, so
//! the entries form a graph in which any inode can have several parents.

use std::collections::{BTreeMap, BTreeSet};

use crate::status::Status;
use crate::types::{InodeId, Name, ROOT};
use crate::wire::fsck::{Check, Checked, FoundName};
use crate::wire::library::is_temporary_name;

/// Collects all pages of a scan for directory entries.
pub(super) fn scan_names(
    mut leader: impl FnMut(Check) -> Result<Checked, Status>,
    page: impl Fn(Option<(InodeId, Name)>) -> Check,
) -> Result<Vec<FoundName>, Status> {
    let mut entries = Vec::new();
    let mut after = None;
    loop {
        let Checked::Names { names, next } = leader(page(after))? else {
            return Err(Status::Malformed);
        };
        entries.extend(names);
        if next.is_none() {
            return Ok(entries);
        }
        after = next;
    }
}

/// Returns up to `max` paths of the temporary files of atomic writes, outside snapshots. Releases
/// before 0.5.0 could leave such files behind.
pub fn temporary_files(
    leader: impl FnMut(Check) -> Result<Checked, Status>,
    max: usize,
) -> Result<Vec<Vec<u8>>, Status> {
    let mut entries = scan_names(leader, |after| Check::VisibleNames { after, wanted: vec![] })?;
    entries.retain(|entry| entry.name != Name::snapshots());
    let files = entries.iter().filter(|entry| is_temporary_name(entry.name.as_bytes()));
    let mut files = Vec::from_iter(files.map(|entry| entry.ino));
    files.sort();
    Ok(resolve(&entries, &files, max).0)
}

/// Returns up to `max` paths of the sorted `files`, and the number of files that have no path.
pub fn resolve(entries: &[FoundName], files: &[InodeId], max: usize) -> (Vec<Vec<u8>>, usize) {
    let ancestry = reachable(entries.iter().map(|entry| (entry.ino, entry.directory)), files);
    let entries = entries.iter().filter(|entry| ancestry.contains(&entry.ino));
    let linked = reachable(entries.clone().map(|entry| (entry.directory, entry.ino)), &[ROOT]);
    let mut children = BTreeMap::<InodeId, Vec<&FoundName>>::new();
    entries.for_each(|entry| children.entry(entry.directory).or_default().push(entry));
    let list = |directory| children.get(&directory).into_iter().flatten();

    let mut paths = Vec::new();
    let mut stack = vec![(ROOT, &b""[..], list(ROOT))];
    while paths.len() < max
        && let Some((_, _, listing)) = stack.last_mut()
    {
        match listing.next() {
            None => drop(stack.pop()),
            Some(entry) if files.binary_search(&entry.ino).is_ok() => {
                let names = stack.iter().map(|(_, name, _)| *name).chain([entry.name.as_bytes()]);
                paths.push(names.collect::<Vec<_>>().join(&b'/'));
            }
            // Renames during the scan can look like a cycle.
            Some(entry) if stack.iter().any(|(ancestor, ..)| *ancestor == entry.ino) => {}
            Some(entry) => stack.push((entry.ino, entry.name.as_bytes(), list(entry.ino))),
        }
    }
    (paths, files.iter().filter(|file| !linked.contains(file)).count())
}

/// Returns `start` and all inodes that can be reached from there.
fn reachable(
    edges: impl Iterator<Item = (InodeId, InodeId)>,
    start: &[InodeId],
) -> BTreeSet<InodeId> {
    let edges: BTreeSet<_> = edges.collect();
    let mut found = BTreeSet::new();
    let mut pending = start.to_vec();
    while let Some(ino) = pending.pop() {
        if found.insert(ino) {
            let outgoing = edges.range((ino, InodeId(0))..=(ino, InodeId(u64::MAX)));
            pending.extend(outgoing.map(|(_, to)| *to));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_shared_directories_but_not_cycles() {
        let entries = [(1, "a", 2), (1, "b", 2), (2, "loop", 2), (2, "f", 3), (9, "removed", 4)];
        let entries = entries.map(|(directory, name, ino)| FoundName {
            directory: InodeId(directory),
            name: Name::new(name).unwrap(),
            ino: InodeId(ino),
        });
        let files = [InodeId(3), InodeId(4)];
        assert_eq!(resolve(&entries, &files, 9), (vec![b"/a/f".to_vec(), b"/b/f".to_vec()], 1));
        assert_eq!(resolve(&entries, &files, 1), (vec![b"/a/f".to_vec()], 1));
    }
}
