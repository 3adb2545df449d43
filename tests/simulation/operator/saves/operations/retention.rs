//! Operations after which an old save has the only copy of a file, or must not be kept. The
//! [ledger](crate::operator::saves::ledger) checks what the savers then prune.

use dfs_cli::saves::{Ancestry, UNRESTORED};

use super::*;
use crate::calls::delegated_create;
use crate::operator::saves::child::{Flaw, Hang, record_restore};

impl Operator {
    /// A mount dies with a write delegation, after it has synced.
    pub(super) fn kill_mount(&mut self) -> Option<()> {
        self.settle();
        let name = format!("synced{}", self.site.world.now);
        let bytes = Bytes::from(random_bytes(self.random.next(), 100));
        (self.site.world.caches, self.site.world.writeback) = (true, true);
        self.site.open_caching_console();
        (self.site.world.caches, self.site.world.writeback) = (false, false);
        let ino = created(self.call(delegated_create(ROOT, &name, NewKind::File)));
        self.call(Call::Open { ino });
        self.expect_content(&name, Bytes::new());
        self.site.savers.shared.ledger.borrow_mut().give_up(&self.site.savers.files, &name);
        self.call(write(ino, &bytes));
        self.call(Call::Sync { ino });
        self.expect_content(&name, bytes);
        self.site.open_console();
        self.settle();
        let is_partial = self.site.savers.shared.ledger.borrow().written.last()?.1.is_partial;
        self.site.coverage.count("killed mounts that a save has skipped", is_partial);
        self.restart();
        self.rotate_saves();
        Some(())
    }

    /// The saves miss a file until the power fails, perhaps several times.
    pub(super) fn restore_flawed_save(&mut self) -> Option<()> {
        let name = self.add_precious_file();
        self.save_everywhere();
        let flaw = self.pick(&[Flaw::Live, Flaw::Unreadable]);
        self.site.savers.shared.flaw.replace(Some((name.clone(), flaw)));
        self.save_everywhere();
        let disks = self.disks();
        match self.random.below(4) {
            // Only other disks have a complete save.
            0 => disks[0].borrow_mut().saves.retain(|_, save| !save.is_complete),
            // Only an older one is intact.
            1 | 2 => {
                let mut disk = disks[0].borrow_mut();
                if let Some(save) = disk.saves.values_mut().rfind(|save| save.is_complete) {
                    (save.has_rotted, save.is_damaged) = (true, true);
                }
                self.site.savers.shared.ledger.borrow_mut().losses += 1;
            }
            _ => {}
        }
        self.site.savers.shared.ledger.borrow_mut().losses += 1;
        self.site.savers.files.remove(&name);
        for _ in 0..self.pick(&[1, 1, 3]) {
            self.save_everywhere();
            self.restart();
        }
        self.site.savers.shared.flaw.take();
        self.rotate_saves();
        Some(())
    }

    /// The automatic restore fails, and the operator restores all of the save or a part.
    pub(super) fn restore_by_hand(&mut self) -> Option<()> {
        let precious = self.add_precious_file();
        self.shut_down();
        let (name, save) = self.disks()[0].borrow().newest().expect("a disk").expect("a save");
        let mut ancestry = Ancestry::after_restoring(&name, &save.manifest.expect("a manifest"));
        if self.random.chance(2, 3) {
            self.site.savers.files.remove(&precious);
            self.site.savers.shared.ledger.borrow_mut().losses += 1;
            ancestry = Ancestry::default();
            if self.random.chance(1, 2) {
                self.disks().iter().for_each(|disk| disk.borrow_mut().rot());
            }
        }
        self.site.savers.shared.refuses_restores.set(true);
        self.boot();
        self.site.expect("a failed restore", |site| {
            status(site).and_then(|saves| saves.report?.error).is_some()
        });
        self.site.open_early_console();
        for (name, bytes) in self.site.savers.files.clone() {
            let ino = created(self.call(create(ROOT, &name, NewKind::File, 0)));
            if !bytes.is_empty() {
                self.call(write(ino, &bytes));
            }
        }
        self.call(record_restore(ancestry, vec!["the operator's".into()]));
        self.site.expect("the cluster to open", is_open);
        self.site.savers.shared.refuses_restores.set(false);
        assert!(self.read_files() == self.site.savers.files, "the restore was undone");
        self.rotate_saves();
        Some(())
    }

