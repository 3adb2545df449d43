//! The part of a mount that outlives its process, and how processes pass it on.
//!
//! A [`Connection`] is three descriptors: the FUSE device, a listening Unix socket, and a memfd
//! with a [`Header`] and the ledger. Any number of processes may hold them. Only the one that holds
//! the [`Token`] reads requests, accepts callers and writes the ledger. That is the mount process
//! or, after its death, a guard.
//!
//! A caller sends one byte:
//!
//! | request | answer |
//! | --- | --- |
//! | `FETCH` | the three descriptors, with `LIVE` from a mount process or `DEAD` from a guard |
//! | `TAKE` | `OFFER`, or the reason for a refusal as text |
//! | `BREAK_LOCKS` | likewise, but file locks are no reason to refuse |
//!
//! The caller may have stalled while it waited, so it must `ACCEPT` an offer promptly. It then gets
//! the token, with `LIVE` or `DEAD`, and reports when it is `SERVING`. With `LIVE`, a memfd with
//! the twins of mapped pages precedes the token.

use std::fs::{self, File, Permissions};
use std::io::{self, IoSlice, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_proto::limits;
use nix::fcntl::{FcntlArg, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::{SIGKILL, kill};
use nix::sys::socket::{ControlMessage, MsgFlags, getsockopt, sendmsg, sockopt};
use nix::unistd::{Pid, geteuid};

use super::abort_on_exit::open_control;
use super::mounting::{error_message, mounts, receive_descriptors};
use crate::fs::handover::Predecessor;
use crate::fuse::ledger_file::{HEADER_BYTES, LedgerFile};

/// The format of the messages, the header and the ledger. It is fixed for the life of a mount, so a
/// release that changes it must still support this one.
const VERSION: &[u8] = b"dfs-mount 1";
/// The same format with [`Header::switches`], which keeps out releases that would ignore them.
const VERSION_WITH_SWITCHES: &[u8] = b"dfs-mount 2";

const FETCH: u8 = b'F';
const TAKE: u8 = b'T';
const BREAK_LOCKS: u8 = b'B';
const OFFER: u8 = b'O';
const ACCEPT: u8 = b'A';
const SERVING: u8 = b'S';
const LIVE: u8 = b'L';
const DEAD: u8 = b'D';

/// How long to wait for a message that needs no work.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the answer to `TAKE`, which follows a flush.
const TAKE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait for `ACCEPT`. Calls are paused meanwhile.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Connection {
    /// Keeps the FUSE connection open. Requests are read through clones of it.
    pub device: File,
    pub listener: UnixListener,
    state: File,
    pub header: Header,
    /// Where this process finds the listener.
    pub socket: PathBuf,
    /// Whether it came from a guard, so that no process was serving the mount.
    pub is_orphaned: bool,
}

/// What stays the same for the life of a mount, unless it switches to another cluster.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Header {
    pub cluster: String,
    /// The superblock's `major:minor`.
    pub device_number: String,
    /// The mount options that not even a remount can change.
    pub options: String,
    /// The FUSE handshake.
    pub init: Vec<u8>,
    pub init_reply: Vec<u8>,
    /// The inode number of the socket's file. A later mount may use the same path.
    pub socket: String,
    /// See `fuse/node_ids.rs`.
    pub switches: u16,
    /// A hash of the nodes' addresses as they were given.
    pub nodes: String,
}

/// An flock(2) on the memfd. It moves with its descriptor, and the kernel releases it when the
/// holder dies.
pub(super) struct Token(File);

/// What a handover does about the file locks of applications, which cannot be carried over.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Locks {
    Respect,
    Break,
}

/// A process that has asked for the token.
pub(super) struct Successor {
    stream: UnixStream,
    pub locks: Locks,
}

/// The successor's end of a handover.
pub(super) struct Offer(UnixStream);

/// What a successor receives.
pub(super) struct Inheritance {
    pub token: Token,
    pub predecessor: Predecessor,
    /// Empty if the predecessor has passed none.
    pub twins: Vec<u8>,
}

