//! POSIX and Linux file system semantics, as applications see them.

mod differential;
mod file_handles;
mod locks;
mod mapped_costs;
mod mapped_locks;
mod semantics;
mod space;
mod xattrs;
