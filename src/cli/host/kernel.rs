//! What dfs cannot do on some releases of Linux, for `dfs doctor`.
//!
//! This goes by the release number, because FUSE reveals its features only to a mount.

use std::ops::Range;

/// The major and minor number of a release.
type Version = (u32, u32);

/// Each limit, and the first release without it.
const LIMITS: [(Version, &str); 8] = [
    ((4, 18), "dfs is not supported"),
    ((5, 10), "dfs is not tested"),
    ((5, 12), "the Kubernetes volume driver does not work"),
    ((5, 14), "`fallocate --zero-range` is not supported"),
    ((6, 4), "a change in a shared directory can wait 1 s (fixed in updates of 6.1)"),
    ((6, 6), "shared mappings fail with O_APPEND, O_DIRECT or -o nocache"),
    ((6, 12), "-o idmap is ignored"),
    ((6, 16), "changes are slower in directories that several mounts use"),
];

/// The releases whose writeback can erase a cached write before the mount has received it.
const ZEROES_WRITES: Range<Version> = (6, 17)..(7, 3);

/// Describes the limits of a release such as `6.1.0-18-amd64`. Returns `None` if it is malformed.
pub(crate) fn limits(release: &str) -> Option<Vec<String>> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|n| n.parse().ok());
    let version: Version = (numbers.next()?, numbers.next()?);

    let limits = LIMITS.iter().filter(|(lifted, _)| version < *lifted);
    let limits = limits.map(|((major, minor), limit)| format!("before {major}.{minor}, {limit}"));
    let bug = ZEROES_WRITES.contains(&version).then(|| {
        "a write that extends a file can be lost while another thread stores into the mapped last \
         page; extend such files with ftruncate first"
            .to_string()
    });
    Some(limits.chain(bug).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_end_with_the_release_that_lifts_them() {
        for (release, count) in [
            ("3.10.0-1160.el7.x86_64", Some(8)),
            ("4.18.0-553.el8_10.x86_64", Some(7)),
            ("5.10.0-32-amd64", Some(6)),
            ("6.5.13", Some(3)),
            ("6.6-rc1", Some(2)),
            ("6.12.43+deb12-amd64", Some(1)),
            ("6.16.0", Some(0)),
            ("6.18.44", Some(1)),
            ("7.3.0", Some(0)),
            ("", None),
        ] {
            assert_eq!(limits(release).map(|limits| limits.len()), count, "{release}");
        }
    }
}
