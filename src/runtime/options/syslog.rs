//! Sends log lines to the local syslog daemon or journald.
//!
//! `syslog(3)` blocks for as long as the daemon is stalled, which would hang the file system. It
//! also needs a new file descriptor to reconnect, so it may fail to report that none is left.

use std::io::{self, Write};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use serde_json::json;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// How long a line waits for a busy daemon. After a dropped line, none waits until one is accepted.
const SEND_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) struct Syslog {
    /// Not connected, so that logging survives a restart of the daemon.
    socket: UnixDatagram,
    /// The connection to a daemon that listens on a stream socket instead, as syslog-ng may.
    stream: Mutex<Option<UnixStream>>,
    path: PathBuf,
    /// The start of each message. For JSON, it opens the object.
    prefix: String,
    is_json: bool,
    /// Lines dropped since the last one that was sent.
    dropped: AtomicU64,
}

impl Syslog {
    pub(super) fn for_text(path: PathBuf, tag: &str, mount_point: &str) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        Ok(Syslog {
            socket,
            stream: Mutex::default(),
            path,
            prefix: format!("{tag}: {mount_point}: "),
            is_json: false,
            dropped: AtomicU64::new(0),
        })
    }

    pub(super) fn for_json(path: PathBuf, tag: &str, mount_point: &str) -> io::Result<Self> {
        let prefix = format!(r#"{tag}: {{"mount_point":{},"#, json!(mount_point));
        Ok(Syslog { prefix, is_json: true, ..Syslog::for_text(path, tag, mount_point)? })
    }

    fn log(&self, severity: i32, line: &str) {
        let mut dropped = self.dropped.swap(0, Ordering::Relaxed);
        let is_stalled = dropped > 0;
        let send = |severity: i32, line: &str| {
            let line = line.strip_prefix('{').filter(|_| self.is_json).unwrap_or(line);
            let message = format!("<{}>{}{line}", libc::LOG_DAEMON | severity, self.prefix);
            let _ = self.socket.set_nonblocking(is_stalled);
            match self.socket.send_to(message.as_bytes(), &self.path) {
                Err(error) if error.raw_os_error() == Some(libc::EPROTOTYPE) => {
                    self.send_to_stream(&message, is_stalled).is_ok()
                }
                sent => sent.is_ok(),
            }
        };
        if is_stalled {
            let mut notice = format!("dropped {dropped} log lines");
            if self.is_json {
                notice = json!({ "level": "WARN", "fields": { "message": notice } }).to_string();
            }
            if send(libc::LOG_WARNING, &notice) {
                dropped = 0;
            }
        }
        dropped += u64::from(!send(severity, line));
        self.dropped.fetch_add(dropped, Ordering::Relaxed);
    }

    /// Sends a message that ends with NUL, as syslog(3) does on a stream.
    fn send_to_stream(&self, message: &str, is_stalled: bool) -> io::Result<()> {
        let message = format!("{message}\0");
        let send = |mut stream: &UnixStream| {
            stream.set_nonblocking(is_stalled)?;
            stream.write(message.as_bytes())
        };
        let mut stream = self.stream.lock().unwrap_or_else(PoisonError::into_inner);
        let sent = match stream.as_ref().map(send) {
            Some(Ok(sent)) => sent,
            Some(Err(error)) if error.kind() == io::ErrorKind::WouldBlock => return Err(error),
            // The first message, or the daemon was restarted.
            _ => {
                // Unlike the standard library, mio does not wait if the daemon's backlog is full.
                let new = UnixStream::from(mio::net::UnixStream::connect(&self.path)?);
                new.set_write_timeout(Some(SEND_TIMEOUT))?;
                send(stream.insert(new))?
            }
        };
        if sent < message.len() {
            // The next message would otherwise continue this one.
            *stream = None;
            return Err(io::ErrorKind::WriteZero.into());
        }
        Ok(())
    }
}

/// Sends each write as one message. The subscriber writes a whole event at once.
pub(super) struct Writer<'a> {
    syslog: &'a Syslog,
    severity: i32,
}

impl Write for Writer<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.syslog.log(self.severity, String::from_utf8_lossy(line).trim_end());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for Syslog {
    type Writer = Writer<'a>;

    fn make_writer(&'a self) -> Writer<'a> {
        Writer { syslog: self, severity: libc::LOG_INFO }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Writer<'a> {
        let severity = match *metadata.level() {
            Level::ERROR => libc::LOG_ERR,
            Level::WARN => libc::LOG_WARNING,
            Level::INFO => libc::LOG_INFO,
            _ => libc::LOG_DEBUG,
        };
        Writer { syslog: self, severity }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_or_restarted_daemon_only_drops_lines() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let syslog = Syslog::for_text(path.clone(), "test", "/m").unwrap();
        let stalled = UnixDatagram::bind(&path).unwrap();
        let started = crate::clock::now();
        while syslog.dropped.load(Ordering::Relaxed) < 200 {
            syslog.log(libc::LOG_INFO, "unread");
        }
        assert!(crate::clock::now().since(started) < 100 * SEND_TIMEOUT);
        drop(stalled);
        std::fs::remove_file(&path).unwrap();
        let restarted = UnixDatagram::bind(&path).unwrap();
        restarted.set_nonblocking(true).unwrap();
        syslog.log(libc::LOG_ERR, "lost");
        for expected in ["<28>test: /m: dropped 200 log lines", "<27>test: /m: lost"] {
            let mut buffer = [0; 100];
            let length = restarted.recv(&mut buffer).unwrap();
            assert_eq!(str::from_utf8(&buffer[..length]), Ok(expected));
        }
    }

    #[test]
    fn json_lines_reach_a_stream_socket_with_the_mount_point() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let syslog = Syslog::for_json(path.clone(), "test", "/\"m").unwrap();
        syslog.log(libc::LOG_ERR, r#"{"a":1}"#);
        let daemon = std::os::unix::net::UnixListener::bind(&path).unwrap();
        daemon.set_nonblocking(true).unwrap();
        syslog.log(libc::LOG_ERR, r#"{"a":2}"#);
        drop(syslog);
        let received = io::read_to_string(daemon.accept().unwrap().0).unwrap();
        let (notice, line) = received.split_once('\0').unwrap();
        assert_eq!(line, concat!(r#"<27>test: {"mount_point":"/\"m","a":2}"#, "\0"));
        let notice: serde_json::Value = notice.strip_prefix("<28>test: ").unwrap().parse().unwrap();
        assert_eq!(notice["mount_point"], "/\"m");
        assert_eq!(notice["fields"]["message"], "dropped 1 log lines");
    }
}
