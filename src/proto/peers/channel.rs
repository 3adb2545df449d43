//! A second connection to a peer, for requests that must overtake megabytes in the first socket.

/// One of the connections of a lane. Each is opened on first use, and they look alike to the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Channel {
    Main,
    Express,
}
