//! Congestion control for inline data.
//!
//! Sending a small write in its commit saves a round trip, but the leader must pass it on to every
//! metadata node. So when such commits take much longer than the fastest reply, the client uploads
//! chunks for a while. Renames do not wait for their commit, so their data also has a window, which
//! grows as in TCP's slow start.

use std::time::Duration;

use dfs_proto::cluster::map::Member;
use dfs_proto::level::Needs;
use dfs_proto::limits;
use dfs_proto::time::Time;
use dfs_proto::wire::namespace::{Op, Patch, Source, WriteIf};

use super::journal::inline_bytes_of;
use crate::environment::{Distance, Environment};

/// A commit is late if it takes this many of the shortest round trips, plus the allowance.
const ROUND_TRIPS: u32 = 4;
const ALLOWANCE: Duration = Duration::from_millis(5);
/// The nodes' CPU time for a large batch is not congestion.
const ALLOWANCE_PER_BYTE: Duration = Duration::from_nanos(50);
/// Inlining pauses once commits with this much data were late in a row.
const LATE_BYTES: usize = 48 << 10;
/// The pause is this many times as long as those commits took.
const PAUSE_FACTOR: u32 = 32;
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The window for inline data in the journal, and by how much it can grow.
const WINDOW_BYTES_MIN: usize = limits::BATCH_BYTES_MAX;
const GROWTH_BYTES_MAX: usize = 7 * WINDOW_BYTES_MIN;

#[derive(Debug, Default)]
pub(crate) struct InlineBudget {
    /// Whether all nodes run on this machine. Late commits then mean that its CPUs are busy, and
    /// chunks would cost them more.
    is_one_machine: bool,
    round_trip: Option<Duration>,
    /// The data and the total latency of the late commits since the last prompt one.
    late_bytes: usize,
    late_time: Duration,
    paused_until: Time,
    growth: usize,
}

impl InlineBudget {
    /// Whether more data may be inlined, if the journal holds `journaled` bytes of it.
    pub(crate) fn allows(&self, now: Time, journaled: usize) -> bool {
        self.is_one_machine || now >= self.paused_until && journaled < self.window()
    }

    pub(crate) fn window(&self) -> usize {
        WINDOW_BYTES_MIN + if self.is_one_machine { GROWTH_BYTES_MAX } else { self.growth }
    }

    pub(crate) fn on_map(&mut self, environment: &Environment, members: &[Member]) {
        let near = environment.near_members(members);
        self.is_one_machine = members.iter().all(|it| near.get(&it.id) == Some(&Distance::Host));
    }

    /// Forgets all measurements.
    pub(super) fn reset(&mut self) {
        *self = InlineBudget { is_one_machine: self.is_one_machine, ..InlineBudget::default() };
    }

    /// Called for each reply from the leader.
    pub(super) fn on_reply(&mut self, now: Time, sent: Time, op: Option<&Op>) {
        let latency = now.since(sent);
        let round_trip = *self.round_trip.insert(self.round_trip.unwrap_or(latency).min(latency));
        let bytes = op.map_or(0, inline_bytes);
        if self.is_one_machine || bytes <= limits::INLINE_KEPT_BYTES_MAX {
            return;
        }
        if latency <= ROUND_TRIPS * round_trip + ALLOWANCE + ALLOWANCE_PER_BYTE * bytes as u32 {
            self.growth = (self.growth + bytes).min(GROWTH_BYTES_MAX);
        } else {
            self.late_bytes += bytes;
            self.late_time += latency;
            if self.late_bytes < LATE_BYTES {
                return;
            }
            let pause = (PAUSE_FACTOR * self.late_time).min(PAUSE_MAX);
            tracing::debug!(?latency, ?pause, "commits are slow; uploading small writes as chunks");
            self.paused_until = self.paused_until.max(now + pause);
            self.growth = 0;
        }
        (self.late_bytes, self.late_time) = (0, Duration::ZERO);
    }
}

fn inline_bytes(op: &Op) -> usize {
    let in_patches = |patches: &[Patch]| -> usize {
        let inline = patches.iter().filter(|patch| matches!(patch.source, Source::Inline(_)));
        inline.map(|patch| patch.length as usize).sum()
    };
    match op {
        Op::Write { patches, .. } | Op::WriteIf(Needs(WriteIf { patches, .. })) => {
            in_patches(patches)
        }
        Op::Commit(commits) => commits.iter().map(|commit| in_patches(&commit.patches)).sum(),
        Op::Batch(batch) => batch.steps.iter().map(|step| inline_bytes_of(&step.change)).sum(),
        _ => 0,
    }
}
