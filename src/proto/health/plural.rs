//! Counts in messages.

/// Formats a count with the singular or plural noun: `1 node`, `2 nodes`.
pub fn count(number: u64, singular: &str, plural: &str) -> String {
    format!("{number} {}", if number == 1 { singular } else { plural })
}
