//! A linearizability checker based on the algorithm of Wing and Gong. It searches for a sequential
//! order of the operations that respects real time and produces every observed response. An
//! operation without a response may take effect at any time after its call, or never.

use std::collections::BTreeSet;
use std::fmt::Debug;

/// One operation of a history. All times are positions in one global order.
#[derive(Clone, Debug)]
pub struct Operation<C, R> {
    pub call: C,
    pub called: u64,
    /// The time and value of the response, or `None` if the outcome is unknown.
    pub response: Option<(u64, R)>,
}

/// The sequential specification of an object. `apply` returns the state after a call, and the
/// call's response.
pub trait Model {
    type State: Clone + Ord + Debug;
    type Call: Clone + Debug;
    type Response: Clone + PartialEq + Debug;
    fn apply(&self, state: &Self::State, call: &Self::Call) -> (Self::State, Self::Response);
}

/// The result of a linearizability check.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Linearizable,
    /// The history is not linearizable.
    Violation,
    /// The search reached its state limit without a result.
    GaveUp,
}

/// The search gives up after this many states.
const STATES_MAX: usize = 400_000;
/// Raises the state limit for long histories to this many states per operation. A linearizable
/// history needs only a few per operation.
const STATES_PER_OPERATION: usize = 16;
/// The response time of an operation that got no response.
const NEVER: u64 = u64::MAX;
/// Number of operations in an error message: the last ones before the violation.
const SHOWN_MAX: usize = 60;

/// The set of operations linearized so far, as indexes in call order: all indexes below `frontier`
/// except those in `skipped`. This stays compact for long histories, because `skipped` holds at
/// most one operation per client, plus the operations without a response.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Linearized {
    frontier: usize,
    skipped: Vec<usize>,
}

impl Linearized {
    fn with(&self, index: usize) -> Self {
        let mut next = self.clone();
        if index < self.frontier {
            next.skipped.retain(|&skipped| skipped != index);
        } else {
            next.skipped.extend(self.frontier..index);
            next.frontier = index + 1;
        }
        next
    }
}

/// Checks whether the history is linearizable, by depth-first search with memoization.
pub fn check<M: Model>(
    model: &M,
    initial: M::State,
    operations: &[Operation<M::Call, M::Response>],
) -> Verdict {
    let mut operations: Vec<_> = operations.iter().collect();
    operations.sort_by_key(|operation| operation.called);
    let answered =
        |index: usize| operations[index].response.as_ref().map_or(NEVER, |response| response.0);
    // `answered_from[i]` is the earliest response time in `operations[i..]`.
    let mut answered_from = vec![NEVER; operations.len() + 1];
    for index in (0..operations.len()).rev() {
        answered_from[index] = answered(index).min(answered_from[index + 1]);
    }
    let states_max = STATES_MAX.max(STATES_PER_OPERATION * operations.len());
    let mut seen: BTreeSet<(Linearized, M::State)> = BTreeSet::new();
    let mut stack: Vec<(Linearized, M::State)> =
        vec![(Linearized { frontier: 0, skipped: Vec::new() }, initial)];
    while let Some((done, state)) = stack.pop() {
        // `bound` is the earliest response time of the remaining operations. Real-time order
        // requires that the next operation was called before it. If no remaining operation has a
        // response, none has to take effect, and the search is done.
        let bound = done
            .skipped
            .iter()
            .map(|&index| answered(index))
            .fold(answered_from[done.frontier], u64::min);
        if bound == NEVER {
            return Verdict::Linearizable;
        }
        let open = done.skipped.iter().copied().chain(done.frontier..operations.len());
        // Push in reverse, so that the search tries the earliest call first. That choice is usually
        // correct.
        for index in open
            .take_while(|&index| operations[index].called < bound)
            .collect::<Vec<_>>()
            .into_iter()
            .rev()
        {
            let (next, response) = model.apply(&state, &operations[index].call);
            if operations[index].response.as_ref().is_some_and(|(_, seen)| *seen != response) {
                continue;
            }
            if operations[index].response.is_none() && next == state {
                continue; // No response and no effect: the operation can be omitted.
            }
            let with = done.with(index);
            if seen.insert((with.clone(), next.clone())) {
                stack.push((with, next));
            }
        }
        if seen.len() > states_max {
            return Verdict::GaveUp;
        }
    }
    Verdict::Violation
}

