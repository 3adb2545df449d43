//! Shows what the host name in an address stands for. These calls may block on DNS.

use std::net::{IpAddr, ToSocketAddrs};

use dfs_proto::types::Address;

use super::probe::has_name;

/// Empty if the address has no host name, or an unknown one.
pub fn resolve_name(address: &Address) -> Vec<IpAddr> {
    let found = has_name(address).then(|| address.to_string().to_socket_addrs().ok());
    found.flatten().into_iter().flatten().map(|target| target.ip()).collect()
}

/// Warns if listening at `address` binds a loopback address although its name does not say so.
/// Debian and Ubuntu map a machine's own name to 127.0.1.1.
pub fn loopback_warning(address: &Address) -> Option<String> {
    let ip = *resolve_name(address).first()?;
    let cause = "on this machine (see /etc/hosts), so other machines cannot connect";
    (ip.is_loopback() && !address.is_local())
        .then(|| format!("{address} resolves to the loopback address {ip} {cause}"))
}
