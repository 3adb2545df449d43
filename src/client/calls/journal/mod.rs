//! Changes metadata locally.

mod delegations;
mod file_data;
mod flush;
pub(super) mod local;
mod local_attributes;
