//! A TCP proxy that delays or stalls all traffic to a set of nodes, from clients and from other
//! nodes. It stands in for netem, which not every kernel has.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Maximum wake-up latency of an idle CPU in a virtual machine. The proxy busy-polls for this long
/// before data is due.
const WAKE_TIME: Duration = Duration::from_micros(60);
/// Timer slack of the proxy thread, in nanoseconds. The default is 50 us.
const TIMER_SLACK: libc::c_ulong = 1;
/// How often a stalled proxy checks whether to resume.
const STALL_POLL: Duration = Duration::from_millis(5);
/// Maximum size of one read, which bounds how long other connections wait.
const READ_BYTES: usize = 64 << 10;
/// Buffer limit per connection and direction. The proxy stops reading when it is reached.
const DELAYED_BYTES_MAX: usize = 4 << 20;

/// The proxy's listener for a node, and the node's real address.
pub type Route = (TcpListener, SocketAddr);

/// A handle to the proxy thread, which runs until the process exits.
pub struct Proxy {
    settings: Arc<Settings>,
}

/// The faults currently applied to all connections.
#[derive(Default)]
struct Settings {
    delay_ns: AtomicU64,
    is_stalled: AtomicBool,
}

impl Proxy {
    /// Starts the proxy thread. It connects to the nodes from the calling thread's network
    /// namespace.
    pub fn start(routes: Vec<Route>) -> io::Result<Proxy> {
        for (listener, _) in &routes {
            listener.set_nonblocking(true)?;
        }
        let settings = Arc::new(Settings::default());
        let shared = settings.clone();
        std::thread::spawn(move || {
            // SAFETY: plain system call without pointers; it changes the calling thread alone.
            unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, TIMER_SLACK) };
            event_loop(&routes, &shared);
        });
        Ok(Proxy { settings })
    }

    /// Sets the one-way delay for both directions, counted from when the proxy reads the data.
    pub fn delay(&self, delay: Duration) {
        self.settings.delay_ns.store(delay.as_nanos() as u64, Ordering::Relaxed);
    }

    /// Pauses or resumes forwarding. No data is lost.
    pub fn stall(&self, is_stalled: bool) {
        self.settings.is_stalled.store(is_stalled, Ordering::Relaxed);
    }

    /// Clears the delay and resumes forwarding.
    pub fn heal(&self) {
        self.delay(Duration::ZERO);
        self.stall(false);
    }
}

/// The proxy's event loop. Never returns.
fn event_loop(routes: &[Route], settings: &Settings) {
    let mut connections: Vec<Connection> = Vec::new();
    let mut buffer = vec![0; READ_BYTES];
    loop {
        while settings.is_stalled.load(Ordering::Relaxed) {
            std::thread::sleep(STALL_POLL);
        }
        let now = Instant::now();
        connections.iter_mut().for_each(|connection| connection.deliver(now));
        connections.retain(|connection| !connection.is_closed());

        let listeners = routes.iter().map(|(listener, _)| libc::pollfd {
            fd: listener.as_raw_fd(),
            events: libc::POLLIN,
            revents: 0,
        });
        let ends = connections.iter().flat_map(|connection| connection.poll_fds(now));
        let mut sockets: Vec<libc::pollfd> = listeners.chain(ends).collect();
        let flows = connections.iter().flat_map(|connection| &connection.flows);
        let times = flows.filter_map(|flow| flow.segments.front()).map(|(due, _)| *due);
        wait(&mut sockets, times.filter(|due| *due > now).min());

        let delay = Duration::from_nanos(settings.delay_ns.load(Ordering::Relaxed));
        let (listeners, ends) = sockets.split_at(routes.len());
        for (connection, ends) in connections.iter_mut().zip(ends.chunks(2)) {
            connection.receive(ends, delay, &mut buffer);
        }
        for (route, listener) in routes.iter().zip(listeners) {
            if listener.revents != 0 {
                // If this fails, the client finds its connection closed.
                connections.extend(accept(route).ok());
            }
        }
    }
}

