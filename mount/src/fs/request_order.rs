//! Holds a request until the reply to an earlier one is sent.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::types::InodeId;

use super::mmap::barriers::Pending;
use super::requests::Request;

/// Asynchronous I/O can submit any number of reads. This many of at least this size run at a time.
/// Each file has a share of at least one, so that those which wait do not hold up the others.
const LARGE_READS_MAX: usize = 64;
const LARGE_READ_BYTES: u64 = 64 << 10;

#[derive(Debug, Default)]
pub(super) struct RequestOrder {
    /// The held requests, by the token of the one that they follow.
    pub followers: BTreeMap<u64, Vec<Pending>>,
    /// The large direct reads in flight, by file.
    direct_reads: BTreeMap<InodeId, BTreeSet<u64>>,
    /// The closes that continue after their killed program has got its reply.
    pub abandoned_closes: BTreeSet<u64>,
}

impl RequestOrder {
    /// Returns the read that a large direct read must wait for.
    pub(crate) fn add_direct_read(
        &mut self,
        Pending { token, request, .. }: &Pending,
    ) -> Option<u64> {
        let Request::Read { ino, range, paged: false, .. } = *request else { return None };
        if range.length < LARGE_READ_BYTES
            || !self.direct_reads.entry(ino).or_default().insert(*token)
        {
            return None;
        }

        let share = LARGE_READS_MAX.div_ceil(self.direct_reads.len());
        self.direct_reads[&ino].iter().nth_back(share).copied()
    }

    pub(crate) fn on_reply(&mut self, token: u64) {
        self.direct_reads.retain(|_, reads| {
            reads.remove(&token);
            !reads.is_empty()
        });
    }

    /// Records a signal for a held request. Returns `false` if the request is not held.
    pub(crate) fn interrupt(&mut self, token: u64) -> bool {
        let held = self.followers.values_mut().flatten().find(|it| it.token == token);
        held.map(|it| it.interrupted = true).is_some()
    }

    /// Gives up a held request, and returns whether it has. A close must release its locks.
    pub(crate) fn abandon(&mut self, token: u64) -> bool {
        let is_it = |it: &mut Pending| it.token == token && !it.request.is_close();
        self.followers.values_mut().any(|held| held.extract_if(.., is_it).next().is_some())
    }
}
