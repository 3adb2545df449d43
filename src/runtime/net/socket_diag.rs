//! Asks Linux who owns a TCP socket of this network namespace, with sock_diag(7).
//!
//! Each question is one lookup in the kernel's hash table. Reading `/proc/net/tcp` instead would
//! walk the whole table, and stall the event loop on a busy host.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;

use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, connect, recv, send,
    socket,
};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// A lookup with this interface also finds the sockets that are bound to it.
const LOOPBACK_INTERFACE: u32 = 1;

/// The sizes of `nlmsghdr`, `inet_diag_req_v2` and `inet_diag_msg`.
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: usize = 56;
const REPLY_BYTES: usize = 72;
/// Offsets in `inet_diag_msg`.
const STATE_AT: usize = 1;
const UID_AT: usize = 64;
const INODE_AT: usize = 68;

/// TCP states, as Linux numbers them.
const ESTABLISHED: u8 = 1;
const FIN_WAIT1: u8 = 4;
const FIN_WAIT2: u8 = 5;
const LISTEN: u8 = 10;

/// The owner of the socket at `local` that is connected to `remote`. `None` if no process has such
/// a socket open.
pub(super) fn connection_owner(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<u32>> {
    // A client may shut down its sending side, and still wait for the reply.
    owner(local, remote, &[ESTABLISHED, FIN_WAIT1, FIN_WAIT2])
}

/// The owner of the socket that would accept a connection to `address`.
pub(super) fn listener_owner(address: SocketAddr) -> io::Result<Option<u32>> {
    let nobody: IpAddr = match address.ip().to_canonical() {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    owner(address, SocketAddr::new(nobody, 0), &[LISTEN])
}

fn owner(local: SocketAddr, remote: SocketAddr, states: &[u8]) -> io::Result<Option<u32>> {
    let (kind, protocol) = (SockType::Datagram, SockProtocol::NetlinkSockDiag);
    let netlink = socket(AddressFamily::Netlink, kind, SockFlag::SOCK_CLOEXEC, protocol)?;
    connect(netlink.as_raw_fd(), &NetlinkAddr::new(0, 0))?;
    send(netlink.as_raw_fd(), &request(local, remote), MsgFlags::empty())?;

    // The kernel has replied by the time `send` returns. The optional attributes are cut off.
    let mut reply = [0; HEADER_BYTES + REPLY_BYTES];
    let length = recv(netlink.as_raw_fd(), &mut reply, MsgFlags::MSG_DONTWAIT)?;
    let kind = u16::from_ne_bytes([reply[4], reply[5]]);
    let body = &reply[HEADER_BYTES..];
    let word = |at: usize| u32::from_ne_bytes([body[at], body[at + 1], body[at + 2], body[at + 3]]);
    if i32::from(kind) == libc::NLMSG_ERROR {
        return match word(0).cast_signed().wrapping_neg() {
            libc::ENOENT => Ok(None),
            errno => Err(io::Error::from_raw_os_error(errno)),
        };
    }
    if kind != SOCK_DIAG_BY_FAMILY || length < reply.len() {
        return Err(io::ErrorKind::InvalidData.into());
    }

    // Without a connection, the lookup returns whatever listens on that port. And a socket that was
    // closed, as in TIME_WAIT, has no inode, and seems to belong to root.
    let is_open = states.contains(&body[STATE_AT]) && word(INODE_AT) != 0;
    Ok(is_open.then(|| word(UID_AT)))
}

/// Encodes a lookup of one socket. Linux files IPv4-mapped connections under IPv4.
fn request(local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
    let family = if local.ip().to_canonical().is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let mut bytes = Vec::new();
    bytes.extend(((HEADER_BYTES + REQUEST_BYTES) as u32).to_ne_bytes());
    bytes.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    bytes.extend((libc::NLM_F_REQUEST as u16).to_ne_bytes());
    bytes.resize(HEADER_BYTES, 0);

    bytes.extend([family as u8, libc::IPPROTO_TCP as u8, 0, 0]);
    bytes.extend(u32::MAX.to_ne_bytes()); // Any state.
    bytes.extend(local.port().to_be_bytes());
    bytes.extend(remote.port().to_be_bytes());
    for address in [local, remote] {
        match address.ip().to_canonical() {
            IpAddr::V4(ip) => bytes.extend(ip.octets().into_iter().chain([0; 12])),
            IpAddr::V6(ip) => bytes.extend(ip.octets()),
        }
    }
    bytes.extend(LOOPBACK_INTERFACE.to_ne_bytes());
    bytes.extend(u64::MAX.to_ne_bytes()); // Any cookie.
    bytes
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::net::{Shutdown, TcpListener, TcpStream};

    use super::*;
    use crate::net::private_socket::effective_uid;

    #[test]
    fn finds_owners_in_every_address_family() {
        for (listen, dial) in [
            ("127.0.0.1:0", "127.0.0.1"),
            ("127.3.2.1:0", "127.3.2.1"),
            ("127.0.0.1:0", "::ffff:127.0.0.1"),
            ("[::ffff:127.0.0.1]:0", "127.0.0.1"),
            ("[::1]:0", "::1"),
        ] {
            let has_ipv6 = TcpListener::bind("[::1]:0").is_ok();
            if !has_ipv6 && (listen.starts_with('[') || dial.contains(':')) {
                continue;
            }
            let listener = TcpListener::bind(listen).unwrap();
            let port = listener.local_addr().unwrap().port();
            let address = SocketAddr::new(dial.parse().unwrap(), port);
            let _client = TcpStream::connect(address).unwrap();
            let (server, peer) = listener.accept().unwrap();

            let owner = connection_owner(peer, server.local_addr().unwrap()).unwrap();
            assert_eq!(owner, Some(effective_uid()), "{listen} from {dial}");
            assert_eq!(listener_owner(address).unwrap(), owner, "{listen} from {dial}");
        }
    }

    #[test]
    fn closed_socket_has_no_owner() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).unwrap();
        let (mut server, peer) = listener.accept().unwrap();

        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(server.read(&mut [0]).unwrap(), 0);
        assert_eq!(connection_owner(peer, address).unwrap(), Some(effective_uid()));

        drop(client);
        assert_eq!(connection_owner(peer, address).unwrap(), None);
        drop(server);
        assert_eq!(connection_owner(peer, address).unwrap(), None, "in TIME_WAIT");
    }

    #[test]
    fn listener_does_not_pass_for_a_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(connection_owner(address, "127.0.0.1:1".parse().unwrap()).unwrap(), None);
    }
}
