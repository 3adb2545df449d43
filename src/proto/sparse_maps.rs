//! Maps that have no entry for a count of zero, or for an empty set.

use std::collections::{BTreeMap, BTreeSet};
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

/// Removes a member from the key's set, and the set if that empties it.
pub fn remove_member<K: Ord, V: Ord>(sets: &mut BTreeMap<K, BTreeSet<V>>, key: &K, member: &V) {
    let Some(set) = sets.get_mut(key) else { return };
    set.remove(member);
    if set.is_empty() {
        sets.remove(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_is_removed_with_its_last_member() {
        let mut sets = BTreeMap::from([('a', BTreeSet::from([1, 2])), ('b', BTreeSet::from([1]))]);

        for key in ['a', 'b', 'c'] {
            remove_member(&mut sets, &key, &1);
        }

        assert_eq!(sets, BTreeMap::from([('a', BTreeSet::from([2]))]));
    }

    #[test]
    fn count_is_removed_at_zero() {
        let mut counts = BTreeMap::from([('a', 2_u32), ('b', 1)]);

        assert_eq!([(); 3].map(|()| decrement(&mut counts, &'a', 1)), [Some(1), Some(0), None]);
        assert_eq!(counts, BTreeMap::from([('b', 1)]));
    }
}
