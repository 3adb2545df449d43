//! A minimal HTTP server for metrics and the status page that runs inside the main event loop.
//!
//! It is polled through [`HttpServer::turn`] and registers no readiness events. Each poll makes a
//! bounded number of non-blocking system calls, and polls are at least `POLL_INTERVAL` apart.
//! Slow or malicious clients can therefore cost the event loop only a few microseconds.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::time::Duration;

use dfs_proto::countdown::Countdown;
use dfs_proto::time::Time;
use dfs_proto::types::Address;

use crate::net::peer_user::{self, Refusal};
use crate::net::stream::{Listener, Stream};

/// Limits on concurrent connections, a connection's lifetime, and the request size.
const CONNECTIONS_MAX: usize = 32;
const TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_BYTES_MAX: usize = 8 << 10;
/// Minimum time between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of connections accepted, and requests handled, per poll.
const ACCEPTS_PER_POLL: usize = 16;
const RESPONSES_PER_POLL: usize = 1;
/// Maximum number of request headers. Browsers send about 15.
const HEADERS_MAX: usize = 64;

/// A parsed HTTP request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HttpRequest<'a> {
    pub method: &'a str,
    /// The path without the query string.
    pub path: &'a str,
    /// The `Authorization` header.
    pub authorization: Option<&'a str>,
    /// The server listens on loopback but the `Host` header names another machine, which suggests
    /// DNS rebinding.
    pub is_misdirected: bool,
}

/// An HTTP response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpResponse {
    /// The status code and reason phrase.
    pub status: &'static str,
    pub content_type: &'static str,
    /// Additional headers, each terminated by CRLF.
    pub headers: Cow<'static, str>,
    pub body: Cow<'static, [u8]>,
}

impl HttpResponse {
    /// A plain-text response.
    pub fn text(status: &'static str, text: impl Into<Cow<'static, str>>) -> HttpResponse {
        let body = match text.into() {
            Cow::Borrowed(text) => Cow::Borrowed(text.as_bytes()),
            Cow::Owned(text) => Cow::Owned(text.into_bytes()),
        };
        let content_type = "text/plain; charset=utf-8";
        HttpResponse { status, content_type, headers: Cow::Borrowed(""), body }
    }

    fn head(&self) -> Vec<u8> {
        let HttpResponse { status, content_type, headers, body } = self;
        let length = body.len();
        format!(
            "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {length}\r\n\
            Connection: close\r\nCache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\n\
            {headers}\r\n"
        )
        .into_bytes()
    }
}

/// A connection. There is no keep-alive, so it carries one request.
#[derive(Debug)]
struct Connection {
    stream: Stream,
    accepted_at: Time,
    countdown: Countdown,
    request: Vec<u8>,
    /// Whether the complete request has arrived.
    has_request: bool,
    sending: Option<Sending>,
}

#[derive(Debug)]
struct Sending {
    head: Vec<u8>,
    body: Cow<'static, [u8]>,
    /// Bytes of `head` and `body` written so far.
    sent: usize,
}

/// Whether a connection stays open after a poll.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Keep,
    Close,
}

/// The server: its listening socket and its connections.
#[derive(Debug)]
pub struct HttpServer {
    listener: Listener,
    is_on_loopback: bool,
    /// See [`keep_pages_private`].
    is_private: bool,
    /// Oldest first.
    connections: VecDeque<Connection>,
    poll_at: Time,
}

/// Makes a server on loopback or a Unix socket show its pages only to its own user and root.
pub fn keep_pages_private(server: &mut HttpServer) {
    server.is_private = true;
}

impl HttpServer {
    /// Starts listening and returns the bound address. Port 0 selects a free port.
    pub fn bind(address: &Address) -> io::Result<(HttpServer, Address)> {
        let (listener, actual) = Listener::bind(address)?;
        let is_on_loopback = matches!(actual, Address::Tcp { .. }) && actual.is_local();
        let connections = VecDeque::new();
        Ok((
            HttpServer {
                listener,
                is_on_loopback,
                is_private: false,
                connections,
                poll_at: Time(0),
            },
            actual,
        ))
    }

    /// Time until the next poll is due, or `Duration::MAX` if there are no connections. New
    /// connections are only noticed by polling, so the caller must cap the wait.
    pub fn wait(&self, now: Time) -> Duration {
        if self.connections.is_empty() { Duration::MAX } else { self.poll_at.since(now) }
    }

