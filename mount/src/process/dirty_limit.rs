//! Sets how many dirty mapped pages Linux lets a mount have.
//!
//! By default that is at most 1 % of the machine's limit, so scattered stores are written back
//! again and again. The limit stays strict: Linux then throttles only the programs that store into
//! this mount, and never the mount process or a node, which must run to clean those pages. A strict
//! limit starts near zero unless the mount has a guaranteed share, so both bounds are set.
//!
//! Linux stores them as shares of the machine's limit, even if they are given in bytes. That limit
//! follows the free memory, which nodes use up, so the shares must be adjusted regularly.

use std::path::{Path, PathBuf};
use std::{fs, io};

const DEVICES: &str = "/sys/class/bdi";
/// A mount takes at most this fraction of the share that is not guaranteed to other devices.
const FREE_SHARE: u64 = 4;
/// The share is adjusted when the machine's limit has changed by this fraction.
const TOLERANCE: u64 = 16;

pub(super) struct DirtyLimit {
    /// The mount's directory in [`DEVICES`].
    device: PathBuf,
    bytes: u64,
    /// The machine's limit at the last adjustment, and the `max_ratio` that resulted.
    last: Option<(u64, String)>,
    has_warned: bool,
}

impl DirtyLimit {
    pub(crate) fn new(device: &str, bytes: u64) -> Self {
        DirtyLimit { device: Path::new(DEVICES).join(device), bytes, last: None, has_warned: false }
    }

    /// Sets the limit, or corrects its drift. That requires root.
    pub(crate) fn adjust(&mut self) {
        let Err(error) = machine_limit().and_then(|limit| self.adjust_to(limit)) else { return };
        if self.has_warned {
            return;
        }

        self.has_warned = true;
        // Other errors are normal without root, and in containers.
        if error.kind() == io::ErrorKind::InvalidInput {
            tracing::warn!(%error, "Linux refuses the dirty limit; mapped stores may be slow");
        } else {
            tracing::debug!(%error, "could not set the limit on dirty pages");
        }
    }

    fn adjust_to(&mut self, machine_limit: u64) -> io::Result<()> {
        let max_ratio = || fs::read_to_string(self.device.join("max_ratio"));
        if let Some((limit, ratio)) = &self.last {
            // Another ratio is the administrator's choice.
            if limit.abs_diff(machine_limit) <= limit / TOLERANCE || max_ratio()? != *ratio {
                return Ok(());
            }
        }

        let result = self.set_share(share_ppm(self.bytes, machine_limit, self.taken_percent()?));
        self.last = Some((machine_limit, max_ratio()?));
        result
    }

    /// The share that is guaranteed to other devices.
    fn taken_percent(&self) -> io::Result<u64> {
        let devices = fs::read_dir(self.device.with_file_name(""))?.flatten().map(|it| it.path());
        let others = devices.filter(|path| *path != self.device);
        let ratios = others.filter_map(|path| fs::read_to_string(path.join("min_ratio")).ok());
        Ok(ratios.filter_map(|ratio| ratio.trim().parse::<u64>().ok()).sum())
    }

    fn set_share(&self, ppm: u64) -> io::Result<()> {
        // The minimum must never exceed the maximum.
        let set = |suffix: &str, value: u64| {
            [("min", 0), ("max", value), ("min", value)].iter().try_for_each(|(bound, value)| {
                fs::write(self.device.join(format!("{bound}_ratio{suffix}")), value.to_string())
            })
        };

        // Before Linux 6.2, the bounds are whole percentages.
        match self.device.join("max_ratio_fine").exists() {
            true => set("_fine", ppm),
            false => set("", ppm.div_ceil(10_000)),
        }
    }
}

/// The share of the machine's limit in parts per million.
fn share_ppm(bytes: u64, machine_limit: u64, taken_percent: u64) -> u64 {
    let free = 100u64.saturating_sub(taken_percent) * 10_000;
    let wanted = bytes.saturating_mul(1_000_000).div_ceil(machine_limit.max(1));
    wanted.min((free / FREE_SHARE).max(10_000))
}

#[allow(unsafe_code)]
fn machine_limit() -> io::Result<u64> {
    let counters = fs::read_to_string("/proc/vmstat")?;
    let pages = counters.lines().find_map(|line| line.strip_prefix("nr_dirty_threshold "));
    let pages: u64 = pages.unwrap_or_default().parse().map_err(io::Error::other)?;
    // SAFETY: sysconf has no preconditions.
    Ok(pages * unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_share_follows_the_free_memory_until_an_administrator_sets_it() {
        let devices = tempfile::tempdir().unwrap();
        let device = devices.path().join("0:50");
        fs::create_dir(&device).unwrap();
        let mut limit = DirtyLimit { device: device.clone(), ..DirtyLimit::new("", 100 << 20) };
        let mut ratios_at = |machine_mib: u64| {
            limit.adjust_to(machine_mib << 20).unwrap();
            ["min_ratio", "max_ratio"].map(|name| fs::read_to_string(device.join(name)).unwrap())
        };

        assert_eq!(ratios_at(5000), ["2", "2"]);
        assert_eq!(ratios_at(500), ["20", "20"]);
        assert_eq!(ratios_at(480), ["20", "20"]);
        assert_eq!(ratios_at(5000), ["2", "2"]);

        fs::write(device.join("max_ratio"), "50").unwrap();
        assert_eq!(ratios_at(500), ["2", "50"]);
    }

    #[test]
    fn the_share_leaves_most_of_the_limit_to_other_devices() {
        assert_eq!(share_ppm(256 << 20, 4 << 30, 0), 62_500);
        assert_eq!(share_ppm(256 << 20, 64 << 20, 0), 250_000);
        assert_eq!(share_ppm(256 << 20, 64 << 20, 60), 100_000);
        assert_eq!(share_ppm(256 << 20, 64 << 20, 99), 10_000, "the default of Linux");
    }
}
