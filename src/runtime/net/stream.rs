//! Non-blocking stream and listener types that cover both TCP and Unix sockets.

use std::fs;
use std::io::{self, IoSlice, Write};
use std::mem::MaybeUninit;
use std::net::{Shutdown, SocketAddr, ToSocketAddrs};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::types::Address;
use mio::event::Source;
use mio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use mio::{Interest, Registry, Token};
use nix::sys::socket::{self, Backlog, setsockopt, sockopt};

use crate::net::liveness::{CHECK_INTERVAL, TcpState};
use crate::net::{fork, private_socket};

/// Buffer size for Unix sockets. TCP buffers are left alone, because setting a size disables
/// autotuning.
const UNIX_BUFFER_BYTES: usize = 4 << 20;

/// The listen backlog. All clients connect to a new leader at the same time, and an overflow costs
/// a client half a second. With a much longer backlog, dials would time out in the queue.
const BACKLOG: i32 = 1024;

/// The value of `TCP_USER_TIMEOUT`. By default, the kernel retransmits with exponential backoff for
/// 15 minutes, so a connection with no request deadlines would stay stuck long after an outage.
/// This is longer than `SEND_STALL_TIMEOUT`, which handles peers that are reachable but not
/// reading.
const USER_TIMEOUT_MILLIS: u32 = limits::SEND_STALL_TIMEOUT.as_millis() as u32 + 2000;

/// How often an idle outgoing connection is probed, so that firewalls do not forget it. This leaves
/// time for a second probe within the user timeout.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// A resolved address. A host name may resolve to several.
#[derive(Clone, Debug)]
pub enum Target {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

/// Resolves a listen address. May block on DNS.
fn resolve(address: &Address) -> io::Result<Vec<Target>> {
    match address {
        Address::Unix(path) => Ok(vec![Target::Unix(path.clone())]),
        Address::Tcp { host, port } => {
            Ok((host.as_str(), *port).to_socket_addrs()?.map(Target::Tcp).collect())
        }
    }
}

/// A connected or connecting socket.
#[derive(Debug)]
pub enum Stream {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl Stream {
    /// Starts to connect. When the socket becomes writable, [`Stream::is_connected`] returns the
    /// result.
    pub fn connect(target: &Target) -> io::Result<Stream> {
        let stream = match target {
            Target::Tcp(address) => Stream::Tcp(TcpStream::connect(*address)?),
            Target::Unix(path) => {
                let stream = UnixStream::connect(path)?;
                private_socket::check_listener(path, &stream)?;
                Stream::Unix(stream)
            }
        };
        fork::on_connect(stream.as_raw_fd());
        stream.tune();
        stream.set_probing(false);
        Ok(stream)
    }

    /// Enables TCP keepalives: frequent ones while `is_probing`, and otherwise rare ones.
    pub fn set_probing(&self, is_probing: bool) {
        let Stream::Tcp(stream) = self else { return };
        let idle = if is_probing { CHECK_INTERVAL } else { KEEPALIVE_INTERVAL };
        _ = setsockopt(stream, sockopt::TcpKeepIdle, &(idle.as_secs() as u32));
        _ = setsockopt(stream, sockopt::TcpKeepInterval, &(CHECK_INTERVAL.as_secs() as u32));
        _ = setsockopt(stream, sockopt::KeepAlive, &true);
    }

    /// Keeps the kernel from giving up on the connection while its session may exist. It would then
    /// answer the node with a reset, as after an exit, although this process may only be stopped.
    pub(super) fn outlast_outages(&self) {
        let Stream::Tcp(stream) = self else { return };
        let timeout = 2 * limits::SESSION_EXPIRY_DELAY;
        _ = setsockopt(stream, sockopt::TcpUserTimeout, &(timeout.as_millis() as u32));
    }

    /// Reads `TCP_INFO`. If that fails, the connection looks healthy.
    #[expect(unsafe_code, reason = "nix lacks this socket option")]
    pub fn tcp_state(&self) -> TcpState {
        let mut info = MaybeUninit::<libc::tcp_info>::zeroed();
        let mut length = size_of_val(&info) as libc::socklen_t;
        // SAFETY: the kernel writes at most `length` bytes, and the structure has only integers.
        let info = unsafe {
            let buffer = info.as_mut_ptr().cast();
            libc::getsockopt(self.as_raw_fd(), libc::SOL_TCP, libc::TCP_INFO, buffer, &mut length);
            info.assume_init()
        };
        let mut queued_bytes: libc::c_int = 0;
        // SAFETY: the kernel writes one `int`.
        unsafe { libc::ioctl(self.as_raw_fd(), libc::TIOCOUTQ, &mut queued_bytes) };

        let silent_millis = info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv);
        TcpState {
            silence: Duration::from_millis(silent_millis.into()),
            unanswered: info.tcpi_retransmits.max(info.tcpi_probes),
            queued_bytes: queued_bytes as usize,
            unsent_bytes: info.tcpi_notsent_bytes as usize,
            is_receiving: Duration::from_millis(info.tcpi_last_data_recv.into()) < CHECK_INTERVAL,
        }
    }