/// Where a mount listens without `--supervised`, best first. Other users can occupy a name in /tmp,
/// but only login sessions have a runtime directory. An abstract socket would be open to containers
/// that share the host's network.
pub(super) fn default_sockets(device_number: &str) -> Vec<PathBuf> {
    let name = format!("dfs-mount-{device_number}.sock");
    match geteuid() {
        user if user.is_root() => vec![format!("/run/{name}").into()],
        user => vec![
            format!("/run/user/{user}/{name}").into(),
            format!("/tmp/dfs-mount-{user}-{device_number}.sock").into(),
        ],
    }
}

/// Makes room for a new mount at `socket`, unless another mount still needs it.
pub(super) fn vacate(socket: &Path) -> Result<(), String> {
    use io::ErrorKind::{ConnectionRefused, NotFound};
    match Connection::fetch(socket) {
        Ok(found) if found.is_closed_within(Duration::ZERO) => {}
        Ok(Connection { header, is_orphaned, .. }) => {
            match mounts()?.iter().find(|mount| mount.device() == header.device_number) {
                Some(mount) => return Err(format!("in use for {}", mount.point.display())),
                None if is_orphaned => {}
                None => return Err("in use for a mount that is not visible here".into()),
            }
        }
        Err(error) if matches!(error.kind(), NotFound | ConnectionRefused) => {}
        Err(error) => return Err(format!("may be in use: {}", error_message(&error))),
    }
    unlink_socket(socket);
    Ok(())
}

pub(super) fn unlink_socket(path: &Path) {
    if fs::symlink_metadata(path).is_ok_and(|found| found.file_type().is_socket()) {
        let _ = fs::remove_file(path);
    }
}

impl Connection {
    /// Shares a new mount at `socket`, which must not exist.
    pub(crate) fn create(
        device: &File,
        mut header: Header,
        socket: &Path,
    ) -> io::Result<Connection> {
        let device = device.try_clone()?;
        let state = File::from(memfd_create(c"dfs-ledger", MFdFlags::MFD_CLOEXEC)?);
        let listener = UnixListener::bind(socket).map_err(|error| {
            io::Error::other(format!("cannot create {}: {error}", socket.display()))
        })?;
        fs::set_permissions(socket, Permissions::from_mode(0o600))?;
        listener.set_nonblocking(true)?;
        header.socket = fs::symlink_metadata(socket)?.ino().to_string();
        state.write_all_at(&header.encode()?, 0)?;
        Ok(Connection {
            device,
            listener,
            state,
            header,
            socket: socket.into(),
            is_orphaned: false,
        })
    }

    /// Stores changes to the header. It fits into one page, so a kill cannot tear it.
    pub(crate) fn write_header(&self) -> io::Result<()> {
        self.state.write_all_at(&self.header.encode()?, 0)
    }

    /// The header as it is now. Another process may have changed it.
    pub(crate) fn read_header(&self) -> io::Result<Header> {
        Header::read(&self.state)
    }

    pub(crate) fn fetch(socket: &Path) -> io::Result<Connection> {
        Connection::receive(&call(socket, FETCH, MESSAGE_TIMEOUT)?, socket)
    }

    pub(crate) fn send(&self, stream: &UnixStream, sender: Predecessor) -> io::Result<()> {
        send(stream, sender, &[&self.device, &self.listener, &self.state])
    }

    pub(crate) fn receive(stream: &UnixStream, socket: &Path) -> io::Result<Connection> {
        let (sender, descriptors) = receive_descriptors(stream)?;
        let [device, listener, state]: [OwnedFd; 3] =
            descriptors.try_into().map_err(|_| unsupported())?;
        let state = File::from(state);
        Ok(Connection {
            device: device.into(),
            listener: listener.into(),
            header: Header::read(&state)?,
            state,
            socket: socket.into(),
            is_orphaned: sender == DEAD,
        })
    }

    /// Opens the fusectl `abort` file.
    pub(crate) fn control(&self) -> Option<File> {
        let control = open_control(self.header.device_number.split_once(':')?.1.parse().ok()?);
        // The number of a closed connection may belong to another one.
        control.ok().filter(|_| !self.is_closed_within(Duration::ZERO))
    }

