//! Sets how many dirty mapped pages Linux lets a mount have.
//!
//! By default that is at most 1 % of the machine's limit, so scattered stores are written back
//! again and again. The limit stays strict: Linux then throttles only the programs that store into
//! this mount, and never the mount process or a node, which must run to clean those pages. A strict
//! limit starts near zero unless the mount has a guaranteed share, so both bounds are set.

use std::path::Path;
use std::{fs, io};

const DEVICES: &str = "/sys/class/bdi";
/// A mount takes at most this fraction of the share that is not guaranteed to other devices.
const FREE_SHARE: u64 = 4;

/// Sets the limit of the mount with this device number. That requires root.
pub(super) fn set(device: &str, bytes: u64) -> io::Result<()> {
    let own = Path::new(DEVICES).join(device);
    let others = fs::read_dir(DEVICES)?.flatten().map(|it| it.path()).filter(|path| *path != own);
    let ratios = others.filter_map(|path| fs::read_to_string(path.join("min_ratio")).ok());
    let taken = ratios.filter_map(|ratio| ratio.trim().parse::<u64>().ok()).sum();
    let ppm = share_ppm(bytes, machine_limit()?, taken);
    // Before Linux 6.2, the bounds are whole percentages.
    let (suffix, value) = match own.join("max_ratio_fine").exists() {
        true => ("_fine", ppm),
        false => ("", ppm.div_ceil(10_000)),
    };
    // The minimum must never exceed the maximum.
    for (bound, value) in [("min", 0), ("max", value), ("min", value)] {
        fs::write(own.join(format!("{bound}_ratio{suffix}")), value.to_string())?;
    }
    Ok(())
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
    fn the_share_leaves_most_of_the_limit_to_other_devices() {
        assert_eq!(share_ppm(256 << 20, 4 << 30, 0), 62_500);
        assert_eq!(share_ppm(256 << 20, 64 << 20, 0), 250_000);
        assert_eq!(share_ppm(256 << 20, 64 << 20, 60), 100_000);
        assert_eq!(share_ppm(256 << 20, 64 << 20, 99), 10_000, "the default of Linux");
    }
}
