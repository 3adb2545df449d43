//! Decides whether the cluster counts as `FULL`. The free space does not tell, because writes fail
//! well before it reaches zero.

use std::time::Duration;

use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::wire::namespace::{Op, WriteIf};

use crate::namespace::{Command, Namespace};

/// How long a refusal counts, unless space is freed.
const REPORT_TIME: Duration = Duration::from_secs(60);
/// With less space than this, the next write would fail too, so a refusal does not expire.
const WRITABLE_BYTES_MIN: u64 = 2 * limits::SLOT_BYTES;
/// Less than this comes and goes with sessions and their cached replies.
const FREED_BYTES_MIN: u64 = 256 << 10;

#[derive(Default)]
pub(crate) struct Refusals {
    /// The time of the last refusal, and the space that was available then.
    last: Option<(Time, u64)>,
}

impl Refusals {
    /// Called when a command has finally failed with `NoSpace`.
    pub(crate) fn on_refused(&mut self, now: Time, namespace: &Namespace, command: &Command) {
        let Command::Request { op, .. } = command else { return };
        let is_ordinary_write = match op {
            // Clients send refused inline data again, in a chunk.
            Op::Write { chunks, .. } | Op::WriteIf(WriteIf { chunks, .. }) => !chunks.is_empty(),
            // A large allocation, like a fork, can fail in a cluster with plenty of space.
            Op::Allocate { range, .. } => range.length <= limits::SLOT_BYTES,
            _ => matches!(op, Op::Create { .. } | Op::Link { .. } | Op::StageFile(_)),
        };
        if is_ordinary_write {
            self.record(now, namespace);
        }
    }

    pub(crate) fn record(&mut self, now: Time, namespace: &Namespace) {
        self.last = Some((now, namespace.space().available));
    }

    pub(crate) fn is_full(&self, now: Time, namespace: &Namespace) -> bool {
        let Some((refused_at, available_then)) = self.last else { return false };
        let available = namespace.space().available;
        let is_expired = now >= refused_at + REPORT_TIME && available_then >= WRITABLE_BYTES_MIN;
        !is_expired && available < available_then + FREED_BYTES_MIN
    }
}
