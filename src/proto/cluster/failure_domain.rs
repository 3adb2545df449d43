//! Failure domains: the sets of nodes that may fail together.
//!
//! This is the only definition. The cluster map stores each member's domain as its `zone` (see
//! [`Member::with_default_zone`]), so placement, repair, voter selection and the client's `fsync`
//! compare that field. Use [`FailureDomain::of`] where the field may be empty, as in status
//! reports.

use std::fmt;

use super::map::Member;

/// A node's `--zone`, or by default its host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FailureDomain {
    Zone(String),
    Host(String),
}

impl FailureDomain {
    pub(crate) fn of(member: &Member) -> FailureDomain {
        match member.given_zone() {
            "" => FailureDomain::Host(member.host()),
            zone => FailureDomain::Zone(zone.into()),
        }
    }
}

impl fmt::Display for FailureDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FailureDomain::Zone(name) => write!(f, "zone {name}"),
            FailureDomain::Host(name) => write!(f, "host {name}"),
        }
    }
}
