//! The command line.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Parser, Subcommand};
use dfs::types::Address;
use dfs_runtime::options::{LogFormat, parse_addresses, parse_duration, parse_size};

/// The alias makes clap parse the whole list from one value.
type Addresses = Vec<Address>;

/// Provides Kubernetes volumes from a dfs cluster
#[derive(Parser)]
#[command(name = "dfs-csi", version = dfs_runtime::version::version_text())]
pub struct Args {
    #[command(subcommand)]
    pub(crate) role: Role,
    /// The Unix socket to listen on
    #[arg(long, global = true, env = "CSI_ENDPOINT", default_value = "unix:///csi/csi.sock",
          value_parser = parse_endpoint)]
    pub(crate) endpoint: PathBuf,
    /// The provisioner name in StorageClasses. Use a different one for each dfs cluster
    #[arg(long, global = true, value_name = "NAME", default_value = "dfs.csi",
          value_parser = parse_driver_name)]
    pub(crate) driver_name: String,
    /// How long a request waits for the cluster or the mount
    #[arg(long, global = true, value_name = "TIME", default_value = "30s",
          value_parser = parse_duration)]
    pub(crate) timeout: Duration,
    /// Log level: error, warn, info or debug
    #[arg(long, global = true, value_name = "LEVEL", default_value = "info")]
    pub(crate) log: String,
    /// Log format: text or json
    #[arg(long, global = true, value_name = "FORMAT", default_value = "text")]
    pub(crate) log_format: LogFormat,
}

#[derive(Subcommand)]
pub(crate) enum Role {
    /// Create, expand, snapshot and delete volumes. Run one per cluster
    Controller(Cluster),
    /// Bind-mount volumes for pods. Run one per machine
    Node {
        /// This machine's Kubernetes node name
        #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
        node_id: String,
        /// Where dfs-mount mounts the cluster
        #[arg(long, value_name = "DIR", default_value = "/var/lib/dfs/mnt")]
        mount: PathBuf,
    },
    /// Check that the cluster can safely change to these nodes, this memory and this release
    CheckUpgrade(Upgrade),
    /// Check that the cluster holds no volumes, snapshots or other files
    CheckUninstall(Cluster),
}

#[derive(clap::Args)]
pub(crate) struct Cluster {
    /// Comma-separated addresses of dfs nodes
    #[arg(long, env = "DFS_NODES", value_name = "ADDRS", value_parser = parse_addresses)]
    pub nodes: Addresses,
    /// The cluster's secret. A client key is enough
    #[arg(long, env = "DFS_SECRET_FILE", value_name = "FILE")]
    pub secret_file: Option<PathBuf>,
}

#[derive(clap::Args)]
pub(crate) struct Upgrade {
    #[command(flatten)]
    pub cluster: Cluster,
    /// The new --memory of each node
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub memory: u64,
    /// The number of nodes before the upgrade
    #[arg(long, env = "DFS_INSTALLED_COUNT", value_name = "N")]
    pub installed_count: Option<usize>,
    /// The driver name before the upgrade
    #[arg(long, env = "DFS_INSTALLED_DRIVER_NAME", value_name = "NAME")]
    pub installed_driver_name: Option<String>,
}

fn parse_endpoint(text: &str) -> Result<PathBuf, &'static str> {
    let path = text.strip_prefix("unix://").or(text.strip_prefix("unix:")).unwrap_or(text);
    path.starts_with('/').then(|| path.into()).ok_or("expected unix:///path/to/socket")
}

fn parse_driver_name(name: &str) -> Result<String, &'static str> {
    let is_valid = (1..=63).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '.')
        && name.trim_matches(['-', '.']) == name;
    is_valid.then(|| name.into()).ok_or("expected a domain name of at most 63 characters")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_is_an_absolute_socket_path() {
        for text in ["unix:///a/b", "unix:/a/b", "/a/b"] {
            assert_eq!(parse_endpoint(text), Ok("/a/b".into()));
        }
        for text in ["", "unix://a/b", "tcp://localhost:1"] {
            assert!(parse_endpoint(text).is_err(), "{text}");
        }
    }

    #[test]
    fn driver_name_is_a_short_domain_name() {
        assert!(parse_driver_name(&"a".repeat(63)).is_ok());
        for name in ["", "a/b", ".a", "a-", &"a".repeat(64)] {
            assert!(parse_driver_name(name).is_err(), "{name}");
        }
    }
}
