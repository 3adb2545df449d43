//! Lists the directory entries from which `dfs fsck` builds the paths of lost files.

use dfs_proto::limits::COMMAND_VISITS_MAX;
use dfs_proto::types::{InodeId, Name};
use dfs_proto::wire::fsck::{Checked, FoundName};
use dfs_proto::wire::library::is_temporary_name;

use crate::namespace::state::Namespace;

impl Namespace {
    /// Returns the next batch of entries that refer to a directory or to an inode in `wanted`,
    /// which must be sorted. Forks (copy-on-write clones) share their unmodified directories. A
    /// shared directory is listed only once, however many forks contain it.
    ///
    /// Also returns the temporary files of atomic writes.
    pub(super) fn visible_names(
        &self,
        after: Option<&(InodeId, Name)>,
        wanted: &[InodeId],
    ) -> Checked {
        let (first, last_name) =
            after.map_or((InodeId(0), &b""[..]), |(ino, name)| (*ino, name.as_bytes()));
        let directories = std::iter::successors(Some(first), |ino| self.store.next_directory(*ino));
        let entries = directories.flat_map(|directory| {
            let after = if directory == first { last_name } else { b"" };
            self.store.entries_after(directory, after).map(move |dirent| (directory, dirent))
        });
        let mut names = Vec::new();
        for (visits, (directory, dirent)) in entries.enumerate() {
            let Ok(name) = Name::new(dirent.name.to_vec()) else { continue };
            let ino = dirent.backing_ino;
            if wanted.binary_search(&ino).is_ok()
                || self.is_directory(ino)
                || is_temporary_name(name.as_bytes())
            {
                names.push(FoundName { directory, name: name.clone(), ino });
            }
            if visits + 1 >= self.work_budget(COMMAND_VISITS_MAX) {
                return Checked::Names { names, next: Some((directory, name)) };
            }
        }
        Checked::Names { names, next: None }
    }
}