/// Waits until a socket is ready, or until shortly before `due`.
fn wait(sockets: &mut [libc::pollfd], due: Option<Instant>) {
    let timeout = due.map(|due| {
        let left = due.saturating_duration_since(Instant::now()).saturating_sub(WAKE_TIME);
        libc::timespec { tv_sec: left.as_secs() as _, tv_nsec: left.subsec_nanos() as _ }
    });
    let timeout = timeout.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
    let count = sockets.len() as libc::nfds_t;
    // SAFETY: `sockets` has `count` elements, and `timeout` is null or valid during the call.
    let ready = unsafe { libc::ppoll(sockets.as_mut_ptr(), count, timeout, std::ptr::null()) };
    if ready == 0 {
        std::thread::yield_now();
    }
}

fn accept((listener, node): &Route) -> io::Result<Connection> {
    let (client, _) = listener.accept()?;
    client.set_nonblocking(true)?;
    // Use mio's non-blocking connect, because the node may be suspended.
    let server = TcpStream::from(mio::net::TcpStream::connect(*node)?);
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    Ok(Connection { ends: [client, server], flows: [Flow::new(), Flow::new()] })
}

/// A proxied connection: one socket to the client and one to the node.
struct Connection {
    ends: [TcpStream; 2],
    /// `flows[i]` buffers the data received from `ends[i]`.
    flows: [Flow; 2],
}

impl Connection {
    /// Returns the poll interest of both sockets.
    fn poll_fds(&self, now: Instant) -> [libc::pollfd; 2] {
        [0usize, 1].map(|end| {
            let mut events = 0;
            if self.flows[end].can_receive() {
                events |= libc::POLLIN;
            }
            if self.flows[1 - end].is_due(now) {
                events |= libc::POLLOUT;
            }
            // poll(2) always reports broken connections, which would make the loop spin when there
            // is nothing to read or write. In that case pass -1, which poll(2) ignores.
            let fd = if events == 0 { -1 } else { self.ends[end].as_raw_fd() };
            libc::pollfd { fd, events, revents: 0 }
        })
    }

    /// Reads from the ends that are ready.
    fn receive(&mut self, ends: &[libc::pollfd], delay: Duration, buffer: &mut [u8]) {
        for (end, socket) in ends.iter().enumerate() {
            let flow = &mut self.flows[end];
            if socket.revents & !libc::POLLOUT != 0 && flow.can_receive() {
                flow.receive(&self.ends[end], delay, buffer);
            }
        }
    }

    fn deliver(&mut self, now: Instant) {
        for (end, flow) in self.flows.iter_mut().enumerate() {
            flow.deliver(&self.ends[1 - end], now);
        }
    }

    fn is_closed(&self) -> bool {
        self.flows.iter().all(|flow| !flow.is_open && flow.segments.is_empty())
    }
}

/// One direction of a connection.
struct Flow {
    bytes: VecDeque<u8>,
    /// Delivery time and length of each segment of `bytes`. A length of zero marks EOF.
    segments: VecDeque<(Instant, usize)>,
    /// False after EOF or an error.
    is_open: bool,
}

impl Flow {
    fn new() -> Flow {
        Flow { bytes: VecDeque::new(), segments: VecDeque::new(), is_open: true }
    }

    fn can_receive(&self) -> bool {
        self.is_open && self.bytes.len() < DELAYED_BYTES_MAX
    }

    fn is_due(&self, now: Instant) -> bool {
        self.segments.front().is_some_and(|(due, _)| *due <= now)
    }

    fn receive(&mut self, mut from: &TcpStream, delay: Duration, buffer: &mut [u8]) {
        let count = match from.read(buffer) {
            Ok(count) => count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return,
            Err(_) => 0,
        };
        self.is_open = count > 0;
        self.bytes.extend(&buffer[..count]);
        self.segments.push_back((Instant::now() + delay, count));
    }

    /// Writes the segments that are due, until the socket would block.
    fn deliver(&mut self, mut to: &TcpStream, now: Instant) {
        while let Some((due, left)) = self.segments.front_mut()
            && *due <= now
        {
            let written = if *left == 0 {
                to.shutdown(Shutdown::Write).map(|()| 0)
            } else {
                let (bytes, _) = self.bytes.as_slices();
                to.write(&bytes[..bytes.len().min(*left)])
            };
            match written {
                Ok(count) => {
                    self.bytes.drain(..count);
                    *left -= count;
                    if *left == 0 {
                        self.segments.pop_front();
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(_) => {
                    // The receiver is gone.
                    self.is_open = false;
                    self.segments.clear();
                }
            }
        }
    }
}
