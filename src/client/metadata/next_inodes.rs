//! Predicts which small files a program reads next, which directories it lists next, or which
//! inodes it changes next: those that follow in a listing. The client asks the leader for several
//! at a time, so that a program which walks through a tree does not wait for an answer at each file
//! and directory.

use std::collections::VecDeque;

use crate::types::InodeId;

/// Maximum number of inodes in the listings that the client remembers.
const LISTED_MAX: usize = 1 << 14;
/// How many of the following inodes the client looks at, for each one that it may ask for. There
/// may be thousands of which it knows enough.
const SEARCHED_FOR_EACH: usize = 16;

/// Files or directories that were listed, and how many of them to ask for.
#[derive(Debug, Default)]
pub(crate) struct NextInodes {
    /// The inodes in each answer about a directory, in the order of the listing. The newest answer
    /// is the last.
    listings: VecDeque<Vec<InodeId>>,
    /// Number of inodes in `listings`.
    listed: usize,
    /// How many inodes the client has asked for the last time, and which of them no program has
    /// used since.
    asked: usize,
    unused: Vec<InodeId>,
    /// Questions that are not answered yet.
    questions: usize,
    /// Most inodes to ask for at a time.
    asked_max: usize,
}

impl NextInodes {
    /// Creates an empty table. `asked_max`: most inodes to ask for at a time.
    pub(super) fn new(asked_max: usize) -> Self {
        let (listings, unused) = (VecDeque::new(), Vec::new());
        NextInodes { listings, listed: 0, asked: 0, unused, questions: 0, asked_max }
    }

    /// Called when the leader has listed these files, or directories, of one directory.
    pub(crate) fn on_listed(&mut self, inos: Vec<InodeId>) {
        if inos.is_empty() {
            return;
        }
        self.listed += inos.len();
        self.listings.push_back(inos);
        while self.listed > LISTED_MAX {
            let Some(oldest) = self.listings.pop_front() else { break };
            self.listed -= oldest.len();
        }
    }

    /// Whether programs have not used all inodes yet that were asked for last.
    pub(crate) fn has_unused(&self) -> bool {
        !self.unused.is_empty()
    }

    /// Called when a program uses the inode. Returns whether to ask for the next ones now, because
    /// half of those that were asked for last are used.
    pub(crate) fn on_used(&mut self, ino: InodeId) -> bool {
        let Some(at) = self.unused.iter().position(|unused| *unused == ino) else { return false };
        self.unused.swap_remove(at);
        self.unused.len() == self.asked / 2
    }

    /// Called when a program uses an inode about which the client has to ask, or when
    /// [`Self::on_used`] says so. Returns the next ones to ask for, except those of which the
    /// client knows enough.
    ///
    /// Their number doubles each time if programs have used most of the last ones. Otherwise it
    /// halves.
    pub(crate) fn choose(
        &mut self,
        ino: InodeId,
        is_known: impl Fn(InodeId) -> bool,
    ) -> Vec<InodeId> {
        if self.questions > 0 {
            return Vec::new();
        }
        let position = |listing: &Vec<InodeId>| listing.iter().position(|listed| *listed == ino);
        let found = (0..self.listings.len())
            .rev()
            .find_map(|index| Some((index, position(&self.listings[index])?)));
        let Some((index, at)) = found else { return Vec::new() };
        let were_useful = 2 * self.unused.len() <= self.asked;
        let count = if were_useful { 2 * self.asked.max(1) } else { self.asked / 2 };
        let next: Vec<InodeId> = self
            .listings
            .range(index..)
            .flatten()
            .skip(at + 1)
            .take(SEARCHED_FOR_EACH * self.asked_max)
            .copied()
            .filter(|next| !is_known(*next))
            .take(count.clamp(1, self.asked_max))
            .collect();
        if !next.is_empty() {
            self.asked = next.len();
            self.unused.clone_from(&next);
        }
        next
    }

    /// Called when the client asks about inodes that were chosen.
    pub(crate) fn on_question(&mut self) {
        self.questions += 1;
    }

    /// Called when such a question was answered, or has failed.
    pub(crate) fn on_answer(&mut self) {
        self.questions -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inos(range: std::ops::Range<u64>) -> Vec<InodeId> {
        range.map(InodeId).collect()
    }

    #[test]
    fn a_program_that_uses_everything_soon_gets_many_at_once() {
        let mut files = NextInodes::new(64);
        files.on_listed(inos(100..200));
        files.on_listed(inos(300..500));
        let (mut known, mut questions) = (vec![], vec![]);
        let mut misses = 0;
        for ino in inos(100..200).into_iter().chain(inos(300..500)) {
            let is_due = files.on_used(ino);
            misses += usize::from(!known.contains(&ino));
            if is_due || !known.contains(&ino) {
                let next = files.choose(ino, |ino| known.contains(&ino));
                questions.push(next.len());
                files.on_question();
                assert_eq!(files.choose(ino, |_| false), [], "one question at a time");
                files.on_answer();
                known.extend(next);
            }
        }
        assert_eq!(questions, [2, 4, 8, 16, 32, 64, 64, 64, 45, 0]);
        assert_eq!(misses, 1, "the others are known in time");
    }

    #[test]
    fn a_program_that_uses_one_inode_of_each_directory_gets_little_else() {
        let mut files = NextInodes::new(64);
        let mut asked = 0;
        for first in (0..100).map(|directory| 1000 * directory) {
            files.on_listed(inos(first..first + 50));
            files.on_used(InodeId(first));
            asked += files.choose(InodeId(first), |_| false).len();
        }
        assert!(asked <= 101, "{asked}");
    }

    #[test]
    fn a_search_ends_although_the_client_knows_enough_of_all_inodes() {
        let mut files = NextInodes::new(16);
        files.on_listed(inos(0..10_000));
        let searched = std::cell::Cell::new(0);
        let is_known = |_| {
            searched.set(searched.get() + 1);
            true
        };
        assert_eq!(files.choose(InodeId(0), is_known), []);
        assert!(searched.get() <= 1000, "{searched:?}");
    }

    #[test]
    fn old_listings_are_forgotten() {
        let mut files = NextInodes::new(64);
        for first in (0..2 * LISTED_MAX as u64).step_by(512) {
            files.on_listed(inos(first..first + 512));
            assert!(files.listed <= LISTED_MAX);
        }
        assert_eq!(files.choose(InodeId(0), |_| false), []);
    }
}
