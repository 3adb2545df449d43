//! The connection handshake, as pure functions shared by the socket driver and the simulator.
//!
//! The dialer sends its Hello first. The acceptor replies with its own Hello even when it rejects
//! the connection, so that the dialer can tell why.
//!
//! The Hello format is frozen, because every release must be able to read it. The protocol level
//! therefore travels in fields that the oldest releases set to 0 and ignore. The dialer uses the
//! frame's request ID, and the acceptor uses the token. With a secret, both fields are encrypted,
//! so an attacker cannot make the two ends disagree about the level.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::level::Level;
use crate::limits::PROTOCOL_VERSION;
use crate::status::Status;
use crate::types::{ClusterId, Lane, NodeId, SessionId};

/// The kind of process at one end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum ProcessKind {
    Node,
    Client,
}

/// A client's secret proof that it owns a session. The session ID is a hash of the token, so any
/// node can verify it without knowing the session.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionToken(pub(crate) u128);

impl SessionToken {
    /// Creates a token from 128 unpredictable bits.
    pub fn new(random: u128) -> Self {
        SessionToken(random)
    }

    /// The inverse of [`Self::new`].
    pub fn bits(self) -> u128 {
        self.0
    }

    /// The session ID derived from this token.
    pub fn session(self) -> SessionId {
        let hash = blake3::derive_key("dfs 2026-12-18 id of a session", &self.0.to_le_bytes());
        let id = hash.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        SessionId(id.max(1))
    }

    /// The token for the next session of the same client.
    pub fn next(self) -> Self {
        let hash = blake3::derive_key("dfs 2026-12-18 next session", &self.0.to_le_bytes());
        SessionToken(hash.first_chunk().map_or(0, |bytes| u128::from_le_bytes(*bytes)))
    }
}

impl fmt::Debug for SessionToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SessionToken")
    }
}

/// The identity that each side sends in the handshake. Receivers take the sender's identity from
/// here, never from a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// 0 while the sender belongs to no cluster yet.
    pub cluster: ClusterId,
    pub kind: ProcessKind,
    /// A node's [`NodeId`] or a client's session ID.
    pub sender: u64,
    pub lane: Lane,
    /// The incarnation that the dialer expects to reach, or `None` for any. Always `None` in the
    /// reply.
    pub expect: Option<NodeId>,
    /// A client's session token. The socket driver checks the token against `sender`; the simulator
    /// does not. In a cluster with a secret, the token is sent only encrypted with the
    /// per-connection keys.
    ///
    /// In the acceptor's reply, this field carries the protocol level instead.
    pub token: SessionToken,
    /// The sender's protocol level. It is transmitted in the request ID or in `token`, not as a
    /// field.
    #[serde(skip)]
    pub level: Level,
}

impl Hello {
    /// Whether the token matches the claimed session. Always true for nodes, which have no session.
    pub fn owns_session(&self) -> bool {
        self.kind == ProcessKind::Node || self.token.session().0 == self.sender
    }

    /// Fills in a dialer's protocol level from its frame's request ID.
    pub fn of_dialer(self, request: u64) -> Hello {
        Hello { level: decode_level(request.into()), ..self }
    }

    /// Fills in an acceptor's protocol level from its token.
    pub fn of_acceptor(self) -> Hello {
        Hello { level: decode_level(self.token.0), ..self }
    }
}

/// Any number is valid, since the connection uses the lower of the two levels. The releases that
/// predate levels send 0.
fn decode_level(number: u128) -> Level {
    Level::new(u16::try_from(number).unwrap_or(u16::MAX).max(PROTOCOL_VERSION))
}

/// The reason why a dialer rejects the acceptor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mismatch {
    pub reason: Status,
    /// With `WrongNode`, the node that responded instead of the expected one.
    pub wrong_node: Option<NodeId>,
}

/// Builds the acceptor's reply.
pub fn answer(identity: &Hello, lane: Lane) -> Hello {
    let token = SessionToken(identity.level.number().into());
    Hello { lane, expect: None, token, ..*identity }
}

/// Returns the negotiated protocol level, which is the same at both ends.
pub fn link_level(local: &Hello, peer: &Hello) -> Level {
    local.level.min(peer.level)
}