    /// The cluster starts from outdated disks, and a current one returns later.
    pub(super) fn pass_over_save(&mut self) -> Option<()> {
        self.settle();
        let disks = self.disks();
        let outdated = Vec::from_iter(disks.iter().map(|disk| disk.borrow().saves.clone()));
        let is_merged = self.random.chance(1, 3);
        if self.random.chance(1, 2) {
            self.restart();
        }
        let precious = self.add_precious_file();
        let later = format!("{precious}-later");
        if !is_merged && self.random.chance(2, 3) {
            self.site.savers.shared.flaw.replace(Some((precious.clone(), Flaw::Live)));
            self.put(&later, 100);
            self.save_everywhere();
        }
        let disk = self.any_disk();
        self.cut_power(usize::MAX);
        self.site.savers.shared.flaw.take();
        let mut current = disk.borrow().saves.clone();
        let all_files = self.site.savers.files.clone();
        self.site.savers.files.remove(&precious);
        self.site.savers.files.remove(&later);
        self.site.run_for(20 * SECOND);
        disks.iter().zip(outdated).for_each(|(disk, saves)| disk.borrow_mut().mount(saves));
        // After only one start, the saver would refuse to save over the newer files.
        for _ in 0..2 {
            self.restart();
            self.save_everywhere();
        }
        if is_merged {
            current.append(&mut disk.borrow_mut().saves);
        }
        disk.borrow_mut().mount(current);
        (0..=self.keep()).for_each(|_| self.save_everywhere());
        self.site.expect("a warning", |site| site.leader().is_some_and(|it| !is_healthy(it)));
        for name in [precious, later] {
            self.site.savers.shared.ledger.borrow_mut().give_up(&all_files, &name);
        }
        disk.borrow_mut().saves.retain(|name, _| !name.ends_with(UNRESTORED));
        self.rotate_saves();
        Some(())
    }

    /// A saver hangs before it publishes, and a standby saves later files. The power fails as soon
    /// as the first has finished.
    pub(super) fn overtake_hung_save(&mut self) -> Option<()> {
        if self.site.savers.by_machine.range(..LISTED).count() < 2 {
            return None;
        }
        self.settle();
        let shared = self.site.savers.shared.clone();
        shared.hang.set(Hang::NextSave);
        self.change_files();
        self.site.expect("a hung save", |_| shared.hang.get() == Hang::Hanging);
        self.change_files();
        self.site.expect("a standby's save", is_saved);
        shared.hang.set(Hang::None);
        self.site.savers.advance(&mut self.site.world);
        self.restart();
        Some(())
    }

    /// A disk has room for only two saves besides those that must stay.
    pub(super) fn shrink_disk(&mut self) -> Option<()> {
        self.rotate_saves();
        let disk = self.any_disk();
        disk.borrow_mut().room = Some(2 + self.site.savers.shared.ledger.borrow().losses);
        self.rotate_saves();
        disk.borrow_mut().room = None;
        Some(())
    }

    /// Adds a file that nothing overwrites, and waits until every disk has it.
    fn add_precious_file(&mut self) -> String {
        let name = format!("precious{}", self.site.world.now);
        self.settle();
        self.site.open_console();
        self.put(&name, 100);
        self.save_everywhere();
        self.settle();
        name
    }

    /// `dfs save --now`, and then waits for the copies.
    pub(super) fn save_everywhere(&mut self) {
        self.site.open_console();
        self.call(list(ROOT));
        let index = self.site.leader().expect("a leader").report().applied;
        self.call(Call::Query(Query::SaveNow(index)));
        let disks = self.disks();
        self.site.expect("a new save on every disk", |site| {
            let state = status(site).unwrap_or_default().state;
            state.saved >= Some(index)
                && disks.iter().all(|disk| disk.borrow().saves.contains_key(&state.newest.name))
        });
    }

    /// Saves until none of the present saves is among the newest.
    fn rotate_saves(&mut self) {
        (0..self.keep()).for_each(|_| self.save_everywhere());
        self.settle();
    }

    fn keep(&self) -> usize {
        self.site.savers.shared.ledger.borrow().keep
    }

    /// Cuts the power, and expects exactly the current files back.
    fn restart(&mut self) {
        self.cut_power(usize::MAX);
        self.history = vec![self.site.savers.files.clone()];
        self.boot();
        self.check_restore();
    }
}

#[test]
fn an_overtaken_save_does_not_become_the_newest_in_a_shared_directory() {
    let is_shared = |it: &Operator| {
        it.site.savers.by_machine.range(..LISTED).count() > 1 && !it.has_other_disk(&it.disks()[0])
    };
    let mut operator = (0..100).map(|seed| Operator::new(seed, false)).find(is_shared).unwrap();
    operator.boot();
    operator.check_restore();
    operator.overtake_hung_save().unwrap();
    operator.rotate_saves();
}
