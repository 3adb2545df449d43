//! Fuzz target: the host-list parser of `dfs up`.

use dfs_cli::parse_host_file;
use dfs_proto::limits::NODES_MAX;
use dfs_test_support::allocator::assert_bounded_memory;

/// A short range expression can expand to a whole cluster, so every input gets the memory budget of
/// a host list of this size.
const FULL_LIST_BYTES: usize = 64 * NODES_MAX;

/// The input is a host file.
pub fn run(bytes: &[u8]) {
    match assert_bounded_memory(bytes.len() + FULL_LIST_BYTES, || parse_host_file(bytes)) {
        Ok(hosts) => {
            assert!(hosts.len() <= NODES_MAX);
            // ssh substitutes the host and user into shell commands such as `ProxyCommand`.
            let is_safe = |c: char| c.is_alphanumeric() || "-_.@:%[]".contains(c);
            for host in hosts {
                assert!(!host.starts_with('-') && host.chars().all(is_safe), "{host:?}");
            }
        }
        Err(error) => assert!(error.starts_with("line ") && error.len() < 1024, "{error}"),
    }
}
