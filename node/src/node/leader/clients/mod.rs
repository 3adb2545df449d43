//! Tracks how clients use the file system: their sessions, open files, lock waits and hot
//! directories.

pub(crate) mod evictions;
pub(crate) mod hot_directories;
pub(crate) mod locks;
pub(crate) mod mount_risks;
pub(crate) mod open_files;
pub(crate) mod refusals;
pub(crate) mod roster;
pub(crate) mod save_snapshots;
pub(crate) mod sessions;
pub(crate) mod shortage;
pub(crate) mod upload_turns;
