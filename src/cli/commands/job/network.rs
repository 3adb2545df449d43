//! Chooses the listen address of a job's node, and checks that hosts can reach each other's nodes.

use std::net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs, UdpSocket};
use std::time::Duration;

use dfs_proto::types::Address;
use nix::ifaddrs::getifaddrs;

use crate::failure::error_text;

/// How long a node may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Placeholder port for name and route lookups. Nothing is sent to it.
const ANY_PORT: u16 = 9;

/// The environment variable in which sshd passes both endpoints of the connection.
const SSH_CONNECTION: &str = "SSH_CONNECTION";

/// Returns the local address of the incoming ssh connection, unless it is a loopback address.
pub(crate) fn ssh_address() -> Option<IpAddr> {
    server_address(&std::env::var(SSH_CONNECTION).ok()?)
}

fn server_address(connection: &str) -> Option<IpAddr> {
    // Format: `CLIENT_IP CLIENT_PORT SERVER_IP SERVER_PORT`.
    connection.split(' ').nth(2)?.parse().ok().filter(|address: &IpAddr| !address.is_loopback())
}

/// Returns the address at which other hosts can reach this one. In order of preference: the address
/// in `network`, the local address of the ssh connection, the source address of the route to
/// `peer`, or loopback if there is no other host.
pub(crate) fn listen_address(
    network: Option<&str>,
    peer: Option<IpAddr>,
) -> Result<IpAddr, String> {
    if let Some(network) = network {
        return choose(network, &interfaces()?);
    }
    let loopback = || Ok(IpAddr::from([127, 0, 0, 1]));
    ssh_address().map(Ok).or_else(|| peer.map(source_address)).unwrap_or_else(loopback)
}

/// Whether `name` resolves to an address of this machine.
pub(crate) fn resolves_to_local(name: &str) -> bool {
    let local_interfaces = interfaces().unwrap_or_default();
    let resolves_to_local = |address: IpAddr| {
        address.is_loopback() || local_interfaces.iter().any(|(_, other)| *other == address)
    };
    (name, ANY_PORT)
        .to_socket_addrs()
        .is_ok_and(|mut found| found.any(|one| resolves_to_local(one.ip())))
}

/// The addresses of this machine, with the names of their interfaces.
fn interfaces() -> Result<Vec<(String, IpAddr)>, String> {
    let failed = |error| format!("cannot list the addresses of this machine: {error}");
    let found = getifaddrs().map_err(failed)?.filter_map(|interface| {
        let storage = interface.address?;
        let v4 = storage.as_sockaddr_in().map(|address| IpAddr::from(address.ip()));
        let v6 = || storage.as_sockaddr_in6().map(|address| IpAddr::from(address.ip()));
        Some((interface.interface_name, v4.or_else(v6)?))
    });
    // Skip link-local addresses: each peer would have to add its own interface as the scope.
    let is_link_local =
        |address: &IpAddr| matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
    Ok(found.filter(|(_, address)| !is_link_local(address)).collect())
}

/// Returns the first address in `network`, an interface name or a CIDR range such as 10.1.0.0/16.
fn choose(network: &str, interfaces: &[(String, IpAddr)]) -> Result<IpAddr, String> {
    let fits = |(name, address): &&(String, IpAddr)| {
        name == network || contains(network, *address).unwrap_or(false)
    };
    let found = interfaces.iter().find(fits).map(|(_, address)| *address);
    found.ok_or_else(|| {
        let candidates = interfaces.iter().filter(|(_, address)| !address.is_loopback());
        let candidates: Vec<String> =
            candidates.map(|(name, address)| format!("{name} {address}")).collect();
        format!("no address in network {network}, only {}", candidates.join(", "))
    })
}

/// Whether the CIDR range contains `address`. Returns `None` if `range` is malformed.
fn contains(range: &str, address: IpAddr) -> Option<bool> {
    let (first, length) = range.split_once('/')?;
    let (first, length): (IpAddr, u32) = (first.parse().ok()?, length.parse().ok()?);
    let same = |first: u128, address: u128, bits: u32| {
        let ignored = bits.checked_sub(length)?;
        Some(first.checked_shr(ignored) == address.checked_shr(ignored))
    };
    match (first, address) {
        (IpAddr::V4(first), IpAddr::V4(address)) => {
            same(first.to_bits().into(), address.to_bits().into(), 32)
        }
        (IpAddr::V6(first), IpAddr::V6(address)) => same(first.to_bits(), address.to_bits(), 128),
        _ => Some(false),
    }
}

/// Returns the source address of the route to `peer`, without sending a packet.
fn source_address(peer: IpAddr) -> Result<IpAddr, String> {
    let any: IpAddr = if peer.is_ipv4() { [0; 4].into() } else { [0u16; 8].into() };
    let local_address = UdpSocket::bind((any, 0)).and_then(|socket| {
        socket.connect((peer, ANY_PORT))?;
        socket.local_addr()
    });
    local_address
        .map(|address| address.ip())
        .map_err(|error| format!("cannot reach {peer}: {}", error_text(&error)))
}

/// Fails if one of the nodes cannot be reached from here.
pub(crate) fn check_reachable(nodes: &[Address]) -> Result<(), String> {
    nodes.iter().try_for_each(|node| {
        let Address::Tcp { host, port } = node else { return Ok(()) };
        let connected = (host.as_str(), *port).to_socket_addrs().and_then(|mut found| {
            let address: Option<SocketAddr> = found.next();
            let address = address.ok_or(std::io::ErrorKind::AddrNotAvailable)?;
            TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)
        });
        connected.map(drop).map_err(|error| {
            format!(
                "cannot reach the node at {node} ({}); choose a network that connects all \
                hosts with --network, or a port that their firewalls allow with --port",
                error_text(&error)
            )
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_reachable_address() {
        let server = |connection: &str| server_address(connection).map(|found| found.to_string());
        assert_eq!(server("10.0.0.9 4711 10.0.0.1 22").as_deref(), Some("10.0.0.1"));
        assert_eq!(server("fd00::9 4711 fd00::1 22").as_deref(), Some("fd00::1"));
        assert_eq!(server("127.0.0.1 4711 127.0.0.1 22"), None);
        let loopback: IpAddr = [127, 0, 0, 1].into();
        assert_eq!(source_address([127, 0, 0, 2].into()), Ok(loopback));
        assert_eq!(listen_address(Some("lo"), None), Ok(loopback));
        assert!(resolves_to_local("localhost") && !resolves_to_local("192.0.2.1"));
    }

    #[test]
    fn selects_by_interface_or_cidr() {
        let interfaces: Vec<(String, IpAddr)> =
            [("lo", "127.0.0.1"), ("eth0", "10.0.3.4"), ("ib0", "10.1.3.4"), ("ib0", "fd00::4")]
                .map(|(name, address)| (name.to_string(), address.parse().unwrap()))
                .to_vec();
        let chosen = |network| choose(network, &interfaces).map(|found| found.to_string());
        for (network, expected) in [
            ("ib0", "10.1.3.4"),
            ("10.1.0.0/16", "10.1.3.4"),
            ("10.0.3.4/32", "10.0.3.4"),
            ("fd00::/8", "fd00::4"),
            ("0.0.0.0/0", "127.0.0.1"),
        ] {
            assert_eq!(chosen(network).as_deref(), Ok(expected), "{network}");
        }
        for network in ["eth1", "10.2.0.0/16", "10.1.0.0/33", "10.1.0.0"] {
            let error = chosen(network).unwrap_err();
            assert!(error.contains("only eth0 10.0.3.4, ib0 10.1.3.4"), "{error}");
        }
    }
}
