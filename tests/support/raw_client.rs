//! A raw protocol client, for sending requests that the real client never would.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use bytes::Bytes;
use dfs_proto::level::Level;
use dfs_proto::link::{Frame, Hello, Lane, ProcessKind, SessionToken};
use dfs_proto::types::ClusterId;
use dfs_proto::wire::codec;
use dfs_proto::wire::frame::{self, Endpoints, HEADER_BYTES, HELLO_BODY_BYTES_MAX};
use dfs_proto::wire::message::{Body, Request, Response};

/// The Hello of a client that does not know the cluster yet. Connections with the same `token`
/// belong to one session.
pub fn hello(token: u128, lane: Lane) -> Hello {
    let token = SessionToken::new(token);
    let kind = ProcessKind::Client;
    let sender = token.session().0;
    Hello { cluster: ClusterId(0), kind, sender, lane, expect: None, token, level: Level::OWN }
}

/// A blocking connection to a node that sends requests without validating them.
pub struct RawClient {
    pub stream: TcpStream,
    names: Endpoints,
    lane: Lane,
}

impl RawClient {
    /// Connects as a client, see [`hello`].
    pub fn connect(address: &str, token: u64, lane: Lane) -> RawClient {
        let hello = hello(token.into(), lane);
        let (_, response) = handshake(address, &hello).expect("first handshake");
        // Most requests are refused unless the handshake carries the cluster ID.
        let cluster = response.cluster;
        let (stream, _) =
            handshake(address, &Hello { cluster, ..hello }).expect("second handshake");
        let names = Endpoints { cluster, sender: hello.sender, receiver: response.sender };
        RawClient { stream, names, lane }
    }

    /// Appends an encoded request to `bytes`. The response will carry the same `number`.
    pub fn encode(&self, bytes: &mut Vec<u8>, number: u64, request: Request) {
        let body = Body::Request(request);
        let frame = Frame { request: number, body, payload: Bytes::new() };
        frame::append_message(bytes, self.names, self.lane, &frame).unwrap();
    }

    pub fn call(&mut self, number: u64, request: Request) -> Response {
        self.try_call(number, request).unwrap_or_else(|other| panic!("{other}"))
    }

    /// Like [`RawClient::call`], but returns an error or unexpected message as text.
    pub fn try_call(&mut self, number: u64, request: Request) -> Result<Response, String> {
        let mut bytes = Vec::new();
        self.encode(&mut bytes, number, request);
        self.stream.write_all(&bytes).unwrap();
        match codec::decode_body(&read_frame(&mut self.stream).unwrap(), self.lane).unwrap() {
            Body::Response(Ok(response)) => Ok(response),
            other => Err(format!("{other:?}")),
        }
    }
}

/// Connects and performs the handshake. Returns the stream and the node's `Hello`.
pub fn handshake(address: &str, hello: &Hello) -> std::io::Result<(TcpStream, Hello)> {
    let mut stream = TcpStream::connect(address)?;
    // Fail instead of hanging if the node never replies.
    stream.set_read_timeout(Some(Duration::from_secs(60)))?;
    let mut bytes = Vec::new();
    frame::append_hello(&mut bytes, hello, 0).unwrap();
    stream.write_all(&bytes)?;
    let response = codec::decode(&read_frame(&mut stream)?, HELLO_BODY_BYTES_MAX).unwrap();
    Ok((stream, response))
}

/// Reads the next frame, which must have no payload, and returns its body.
fn read_frame(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let mut header = [0; HEADER_BYTES];
    stream.read_exact(&mut header)?;
    let mut body = vec![0; u32::from_le_bytes(header[8..12].try_into().unwrap()) as usize];
    stream.read_exact(&mut body)?;
    Ok(body)
}
