//! Chooses and validates the destination of a recursive copy.
//!
//! As with `cp -r`, the source is copied into the target if that is an existing directory. But
//! repeating a command should update the first copy, not nest a second one inside it. A directory
//! created by a copy therefore gets a marker: an extended attribute that identifies its source.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dfs_proto::cluster::map::ClusterMap;

use crate::commands::save::format::Version;
use crate::failure::Failure;
use crate::host::identity;
use crate::host::mounts;
use crate::store::{Store, TreePath};

/// The marker attribute. It is never copied.
pub(crate) const MARKER_XATTR: &[u8] = b"user.dfs.copy-of";
/// A second marker on downloads, with the source cluster's node addresses. It is never copied.
const NODES_XATTR: &[u8] = b"user.dfs.copy-from";
/// A third one, with the latest [`Version`] that the download may have files of.
const VERSION_XATTR: &[u8] = b"user.dfs.copy-version";

pub(crate) fn is_marker(attribute: &[u8]) -> bool {
    [MARKER_XATTR, NODES_XATTR, VERSION_XATTR].contains(&attribute)
}

/// Whether the path selects only a directory's contents: `.`, `..`, `dir/.` or `/`. Trailing
/// slashes make no difference.
pub(crate) fn selects_contents(source: &OsStr) -> bool {
    let last = source.as_bytes().split(|&byte| byte == b'/').rfind(|name| !name.is_empty());
    matches!(last, None | Some(b"." | b".."))
}

/// Returns the marker for copies of a local directory.
pub(crate) fn marker_for(source: &Path) -> io::Result<Vec<u8>> {
    let machine = identity::identity() + " ";
    Ok([machine.as_bytes(), fs::canonicalize(source)?.as_os_str().as_bytes()].concat())
}

/// Whether to create the copy inside the existing target directory. Returns false if the markers
/// match: the target is then an earlier copy of this source, and is updated in place.
pub(crate) fn copies_into(source_marker: Option<&[u8]>, target_marker: Option<&[u8]>) -> bool {
    source_marker.is_none() || source_marker != target_marker
}

/// Identifies the cluster directory that a download comes from.
pub(crate) struct Origin {
    /// The cluster ID, a space, and the path.
    marker: Vec<u8>,
    /// Space-separated node addresses.
    nodes: String,
}

impl Origin {
    pub(crate) fn new(map: &ClusterMap, path: &TreePath) -> Self {
        let marker = [map.cluster.to_string().as_bytes(), b" ", &path.bytes()].concat();
        let nodes = map.members.iter().map(|member| member.address.to_string());
        Origin { marker, nodes: nodes.collect::<Vec<_>>().join(" ") }
    }

    /// Sets the markers on the local copy. Without xattr support, repeating the command nests a
    /// second copy in the first, as `cp -r` does. The version is unknown until the copy ends.
    pub(crate) fn mark(&self, copy: &Path, version: Option<Version>) -> io::Result<()> {
        if !copy.is_dir() {
            return Ok(());
        }
        let set = |name, value: &[u8]| xattr::set(copy, OsStr::from_bytes(name), value);
        set(MARKER_XATTR, &self.marker[..])?;
        // Ignore errors: a large cluster's addresses may exceed the xattr size limit, and these
        // markers matter only once the cluster is gone.
        let _ = set(NODES_XATTR, self.nodes.as_bytes());
        let _ = set(VERSION_XATTR, &serde_json::to_vec(&version)?);
        Ok(())
    }

    /// Whether the local directory is a copy of this source, possibly from before a restart that
    /// lost none of the copied changes.
    pub(crate) fn is_source_of(&self, store: &Store, directory: &Path) -> Result<bool, Failure> {
        let Some(marker) = attribute(directory, MARKER_XATTR) else { return Ok(false) };
        let version =
            || serde_json::from_slice::<Version>(&attribute(directory, VERSION_XATTR)?).ok();
        Ok(marker == self.marker
            || path_in(&marker) == path_in(&self.marker)
                && version().map_or(Ok(false), |it| it.is_inherited(store))?)
    }

