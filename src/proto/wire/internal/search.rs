//! The search delegation, with which several sessions can use a directory that they keep changing.
//!
//! Linux checks a directory's permissions for every path through it. A read delegation would answer
//! those checks, but it also covers the times, so each change of an entry recalls it. Lustre and
//! CephFS separate the two in the same way.

use crate::types::Delegation;

/// Covers a directory's owner, mode and ACLs, but neither its times nor its link count. It survives
/// other sessions' changes of entries, and nothing else.
pub const SEARCH_DELEGATION: Delegation = Delegation::SEARCH;