    pub(crate) fn ledger_file(&self) -> io::Result<LedgerFile> {
        LedgerFile::new(self.state.try_clone()?)
    }

    /// Returns the token if nobody holds it.
    pub(crate) fn try_lock(&self) -> io::Result<Token> {
        let file = self.reopen()?;
        file.try_lock()?;
        Ok(Token(file))
    }

    /// Makes [`Connection::is_guarded`] true until the result is closed.
    pub(crate) fn announce_guard(&self) -> io::Result<File> {
        let file = self.reopen()?;
        fcntl(&file, FcntlArg::F_OFD_SETLK(&whole_file(libc::F_RDLCK)))?;
        Ok(file)
    }

    pub(crate) fn is_guarded(&self) -> bool {
        let mut lock = whole_file(libc::F_WRLCK);
        fcntl(&self.state, FcntlArg::F_OFD_GETLK(&mut lock)).is_ok()
            && i32::from(lock.l_type) != libc::F_UNLCK
    }

    /// Locks belong to an open file description, so each needs its own.
    fn reopen(&self) -> io::Result<File> {
        File::open(format!("/proc/self/fd/{}", self.state.as_raw_fd()))
    }

    /// Waits up to `timeout` for the file system to be unmounted, or the connection to be aborted.
    pub(crate) fn is_closed_within(&self, timeout: Duration) -> bool {
        // With no requested events, poll(2) reports only errors.
        let mut device = [PollFd::new(self.device.as_fd(), PollFlags::empty())];
        poll(&mut device, PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX)) == Ok(1)
    }

    /// Whether a successor could find this connection.
    pub(crate) fn has_socket(&self) -> bool {
        let found = fs::symlink_metadata(&self.socket);
        found.is_ok_and(|found| found.ino().to_string() == self.header.socket)
    }

    pub(crate) fn remove_socket(&self) {
        if self.has_socket() {
            unlink_socket(&self.socket);
        }
    }

    /// Answers one waiting caller, unless it asks for the token.
    pub(crate) fn accept(&self, _: &Token, holder: Predecessor) -> Option<Successor> {
        let (stream, _) = self.listener.accept().ok()?;
        check_user(&stream).ok()?;
        match receive_byte(&stream, MESSAGE_TIMEOUT).ok()? {
            TAKE => return Some(Successor { stream, locks: Locks::Respect }),
            BREAK_LOCKS => return Some(Successor { stream, locks: Locks::Break }),
            FETCH => _ = self.send(&stream, holder),
            _ => {}
        }
        None
    }

    /// Asks the holder for the token. It may refuse for now.
    pub(crate) fn request_token(&self, locks: Locks) -> io::Result<Offer> {
        let request = if locks == Locks::Break { BREAK_LOCKS } else { TAKE };
        let stream = call(&self.socket, request, TAKE_TIMEOUT)?;
        match receive_byte(&stream, TAKE_TIMEOUT)? {
            OFFER => Ok(Offer(stream)),
            first => Err(refusal(first, &stream)),
        }
    }
}

impl Offer {
    /// The holder may still refuse, or serve some more calls and repeat its offer.
    pub(crate) fn accept(&self) -> io::Result<Inheritance> {
        let (mut kind, mut descriptors) = (OFFER, Vec::new());
        while kind == OFFER {
            (&self.0).write_all(&[ACCEPT])?;
            (kind, descriptors) = receive_descriptors(&self.0)?;
        }
        let token = descriptors.pop().ok_or_else(|| refusal(kind, &self.0))?;
        let predecessor = if kind == LIVE { Predecessor::Retired } else { Predecessor::Dead };

        let mut twins = Vec::new();
        if let Some(file) = descriptors.pop() {
            File::from(file).read_to_end(&mut twins)?;
        }
        Ok(Inheritance { token: Token(token.into()), predecessor, twins })
    }

    pub(crate) fn report_serving(self) {
        let _ = (&self.0).write_all(&[SERVING]);
    }
}

