//! Client configuration: the cluster to connect to, cache limits and timing.

use std::time::Duration;

use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::limits;
use dfs_proto::link::SessionToken;
use dfs_proto::random::Random;
use dfs_proto::types::{Address, ClusterId, SessionId};

/// Default cache size, suitable for a mount. The blocking API's `Options` default to less.
pub(crate) const CACHE_BYTES_DEFAULT: usize = 256 << 20;
/// The layout cache and the directory entry cache each get 1/8 of the cache memory.
pub(crate) const TABLE_SHARE: usize = 8;

/// Configuration of the client state machine, fixed for its lifetime.
#[derive(Clone, Debug)]
pub struct Config {
    /// Seed nodes. The client learns the other nodes from the cluster map, so the seeds may fail
    /// later.
    pub nodes: Vec<Address>,
    /// The expected cluster, or 0 to accept the first one that responds.
    pub cluster: ClusterId,
    /// A call fails after this time without progress.
    pub op_timeout: Duration,
    /// Chosen at random by the caller. Must be nonzero and never reused.
    pub session: SessionId,
    /// Authenticates the session to nodes. Not needed in simulated networks.
    pub token: SessionToken,
    /// Memory for cached chunks, directory entries and layouts, and for dirty data.
    pub cache_bytes: usize,
    /// Whether the session requests delegations, caches data under them and handles recalls. If
    /// set, the caller must acknowledge every [`crate::Output::Invalidate`].
    pub caches: bool,
    /// Whether writes under a write delegation are buffered and committed later. Requires `caches`.
    pub writeback: bool,
    pub timing: Timing,
    pub injected_bug: Option<InjectedBug>,
}

/// Intervals, in a separate struct so that a simulation can vary them.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// Timeout of one attempt, after which another node is tried.
    pub attempt: Duration,
    /// Time between two renewals of the session.
    pub renew: Duration,
    /// Initial retry delay, which doubles up to `backoff_max`.
    pub backoff_min: Duration,
    pub backoff_max: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Timing {
            attempt: limits::ATTEMPT_TIMEOUT,
            renew: limits::SESSION_RENEW_INTERVAL,
            backoff_min: limits::CLIENT_BACKOFF_MIN,
            backoff_max: limits::CLIENT_BACKOFF_MAX,
        }
    }
}

impl Config {
    /// Default configuration for the session that `token` authenticates.
    pub fn with_token(nodes: Vec<Address>, token: SessionToken) -> Self {
        Config { token, ..Config::new(nodes, token.session()) }
    }

    /// Switches to a fresh session ID, so that the configuration can be reused.
    pub fn begin_session(&mut self, random: &mut Random) {
        self.session = SessionId(random.next_id());
        if self.token != SessionToken::default() {
            self.token = self.token.next();
            self.session = self.token.session();
        }
    }

    /// Settings with the default limits.
    pub fn new(nodes: Vec<Address>, session: SessionId) -> Self {
        Config {
            nodes,
            cluster: ClusterId(0),
            op_timeout: limits::OP_TIMEOUT,
            session,
            token: SessionToken::default(),
            cache_bytes: CACHE_BYTES_DEFAULT,
            caches: false,
            writeback: false,
            timing: Timing::default(),
            injected_bug: None,
        }
    }
}
