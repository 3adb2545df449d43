//! The FUSE daemon: lifecycle, options, caching and coherence between mounts.

mod caches;
mod daemon;
mod deadlock;
mod lifecycle;
mod model;
mod options;
mod workers;
mod writeback;
