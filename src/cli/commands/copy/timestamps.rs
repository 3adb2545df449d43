//! Measures which modification times a local file system can store. FAT, ext3 and many network file
//! systems round or clamp them, which must not make `dfs get -r` copy the same files on every run.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use dfs_proto::types::Timestamp;

use super::local;
use super::temporary::TempFile;

const SECOND: i128 = 1_000_000_000;

/// The precision of each file system probed so far, by device number.
pub(crate) struct Timestamps {
    by_device: HashMap<u64, Precision>,
    dry_run: bool,
}

impl Timestamps {
    pub(crate) fn new(dry_run: bool) -> Self {
        Timestamps { by_device: HashMap::new(), dry_run }
    }

    /// Returns the precision of the file system `device`, which holds the file `local`.
    pub(crate) fn precision(&mut self, device: u64, local: &Path) -> Precision {
        let probe = || {
            let directory = local.parent().unwrap_or(local);
            match File::options().write(true).custom_flags(libc::O_TMPFILE).open(directory) {
                // If `O_TMPFILE` fails, probe with a named file. A dry run must not do so, because
                // that changes the directory's mtime.
                Err(_) if !self.dry_run => Precision::of(&TempFile::create(local)?.file),
                unnamed => Precision::of(&unnamed?),
            }
        };
        *self.by_device.entry(device).or_insert_with(|| probe().unwrap_or(Precision::SECONDS))
    }
}

/// The granularity and range of a file system's timestamps, in nanoseconds.
#[derive(Clone, Copy)]
pub(crate) struct Precision {
    step: i128,
    earliest: i128,
    latest: i128,
}

impl Precision {
    /// What rsync assumes, and the fallback if a file system cannot be probed.
    const SECONDS: Self = Precision { step: SECOND, earliest: i128::MIN, latest: i128::MAX };

    fn of(file: &File) -> io::Result<Self> {
        Self::measure(|time| {
            local::set_mtime(file, time)?;
            Ok(nanos(local::mtime(&file.metadata()?)))
        })
    }

    /// `store` sets a time and reads it back.
    fn measure(store: impl Fn(Timestamp) -> io::Result<i128>) -> io::Result<Self> {
        // This time is 1 ns before a multiple of 2 s, the coarsest granularity. A file system
        // therefore rounds it down by its granularity minus 1 ns.
        let odd = Timestamp { seconds: 1_000_000_001, nanos: 999_999_999 };
        let limit = |seconds| store(Timestamp { seconds, nanos: 0 });
        Ok(Precision {
            step: (nanos(odd) - store(odd)? + 1).clamp(1, 2 * SECOND),
            earliest: limit(-1 << 40).unwrap_or(i128::MIN),
            latest: limit(1 << 40).unwrap_or(i128::MAX),
        })
    }

    /// Whether setting the time `wanted` results in `stored`.
    pub(crate) fn rounds_to(&self, wanted: Timestamp, stored: Timestamp) -> bool {
        let wanted = nanos(wanted).max(self.earliest).min(self.latest);
        wanted - wanted.rem_euclid(self.step) == nanos(stored)
    }
}

fn nanos(time: Timestamp) -> i128 {
    i128::from(time.seconds) * SECOND + i128::from(time.nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tolerates_only_what_the_file_system_loses() {
        let time = |n: i128| Timestamp {
            seconds: n.div_euclid(SECOND) as i64,
            nanos: n.rem_euclid(SECOND) as u32,
        };
        for step in [1, 100, 1000, SECOND / 100, SECOND, 2 * SECOND] {
            let store = |n: i128| n.clamp(-8 * SECOND, SECOND << 31).div_euclid(step) * step;
            let precision = Precision::measure(|time| Ok(store(nanos(time)))).unwrap();
            for wanted in [-99 * SECOND, -1, 0, 7 * SECOND + 123_456_789, SECOND << 33] {
                for error in [-step, 0, step] {
                    let stored = time(store(wanted) + error);
                    assert_eq!(precision.rounds_to(time(wanted), stored), error == 0);
                }
            }
        }
    }
}
