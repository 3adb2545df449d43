//! Former method names and log targets, kept so that existing code and log filters still work.

use crate::net::Net;
use crate::secret::Secret;

#[doc(hidden)]
impl Net {
    pub fn take_searcher(&mut self) -> Option<String> {
        self.take_stale_dialer()
    }
}

#[doc(hidden)]
impl Secret {
    pub fn lets_read(&self, text: &str) -> bool {
        self.accepts_password(text)
    }
}

#[cfg(feature = "programs")]
pub mod log_filter {
    /// The former and current paths of modules that log. An entry also covers submodules.
    const MOVED_TARGETS: &[(&str, &str)] = &[
        ("dfs::args", "dfs_runtime::options"),
        ("dfs::cli", "dfs_cli"),
        ("dfs::cli::copy", "dfs_cli::commands::copy"),
        ("dfs::cli::save", "dfs_cli::commands::save"),
        ("dfs::cli::save::saving", "dfs_cli::commands::save::create"),
        ("dfs::client", "dfs_client"),
        ("dfs::client::api", "dfs_client::blocking"),
        ("dfs::client::calls::batches", "dfs_client::calls::journal::flush"),
        ("dfs::net", "dfs_runtime::net"),
        ("dfs::peers", "dfs_proto::peers"),
        ("dfs::secret", "dfs_runtime::secret"),
        ("dfs_client::calls::journal_flush", "dfs_client::calls::journal::flush"),
        ("dfs_client::calls::rewrites", "dfs_client::calls::steps::rewrite"),
        ("dfs_mount::embedded", "dfs_mount::process::embedded"),
        ("dfs_mount::guard", "dfs_mount::process::abort_on_exit"),
        ("dfs_mount::mapped_space", "dfs_mount::fs::mmap::reservations"),
        ("dfs_mount::mounting", "dfs_mount::process::mounting"),
        ("dfs_mount::notifier", "dfs_mount::fuse::notifier"),
        ("dfs_mount::run", "dfs_mount::process::run"),
        ("dfs_mount::server", "dfs_mount::fuse::server"),
        ("dfs_node::node::clock", "dfs_node::node::replication::clock"),
        ("dfs_node::node::commits", "dfs_node::node::dispatch::commits"),
        ("dfs_node::node::forming", "dfs_node::node::membership::formation"),
        ("dfs_node::node::halting", "dfs_node::node::replication::divergence"),
        ("dfs_node::node::joining", "dfs_node::node::membership::join"),
        ("dfs_node::node::leader::caching", "dfs_node::node::leader::coherence::caching"),
        ("dfs_node::node::leader::locks", "dfs_node::node::leader::clients::locks"),
        ("dfs_node::node::leader::members", "dfs_node::node::leader::cluster::members"),
        ("dfs_node::node::leader::sessions", "dfs_node::node::leader::clients::sessions"),
        ("dfs_node::node::leader::trees", "dfs_node::node::leader::cluster::divergence"),
        ("dfs_node::node::leader::whole_trees", "dfs_node::node::leader::coherence::subtrees"),
        ("dfs_node::node::leaving", "dfs_node::node::membership::leave"),
        ("dfs_node::node::lifecycle", "dfs_node::node::dispatch::lifecycle"),
        ("dfs_node::node::outside", "dfs_node::node::dispatch::role"),
        ("dfs_node::node::repair", "dfs_node::node::data::repair"),
        ("dfs_node::node::replica", "dfs_node::node::replication::store"),
        ("dfs_node::node::requests", "dfs_node::node::dispatch::requests"),
        ("dfs_node::node::responses", "dfs_node::node::dispatch::responses"),
        ("dfs_node::node::returning", "dfs_node::node::membership::rejoin"),
        ("dfs_node::node::snapshots", "dfs_node::node::replication::snapshots"),
        ("dfs_node::node::storage", "dfs_node::node::data::storage"),
        ("dfs_node::raft::lost_leader", "dfs_node::raft::fast_election"),
    ];

    /// Extends a `RUST_LOG` filter so that directives for former module paths still apply.
    pub fn translate(filter: &str) -> String {
        let mut directives: Vec<(&str, &str)> = filter
            .split(',')
            .map(|text| text.split_at(text.find(['[', '=']).unwrap_or(text.len())))
            .collect();
        // The last directive for a target wins, so emit more specific directives later and append
        // the original filter at the end.
        directives.sort_by_key(|(target, _)| target.len());
        let mut translated = String::new();
        for (target, settings) in directives {
            for (old, new) in MOVED_TARGETS {
                let submodule = match target.strip_prefix(old) {
                    Some(rest) if rest.starts_with("::") => rest,
                    _ if old.starts_with(target) && !new.starts_with(target) => "",
                    _ => continue,
                };
                translated += &format!("{new}{submodule}{settings},");
            }
        }
        translated + filter
    }

    #[cfg(test)]
    mod tests {
        use super::translate;

        #[test]
        fn former_targets_are_translated() {
            for (filter, added) in [
                ("warn,dfs::net=debug", "dfs_runtime::net=debug"),
                ("dfs::client::core=trace", "dfs_client::core=trace"),
                ("dfs_mount::run", "dfs_mount::process::run"),
                ("dfs_node::node::joining=off", "dfs_node::node::membership::join=off"),
                ("dfs::secret=off,dfs::s=info", "dfs_runtime::secret=info,dfs_runtime::secret=off"),
            ] {
                assert_eq!(translate(filter), format!("{added},{filter}"));
            }
        }

        #[test]
        fn other_filters_are_unchanged() {
            for filter in ["", "info", "dfs=debug", "dfs_node::node::replication=debug"] {
                assert_eq!(translate(filter), filter);
            }
        }
    }
}
