//! The connection from `dfs up`, `dfs run` or `dfs down` to the [helper process](super::helper) on
//! one host. It runs over the stdin and stdout of a child process: `ssh` for a remote host, or `sh`
//! for this machine.

use std::io::{self, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use dfs_runtime::text;
use dfs_runtime::timeout::Timeout;

use super::binaries::{Binaries, COPY_REQUEST, NO_JOB, Purpose};
use super::hosts::Host;
use super::protocol::{Greeting, HEARTBEAT_INTERVAL, Reply, Request};
use super::ssh::{self, Ssh};
use crate::failure::error_text;
use crate::interrupt;

/// How often waits check for Ctrl-C.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for a reply, or for progress in copying the binaries. The helper's own timeouts
/// are all shorter, and ssh detects a dead host within 15 s.
const REPLY_TIMEOUT: Duration = Duration::from_secs(120);
/// How long ssh may take to exit after its stdin is closed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const EXIT_INTERVAL: Duration = Duration::from_millis(5);
/// How much of the child's stderr is kept. Older lines are dropped.
const ERROR_BYTES_MAX: usize = 1 << 16;
/// How many lines of the child's stdout may be queued.
const QUEUED_LINES_MAX: usize = 64;

/// Connection settings shared by all hosts of a job.
#[derive(Clone, Debug)]
pub(crate) struct Setup {
    pub ssh: Ssh,
    pub binaries: Binaries,
    /// See [`super::state_dir::job_id`].
    pub job_id: String,
    pub purpose: Purpose,
}

/// A connection to one helper. Closing it before `Request::Keep` makes the helper undo its work.
#[derive(Debug)]
pub(crate) struct Session {
    /// `None`: this machine.
    host: Option<Host>,
    purpose: Purpose,
    pub greeting: Greeting,
    transport: Transport,
}

/// Data queued for the child's stdin.
#[derive(Debug)]
enum Message {
    Binaries(Binaries),
    Line(String),
}

/// The child process and its standard streams.
#[derive(Debug)]
struct Transport {
    process: Child,
    /// Queue of the writer thread, which keeps a stalled host from blocking the caller. Setting
    /// this to `None` closes the child's stdin.
    input: Option<Sender<Message>>,
    /// Bytes of the binaries written so far.
    bytes_sent: Arc<AtomicU64>,
    lines: Receiver<String>,
    errors: Arc<Mutex<String>>,
}

/// Counts the bytes written to the child.
struct CountingWriter<'a> {
    input: &'a mut ChildStdin,
    bytes_sent: &'a AtomicU64,
}

impl Write for CountingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.input.write(bytes)?;
        self.bytes_sent.fetch_add(length as u64, Ordering::Relaxed);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.input.flush()
    }
}

impl Session {
    /// Starts the helper on `host`. If the host lacks the binaries, calls `on_copy` and copies them
    /// first. Returns `None` if the purpose is `Down` and the host has no such job.
    pub(crate) fn open(
        host: Option<&Host>,
        setup: &Setup,
        on_copy: impl Fn(),
    ) -> Result<Option<Session>, String> {
        let script = setup.binaries.script(&setup.job_id, setup.purpose, host.is_none());
        let mut transport = Transport::start(&setup.ssh, host, &script)?;
        loop {
            // Unrecognized lines are skipped, because the login shell may print anything.
            let line =
                transport.read_line(setup.purpose).map_err(|line| transport.explain(host, line))?;
            if line == NO_JOB {
                return Ok(None);
            }
            if let Ok(Reply::Hello(greeting)) = serde_json::from_str(&line) {
                transport.send(Message::Line(String::new()));
                let host = host.cloned();
                return Ok(Some(Session { host, purpose: setup.purpose, greeting, transport }));
            }
            if let Some(architecture) = line.strip_prefix(COPY_REQUEST) {
                check_architecture(architecture)?;
                on_copy();
                transport.send(Message::Binaries(setup.binaries.clone()));
            }
        }
    }

    /// Sends a request and waits for the reply.
    pub(crate) fn request(&mut self, request: &Request) -> Result<Reply, String> {
        let line = serde_json::to_string(request).map_err(|error| error.to_string())?;
        self.transport.send(Message::Line(line));
        // `Purpose::Down` makes the wait ignore Ctrl-C. Use it for `Keep`, which commits the
        // startup: interrupting that could leave the cluster running on only some hosts.
        let purpose =
            if matches!(request, Request::Keep { .. }) { Purpose::Down } else { self.purpose };
        match self.reply(purpose)? {
            Reply::Failed(line) => Err(line),
            reply => Ok(reply),
        }
    }

    fn reply(&mut self, purpose: Purpose) -> Result<Reply, String> {
        let line = self.transport.read_line(purpose);
        let line = line.map_err(|line| self.transport.explain(self.host.as_ref(), line))?;
        serde_json::from_str(&line).map_err(|_| format!("unexpected reply '{line}'"))
    }

    /// Closes the connection. Fails unless the helper confirms its cleanup, which is a no-op after
    /// `Request::Keep`.
    pub(crate) fn close(mut self) -> Result<(), String> {
        self.transport.input = None;
        loop {
            match self.reply(Purpose::Down)? {
                Reply::Gone => return Ok(()),
                Reply::Left(line) => return Err(line),
                // A late reply to an abandoned request.
                _ => {}
            }
        }
    }
}

