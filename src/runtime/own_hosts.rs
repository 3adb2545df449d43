//! The names and addresses under which nodes on this machine may be known.

use std::net::IpAddr;

/// The IP addresses and the lowercase names of this machine. Omits what a sandbox hides.
pub fn own_hosts() -> Vec<String> {
    let addresses = nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|address| IpAddr::from(address.ip()));
        v4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
    });
    let name = nix::unistd::gethostname().ok().and_then(|name| name.into_string().ok());
    let names = [name.map(|name| name.to_ascii_lowercase()), own_machine(), network_stack()];
    addresses.map(|ip| ip.to_string()).chain(names.into_iter().flatten()).collect()
}

/// A name that all processes on this machine share: `DFS_MACHINE` if it is set.
pub fn own_machine() -> Option<String> {
    let given = std::env::var("DFS_MACHINE").ok().filter(|name| !name.is_empty());
    given.map(|name| name.to_ascii_lowercase()).or_else(network_stack)
}

/// Names the running kernel and the network namespace. Another namespace may be behind a real link.
fn network_stack() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = std::fs::read_link("/proc/thread-self/ns/net").ok()?;
    Some(format!("{} {}", boot.trim(), namespace.display()))
}

#[cfg(test)]
mod tests {
    #[test]
    fn loopback_is_an_own_host() {
        assert!(super::own_hosts().contains(&"127.0.0.1".to_string()));
    }
}
