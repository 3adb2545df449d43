//! Counts by key, in a map that has no entry for a count of zero.

use std::collections::BTreeMap;
use std::ops::SubAssign;

/// Subtracts from the key's count, and removes it at zero. Returns the new count, or `None` if the
/// key had none.
pub fn decrement<K: Ord, N>(counts: &mut BTreeMap<K, N>, key: &K, by: N) -> Option<N>
where
    N: Copy + Default + PartialEq + SubAssign,
{
    let count = counts.get_mut(key)?;
    *count -= by;
    if *count == N::default() { counts.remove(key) } else { Some(*count) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_is_removed_at_zero() {
        let mut counts = BTreeMap::from([('a', 2_u32), ('b', 1)]);

        assert_eq!([(); 3].map(|()| decrement(&mut counts, &'a', 1)), [Some(1), Some(0), None]);
        assert_eq!(counts, BTreeMap::from([('b', 1)]));
    }
}
