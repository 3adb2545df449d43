//! The unfinished pieces of each [stream](crate::calls::steps::streams), in order.

use std::collections::VecDeque;

use dfs_proto::status::Status;
use dfs_proto::time::Time;

use crate::ids::CallId;
use crate::write_stream::{Position, Progress};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The upload has not begun.
    Waiting,
    /// Uploading, committing, or about to retry.
    Running,
    /// The commit has been ready since this time.
    Ready(Time),
}

pub(crate) struct Queued {
    pub(crate) call: CallId,
    pub(crate) position: Position,
    pub(crate) bytes: usize,
    pub(crate) stage: Stage,
}

#[derive(Default)]
pub(crate) struct Streams {
    /// None is empty, and everything before its first piece is committed.
    pub(crate) queues: Vec<VecDeque<Queued>>,
    /// The calls that must fail because an earlier piece has.
    pub(crate) failing: Vec<(CallId, Status)>,
}

impl Streams {
    /// Fails unless the previous piece is committed or queued.
    pub(crate) fn add(&mut self, piece: Queued) -> Result<(), Status> {
        let position = &piece.position;
        let precedes = |last: &Queued| position.follows(&last.position);
        if let Some(queue) = self.queues.iter_mut().find(|it| it.back().is_some_and(precedes)) {
            queue.push_back(piece);
            return Ok(());
        }
        // If nothing has failed, the previous piece went to an earlier session.
        let admit = |progress: &mut Progress| match progress.committed == position.index {
            true => Ok(()),
            false => Err(*progress.failure.get_or_insert(Status::SessionGone)),
        };
        position.with_progress(admit).ok_or(Status::Interrupted)??;
        self.queues.push([piece].into());
        Ok(())
    }

    /// The call's queue, and its place there.
    fn find(&self, call: CallId) -> Option<(usize, usize)> {
        let mut queues = self.queues.iter().enumerate();
        queues.find_map(|(index, it)| Some((index, it.iter().position(|it| it.call == call)?)))
    }

    pub(crate) fn get_mut(&mut self, call: CallId) -> Option<&mut Queued> {
        self.find(call).map(|(queue, place)| &mut self.queues[queue][place])
    }

    /// Whether the call is a piece whose predecessor is not committed yet.
    pub(crate) fn is_behind(&self, call: CallId) -> bool {
        self.find(call).is_some_and(|(_, place)| place > 0)
    }

    /// Removes a piece. If it has failed, the later ones of its queue must fail too.
    pub(crate) fn on_finished(&mut self, call: CallId, outcome: Result<(), Status>) {
        let Some((index, place)) = self.find(call) else { return };
        let queue = &mut self.queues[index];
        let position = queue.remove(place).expect("it was just found").position;

        if let Err(status) = outcome {
            position.with_progress(|progress| progress.failure = Some(status));
            self.failing.extend(queue.drain(place..).map(|later| (later.call, status)));
        } else {
            assert_eq!(place, 0, "pieces are committed in order");
            position.with_progress(|progress| progress.committed += 1);
        }
        self.queues.retain(|queue| !queue.is_empty());
    }
}