/// The writer thread: writes queued messages, and empty lines as heartbeats while idle.
fn write_input(mut input: ChildStdin, messages: Receiver<Message>, bytes_sent: &AtomicU64) {
    // No heartbeats until the helper is running, because they would corrupt the tar stream.
    let mut heartbeat_interval = Duration::MAX;
    loop {
        let written = match messages.recv_timeout(heartbeat_interval) {
            Ok(Message::Binaries(binaries)) => {
                binaries.write(CountingWriter { input: &mut input, bytes_sent })
            }
            Ok(Message::Line(line)) => {
                heartbeat_interval = HEARTBEAT_INTERVAL;
                input.write_all((line + "\n").as_bytes())
            }
            Err(RecvTimeoutError::Timeout) => input.write_all(b"\n"),
            Err(RecvTimeoutError::Disconnected) => return,
        };
        if written.is_err() {
            return;
        }
    }
}

/// Waits up to [`EXIT_TIMEOUT`] for `is_done`, and returns whether it holds.
fn wait_briefly(mut is_done: impl FnMut() -> bool) -> bool {
    let mut timeout = Timeout::new(EXIT_TIMEOUT);
    while !is_done() {
        if timeout.is_over() {
            return false;
        }
        #[allow(clippy::disallowed_methods)] // Waits for a process.
        thread::sleep(EXIT_INTERVAL);
    }
    true
}

impl Transport {
    fn start(ssh: &Ssh, host: Option<&Host>, script: &str) -> Result<Transport, String> {
        let mut command = ssh::command(ssh, host, script);
        // A separate process group shields the child from Ctrl-C, so that the helper can clean up.
        command.process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let program = command.get_program().to_string_lossy().into_owned();
        let mut process = command.spawn().map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                format!("cannot run {program}: not installed (package openssh-client)")
            }
            _ => format!("cannot run {program}: {}", error_text(&error)),
        })?;
        let (sender, lines) = mpsc::sync_channel(QUEUED_LINES_MAX);
        let output = BufReader::new(process.stdout.take().expect("stdout is piped"));
        let errors = Arc::new(Mutex::new(String::new()));
        let captured = errors.clone();
        let stderr = process.stderr.take().expect("stderr is piped");
        let read_lines = move || text::lines(output).for_each(|line| _ = sender.send(line));
        let read_errors = move || {
            for line in text::lines(BufReader::new(stderr)) {
                let mut captured = captured.lock().unwrap_or_else(PoisonError::into_inner);
                while captured.len() > ERROR_BYTES_MAX
                    && let Some(end) = captured.find('\n')
                {
                    captured.drain(..=end);
                }
                *captured += &(line + "\n");
            }
        };
        let input = process.stdin.take().expect("stdin is piped");
        let bytes_sent = Arc::new(AtomicU64::new(0));
        let (messages, received) = mpsc::channel();
        let counter = bytes_sent.clone();
        let write = move || write_input(input, received, &counter);
        let transport = Transport { process, input: Some(messages), bytes_sent, lines, errors };
        let started = thread::Builder::new()
            .spawn(read_lines)
            .and_then(|_| thread::Builder::new().spawn(read_errors))
            .and_then(|_| thread::Builder::new().spawn(write));
        started.map_err(|error| format!("cannot start a thread: {error}"))?;
        Ok(transport)
    }

    fn send(&self, message: Message) {
        // A broken connection is detected when reading the reply.
        let _ = self.input.as_ref().map(|input| input.send(message));
    }

    /// Returns the next line of output. Ctrl-C interrupts the wait only for `Purpose::Up`. An empty
    /// error string means that the connection was closed.
    fn read_line(&mut self, purpose: Purpose) -> Result<String, String> {
        let mut timeout = Timeout::new(REPLY_TIMEOUT);
        let mut last_bytes_sent = 0;
        loop {
            let bytes_sent = self.bytes_sent.load(Ordering::Relaxed);
            if bytes_sent != last_bytes_sent {
                (timeout, last_bytes_sent) = (Timeout::new(REPLY_TIMEOUT), bytes_sent);
            }
            match self.lines.recv_timeout(CHECK_INTERVAL) {
                Ok(line) => return Ok(line),
                Err(RecvTimeoutError::Disconnected) => return Err(String::new()),
                Err(RecvTimeoutError::Timeout) if timeout.is_over() => {
                    return Err(format!("no response for {REPLY_TIMEOUT:?}"));
                }
                Err(RecvTimeoutError::Timeout) if purpose == Purpose::Up => {
                    interrupt::check().map_err(|_| "interrupted")?;
                }
                Err(RecvTimeoutError::Timeout) => {}
            }
        }
    }

    /// Replaces the empty error of a closed connection with a diagnosis based on the child's
    /// stderr.
    fn explain(&self, host: Option<&Host>, line: String) -> String {
        if !line.is_empty() {
            return line;
        }
        // The thread that reads stderr drops its reference at the end of the output, which may be
        // well after the child has exited.
        wait_briefly(|| Arc::strong_count(&self.errors) == 1);
        let stderr = self.errors.lock().unwrap_or_else(PoisonError::into_inner).clone();
        ssh::explain(host.unwrap_or(&Host::named("localhost")), &stderr)
    }
}

impl Drop for Transport {
    fn drop(&mut self) {
        self.input = None;
        if !wait_briefly(|| !matches!(self.process.try_wait(), Ok(None))) {
            let _ = self.process.kill();
            let _ = self.process.wait();
        }
    }
}

fn check_architecture(remote: &str) -> Result<(), String> {
    let local = std::env::consts::ARCH;
    if remote.trim() == local {
        return Ok(());
    }
    Err(format!(
        "CPU architecture is {}, but the local binaries are for {local}; all hosts of a job must \
         have the same architecture",
        remote.trim()
    ))
}
