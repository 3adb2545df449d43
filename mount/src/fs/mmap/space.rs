//! Holds the reply to a page fault until its holes have [space](super::reservations).

use dfs_client::Call;
use dfs_proto::status::Status;
use dfs_proto::time::Time;
use dfs_proto::wire::namespace::{AllocateMode, WriteAt};

use super::Mappings;
use super::barriers::Blocked;
use super::interface::{Action, Facts, Purpose};
use super::reservations::{Hold, SpaceOutcome};
use crate::fs::requests::Reply;

impl Mappings {
    /// Returns whether the reply must wait. If so, [`Action::Reply`] follows.
    pub(crate) fn holds_reply(&mut self, facts: &Facts, token: u64, reply: &Reply) -> bool {
        let Some(state) = self.requests.get_mut(&token) else { return false };
        let may_have_holes = |ino| (facts.file)(ino).may_have_holes;
        let hold = self.space.hold_reply(facts.now, (token, state), reply, 0, may_have_holes);
        hold.inspect(|hold| self.on_hold(token, *hold)).is_some()
    }

    /// Returns the reserved bytes to release, so that a write which is submitted next can use them.
    pub(crate) fn pass_on_space(&mut self, call: &Call) -> u64 {
        let Call::Write { ino, at: WriteAt::Offset(offset), ref bytes, .. } = *call else {
            return 0;
        };
        self.space.on_write(&self.requests, ino, offset, bytes.len())
    }

    pub(super) fn free_space(&mut self, bytes: u64) {
        if bytes > 0 {
            self.actions.push(Action::FreeSpace { bytes });
        }
    }

    pub(super) fn probe_reads(&mut self, now: Time) {
        self.space.on_deadline(now);
        while let Some((token, probed)) = self.space.poll_probe(now) {
            match probed {
                Ok(hold) => self.on_hold(token, hold),
                Err(reply) => self.actions.push(Action::Reply { token, reply: *reply }),
            }
        }
    }

    pub(super) fn on_reservation(
        &mut self,
        facts: &Facts,
        token: u64,
        result: Result<dfs_client::Reply, Status>,
    ) {
        match self.space.on_reservation(facts.now, token, &self.requests, result) {
            Some(SpaceOutcome::Reply { reply, unused }) => {
                self.free_space(unused);
                self.actions.push(Action::Reply { token, reply });
            }
            Some(SpaceOutcome::Allocate { ino, range }) => {
                let mode = AllocateMode::Reserve { keep_size: true };
                self.reserve(token, Call::Allocate { ino, range, mode, kill_privileges: false });
            }
            Some(SpaceOutcome::Drop { parts }) => {
                let id = self.barriers.add(Blocked::Space { token });
                self.actions.push(Action::DropParts { id, parts });
            }
            Some(SpaceOutcome::WriteBack { .. }) | None => {}
        }
    }

    /// Tries again, now that other reserved pages have been dropped.
    pub(super) fn on_reserved_pages_dropped(&mut self, now: Time, token: u64) {
        let freed = self.space.on_dropped(now, token);
        self.free_space(freed);
        if let Some(bytes) = self.space.needed(token) {
            self.reserve(token, Call::ReserveMapped { bytes });
        }
    }

    fn on_hold(&mut self, token: u64, hold: Hold) {
        if let Hold::Reserve(bytes) = hold {
            self.actions.push(Action::Count("mapped_space"));
            self.reserve(token, Call::ReserveMapped { bytes });
        }
    }

    fn reserve(&mut self, request: u64, call: Call) {
        self.actions.push(Action::Call(Purpose::Reservation { request }, call));
    }
}