/// Returns the shortest non-linearizable prefix of a history, or the whole history if there is no
/// such prefix.
pub fn shortest_violation<M: Model>(
    model: &M,
    initial: M::State,
    operations: &[Operation<M::Call, M::Response>],
) -> Vec<Operation<M::Call, M::Response>> {
    let mut ends: Vec<u64> = operations
        .iter()
        .filter_map(|operation| operation.response.as_ref().map(|response| response.0))
        .collect();
    ends.sort_unstable();
    let until = |end: u64| {
        let begun = operations.iter().filter(|operation| operation.called <= end).cloned();
        let cut = |operation: Operation<M::Call, M::Response>| Operation {
            response: operation.response.filter(|response| response.0 <= end),
            ..operation
        };
        begun.map(cut).collect::<Vec<_>>()
    };
    // Binary search works because every extension of a non-linearizable prefix is also
    // non-linearizable.
    let at = ends
        .partition_point(|&end| check(model, initial.clone(), &until(end)) != Verdict::Violation);
    let mut shortest = ends.get(at).map_or_else(|| operations.to_vec(), |&end| until(end));
    shortest.sort_by_key(|operation| {
        operation.response.as_ref().map_or(operation.called, |response| response.0)
    });
    shortest
}

/// Formats the end of [`shortest_violation`], one operation per line. The response that violates
/// linearizability comes last.
pub fn violation_text<M: Model>(
    model: &M,
    initial: M::State,
    operations: &[Operation<M::Call, M::Response>],
) -> String {
    let shortest = shortest_violation(model, initial, operations);
    let left_out = shortest.len().saturating_sub(SHOWN_MAX);
    let lines = shortest.into_iter().skip(left_out).map(|Operation { call, called, response }| {
        match response {
            Some((at, response)) => format!("{called}..{at}: {call:?} -> {response:?}"),
            None => format!("{called}..: {call:?}"),
        }
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// A register that contains one number.
pub struct Register;

#[derive(Clone, Debug, PartialEq)]
pub enum RegisterCall {
    Read,
    Write(u64),
}

impl Model for Register {
    type State = u64;
    type Call = RegisterCall;
    type Response = u64;
    fn apply(&self, state: &u64, call: &RegisterCall) -> (u64, u64) {
        match call {
            RegisterCall::Read => (*state, *state),
            RegisterCall::Write(value) => (*value, 0),
        }
    }
}

/// A model of a directory with four possible entry names, identified by index. Each file is
/// identified by a number that its creator chooses.
pub struct Directory;

pub type DirectoryState = [Option<u32>; 4];

#[derive(Clone, Debug, PartialEq)]
pub enum DirectoryCall {
    Create(usize, u32),
    Unlink(usize),
    Lookup(usize),
    Rename(usize, usize),
    RenameNoReplace(usize, usize),
    Exchange(usize, usize),
    List,
}

#[derive(Clone, Debug, PartialEq)]
pub enum DirectoryResponse {
    Done,
    Found(u32),
    NotFound,
    Exists,
    Listed(DirectoryState),
}

impl Model for Directory {
    type State = DirectoryState;
    type Call = DirectoryCall;
    type Response = DirectoryResponse;
    fn apply(
        &self,
        state: &DirectoryState,
        call: &DirectoryCall,
    ) -> (DirectoryState, DirectoryResponse) {
        let mut next = *state;
        let response = match *call {
            DirectoryCall::Create(name, _) if state[name].is_some() => DirectoryResponse::Exists,
            DirectoryCall::Create(name, file) => {
                next[name] = Some(file);
                DirectoryResponse::Done
            }
            DirectoryCall::Unlink(name) if state[name].is_none() => DirectoryResponse::NotFound,
            DirectoryCall::Unlink(name) => {
                next[name] = None;
                DirectoryResponse::Done
            }
            DirectoryCall::Lookup(name) => {
                state[name].map_or(DirectoryResponse::NotFound, DirectoryResponse::Found)
            }
            DirectoryCall::List => DirectoryResponse::Listed(*state),
            DirectoryCall::Rename(from, _) | DirectoryCall::RenameNoReplace(from, _)
                if state[from].is_none() =>
            {
                DirectoryResponse::NotFound
            }
            DirectoryCall::RenameNoReplace(_, to) if state[to].is_some() => {
                DirectoryResponse::Exists
            }
            DirectoryCall::Rename(from, to) | DirectoryCall::RenameNoReplace(from, to) => {
                next[to] = next[from].take();
                DirectoryResponse::Done
            }
            DirectoryCall::Exchange(from, to) if state[from].is_none() || state[to].is_none() => {
                DirectoryResponse::NotFound
            }
            DirectoryCall::Exchange(from, to) => {
                next.swap(from, to);
                DirectoryResponse::Done
            }
        };
        (next, response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(
        call: RegisterCall,
        called: u64,
        response: Option<(u64, u64)>,
    ) -> Operation<RegisterCall, u64> {
        Operation { call, called, response }
    }

    #[test]
    fn accepts_only_linearizable_histories() {
        use RegisterCall::{Read, Write};
        let write = |value, from, to| operation(Write(value), from, Some((to, 0)));
        let read = |value, from, to| operation(Read, from, Some((to, value)));
        let check = |history: &[_]| check(&Register, 0, history);
        assert_eq!(check(&[write(1, 1, 2), read(1, 3, 4)]), Verdict::Linearizable);
        assert_eq!(check(&[write(1, 1, 2), read(0, 3, 4)]), Verdict::Violation);
        assert_eq!(check(&[write(1, 1, 5), read(0, 3, 4)]), Verdict::Linearizable);
        assert_eq!(check(&[write(1, 1, 9), read(1, 2, 3), read(0, 4, 5)]), Verdict::Violation);
        let lost = operation(Write(7), 1, None);
        assert_eq!(check(&[lost.clone(), read(0, 2, 3), read(7, 4, 5)]), Verdict::Linearizable);
        assert_eq!(check(&[lost.clone(), read(0, 2, 3)]), Verdict::Linearizable);
        assert_eq!(check(&[lost, read(7, 2, 3), read(0, 4, 5)]), Verdict::Violation);
    }

    #[test]
    fn detects_duplicate_rename() {
        let answered =
            |call, called, at, response| Operation { call, called, response: Some((at, response)) };
        let history = [
            answered(DirectoryCall::Create(0, 7), 1, 2, DirectoryResponse::Done),
            answered(DirectoryCall::Rename(0, 1), 3, 6, DirectoryResponse::NotFound),
            answered(DirectoryCall::Lookup(1), 7, 8, DirectoryResponse::Found(7)),
        ];
        assert_eq!(check(&Directory, [None; 4], &history), Verdict::Violation);
    }

    #[test]
    fn detects_duplicate_create() {
        let create = |file, called, at, response| Operation {
            call: DirectoryCall::Create(0, file),
            called,
            response: Some((at, response)),
        };
        let unlink = |called, at| Operation {
            call: DirectoryCall::Unlink(0),
            called,
            response: Some((at, DirectoryResponse::Done)),
        };
        let twice =
            [create(7, 1, 4, DirectoryResponse::Done), create(8, 2, 3, DirectoryResponse::Done)];
        assert_eq!(check(&Directory, [None; 4], &twice), Verdict::Violation);
        assert_eq!(
            check(
                &Directory,
                [None; 4],
                &[
                    create(7, 1, 4, DirectoryResponse::Done),
                    create(8, 2, 3, DirectoryResponse::Exists)
                ]
            ),
            Verdict::Linearizable
        );
        let between = [twice[0].clone(), twice[1].clone(), unlink(1, 4)];
        assert_eq!(check(&Directory, [None; 4], &between), Verdict::Linearizable);
    }

    /// Builds a linearizable history of three clients: a fast writer, a fast reader, and a slow
    /// writer. Each slow write overlaps fifty fast writes.
    fn long_history(operations: u64) -> Vec<Operation<RegisterCall, u64>> {
        let mut history = vec![operation(RegisterCall::Write(1), 0, Some((1, 0)))];
        for number in 1..operations {
            let at = 10 * number;
            history.push(operation(RegisterCall::Write(number + 1), at, Some((at + 6, 0))));
            history.push(operation(
                RegisterCall::Read,
                at + 1,
                Some((at + 5, if number % 2 == 0 { number } else { number + 1 })),
            ));
            if number % 50 == 0 {
                history.push(operation(
                    RegisterCall::Write(operations + number),
                    at - 495,
                    Some((at + 3, 0)),
                ));
            }
        }
        history
    }

    #[test]
    fn reports_stale_read_in_long_history() {
        let mut history = long_history(20_000);
        assert_eq!(check(&Register, 0, &history), Verdict::Linearizable);
        let stale = operation(RegisterCall::Read, 150_008, Some((150_009, 14_999)));
        history.push(stale.clone());
        assert_eq!(check(&Register, 0, &history), Verdict::Violation);
        let text = violation_text(&Register, 0, &history);
        assert!(
            text.lines().count() <= SHOWN_MAX && text.ends_with("150008..150009: Read -> 14999"),
            "{text}"
        );
    }
}
