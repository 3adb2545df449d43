//! Remembers which addresses this process cannot connect to, and why.
//!
//! State machines only see that a request timed out. The table belongs to the process, because a
//! client connects from several threads, and may be gone by the time its error is printed. Nobody
//! blocks on its lock, which a forked child may have inherited while it was held.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use dfs_proto::level::Unsupported;
use dfs_proto::time::Time;
use dfs_proto::types::Address;

use super::DIAL_ERRORS_MAX;
use super::connection::Rejection;
use crate::clock;
use crate::timeout::Timeout;

/// Shorter failures are not logged, because they are normal while nodes start or leave.
const LOG_AFTER: Duration = Duration::from_secs(3);
const LOG_INTERVAL: Duration = Duration::from_secs(600);
/// A failure is forgotten if it has not recurred for this long.
const FORGET_AFTER: Duration = Duration::from_secs(30);
/// How long an error message tries to get the table.
const LOCK_TIMEOUT: Duration = Duration::from_millis(200);
/// How many addresses one message names.
const LISTED: usize = 5;

static FAILURES: Mutex<BTreeMap<String, Failure>> = Mutex::new(BTreeMap::new());
static IS_LOGGED: AtomicBool = AtomicBool::new(true);

struct Failure {
    detail: String,
    rejection: Option<Rejection>,
    forget_at: Time,
    log_at: Time,
}

/// Turns the log lines off, while the program reports the failures itself, or on again.
pub fn log_unreachable_nodes(is_on: bool) {
    IS_LOGGED.store(is_on, Ordering::Relaxed);
}

/// Records a failed attempt. `detail` has the resolved addresses and the error.
pub(super) fn record(address: &str, detail: &str, rejection: Option<Rejection>) {
    let now = clock::now();
    let Ok(mut failures) = FAILURES.try_lock() else { return };
    let earlier = failures.remove(address).filter(|earlier| now < earlier.forget_at);
    let mut log_at = earlier.map_or(now + LOG_AFTER, |earlier| earlier.log_at);
    if now >= log_at && IS_LOGGED.load(Ordering::Relaxed) {
        log_at = now + LOG_INTERVAL;
        tracing::warn!("cannot reach {address} ({detail})");
    }
    if failures.len() >= DIAL_ERRORS_MAX {
        failures.clear();
    }
    let failure =
        Failure { detail: detail.into(), rejection, forget_at: now + FORGET_AFTER, log_at };
    failures.insert(address.into(), failure);
}

pub(super) fn forget(address: &str) {
    if let Ok(mut failures) = FAILURES.try_lock() {
        failures.remove(address);
    }
}

/// Describes the recent failures, as in `cannot reach b:7400 (10.0.0.2: connection refused)`.
pub fn unreachable_nodes() -> Option<String> {
    let now = clock::now();
    let failures = lock_briefly()?;
    let recent = failures.iter().filter(|(_, failure)| now < failure.forget_at);
    let mut list = Vec::from_iter(recent.map(|(address, it)| format!("{address} ({})", it.detail)));
    if list.len() > LISTED {
        let more = list.split_off(LISTED).len();
        list.push(format!("and {more} more"));
    }
    (!list.is_empty()).then(|| format!("cannot reach {}", list.join(", ")))
}

/// Explains the status `SecretMissing`, if it came from one of these nodes because that has no
/// secret and does not serve this user. The text refers to the cluster as "it".
pub fn user_refusal(nodes: &[Address]) -> Option<String> {
    find_rejection(nodes, |_, rejection| {
        matches!(rejection, Rejection::Refused(_)).then(|| rejection.to_string())
    })
}

/// Explains the status `WrongVersion`, if it came from one of these nodes.
pub fn version_refusal(nodes: &[Address]) -> Option<String> {
    find_rejection(nodes, |node, rejection| match rejection {
        Rejection::Level(level) => Some(format!("the node at {node} {}", Unsupported(*level))),
        _ => None,
    })
}

fn find_rejection(
    nodes: &[Address],
    explain: impl Fn(&Address, &Rejection) -> Option<String>,
) -> Option<String> {
    let now = clock::now();
    let failures = lock_briefly()?;
    nodes.iter().find_map(|node| {
        let failure = failures.get(&node.to_string()).filter(|it| now < it.forget_at)?;
        explain(node, failure.rejection.as_ref()?)
    })
}

fn lock_briefly() -> Option<MutexGuard<'static, BTreeMap<String, Failure>>> {
    let mut timeout = Timeout::new(LOCK_TIMEOUT);
    loop {
        match FAILURES.try_lock() {
            Ok(failures) => return Some(failures),
            Err(_) if timeout.is_over() => return None,
            Err(_) => std::thread::yield_now(),
        }
    }
}