    /// Returns whether the connection is established, or an error if it failed.
    pub fn is_connected(&self) -> io::Result<bool> {
        let failed = match self {
            Stream::Tcp(stream) => stream.take_error()?,
            Stream::Unix(stream) => stream.take_error()?,
        };
        if let Some(error) = failed {
            return Err(error);
        }
        let peer = match self {
            // Detect a TCP self-connect: a socket that connects to an unused local port can be
            // assigned that same port as its source.
            Stream::Tcp(stream) => match (stream.peer_addr(), stream.local_addr()) {
                (Ok(peer), Ok(local)) if peer == local => {
                    return Err(io::ErrorKind::ConnectionRefused.into());
                }
                (peer, _) => peer.map(drop),
            },
            Stream::Unix(stream) => stream.peer_addr().map(drop),
        };
        match peer {
            Ok(()) => Ok(true),
            Err(error)
                if error.kind() == io::ErrorKind::NotConnected
                    || error.raw_os_error() == Some(libc::EINPROGRESS) =>
            {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Sets socket options. For TCP, disables Nagle's algorithm (frames are already batched) and
    /// sets the user timeout. For Unix sockets, enlarges the buffers to hold several chunks.
    fn tune(&self) {
        match self {
            // Errors are ignored: without the options a socket is only slower, and a broken socket
            // fails at its next use.
            Stream::Tcp(stream) => {
                _ = stream.set_nodelay(true);
                _ = setsockopt(stream, sockopt::TcpUserTimeout, &USER_TIMEOUT_MILLIS);
            }
            Stream::Unix(stream) => {
                _ = setsockopt(stream, sockopt::SndBuf, &UNIX_BUFFER_BYTES);
                _ = setsockopt(stream, sockopt::RcvBuf, &UNIX_BUFFER_BYTES);
            }
        }
    }

    /// Performs one readv(2) into `first` and then `second`. Returns the number of bytes read,
    /// which are initialized from the start of `first`.
    #[expect(unsafe_code, reason = "reads into uninitialized memory")]
    pub fn read(&self, first: &mut [MaybeUninit<u8>], second: &mut [u8]) -> io::Result<usize> {
        let parts = [
            libc::iovec { iov_base: first.as_mut_ptr().cast(), iov_len: first.len() },
            libc::iovec { iov_base: second.as_mut_ptr().cast(), iov_len: second.len() },
        ];
        loop {
            // SAFETY: both parts describe memory that this call borrows exclusively; the kernel
            // only writes to it.
            let count = unsafe { libc::readv(self.as_raw_fd(), parts.as_ptr(), 2) };
            if count >= 0 {
                return Ok(count as usize);
            }
            let error = io::Error::last_os_error();
            if error.kind() != io::ErrorKind::Interrupted {
                return Err(error);
            }
        }
    }

    /// Performs one vectored write, which may be short.
    pub fn write(&self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        loop {
            let result = match self {
                Stream::Tcp(stream) => (&*stream).write_vectored(parts),
                Stream::Unix(stream) => (&*stream).write_vectored(parts),
            };
            match result {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                result => return result,
            }
        }
    }

    /// Shuts down the sending side so that the peer can read everything. An immediate close could
    /// reset the connection and discard data in transit.
    pub fn finish_writing(&self) {
        match self {
            Stream::Tcp(stream) => drop(stream.shutdown(Shutdown::Write)),
            Stream::Unix(stream) => drop(stream.shutdown(Shutdown::Write)),
        }
    }

    /// Registers for edge-triggered readiness events, which will carry the token.
    pub fn register(&mut self, registry: &Registry, token: Token) -> io::Result<()> {
        let interest = Interest::READABLE | Interest::WRITABLE;
        match self {
            Stream::Tcp(stream) => stream.register(registry, token, interest),
            Stream::Unix(stream) => stream.register(registry, token, interest),
        }
    }
}

impl AsRawFd for Stream {
    fn as_raw_fd(&self) -> RawFd {
        match self {
            Stream::Tcp(stream) => stream.as_raw_fd(),
            Stream::Unix(stream) => stream.as_raw_fd(),
        }
    }
}

/// A listening socket.
#[derive(Debug)]
pub(crate) enum Listener {
    Tcp(TcpListener),
    /// `identity` is the socket file's device and inode. The file is removed on drop only if they
    /// still match, since another listener may have replaced it.
    Unix {
        listener: UnixListener,
        path: PathBuf,
        identity: Option<(u64, u64)>,
    },
}

impl Listener {
    /// Raises the backlog to `BACKLOG`. Use this only if connections are accepted as fast as they
    /// arrive.
    pub(crate) fn raise_backlog(&self) -> io::Result<()> {
        let Listener::Tcp(listener) = self else { return Ok(()) };
        Ok(socket::listen(listener, Backlog::new(BACKLOG).unwrap_or(Backlog::MAXCONN))?)
    }

    /// Starts listening and returns the bound address. Port 0 selects a free port.
    pub(crate) fn bind(address: &Address) -> io::Result<(Listener, Address)> {
        match address {
            Address::Unix(path) => {
                let _lock = private_socket::prepare_directory(path)?;
                let listener = bind_unix(path)?;
                let identity = file_identity(path);
                Ok((Listener::Unix { listener, path: path.clone(), identity }, address.clone()))
            }
            Address::Tcp { host, .. } => {
                let mut failure =
                    io::Error::new(io::ErrorKind::NotFound, "the host name has no address");
                for target in resolve(address)? {
                    let Target::Tcp(target) = target else { continue };
                    // mio sets SO_REUSEADDR, so a node can restart immediately.
                    match TcpListener::bind(target) {
                        Ok(listener) => {
                            let port = listener.local_addr()?.port();
                            return Ok((
                                Listener::Tcp(listener),
                                Address::Tcp { host: host.clone(), port },
                            ));
                        }
                        Err(error) => failure = error,
                    }
                }
                Err(failure)
            }
        }
    }

    /// Accepts a connection, and returns it with a description of the peer for logging.
    pub(crate) fn accept(&self) -> io::Result<(Stream, String)> {
        let (stream, name) = match self {
            Listener::Tcp(listener) => {
                let (stream, address) = listener.accept()?;
                (Stream::Tcp(stream), address.to_string())
            }
            Listener::Unix { listener, path, .. } => {
                let (stream, _) = listener.accept()?;
                (Stream::Unix(stream), format!("a client of unix:{}", path.display()))
            }
        };
        stream.tune();
        Ok((stream, name))
    }

    /// Registers for edge-triggered readiness events, which will carry the token.
    pub(crate) fn register(&mut self, registry: &Registry, token: Token) -> io::Result<()> {
        match self {
            Listener::Tcp(listener) => listener.register(registry, token, Interest::READABLE),
            Listener::Unix { listener, .. } => {
                listener.register(registry, token, Interest::READABLE)
            }
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        if let Listener::Unix { path, identity, .. } = self
            && identity.is_some()
            && file_identity(path) == *identity
        {
            // Another process may already have removed the file.
            drop(fs::remove_file(&*path));
            private_socket::remove_empty_directory(path);
        }
    }
}

/// Binds a Unix socket, replacing a stale socket file.
fn bind_unix(path: &Path) -> io::Result<UnixListener> {
    match UnixListener::bind(path) {
        Err(error)
            if error.kind() == io::ErrorKind::AddrInUse && private_socket::is_stale(path) =>
        {
            fs::remove_file(path)?;
            UnixListener::bind(path)
        }
        result => result,
    }
}

fn file_identity(path: &Path) -> Option<(u64, u64)> {
    fs::symlink_metadata(path).ok().map(|metadata| (metadata.dev(), metadata.ino()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::timeout::Timeout;

    /// The probes of a full window back off, so a peer that answers them all can look silent.
    #[test]
    fn peer_that_exits_with_a_full_window_was_reachable() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = Stream::connect(&Target::Tcp(listener.local_addr().unwrap())).unwrap();
        let (peer, _) = listener.accept().unwrap();
        let wait_until = |condition: &dyn Fn() -> bool| {
            let mut timeout = Timeout::new(Duration::from_secs(30));
            while !condition() {
                assert!(!timeout.is_over(), "{:?}", stream.tcp_state());
                std::thread::yield_now();
            }
        };

        wait_until(&|| {
            let is_full = stream.write(&[IoSlice::new(&[0; 1 << 16])]).is_err();
            let tcp = stream.tcp_state();
            is_full && tcp.unsent_bytes > 0 && tcp.unsent_bytes == tcp.queued_bytes
        });
        drop(peer);
        wait_until(&|| stream.is_connected().is_err());

        let tcp = TcpState { silence: Duration::from_secs(60), ..stream.tcp_state() };
        assert!(tcp.queued_bytes > 0 && !tcp.was_unreachable(), "{tcp:?}");
    }
}
