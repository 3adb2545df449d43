//! Tracks how an open file's pages are used, so that locks spend little on unrelated files.
//!
//! An unlock must write back every file that could be mapped, because FUSE reports neither mappings
//! nor stores. Dropping the pages does that once and for all, but they may have to be read again. A
//! visit keeps them, but is needed at every unlock. As in the ski rental problem, an unchanged file
//! is visited until that has cost about as much as reading it.

/// A visit takes about as long as reading this many pages.
const PAGES_PER_VISIT: u64 = 16;
/// The visits that a file gets if it is read again after another file's lock has dropped it. Such a
/// file is in use, so each of the first pages that are read earns it another.
const VISITS_AFTER_REREAD: u64 = 16;
const BONUS_PAGES: u64 = 240;

/// How an unlock writes a file back.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FlushPlan {
    pub keeps_pages: bool,
    /// Whether to try for the write delegation, under which unlocks need no flush.
    pub wants_delegation: bool,
}

#[derive(Debug, Default)]
pub(crate) struct PageUse {
    visits_left: u64,
    /// How many more pages earn a visit each.
    bonus_pages: u64,
    /// Whether the file has been written since the last flush began.
    is_written: bool,
    /// Number of flushes for other files' locks.
    flushes: u64,
    /// Whether the file has been unused since a lock grant last asked the leader about it.
    pub is_idle: bool,
}

impl PageUse {
    pub(super) fn on_read(&mut self, pages: u64) {
        let bonus = pages.min(self.bonus_pages);
        self.bonus_pages -= bonus;
        self.visits_left += bonus + pages / PAGES_PER_VISIT;
        self.is_idle = false;
    }

    pub(super) fn on_write(&mut self) {
        (self.is_written, self.is_idle) = (true, false);
    }

    /// `is_bystander` is set if the lock is on another file.
    pub(crate) fn plan_flush(&mut self, is_bystander: bool) -> FlushPlan {
        // A new mtime would make the kernel drop the pages during the visit.
        let is_written = std::mem::take(&mut self.is_written);
        let keeps_pages = !is_written && self.visits_left > 0;
        if keeps_pages {
            self.visits_left -= 1;
        } else if is_bystander {
            (self.visits_left, self.bonus_pages) = (VISITS_AFTER_REREAD, BONUS_PAGES);
        }
        self.flushes += u64::from(is_bystander);
        // Only once, because another mount's next access would recall it and drop the pages.
        FlushPlan { keeps_pages, wants_delegation: is_bystander && self.flushes == 2 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn visits_before_drop(file: &mut PageUse, is_bystander: bool) -> u64 {
        (0..10_000).take_while(|_| file.plan_flush(is_bystander).keeps_pages).count() as u64
    }

    #[test]
    fn visits_are_bounded_by_the_cost_of_rereading() {
        let mut file = PageUse::default();
        file.on_read(10 * PAGES_PER_VISIT);
        assert_eq!(visits_before_drop(&mut file, false), 10);
        file.on_read(PAGES_PER_VISIT - 1);
        assert_eq!(visits_before_drop(&mut file, true), 0);
        file.on_read(1);
        assert_eq!(visits_before_drop(&mut file, true), VISITS_AFTER_REREAD + 1);
        file.on_write();
        assert_eq!(visits_before_drop(&mut file, true), 0);
    }
}
