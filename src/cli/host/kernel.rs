//! What dfs cannot do on some releases of Linux, for `dfs doctor`.
//!
//! This goes by the release number, because FUSE reveals its features only to a mount.

use std::ops::RangeFrom;

/// The major and minor number of a release.
type Version = (u32, u32);

/// Each limit, and the first release without it.
const LIMITS: [(Version, &str); 9] = [
    ((4, 18), "dfs is not supported"),
    ((5, 10), "dfs is not tested"),
    ((5, 12), "the Kubernetes volume driver does not work"),
    ((5, 14), "`fallocate --zero-range` is not supported"),
    ((6, 4), "a change in a shared directory can wait 1 s (fixed in updates of 6.1)"),
    ((6, 6), "shared mappings fail with O_APPEND, O_DIRECT or -o nocache"),
    ((6, 12), "-o idmap is ignored"),
    ((6, 16), "stores into a mapping after the last close are safe only after msync"),
    ((6, 16), "changes are slower in directories that several mounts use"),
];

/// The releases whose writeback can erase a cached write before the mount has received it. No
/// release is known to have a fix.
const ZEROES_WRITES: RangeFrom<Version> = (6, 17)..;

/// Describes the limits of a release such as `6.1.0-18-amd64`. Returns `None` if it is malformed.
pub(crate) fn limits(release: &str) -> Option<Vec<String>> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|n| n.parse().ok());
    let version: Version = (numbers.next()?, numbers.next()?);

    let limits = LIMITS.iter().filter(|(lifted, _)| version < *lifted);
    let limits = limits.map(|((major, minor), limit)| format!("before {major}.{minor}, {limit}"));
    let bug = ZEROES_WRITES.contains(&version).then(|| {
        "from 6.17 on, a write that extends a file can become zeros after a store into its mapped \
         last page; use -o nocache, or extend such files with ftruncate first"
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
            ("3.10.0-1160.el7.x86_64", Some(9)),
            ("4.18.0-553.el8_10.x86_64", Some(8)),
            ("5.10.0-32-amd64", Some(7)),
            ("6.5.13", Some(4)),
            ("6.6-rc1", Some(3)),
            ("6.12.43+deb12-amd64", Some(2)),
            ("6.16.0", Some(0)),
            ("6.18.44", Some(1)),
            ("7.3.0", Some(1)),
            ("", None),
        ] {
            assert_eq!(limits(release).map(|limits| limits.len()), count, "{release}");
        }
    }

    #[test]
    fn zeroed_writes_have_no_last_release() {
        for release in ["6.17.0", "7.3.11", "8.0.1"] {
            let warning = limits(release).unwrap().concat();
            assert!(warning.contains("zeros") && warning.contains("-o nocache"), "{release}");
        }
    }
}
