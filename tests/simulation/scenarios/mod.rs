//! Scripted scenarios for races and limits that the random workloads would rarely reach.

mod budgets;
pub mod consistency;
pub mod covered_files;
mod dead_connections;
pub mod failover;
pub mod forks;
mod formation;
pub mod kept_pages;
mod keyless;
mod library_sessions;
pub mod locks;
mod losses;
mod mount_risks;
mod names;
pub mod page_cache;
mod patience;
pub mod power_loss;
mod quotas;
mod recovery;
mod replicas;
mod resizes;
mod revocation;
mod save_pins;
mod shedding;
mod streams;
mod vanished_workers;
pub mod workers;