/// Validates the dialer's Hello on the accepting side.
pub fn check_dialer(identity: &Hello, dialer: &Hello) -> Result<(), Status> {
    if dialer.sender == 0 {
        return Err(Status::Malformed);
    }
    if dialer.expect.is_some_and(|expected| expected != NodeId(identity.sender)) {
        return Err(Status::WrongNode);
    }
    if clusters_differ(identity, dialer) {
        return Err(Status::WrongCluster);
    }
    Ok(())
}

/// Validates the acceptor's Hello on the dialing side.
pub fn check_acceptor(local: &Hello, acceptor: &Hello) -> Result<(), Mismatch> {
    let refuse = |reason| Err(Mismatch { reason, wrong_node: None });
    if acceptor.sender == 0
        || acceptor.kind != ProcessKind::Node
        || acceptor.lane != local.lane
        || acceptor.expect.is_some()
    {
        return refuse(Status::Malformed);
    }
    // Check the node before the cluster, because this error is more informative: the expected node
    // is gone, whichever cluster uses its address now.
    if local.expect.is_some_and(|expected| expected != NodeId(acceptor.sender)) {
        return Err(Mismatch {
            reason: Status::WrongNode,
            wrong_node: Some(NodeId(acceptor.sender)),
        });
    }
    if clusters_differ(local, acceptor) {
        return refuse(Status::WrongCluster);
    }
    Ok(())
}

/// Cluster 0 means "none yet", and matches every cluster.
fn clusters_differ(one: &Hello, other: &Hello) -> bool {
    one.cluster.0 != 0 && other.cluster.0 != 0 && one.cluster != other.cluster
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ClusterId;

    fn hello(cluster: u128, sender: u64, expect: Option<u64>) -> Hello {
        Hello {
            cluster: ClusterId(cluster),
            kind: ProcessKind::Node,
            sender,
            lane: Lane::Bulk,
            expect: expect.map(NodeId),
            token: SessionToken::default(),
            level: Level::OLDEST,
        }
    }

    #[test]
    fn negotiates_lower_level() {
        let [old, new] =
            [Level::OLDEST, Level::OWN].map(|level| Hello { level, ..hello(7, 1, None) });
        let negotiate = |dialer: &Hello, acceptor: &Hello| {
            let without_level = |hello: Hello| Hello { level: Level::default(), ..hello };
            let received = without_level(*dialer).of_dialer(dialer.level.number().into());
            let answer = answer(acceptor, received.lane);
            let level = link_level(&answer, &received);
            assert_eq!(link_level(dialer, &without_level(answer).of_acceptor()), level);
            level
        };
        assert_eq!(negotiate(&new, &new), new.level);
        for (dialer, acceptor) in [(&old, &new), (&new, &old), (&old, &old)] {
            assert_eq!(negotiate(dialer, acceptor), Level::OLDEST);
        }
        for (sent, read) in [(0, 12), (30, 30), (u128::MAX, u16::MAX)] {
            assert_eq!(decode_level(sent), Level::new(read));
        }
    }

    #[test]
    fn token_authenticates_session() {
        let token = SessionToken::new(7);
        let client =
            Hello { kind: ProcessKind::Client, token, ..hello(1, token.session().0, None) };
        assert!(client.owns_session());
        assert!(!Hello { token: token.next(), ..client }.owns_session());
        assert!(!Hello { token: SessionToken::default(), ..client }.owns_session());
        assert_ne!(token.next().session(), token.session());
    }

    #[test]
    fn both_sides_agree_on_outcome() {
        let node = hello(7, 1, None);
        for (dialer, verdict) in [
            (hello(7, 2, None), Ok(())),
            (hello(0, 2, Some(1)), Ok(())),
            (hello(8, 2, None), Err(Status::WrongCluster)),
            (hello(7, 2, Some(3)), Err(Status::WrongNode)),
            (hello(8, 2, Some(3)), Err(Status::WrongNode)),
        ] {
            assert_eq!(check_dialer(&node, &dialer), verdict);
            let seen = check_acceptor(&dialer, &answer(&node, dialer.lane));
            assert_eq!(seen.map_err(|mismatch| mismatch.reason), verdict);
        }
        assert_eq!(
            check_acceptor(&hello(7, 2, Some(3)), &node).unwrap_err().wrong_node,
            Some(NodeId(1))
        );
        assert_eq!(check_dialer(&node, &hello(7, 0, None)), Err(Status::Malformed));
    }
}
