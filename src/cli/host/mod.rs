//! Access to the local machine: accounts, mounts, processes and files.

pub(crate) mod accounts;
pub(crate) mod fstab;
pub(crate) mod identity;
pub(crate) mod kernel;
pub(crate) mod local_file;
pub(crate) mod mount_requirements;
pub(crate) mod mounts;
pub(crate) mod process;
