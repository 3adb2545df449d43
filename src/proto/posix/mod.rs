//! POSIX rules that nodes and clients apply identically: locks, extended attributes and pages.

pub(crate) mod acl;
pub mod locks;
pub mod pages;
pub mod xattr;
pub(crate) mod xattr_rules;
