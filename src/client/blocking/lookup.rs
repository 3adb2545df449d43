//! Path lookup helpers for the blocking client.

use dfs_proto::status::Status;
use dfs_proto::types::Name;

/// Maximum number of lookups of a file that other clients keep replacing.
const LOOKUPS_MAX: usize = 5;

/// Splits a path into components. Skips empty components and `.`, and rejects `..`.
pub(super) fn path_components(path: &[u8]) -> Result<Vec<Name>, Status> {
    path.split(|byte| *byte == b'/')
        .filter(|name| !name.is_empty() && *name != b".")
        .map(Name::new)
        .collect()
}

/// Whether the path ends in `/` or `/.`, and so can only name a directory.
pub(super) fn requires_directory(path: &[u8]) -> bool {
    path.ends_with(b"/") || path.ends_with(b"/.")
}

/// Retries `lookup` on `Stale`, which means that the file vanished between resolving and using it.
/// If another client replaced the file, the retry finds the new one.
pub(super) fn retry_if_stale<T>(
    mut lookup: impl FnMut() -> Result<T, Status>,
) -> Result<T, Status> {
    for _ in 1..LOOKUPS_MAX {
        match lookup() {
            Err(Status::Stale) => {}
            found => return found,
        }
    }
    lookup()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_path_into_components() {
        let names = |path: &str| {
            path_components(path.as_bytes())
                .map(|names| names.iter().map(Name::to_string).collect::<Vec<_>>())
        };
        assert_eq!(names("/a//b/./c/"), Ok(vec!["a".into(), "b".into(), "c".into()]));
        assert_eq!(names("/"), Ok(vec![]));
        assert_eq!(names("/a/../b"), Err(Status::InvalidArgument));
    }

    #[test]
    fn retries_stale_lookups() {
        let mut replies = vec![Ok(2), Err(Status::Stale), Err(Status::Stale)];
        assert_eq!(retry_if_stale(|| replies.pop().unwrap()), Ok(2));
        let mut lookups = 0;
        let found = retry_if_stale(|| {
            lookups += 1;
            Err::<(), _>(Status::Stale)
        });
        assert_eq!((found, lookups), (Err(Status::Stale), LOOKUPS_MAX));
    }
}
