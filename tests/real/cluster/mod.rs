//! Cluster behavior: formation, failures, repair, limits and monitoring.

mod compression;
mod faults;
mod files;
mod firewalls;
mod groups;
mod http;
mod library;
mod listing;
mod maintenance;
mod memory;
mod placement;
mod processes;
mod quotas;
mod repair;
mod replicas;
mod saves;
mod workers;

/// Whether the status shows just two replicas of each chunk, on its placement targets. An upload
/// that meets a slow node leaves others for a while, which keep a test from losing data on purpose.
fn is_placed_by_hash(status: &serde_json::Value) -> bool {
    let nodes = status["nodes"].as_array().into_iter().flatten();
    let replicas: u64 = nodes.filter_map(|node| node["chunks"].as_u64()).sum();
    status["referenced_chunks"].as_u64().is_some_and(|chunks| replicas == 2 * chunks)
        && status["repair"]["misplaced_chunks"] == 0
}