    /// Polls all connections if a poll is due. Calls `handler` for at most `RESPONSES_PER_POLL`
    /// requests; the rest wait.
    pub fn turn(&mut self, now: Time, mut handler: impl FnMut(&HttpRequest) -> HttpResponse) {
        if now < self.poll_at {
            return;
        }
        self.poll_at = now + POLL_INTERVAL;
        self.accept(now);
        let mut responses_left = RESPONSES_PER_POLL;
        let mut open_connections = VecDeque::with_capacity(self.connections.len());
        for mut connection in self.connections.drain(..) {
            if connection.sending.is_none() && !connection.has_request {
                connection.read_request();
            }
            if connection.sending.is_none() && connection.has_request && responses_left > 0 {
                responses_left -= 1;
                let response = connection.process_request(self.is_on_loopback, &mut |request| {
                    let is_open = !self.is_private || is_probe(request.path);
                    let refusal = if is_open { None } else { connection.refuse_stranger() };
                    refusal.unwrap_or_else(|| handler(request))
                });
                connection.start_response(response);
            }
            let has_timed_out = connection.countdown.is_over(now);
            if connection.send() == Next::Keep && !has_timed_out {
                open_connections.push_back(connection);
            }
        }
        self.connections = open_connections;
    }

    /// Accepts new connections. At the limit, each new connection evicts the oldest connection that
    /// has not sent a request, since that client may stay silent forever.
    fn accept(&mut self, now: Time) {
        for _ in 0..ACCEPTS_PER_POLL {
            // Do not evict connections accepted in this poll, which have not been read yet.
            let is_silent =
                |connection: &Connection| !connection.has_request && connection.accepted_at < now;
            let silent = self.connections.iter().position(is_silent);
            let is_full = self.connections.len() >= CONNECTIONS_MAX;
            if is_full && silent.is_none() {
                return;
            }
            // The error is usually `WouldBlock`. Either way, the next poll retries.
            let Ok((stream, _)) = self.listener.accept() else { return };
            if let Some(silent) = silent.filter(|_| is_full) {
                self.connections.remove(silent);
            }
            let connection = Connection {
                stream,
                accepted_at: now,
                countdown: Countdown::new(now, TIMEOUT),
                request: Vec::new(),
                has_request: false,
                sending: None,
            };
            self.connections.push_back(connection);
        }
    }
}

