//! Translates between inode numbers and the kernel's node IDs.
//!
//! The two are equal until the mount switches to a restored cluster, which gives the old numbers to
//! other files. The kernel still has the old IDs, in descriptors and working directories. Each
//! switch therefore changes the upper bits of all IDs, except the root's. An old ID then translates
//! to an inode that does not exist.
//!
//! The state is global, because a process serves one mount.

use std::sync::atomic::{AtomicU16, Ordering};

use dfs_proto::types::{InodeId, ROOT};

/// The first 31 switches keep the IDs exact in languages that store numbers as doubles.
const SHIFT: u32 = 48;

static SWITCHES: AtomicU16 = AtomicU16::new(0);

/// How often the mount has switched to another cluster.
pub(crate) fn switches() -> u16 {
    SWITCHES.load(Ordering::SeqCst)
}

/// No request or notification may be in flight.
pub(crate) fn set_switches(count: u16) {
    SWITCHES.store(count, Ordering::SeqCst)
}

/// The upper bits of the current node IDs. File handles begin here too.
pub(crate) fn base() -> u64 {
    u64::from(switches()) << SHIFT
}

pub(super) fn node_id(ino: InodeId) -> u64 {
    translate(ino.0, base())
}

pub(super) fn inode_of(node_id: u64) -> InodeId {
    InodeId(translate(node_id, base()))
}

fn translate(number: u64, base: u64) -> u64 {
    if number <= ROOT.0 { number } else { number ^ base }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_root_keeps_its_id_across_a_switch() {
        let [old, new] = [1 << SHIFT, 2 << SHIFT];
        assert_eq!([translate(7, 0), translate(translate(7, new), new)], [7, 7]);
        assert_eq!(translate(translate(ROOT.0, old), new), ROOT.0);
        for earlier in [0, old] {
            assert!(translate(translate(7, earlier), new) >= 1 << SHIFT);
        }
    }
}
