//! Restarts of all machines in the middle of a rolling upgrade.

use super::*;

impl Operator {
    /// The cluster starts with an older release, and loses power after some machines are upgraded.
    pub(super) fn cut_power_during_upgrade(&mut self) -> Option<()> {
        let old = Level::OLDEST;
        self.settle();
        self.cut_power(usize::MAX);
        self.site.machines.values_mut().for_each(|machine| machine.settings.level = old);
        self.boot();
        self.check_restore();

        // As the manual advises, the last old machine is one of `--peers`.
        let last = self.random.below(LISTED as u64) as usize;
        let mut order = self.some_machines(usize::MAX);
        order.sort_by_key(|number| *number == last);
        let (early, late) = order.split_at(1 + self.random.below(order.len() as u64 - 1) as usize);
        self.site.coverage.count("half-upgraded clusters with a new founder", early.contains(&0));
        early.iter().for_each(|&number| self.upgrade(number));
        self.change_files();

        let restart = self.pick(&[Operator::cut_all_power, Operator::stop_all]);
        restart(self);
        assert_eq!(level(&self.site), Some(old), "the old release must be able to return");

        late.iter().for_each(|&number| self.upgrade(number));
        self.site.expect("the new level", |site| level(site) == Some(Level::OWN));
        Some(())
    }

    fn upgrade(&mut self, number: usize) {
        self.settle();
        self.restart_with_own_release(number);
        self.site.expect("the upgraded machine", is_open);
    }

    fn restart_with_own_release(&mut self, number: usize) {
        self.site.log(format_args!("machine {number} is upgraded"));
        let machine = self.site.machines.get_mut(&number).expect("an installed machine");
        machine.settings.level = Level::OWN;
        machine.stop(&mut self.site.world);
        machine.restart_after = Some(self.random.below(SECOND));
    }
}

fn level(site: &Site) -> Option<Level> {
    site.leader().map(|leader| leader.map().level)
}