impl Successor {
    /// Returns whether the process is still waiting for the token, and responsive.
    pub(crate) fn accepts_offer(&self) -> bool {
        (&self.stream).write_all(&[OFFER]).is_ok()
            && receive_byte(&self.stream, ACCEPT_TIMEOUT).is_ok_and(|answer| answer == ACCEPT)
    }

    /// Does not block. If it succeeds, the caller must drop the token without using it again, and
    /// call [`Successor::await_serving`].
    pub(crate) fn give(&self, token: &Token, twins: &[u8]) -> io::Result<()> {
        let file = File::from(memfd_create(c"dfs-twins", MFdFlags::MFD_CLOEXEC)?);
        file.write_all_at(twins, 0)?;
        send(&self.stream, Predecessor::Retired, &[&file, &token.0])
    }

    /// Like [`Successor::give`], for a guard.
    pub(crate) fn give_after_crash(&self, token: &Token) -> io::Result<()> {
        send(&self.stream, Predecessor::Dead, &[&token.0])
    }

    /// Kills a process that stalls with the token, since nothing else can revoke it. A guard then
    /// takes over, as after any crash.
    pub(crate) fn await_serving(&self, connection: &Connection) {
        let answer = receive_byte(&self.stream, limits::OP_TIMEOUT);
        if !answer.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            return;
        }
        // The PID is 0 if the process is outside our PID namespace.
        let pid = getsockopt(&self.stream, sockopt::PeerCredentials).map_or(0, |peer| peer.pid());
        if pid > 0 && kill(Pid::from_raw(pid), SIGKILL).is_ok() {
            tracing::error!(pid, "killed the new process, which stalled while taking over");
        } else {
            tracing::error!("the new process has stalled and cannot be killed; aborting the mount");
            let _ = connection.control().map(|mut control| control.write(b"1"));
        }
    }

    /// `reason` must start with a lowercase letter, unlike the other messages.
    pub(crate) fn refuse(&self, reason: &str) {
        let _ = (&self.stream).write_all(reason.as_bytes());
    }
}

impl Header {
    fn read(state: &File) -> io::Result<Header> {
        let mut bytes = [0; HEADER_BYTES];
        state.read_exact_at(&mut bytes, 0).map_err(|_| unsupported())?;
        Header::decode(&bytes).ok_or_else(unsupported)
    }

    /// Each field follows its length. Zeros fill the rest, so added fields read as empty.
    fn encode(&self) -> io::Result<Vec<u8>> {
        let Header { cluster, device_number, options, init, init_reply, socket, switches, nodes } =
            self;
        let texts = [cluster, device_number, options, socket].map(String::as_bytes);
        let mut bytes = Vec::new();
        let switches = switches.to_le_bytes();
        let (version, switches) = match switches {
            [0, 0] => (VERSION, &[][..]),
            _ => (VERSION_WITH_SWITCHES, &switches[..]),
        };
        let rest = [&init[..], init_reply, switches, nodes.as_bytes()];
        for field in [version].into_iter().chain(texts).chain(rest) {
            bytes.extend((field.len() as u32).to_le_bytes().iter().chain(field));
        }
        if bytes.len() > HEADER_BYTES {
            return Err(io::Error::other("the mount options are too long"));
        }
        bytes.resize(HEADER_BYTES, 0);
        Ok(bytes)
    }

    fn decode(mut bytes: &[u8]) -> Option<Header> {
        let mut field = || {
            let (length, rest) = bytes.split_first_chunk()?;
            let field;
            (field, bytes) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            Some(field.to_vec())
        };
        field().filter(|version| version == VERSION || version == VERSION_WITH_SWITCHES)?;
        let [cluster, device_number, options, socket] =
            std::array::from_fn(|_| String::from_utf8(field()?).ok());
        Some(Header {
            cluster: cluster?,
            device_number: device_number?,
            options: options?,
            socket: socket?,
            init: field()?,
            init_reply: field()?,
            switches: field()?.try_into().map_or(0, u16::from_le_bytes),
            nodes: String::from_utf8(field()?).ok()?,
        })
    }
}

fn unsupported() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "its state is incomplete or in an unknown format")
}

