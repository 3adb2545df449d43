//! Validates every Raft message from a peer before it reaches the library (raft-rs), which panics
//! on inconsistent ones.
//!
//! Every consistent message is accepted, however late it arrives. This prevents panics, but is not
//! Byzantine fault tolerance: a forged heartbeat with a higher term still deposes the leader.

use ::raft::{Raft, StateRole};
use dfs_proto::status::Status;
use dfs_proto::types::NodeId;
use dfs_proto::wire::message::{RaftKind, RaftMessage};

use super::convert::{Configuration, decode_changes};
use super::log::Log;

/// Upper limit for all numbers in a message. No correct group gets near it, and adding 1 to a
/// smaller number never overflows.
const NUMBER_MAX: u64 = 1 << 62;
/// Maximum amount by which a message's term may exceed this node's term.
const TERM_JUMP_MAX: u64 = 1 << 40;

/// Refuses messages that no correct peer sends. Errors: `Malformed` if the message contradicts
/// itself, `NotMember` if the sender may not send it, `Conflict` if it may be correct but must be
/// ignored now.
pub(super) fn check(
    raft: &Raft<Log>,
    configuration: &Configuration,
    from: NodeId,
    message: &RaftMessage,
) -> Result<(), Status> {
    check_numbers(raft, message)?;
    if from.0 == 0 || from.0 == raft.id {
        return Err(Status::NotMember);
    }
    match message.kind {
        RaftKind::Append => {
            check_leader(raft, from, message)?;
            check_entries(message)
        }
        RaftKind::Heartbeat => {
            check_leader(raft, from, message)?;
            // A leader never sends a commit index beyond what this node has acknowledged.
            if message.commit > raft.raft_log.last_index() {
                Err(Status::Malformed)
            } else {
                Ok(())
            }
        }
        RaftKind::Vote | RaftKind::PreVote => {
            // Any node may request votes: this node may not know yet that the sender is a voter.
            let sane = message.log_term < message.term
                && message.commit <= message.index
                && message.commit_term <= message.log_term;
            if sane { Ok(()) } else { Err(Status::Malformed) }
        }
        RaftKind::AppendResponse | RaftKind::HeartbeatResponse => {
            check_response(raft, configuration, from, message)?;
            check_acknowledgement(raft, message)?;
            check_rejection(raft, from, message)
        }
        RaftKind::VoteResponse | RaftKind::PreVoteResponse => {
            check_response(raft, configuration, from, message)?;
            check_vote_response(raft, message)
        }
        RaftKind::TimeoutNow => {
            let from_leader = raft.state == StateRole::Follower
                && raft.leader_id == from.0
                && raft.term == message.term;
            if from_leader { Ok(()) } else { Err(Status::Conflict) }
        }
    }
}

/// Checks the position of a snapshot in the log.
pub(super) fn check_position(raft: &Raft<Log>, index: u64, term: u64) -> Result<(), Status> {
    let is_plausible = index > 0 && index < NUMBER_MAX && is_plausible_term(raft, term);
    is_plausible.ok_or(Status::Malformed)
}

/// Refuses huge numbers, which would overflow in the library, and entries in a message that is not
/// an `Append`.
fn check_numbers(raft: &Raft<Log>, message: &RaftMessage) -> Result<(), Status> {
    let numbers = [
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.commit_term,
        message.reject_hint,
    ];
    let sane = numbers.iter().all(|&number| number < NUMBER_MAX)
        && is_plausible_term(raft, message.term)
        && (message.entries.is_empty() || message.kind == RaftKind::Append);
    if sane { Ok(()) } else { Err(Status::Malformed) }
}

/// Whether a peer may send this term. Term 0 is invalid, because the library would treat a message
/// of term 0 as one of its own local messages.
fn is_plausible_term(raft: &Raft<Log>, term: u64) -> bool {
    term > 0 && term < NUMBER_MAX && term <= raft.term.saturating_add(TERM_JUMP_MAX)
}

/// Refuses messages from a second leader of the same term.
fn check_leader(raft: &Raft<Log>, from: NodeId, message: &RaftMessage) -> Result<(), Status> {
    let other = raft.term == message.term && raft.leader_id != 0 && raft.leader_id != from.0;
    if other { Err(Status::NotMember) } else { Ok(()) }
}

fn check_entries(message: &RaftMessage) -> Result<(), Status> {
    // Allow term 0 only with index 0. The library uses term 0 for an index without an entry, so it
    // would accept an index beyond this node's log and leave a gap.
    let mut sane =
        (message.index == 0) == (message.log_term == 0) && message.log_term <= message.term;
    let mut term = message.log_term.max(1);
    for (place, entry) in message.entries.iter().enumerate() {
        // Honest leaders can fail this check, too: with `batch_append`, the library adds entries to
        // a queued empty append whatever its index. Rejecting such a message is harmless, because
        // the leader resends the entries.
        sane &= entry.index == message.index + 1 + place as u64
            && entry.term >= term
            && entry.term <= message.term;
        term = entry.term;
        if entry.configuration {
            decode_changes(&entry.data)?;
        }
    }
    if sane { Ok(()) } else { Err(Status::Malformed) }
}

/// Accepts responses only from members. While this node follows an active leader, also rejects
/// responses with a newer term. They would make the library abandon that leader, whose lease relies
/// on its followers supporting no other candidate.
fn check_response(
    raft: &Raft<Log>,
    configuration: &Configuration,
    from: NodeId,
    message: &RaftMessage,
) -> Result<(), Status> {
    if !configuration.contains(from) {
        return Err(Status::NotMember);
    }
    let following = raft.state == StateRole::Follower
        && raft.leader_id != 0
        && raft.election_elapsed < raft.election_timeout();
    // Exempt granted pre-votes. They carry the term of the coming election, which is ahead of this
    // node's term.
    let granted_ahead = message.kind == RaftKind::PreVoteResponse && !message.reject;
    if following && message.term > raft.term && !granted_ahead {
        Err(Status::Conflict)
    } else {
        Ok(())
    }
}

/// In a term that this node leads, rejects responses that name an index beyond this node's log.
fn check_acknowledgement(raft: &Raft<Log>, message: &RaftMessage) -> Result<(), Status> {
    let last = raft.raft_log.last_index();
    let leading = raft.state == StateRole::Leader && raft.term == message.term;
    let sane = !leading || (message.index <= last && message.reject_hint <= last);
    if sane { Ok(()) } else { Err(Status::Malformed) }
}

/// Drops a stale rejection of entries that the member has since acknowledged. The library might
/// rewind to compacted entries, which would trigger a needless snapshot.
fn check_rejection(raft: &Raft<Log>, from: NodeId, message: &RaftMessage) -> Result<(), Status> {
    let leading = raft.state == StateRole::Leader && raft.term == message.term;
    let matched = raft.prs().get(from.0).map_or(0, |progress| progress.matched);
    let is_late = leading && message.reject && (1..=matched).contains(&message.index);
    if is_late { Err(Status::Conflict) } else { Ok(()) }
}

/// This node requests votes in its own term and pre-votes in the next, so a grant for any later
/// term is invalid.
fn check_vote_response(raft: &Raft<Log>, message: &RaftMessage) -> Result<(), Status> {
    let highest = if message.kind == RaftKind::PreVoteResponse { raft.term + 1 } else { raft.term };
    let sane = (message.reject || message.term <= highest) && message.commit_term <= message.term;
    if sane { Ok(()) } else { Err(Status::Malformed) }
}
