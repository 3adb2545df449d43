//! Per-directory replica counts, which override the cluster default.
//!
//! The count is set on a directory through an extended attribute and is inherited by new files and
//! subdirectories. A file's count is fixed at creation, so changing the attribute never touches
//! chunks, and clients can cache the count without a delegation. A chunk shared by several files
//! gets the highest of their counts and keeps it until the last of those files is deleted.
//!
//! listxattr(2) omits the attribute. Otherwise `cp -a` could carry a count of 1 into a directory
//! configured for 3, and `rsync -X` would remove inherited counts.

use crate::cluster::map::ClusterMap;
use crate::limits;
use crate::status::Status;
pub use crate::types::Replicas;

/// The extended attribute that holds the count, in decimal.
pub const REPLICAS_ATTRIBUTE: &[u8] = b"user.dfs.replicas";

impl Replicas {
    /// Parses the attribute value. Fails with `InvalidArgument`.
    pub fn parse(value: &[u8]) -> Result<Replicas, Status> {
        // C programs often include the terminating NUL.
        let digits = value.strip_suffix(b"\0").unwrap_or(value).trim_ascii();
        let number = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
        let is_possible = |number: &u8| (1..=limits::HOLDERS_MAX).contains(&usize::from(*number));
        number.filter(is_possible).map(Replicas).ok_or(Status::InvalidArgument)
    }

    /// The explicit count, or `None` for the cluster default.
    pub fn chosen(self) -> Option<u8> {
        (self.0 > 0).then_some(self.0)
    }

    /// The count, with the cluster default applied.
    pub fn wanted(self, map: &ClusterMap) -> usize {
        usize::from(self.chosen().unwrap_or(map.replicas))
    }

    /// [`Self::wanted`], capped at the number of storage nodes.
    pub fn needed(self, map: &ClusterMap) -> usize {
        map.storage_nodes().take(self.wanted(map)).count()
    }

    /// Number of replicas that must exist before a commit may reference a chunk. It never exceeds
    /// the cluster default, because the capacity calculation guarantees space for no more.
    /// Background repair adds the remaining replicas.
    pub fn required(self, map: &ClusterMap) -> usize {
        self.needed(map).min(map.replicas_needed())
    }

    /// Returns the higher count, or `self` on a tie.
    pub fn or_more(self, other: Replicas, map: &ClusterMap) -> Replicas {
        if other.wanted(map) > self.wanted(map) { other } else { self }
    }

    /// Returns the capacity charged for `bytes` at this replica count. Capacity is measured at the
    /// cluster's default count, so one replica instead of two costs half.
    ///
    /// The charge is not scaled if the cluster has no more storage nodes than the default count.
    /// Data with the default count is then stored on every node, so the fullest node limits the
    /// capacity, and there is no spare space for rebalancing.
    pub fn charge(self, bytes: u64, map: &ClusterMap) -> u64 {
        if self.chosen().is_none() || map.storage_nodes().count() <= map.replicas.into() {
            return bytes;
        }
        bytes.saturating_mul(self.needed(map) as u64).div_ceil(map.replicas.max(1).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_attribute_values() {
        for value in [&b"3"[..], b"3\n", b" 3 ", b"3\r\n", b"3\0", b"03"] {
            assert_eq!(Replicas::parse(value), Ok(Replicas(3)), "{value:?}");
        }
        for value in [&b""[..], b"0", b"9", b"259", b"-1", b"three", b"1 2", b"2.5", b"\xff"] {
            assert_eq!(Replicas::parse(value), Err(Status::InvalidArgument), "{value:?}");
        }
    }
}
