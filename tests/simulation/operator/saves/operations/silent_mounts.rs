//! The cluster stops while a mount with buffered changes is silent. The final save has them if the
//! mount returns in time. Otherwise `dfs shutdown` fails, and signalled nodes mark the save.

use super::*;
use crate::calls::delegated_create;
use crate::world::network::Pid;

#[derive(Clone, Copy, Debug)]
enum Stop {
    Command,
    Signals,
}

/// Outages in seconds: around the lease, within the grace period, and beyond it.
const OUTAGES: [u64; 4] = [4, 10, 60, 110];

impl Operator {
    pub(super) fn stop_with_silent_mount(&mut self) -> Option<()> {
        let (stop, seconds) = (self.pick(&[Stop::Command, Stop::Signals]), self.pick(&OUTAGES));
        self.stop_during_outage(stop, seconds);
        Some(())
    }

    fn stop_during_outage(&mut self, stop: Stop, seconds: u64) {
        self.settle();
        let name = format!("buffered{}", self.site.world.now);
        let bytes = Bytes::from(random_bytes(self.random.next(), 100));
        let mount = self.start_silent_writer(&name, &bytes);
        let back_at = self.site.world.now + seconds * SECOND + self.random.below(SECOND);
        self.site.planned_resumption = Some((mount, back_at));
        let is_overdue = seconds > 90;

        match stop {
            Stop::Signals => {
                self.site.machines.values_mut().for_each(|it| it.stop(&mut self.site.world))
            }
            Stop::Command if is_overdue => {
                assert_eq!(self.run_shutdown_command(), Err(Status::Unsaved));
                self.site.expect("the mount", |site| site.world.now > back_at + 3 * SECOND);
                assert_eq!(self.run_shutdown_command(), Ok(()));
            }
            Stop::Command => assert_eq!(self.run_shutdown_command(), Ok(())),
        }
        self.await_exit();

        let is_partial = is_overdue && matches!(stop, Stop::Signals);
        if !is_partial {
            self.expect_content(&name, bytes);
            self.history = vec![self.site.savers.files.clone()];
        }

        self.site.planned_resumption = None;
        if self.site.world.processes.contains_key(&mount) {
            self.site.world.kill(mount, Death::Killed);
        }
        self.boot();
        self.check_restore();
        let warning = status(&self.site).and_then(|saves| saves.state.base_warning);
        assert_eq!(warning.is_some_and(|it| it.contains("partial")), is_partial);
        self.save_everywhere();
    }

    /// Returns a paused mount that has acknowledged a write, and not sent it.
    fn start_silent_writer(&mut self, name: &str, bytes: &Bytes) -> Pid {
        let mount = self.site.start_worker();
        self.site.run_for(2 * SECOND);
        self.site.open_console();

        // A running save denies or recalls the delegation, and the write then goes through.
        loop {
            let create = delegated_create(ROOT, name, NewKind::File);
            let ino = created(self.site.call_from(mount, create).unwrap());
            self.expect_content(name, Bytes::new());
            self.site.savers.shared.ledger.borrow_mut().give_up(&self.site.savers.files, name);
            self.site.call_from(mount, Call::Open { ino }).unwrap();
            self.site.call_from(mount, write(ino, bytes)).unwrap();
            self.site.world.pause(mount);

            self.site.run_for(200 * MILLISECOND);
            if self.site.leader().unwrap().namespace().attributes(ino).unwrap().size == 0 {
                return mount;
            }
            self.site.world.resume(mount);
            self.expect_content(name, bytes.clone());
            self.remove(name);
            self.site.run_for(self.random.below(5 * SECOND));
        }
    }

    /// Like the command, this keeps waiting while the leader answers that it is busy.
    fn run_shutdown_command(&mut self) -> Result<(), Status> {
        let mut results = (0..20).map(|_| self.site.call(Call::Shutdown).map(drop));
        results.find(|result| *result != Err(Status::Busy)).expect("the shutdown hangs")
    }
}

#[test]
fn final_save_is_complete_or_says_that_it_is_not() {
    for stop in [Stop::Command, Stop::Signals] {
        for seconds in OUTAGES {
            let mut operator = Operator::new(seconds, false);
            operator.boot();
            operator.check_restore();

            operator.stop_during_outage(stop, seconds);
        }
    }
}
