//! Congestion notification for inline data, like ECN in TCP. The leader must pass inline data on to
//! other nodes. While its log has a backlog, it marks its replies to operations with such data.

use crate::limits;
use crate::wire::batch::{Change, NewName};
use crate::wire::namespace::{Op, Patch, Source, WriteIf};

/// The operation's inline data that could have been uploaded as chunks instead.
pub fn avoidable_bytes(op: &Op) -> usize {
    let in_patches = |patches: &[Patch]| {
        let inline = patches.iter().filter(|patch| matches!(patch.source, Source::Inline(_)));
        if_worth_a_chunk(inline.map(|patch| patch.length as usize).sum())
    };
    match op {
        Op::Write { patches, .. } | Op::WriteIf(WriteIf { patches, .. }) => in_patches(patches),
        Op::Commit(commits) => commits.iter().map(|commit| in_patches(&commit.patches)).sum(),
        Op::Batch(batch) | Op::XattrBatch { batch, .. } => {
            batch.steps.iter().map(|step| avoidable_bytes_in(&step.change)).sum()
        }
        _ => 0,
    }
}

/// Like [`avoidable_bytes`], for a journal entry.
pub fn avoidable_bytes_in(change: &Change) -> usize {
    let Change::Name(NewName { content: Some(content), .. }) = change else { return 0 };
    if_worth_a_chunk(content.bytes.len())
}

fn if_worth_a_chunk(bytes: usize) -> usize {
    if bytes > limits::INLINE_KEPT_BYTES_MAX { bytes } else { 0 }
}
