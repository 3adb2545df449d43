//! Tells the documented consequences of Linux's races from bugs.

use dfs_proto::types::InodeId;

use crate::kernel::{Race, RaceRecord};

/// A wrong result.
#[derive(Debug)]
pub struct Violation {
    pub why: String,
    /// The offset and value of each wrong byte. Empty for a wrong size, which no race excuses.
    pub bytes: Vec<(u64, u8)>,
}

/// How a seed has ended, unless it failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Correct,
    /// A race has changed the file's content, after which the history is useless.
    Excused,
}

impl Violation {
    /// Panics unless the races explain every wrong byte of the file.
    pub fn excuse(&self, races: &[RaceRecord], ino: InodeId, has_stores: bool) -> Verdict {
        assert!(self.is_explained(races, ino, has_stores), "{}, after {races:?}", self.why);
        println!("{races:?} excuse that {}", self.why);
        Verdict::Excused
    }

    fn is_explained(&self, races: &[RaceRecord], ino: InodeId, has_stores: bool) -> bool {
        let is_explained = |&(at, value): &(u64, u8)| {
            let mut here = races.iter().filter(|it| it.ino == ino && it.bytes.contains(&at));
            here.any(|record| match record.race {
                Race::LateTruncation => value == 0,
                Race::ZeroedWrite => value == 0 && has_stores,
                // A read asks the mount first, which then drops the page.
                Race::RereadPage => has_stores,
                Race::RevertedSize => false,
            })
        };
        !self.bytes.is_empty() && self.bytes.iter().all(is_explained)
    }
}

#[test]
fn race_excuses_only_its_own_bytes() {
    let races = [RaceRecord { race: Race::LateTruncation, ino: InodeId(5), bytes: 100..4096 }];
    let is_excused = |ino, bytes: &[(u64, u8)]| {
        let violation = Violation { why: String::new(), bytes: bytes.to_vec() };
        violation.is_explained(&races, InodeId(ino), true)
    };
    assert!(is_excused(5, &[(100, 0), (4095, 0)]));
    assert!(!is_excused(6, &[(100, 0)]), "another file");
    assert!(!is_excused(5, &[(100, 0), (4096, 0)]), "another page");
    assert!(!is_excused(5, &[(100, 7)]), "old data");
    assert!(!is_excused(5, &[]), "a wrong size");
}
