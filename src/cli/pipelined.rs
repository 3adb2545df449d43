//! Pipelines calls to the cluster: keeps a bounded window of calls in flight to hide the round-trip
//! time.

use std::collections::VecDeque;

use dfs_client::blocking::Pending;
use dfs_client::{Call, Client, Reply};
use dfs_proto::limits;
use dfs_proto::status::Status;

use crate::interrupt;

/// Maximum number of calls and payload bytes in flight. A single call may exceed the byte limit.
const CALLS_MAX: usize = 256;
const BYTES_MAX: usize = 16 << 20;
/// The data of a full commit. Writes get a window of two, so that one uploads while the other is
/// committed.
const BURST_BYTES: usize = limits::WRITE_CHUNKS_MAX * limits::CHUNK_BYTES_MAX;

/// Whether Ctrl-C cancels the calls not yet submitted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CtrlC {
    Cancels,
    /// For cleanup that must run after Ctrl-C.
    Ignored,
}

/// Yields the replies in call order. Dropping it waits for the calls in flight, so that none takes
/// effect later.
pub(crate) struct Pipelined<'a, T, I: Iterator<Item = (T, usize, Call)>> {
    client: &'a Client,
    ctrl_c: CtrlC,
    calls: I,
    /// The next call, if it did not fit within the byte limit.
    held: Option<(T, usize, Call)>,
    in_flight: VecDeque<(T, usize, Result<Pending, Status>)>,
    bytes: usize,
}

/// Pipelines `calls`. Each item consists of a tag that is returned with the reply, the number of
/// bytes that the call sends or fetches, and the call.
pub(crate) fn pipelined<T, I: Iterator<Item = (T, usize, Call)>>(
    client: &Client,
    ctrl_c: CtrlC,
    calls: I,
) -> Pipelined<'_, T, I> {
    Pipelined { client, ctrl_c, calls, held: None, in_flight: VecDeque::new(), bytes: 0 }
}

/// Reads ahead in `writes`, and yields those of whole slots in bursts. Only concurrent writes share
/// a commit, so a source that is slower than the network would otherwise need one for each.
pub(crate) fn in_bursts<T>(
    writes: impl Iterator<Item = (T, usize, Call)>,
) -> impl Iterator<Item = (T, usize, Call)> {
    let mut writes = writes.fuse();
    let next_burst = move || {
        let mut burst = Vec::new();
        for write in writes.by_ref().take(limits::WRITE_CHUNKS_MAX) {
            let is_whole_slot = write.1 == limits::CHUNK_BYTES_MAX;
            burst.push(write);
            if !is_whole_slot {
                break;
            }
        }
        (!burst.is_empty()).then_some(burst)
    };
    std::iter::from_fn(next_burst).flatten()
}

impl<T, I: Iterator<Item = (T, usize, Call)>> Pipelined<'_, T, I> {
    fn submit(&self, call: Call) -> Result<Pending, Status> {
        if self.ctrl_c == CtrlC::Cancels {
            interrupt::check()?;
        }
        self.client.submit(call)
    }

    fn fill(&mut self) {
        while self.in_flight.len() < CALLS_MAX {
            let Some((item, bytes, call)) = self.held.take().or_else(|| self.calls.next()) else {
                return;
            };
            let is_write = matches!(
                call,
                Call::Write { .. } | Call::WriteExtents { .. } | Call::WritePiece(_)
            );
            let bytes_max = if is_write { 2 * BURST_BYTES } else { BYTES_MAX };
            if !self.in_flight.is_empty() && self.bytes + bytes > bytes_max {
                self.held = Some((item, bytes, call));
                return;
            }
            let pending = self.submit(call);
            self.bytes += bytes;
            self.in_flight.push_back((item, bytes, pending));
        }
    }
}

impl<T, I: Iterator<Item = (T, usize, Call)>> Iterator for Pipelined<'_, T, I> {
    type Item = (T, Result<Reply, Status>);

    fn next(&mut self) -> Option<Self::Item> {
        self.fill();
        let (item, bytes, pending) = self.in_flight.pop_front()?;
        self.bytes -= bytes;
        Some((item, pending.and_then(Pending::wait)))
    }
}

impl<T, I: Iterator<Item = (T, usize, Call)>> Drop for Pipelined<'_, T, I> {
    fn drop(&mut self) {
        for (_, _, pending) in self.in_flight.drain(..) {
            let _ = pending.and_then(Pending::wait);
        }
    }
}
