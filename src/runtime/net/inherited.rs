//! What a child process inherits so that it can connect while the name service is down.

use dfs_proto::types::Address;

use super::Net;
use super::resolver::KnownHosts;

/// Returns the resolved hosts, and looks up those of `addresses` for the next call.
pub fn known_hosts(net: &mut Net, addresses: &[&Address]) -> KnownHosts {
    addresses.iter().for_each(|address| _ = net.resolver.resolve(net.now, address));
    net.resolver.known_hosts()
}