    /// Whether the local directory is a copy of the same path from a cluster that the current one
    /// has replaced. Assumes so if the two clusters share a node address but have different IDs.
    pub(crate) fn is_lost_source_of(&self, directory: &Path) -> bool {
        let nodes = attribute(directory, NODES_XATTR).unwrap_or_default();
        let has_node = |node: &str| nodes.split(|&b| b == b' ').any(|old| old == node.as_bytes());
        attribute(directory, MARKER_XATTR).is_some_and(|marker| {
            marker != self.marker && path_in(&marker) == path_in(&self.marker)
        }) && self.nodes.split(' ').any(has_node)
    }
}

fn path_in(marker: &[u8]) -> Option<&[u8]> {
    marker.splitn(2, |&byte| byte == b' ').nth(1)
}

fn attribute(path: &Path, name: &[u8]) -> Option<Vec<u8>> {
    xattr::get(path, OsStr::from_bytes(name)).ok().flatten()
}

/// Rejects sources with the same base name, which would overwrite or merge with each other.
pub(crate) fn reject_duplicate_names(sources: &[PathBuf]) -> Result<(), Failure> {
    let mut names = HashMap::new();
    for source in sources.iter().filter(|source| !selects_contents(source.as_os_str())) {
        let first = source.file_name().and_then(|name| names.insert(name, source));
        if let Some(first) = first {
            let first = first.display();
            let second = source.display();
            return Err(Failure::new(format!(
                "{first} and {second} have the same base name; copy them into different directories"
            )));
        }
    }
    Ok(())
}

/// Rejects uploading a mounted directory into itself, which would recurse forever.
pub(crate) fn reject_copy_into_itself(
    store: &Store,
    source: &Path,
    stat: &Metadata,
    target: &TreePath,
) -> Result<(), Failure> {
    let real = fs::canonicalize(source).unwrap_or_else(|_| source.to_path_buf());
    let Some((_, cluster_path)) = mounts::path_in_cluster(&real.to_string_lossy()) else {
        return Ok(());
    };
    let target_bytes = [b"/", &target.bytes()[..]].concat();
    if !Path::new(OsStr::from_bytes(&target_bytes)).starts_with(&cluster_path) {
        return Ok(());
    }
    // The paths overlap, but the mount may belong to another cluster.
    let is_same = match mounts::cluster_at(&real) {
        Some(cluster) => cluster == store.map()?.cluster,
        None => has_same_ctime(
            store,
            source,
            stat,
            &TreePath::root().resolve(OsStr::new(&cluster_path))?,
        ),
    };
    if !is_same {
        return Ok(());
    }
    Err(Failure::new(format!(
        "{}: cannot copy a directory into itself; choose another target",
        target.display()
    )))
}

/// Recognizes a directory in a mount that does not tell its cluster. Inode numbers would not do,
/// because a mount alters them once it has switched to a restored cluster.
pub(crate) fn has_same_ctime(
    store: &Store,
    local: &Path,
    before: &Metadata,
    path: &TreePath,
) -> bool {
    let (Ok(found), Ok(after)) = (store.lookup(path), fs::symlink_metadata(local)) else {
        return false;
    };
    // The ctime may be changing, so accept any value between the two local results.
    let time_of = |stat: &Metadata| (stat.ctime(), stat.ctime_nsec());
    (time_of(before)..=time_of(&after)).contains(&(found.ctime.seconds, found.ctime.nanos.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_command_updates_its_copy() {
        let source_marker = Some(&b"host /a/src"[..]);
        assert!(copies_into(source_marker, None), "must copy into an unmarked directory");
        assert!(!copies_into(source_marker, source_marker), "must update an earlier copy in place");
        assert!(copies_into(source_marker, Some(b"host /b/src")));
        assert!(
            copies_into(None, None) && copies_into(None, source_marker),
            "a file has no marker, so it is always copied into the directory"
        );
    }

    #[test]
    fn trailing_dot_selects_contents() {
        for content in [".", "..", "src/.", "src/..", "/", "./", "../", "src/.//"] {
            assert!(selects_contents(OsStr::new(content)), "{content}");
        }
        for tree in ["src", "src/", "/src", ".src", "a/.src"] {
            assert!(!selects_contents(OsStr::new(tree)), "{tree}");
        }
    }
}