impl Connection {
    /// Performs one non-blocking read.
    fn read_request(&mut self) {
        let mut buffer = [0; REQUEST_BYTES_MAX];
        let remaining = buffer.len() - self.request.len();
        match self.stream.read(&mut [], &mut buffer[..remaining]) {
            Ok(0) => self.start_response(HttpResponse::text(
                "400 Bad Request",
                "the request is not complete\n",
            )),
            Ok(count) => self.request.extend_from_slice(&buffer[..count]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
            Err(_) => self.start_response(HttpResponse::text("400 Bad Request", "")),
        }
        self.has_request = self.request.windows(4).any(|end| end == b"\r\n\r\n");
        if !self.has_request && self.request.len() >= REQUEST_BYTES_MAX {
            let status = "431 Request Header Fields Too Large";
            self.start_response(HttpResponse::text(status, "the request is too long\n"));
        }
    }

    /// Parses the request, and passes it to `handler` if it is valid.
    fn process_request(
        &self,
        is_on_loopback: bool,
        handler: &mut impl FnMut(&HttpRequest) -> HttpResponse,
    ) -> HttpResponse {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        let parsed = request.parse(&self.request);
        let (Ok(httparse::Status::Complete(_)), Some(method), Some(target)) =
            (parsed, request.method, request.path)
        else {
            return HttpResponse::text("400 Bad Request", "not a valid HTTP/1 request\n");
        };
        let value = |name: &str| {
            let header = request.headers.iter().find(|one| one.name.eq_ignore_ascii_case(name));
            header.and_then(|header| std::str::from_utf8(header.value).ok())
        };
        handler(&HttpRequest {
            method,
            path: target.split('?').next().unwrap_or_default(),
            authorization: value("authorization"),
            is_misdirected: is_on_loopback
                && value("host").is_some_and(|host| !is_localhost_or_ip(host)),
        })
    }

    /// The response for a peer that is neither this process's user nor root.
    fn refuse_stranger(&self) -> Option<HttpResponse> {
        let stranger = peer_user::check_peer(&self.stream).err()?;
        let refusal = Refusal::OtherUser;
        let text = format!("This server has refused {stranger}: {refusal}\n");
        Some(HttpResponse::text("403 Forbidden", text))
    }

    fn start_response(&mut self, response: HttpResponse) {
        let mut sending = Sending { head: response.head(), body: response.body, sent: 0 };
        if self.request.starts_with(b"HEAD ") {
            sending.body = Cow::Borrowed(&[]);
        }
        self.sending = Some(sending);
    }

    /// Performs one non-blocking write.
    fn send(&mut self) -> Next {
        let Some(Sending { head, body, sent }) = &mut self.sending else { return Next::Keep };
        let head_left = &head[(*sent).min(head.len())..];
        let body_left = &body[sent.saturating_sub(head.len())..];
        match self.stream.write(&[IoSlice::new(head_left), IoSlice::new(body_left)]) {
            Ok(count) => *sent += count,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => return Next::Close,
        }
        if *sent < head.len() + body.len() {
            return Next::Keep;
        }
        // Shut down the sending side before closing. If there is unread input, a close resets the
        // connection, and the client may miss the response.
        self.stream.finish_writing();
        Next::Close
    }
}

/// Whether the path is that of a probe, which reveals nothing and is open to everybody.
fn is_probe(path: &str) -> bool {
    matches!(path, "/healthz" | "/readyz")
}

/// Whether the `Host` header is `localhost` or an IP address, neither of which can be used for DNS
/// rebinding.
fn is_localhost_or_ip(host: &str) -> bool {
    let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    let name =
        host.rsplit_once(':').filter(|(_, port)| is_number(port)).map_or(host, |(name, _)| name);
    let address = name.trim_start_matches('[').trim_end_matches(']');
    name.eq_ignore_ascii_case("localhost") || address.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
#[allow(clippy::disallowed_methods)] // Drives real sockets.
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpStream;

    use super::*;
    use crate::clock;

    fn server() -> (HttpServer, String) {
        let address = Address::Tcp { host: "127.0.0.1".into(), port: 0 };
        let (server, actual) = HttpServer::bind(&address).unwrap();
        (server, actual.to_string())
    }

    fn echo(request: &HttpRequest) -> HttpResponse {
        HttpResponse::text("200 OK", format!("{request:?}"))
    }

    /// Sends these bytes over a new connection, and returns the response.
    fn round_trip(server: &mut HttpServer, address: &str, request: &[u8]) -> String {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(request).unwrap();
        let reader = std::thread::spawn(move || {
            let mut text = String::new();
            // An oversized request may end in a connection reset.
            let _ = stream.read_to_string(&mut text);
            text
        });
        while !reader.is_finished() {
            server.turn(clock::now(), echo);
            std::thread::sleep(Duration::from_millis(1));
        }
        reader.join().unwrap()
    }

    #[test]
    fn serves_valid_and_rejects_invalid_requests() {
        let (mut server, address) = server();
        let text = round_trip(
            &mut server,
            &address,
            b"GET /a/b?c HTTP/1.1\r\nHost: x\r\nauthorization: Bearer k\r\n\r\n",
        );
        assert!(text.starts_with("HTTP/1.1 200 OK\r\n"), "{text}");
        assert!(text.contains(r#"path: "/a/b", authorization: Some("Bearer k")"#), "{text}");
        let text = round_trip(&mut server, &address, b"HEAD / HTTP/1.1\r\n\r\n");
        assert!(text.starts_with("HTTP/1.1 200 OK\r\n") && text.ends_with("\r\n\r\n"), "{text}");
        let text = round_trip(&mut server, &address, b"\x16\x03\x01\r\n\r\n");
        assert!(text.starts_with("HTTP/1.1 400 "), "{text}");
        let long = vec![b'a'; REQUEST_BYTES_MAX];
        let text = round_trip(&mut server, &address, &long);
        assert!(text.starts_with("HTTP/1.1 431 "), "{text}");
        assert!(server.connections.is_empty());
    }

    #[test]
    fn serves_requests_beyond_connection_limit() {
        let (mut server, address) = server();
        let send = |_| {
            let mut stream = TcpStream::connect(&address).unwrap();
            stream.write_all(b"GET / HTTP/1.1\r\n\r\n").unwrap();
            stream
        };
        let streams: Vec<TcpStream> = (0..2 * CONNECTIONS_MAX).map(send).collect();
        for turn in 0..4 * CONNECTIONS_MAX as u32 {
            server.turn(Time(0) + POLL_INTERVAL * turn, echo);
        }
        for mut stream in streams {
            stream.set_read_timeout(Some(TIMEOUT)).unwrap();
            let mut text = String::new();
            stream.read_to_string(&mut text).unwrap();
            assert!(text.starts_with("HTTP/1.1 200 OK\r\n"), "{text}");
        }
    }

    #[test]
    fn idle_connections_are_evicted() {
        let (mut server, address) = server();
        let silent: Vec<TcpStream> =
            (0..2 * CONNECTIONS_MAX).map(|_| TcpStream::connect(&address).unwrap()).collect();
        let text = round_trip(&mut server, &address, b"GET / HTTP/1.1\r\n\r\n");
        assert!(text.starts_with("HTTP/1.1 200 OK\r\n"), "{text}");
        assert!(server.connections.len() <= CONNECTIONS_MAX);
        let resumed = clock::now() + 2 * TIMEOUT;
        server.turn(resumed, echo);
        assert!(
            !server.connections.is_empty(),
            "a server stall must not make connections time out"
        );
        while server.poll_at <= resumed + TIMEOUT {
            server.turn(server.poll_at, echo);
        }
        assert!(server.connections.is_empty(), "idle connections must time out");
        drop(silent);
    }
}
