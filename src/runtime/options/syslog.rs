//! Sends log lines to the local syslog daemon or journald.
//!
//! `syslog(3)` blocks for as long as the daemon is stalled, which would hang the file system. It
//! also needs a new file descriptor to reconnect, so it may fail to report that none is left.

use std::io::{self, Write};
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// How long a line waits for a busy daemon. After a dropped line, none waits until one is accepted.
const SEND_TIMEOUT: Duration = Duration::from_millis(100);

pub(super) struct Syslog {
    /// Not connected, so that logging survives a restart of the daemon.
    socket: UnixDatagram,
    path: PathBuf,
    /// The start of each message.
    prefix: String,
    /// Lines dropped since the last one that was sent.
    dropped: AtomicU64,
}

impl Syslog {
    pub(super) fn new(path: PathBuf, prefix: String) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        Ok(Syslog { socket, path, prefix, dropped: AtomicU64::new(0) })
    }

    fn log(&self, severity: i32, line: &str) {
        let send = |severity: i32, line: &str| {
            let message = format!("<{}>{}{line}", libc::LOG_DAEMON | severity, self.prefix);
            self.socket.send_to(message.as_bytes(), &self.path).is_ok()
        };
        let mut dropped = self.dropped.swap(0, Ordering::Relaxed);
        let _ = self.socket.set_nonblocking(dropped > 0);
        if dropped > 0 && send(libc::LOG_WARNING, &format!("dropped {dropped} log lines")) {
            dropped = 0;
        }
        dropped += u64::from(!send(severity, line));
        self.dropped.fetch_add(dropped, Ordering::Relaxed);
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
        let syslog = Syslog::new(path.clone(), "test: ".into()).unwrap();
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
        for expected in ["<28>test: dropped 200 log lines", "<27>test: lost"] {
            let mut buffer = [0; 100];
            let length = restarted.recv(&mut buffer).unwrap();
            assert_eq!(str::from_utf8(&buffer[..length]), Ok(expected));
        }
    }
}
