//! Cluster behavior: formation, failures, repair, limits and monitoring.

mod compression;
mod faults;
mod files;
mod groups;
mod http;
mod listing;
mod maintenance;
mod memory;
mod processes;
mod quotas;
mod repair;
mod replicas;
mod saves;
