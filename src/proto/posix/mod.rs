//! POSIX rules that nodes and clients apply identically: locks, extended attributes and pages.

pub mod acl;
pub mod locks;
pub mod pages;
pub mod xattr;
pub mod xattr_rules;
