//! The FUSE daemon: lifecycle, options, caching and coherence between mounts.

mod access_times;
mod busy_directories;
mod bystanders;
mod caches;
mod daemon;
mod data_sets;
mod deadlock;
mod handover;
mod lifecycle;
mod logging;
mod long_lived;
mod model;
mod options;
mod outages;
mod page_cache;
mod permissions;
mod polling;
mod renames;
mod workers;
mod writeback;
