//! Checks that the process at the other end of a local connection belongs to this process's user or
//! to root. A cluster without a secret has no other authentication.

use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::{fmt, fs, io};

use mio::net::TcpStream;
use nix::sys::socket::{getsockopt, sockopt};

use crate::net::private_socket::{self, effective_uid};
use crate::net::socket_diag;
use crate::net::stream::{Listener, Stream};
use crate::options::error_text;

/// The default of the sysctl `kernel.overflowuid`.
const OVERFLOW_UID: u32 = 65534;

/// Why a peer is not known to be this process's user or root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Stranger {
    User(u32),
    /// It has the UID that stands for all users who are not mapped into this user namespace.
    Unmapped,
    /// No process in this network namespace has the socket open.
    NoOwner,
    /// Linux did not answer, for this reason.
    Unknown(String),
}

impl fmt::Display for Stranger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Stranger::User(uid) => write!(f, "another user (UID {uid})"),
            Stranger::Unmapped => write!(f, "a user who is not mapped into this user namespace"),
            Stranger::NoOwner => write!(f, "an unknown user (sock_diag finds no such socket)"),
            Stranger::Unknown(cause) => write!(f, "an unknown user ({cause})"),
        }
    }
}

/// What a refused peer is told. The number is the body of a refusal with the status
/// `SecretMissing`. Releases before 0.9.0 ignore it, and ask their user for a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refusal {
    OtherUser = 1,
    UnknownUser = 2,
}

impl Refusal {
    pub(crate) fn of(stranger: &Stranger) -> Refusal {
        match stranger {
            Stranger::User(_) | Stranger::Unmapped => Refusal::OtherUser,
            Stranger::NoOwner | Stranger::Unknown(_) => Refusal::UnknownUser,
        }
    }

    pub(super) fn decode(body: &[u8]) -> Option<Refusal> {
        [Refusal::OtherUser, Refusal::UnknownUser].into_iter().find(|it| body == [*it as u8])
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("without a secret, it serves only its own user and root")?;
        if *self == Refusal::UnknownUser {
            f.write_str(", and it cannot tell who you are (its log says why)")?;
        }
        f.write_str(
            "; to share it, start it with --secret-file and hand out keys (`dfs keygen`), or with \
             --insecure to admit every user",
        )
    }
}

/// Checks the other end of a connection, which must have been accepted.
pub(crate) fn check_peer(stream: &Stream) -> Result<(), Stranger> {
    match stream {
        Stream::Tcp(stream) => check_tcp_peer(stream),
        Stream::Unix(stream) => {
            // Linux has checked the directory's mode, which is exact in any user namespace.
            let ends = [stream.local_addr(), stream.peer_addr()];
            let mut paths = ends.iter().flatten().filter_map(|end| end.as_pathname());
            if paths.any(private_socket::is_private) { Ok(()) } else { check_unix_peer(stream) }
        }
    }
}

fn check_tcp_peer(stream: &TcpStream) -> Result<(), Stranger> {
    let (Ok(peer), Ok(local)) = (stream.peer_addr(), stream.local_addr()) else {
        return Err(Stranger::NoOwner);
    };
    let owner = socket_diag::connection_owner(peer, local);

    // After a reset, its data can still be read, while a new connection has the same addresses.
    stream.peer_addr().map_err(|_| Stranger::NoOwner)?;
    check_owner(owner)
}

pub(crate) fn check_unix_peer(stream: &impl AsFd) -> Result<(), Stranger> {
    let credentials = getsockopt(stream, sockopt::PeerCredentials);
    check_uid(credentials.map_err(|error| Stranger::Unknown(error.to_string()))?.uid())
}

/// Checks the process that listens at a loopback address.
pub(crate) fn check_tcp_listener(address: SocketAddr) -> Result<(), Stranger> {
    check_owner(socket_diag::listener_owner(address))
}

/// Checks that this process would recognize its own user at its listener.
pub(super) fn check_self(listener: &Listener) -> Result<(), Stranger> {
    match listener {
        Listener::Tcp(listener) => {
            check_owner(listener.local_addr().and_then(socket_diag::listener_owner))
        }
        Listener::Unix { path, .. } if private_socket::is_private(path) => Ok(()),
        Listener::Unix { .. } => check_uid(effective_uid()),
    }
}

fn check_owner(owner: io::Result<Option<u32>>) -> Result<(), Stranger> {
    match owner {
        Ok(Some(uid)) => check_uid(uid),
        Ok(None) => Err(Stranger::NoOwner),
        Err(error) if error.raw_os_error() == Some(libc::EAFNOSUPPORT) => Err(Stranger::Unknown(
            "netlink sockets are not allowed; in a systemd unit, add AF_NETLINK to \
             RestrictAddressFamilies"
                .into(),
        )),
        Err(error) => Err(Stranger::Unknown(format!("sock_diag: {}", error_text(&error)))),
    }
}

fn check_uid(uid: u32) -> Result<(), Stranger> {
    let overflow = fs::read_to_string("/proc/sys/kernel/overflowuid").unwrap_or_default();
    let maps_all = || maps_all_users(&fs::read_to_string("/proc/self/uid_map").unwrap_or_default());
    // A kernel without user namespaces has no map.
    let has_one_namespace =
        || !overflow.is_empty() && fs::exists("/proc/self/uid_map").is_ok_and(|exists| !exists);

    if uid == overflow.trim().parse().unwrap_or(OVERFLOW_UID) && !maps_all() && !has_one_namespace()
    {
        Err(Stranger::Unmapped)
    } else if uid == effective_uid() || uid == 0 {
        Ok(())
    } else {
        Err(Stranger::User(uid))
    }
}

/// Whether the ranges of a `uid_map` cover all UIDs. They cannot overlap.
fn maps_all_users(map: &str) -> bool {
    let lengths =
        map.lines().filter_map(|line| line.split_whitespace().nth(2)?.parse::<u64>().ok());
    lengths.sum::<u64>() >= u32::MAX.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_own_user_and_root_are_admitted() {
        assert_eq!(check_uid(0), Ok(()));
        assert_eq!(check_uid(effective_uid()), Ok(()));
        assert_eq!(check_uid(4_000_000), Err(Stranger::User(4_000_000)));
    }

    #[test]
    fn partial_maps_are_recognized() {
        assert!(maps_all_users("         0          0 4294967295\n"));
        assert!(maps_all_users("0 0 1\n1 1 4294967294\n"));
        assert!(!maps_all_users("0 0 1\n65534 65534 1\n"));
        assert!(!maps_all_users(""));
    }

    #[test]
    fn failed_lookup_refuses_and_names_the_cause() {
        let error = io::Error::from_raw_os_error(libc::EAFNOSUPPORT);
        let stranger = check_owner(Err(error)).unwrap_err();
        assert!(stranger.to_string().contains("AF_NETLINK"), "{stranger}");
        assert_eq!(Refusal::of(&stranger), Refusal::UnknownUser);
        assert_eq!(check_owner(Ok(None)), Err(Stranger::NoOwner));
    }

    #[test]
    fn refusal_numbers_are_stable() {
        assert_eq!(Refusal::decode(&[1]), Some(Refusal::OtherUser));
        assert_eq!(Refusal::decode(&[2]), Some(Refusal::UnknownUser));
        assert_eq!(Refusal::decode(&[]), None);
    }
}
