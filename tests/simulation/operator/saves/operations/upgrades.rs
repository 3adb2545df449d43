//! Restarts of all machines in the middle of a rolling upgrade.

use dfs_proto::wire::internal::saves::{COPIES_SINCE, SAVES_SINCE};

use super::*;

impl Operator {
    /// The cluster starts with an older release, and loses power after some machines are upgraded.
    pub(super) fn cut_power_during_upgrade(&mut self) -> Option<()> {
        // The model of the saver's child needs this level.
        let old = self.pick(&Vec::from_iter(COPIES_SINCE.number()..Level::OWN.number()));
        let old = Level::new(old);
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

    /// A listed machine comes back with a release that knows nothing of saves.
    pub(super) fn boot_with_ancient_release(&mut self) -> Option<()> {
        let number = (1..LISTED).find(|it| !self.site.savers.by_machine.contains_key(it))?;
        self.settle();
        self.cut_power(usize::MAX);
        self.machine(number).settings.level = Level::new(SAVES_SINCE.number() - 1);
        self.boot();

        let reason = format!("{} cannot join because its release is too old", address(number, 0));
        self.site.expect("the reason in the status", |site| {
            let mut reports = site.world.nodes().map(|(_, node)| node.report());
            reports.any(|it| health::sentence(&it, &health::problems(&it, None)).contains(&reason))
        });

        self.restart_with_own_release(number);
        self.check_restore();
        assert_eq!(level(&self.site), Some(Level::OWN), "the restore needs the final level");
        Some(())
    }

    fn machine(&mut self, number: usize) -> &mut Machine {
        self.site.machines.get_mut(&number).expect("an installed machine")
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