fn refusal(first: u8, mut stream: &UnixStream) -> io::Error {
    let mut reason = char::from(first).to_string();
    let _ = stream.read_to_string(&mut reason);
    io::Error::other(reason)
}

fn receive_byte(mut stream: &UnixStream, timeout: Duration) -> io::Result<u8> {
    let mut byte = [0];
    stream.set_read_timeout(Some(timeout))?;
    stream.read_exact(&mut byte).map(|()| byte[0])
}

fn whole_file(mode: libc::c_int) -> libc::flock {
    libc::flock { l_type: mode as libc::c_short, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 }
}

fn call(socket: &Path, request: u8, timeout: Duration) -> io::Result<UnixStream> {
    let mut stream = UnixStream::connect(socket)?;
    check_user(&stream)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(&[request])?;
    Ok(stream)
}

/// The descriptors give control over the mount, and a forged mount would be served with the
/// successor's secret.
fn check_user(stream: &UnixStream) -> io::Result<()> {
    if getsockopt(stream, sockopt::PeerCredentials)?.uid() == geteuid().as_raw() {
        return Ok(());
    }
    Err(io::Error::new(io::ErrorKind::PermissionDenied, "it belongs to another user"))
}

fn send(stream: &UnixStream, sender: Predecessor, files: &[&dyn AsRawFd]) -> io::Result<()> {
    let kind = if sender == Predecessor::Retired { LIVE } else { DEAD };
    let descriptors = Vec::from_iter(files.iter().map(|file| file.as_raw_fd()));
    let rights = [ControlMessage::ScmRights(&descriptors)];
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
    sendmsg::<()>(stream.as_raw_fd(), &[IoSlice::new(&[kind])], &rights, flags, None)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create(socket: &Path) -> Connection {
        let header = Header { cluster: "c".into(), init: vec![0, 255], ..Header::default() };
        unlink_socket(socket);
        Connection::create(&File::open("/dev/null").unwrap(), header, socket).unwrap()
    }

    #[test]
    fn header_format_is_stable() {
        let mut bytes = b"\x0b\0\0\0dfs-mount 1\x01\0\0\0c\x01\0\0\0d\0\0\0\0\x01\0\0\0s".to_vec();
        bytes.extend(b"\x01\0\0\0i\x01\0\0\0r");
        bytes.resize(HEADER_BYTES, 0);
        let header = Header::decode(&bytes).unwrap();
        assert_eq!((&*header.device_number, &*header.init_reply), ("d", &b"r"[..]));
        assert_eq!(header.encode().unwrap(), bytes);
        let switched = Header { switches: 300, nodes: "n".into(), ..header };
        assert_eq!(Header::decode(&switched.encode().unwrap()), Some(switched));
        bytes[14] = b'3';
        assert_eq!(Header::decode(&bytes), None);
    }

    #[test]
    fn token_stays_locked_while_it_moves() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("socket");
        let connection = create(&socket);
        let token = connection.try_lock().unwrap();
        std::thread::scope(|scope| {
            let taker = scope.spawn(|| {
                assert_eq!(Connection::fetch(&socket).unwrap().header, connection.header);
                let request = || connection.request_token(Locks::Respect);
                assert_eq!(request().err().unwrap().to_string(), "not now");
                request().unwrap().accept().unwrap()
            });
            let accept = || connection.accept(&token, Predecessor::Retired);
            let next = || std::iter::repeat_with(accept).flatten().next().unwrap();
            next().refuse("not now");
            let successor = next();
            assert!(successor.accepts_offer());
            successor.give(&token, b"twins").unwrap();
            drop(token);
            assert!(connection.try_lock().is_err());
            let Inheritance { predecessor, twins, .. } = taker.join().unwrap();
            assert_eq!((predecessor, &twins[..]), (Predecessor::Retired, &b"twins"[..]));
        });
    }

    #[test]
    fn earlier_mount_leaves_the_socket_of_a_later_one() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("socket");
        let [first, second] = [create(&socket), create(&socket)];
        first.remove_socket();
        assert!(second.has_socket());
        second.remove_socket();
        assert!(!socket.exists());
    }
}
