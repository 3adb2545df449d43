//! The methods of [`Node`](super::Node) that connect its components. They route requests,
//! responses and committed entries, and drive changes of membership and role. This module has no
//! state of its own.

mod claims;
mod commits;
mod fsck;
mod lifecycle;
mod report;
mod requests;
mod responses;
mod role;
mod saves;
mod sessions;
