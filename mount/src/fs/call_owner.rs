//! Identifies the part of the mount that has made a client call, and so gets its result.

use super::mmap::interface::Purpose;

/// The low bits of a call's token, which hold the owner's own number for it.
const NUMBER_BITS: u32 = 61;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallOwner {
    /// The translator's call with this ID.
    Translator { id: u64 },
    /// The mount process, through [`Fs::submit`](super::Fs::submit).
    Process { token: u64 },
    /// The kernel cache, which needs a file's data version before a request starts.
    Probe,
    /// The lock grant that checks the open files.
    Grant { request: u64 },
    /// The reply that waits to learn whether a dentry is stale.
    NameCheck { request: u64 },
    /// The poll for a size that a grant could not learn.
    LateSize,
    /// The state of shared mappings.
    Mappings(Purpose),
}

impl CallOwner {
    /// The token for the client, whose interface takes only a number.
    pub(crate) fn token(self) -> u64 {
        let (kind, number) = match self {
            CallOwner::Translator { id } => (0, id),
            CallOwner::Process { token } => (1, token),
            CallOwner::Probe => (2, 0),
            CallOwner::LateSize => (2, 1),
            CallOwner::Mappings(Purpose::Claim { number }) => (2, 2 + number),
            CallOwner::Mappings(Purpose::Reservation { request }) => (3, request),
            CallOwner::Grant { request } => (4, request),
            CallOwner::NameCheck { request } => (5, request),
            CallOwner::Mappings(Purpose::LateStores { request }) => (6, request),
        };
        assert!(number >> NUMBER_BITS == 0, "the upper bits of the token are reserved");
        kind << NUMBER_BITS | number
    }

    pub(crate) fn of(token: u64) -> Self {
        let number = token % (1 << NUMBER_BITS);
        match token >> NUMBER_BITS {
            0 => CallOwner::Translator { id: number },
            1 => CallOwner::Process { token: number },
            2 if number == 0 => CallOwner::Probe,
            2 if number == 1 => CallOwner::LateSize,
            2 => CallOwner::Mappings(Purpose::Claim { number: number - 2 }),
            3 => CallOwner::Mappings(Purpose::Reservation { request: number }),
            4 => CallOwner::Grant { request: number },
            5 => CallOwner::NameCheck { request: number },
            6 => CallOwner::Mappings(Purpose::LateStores { request: number }),
            _ => unreachable!("the client returns only the tokens that it was given"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_survive_the_encoding() {
        for number in [0, 1, (1 << NUMBER_BITS) - 1] {
            for owner in [
                CallOwner::Translator { id: number },
                CallOwner::Process { token: number },
                CallOwner::Probe,
                CallOwner::LateSize,
                CallOwner::Mappings(Purpose::LateStores { request: number }),
                CallOwner::Mappings(Purpose::Claim { number: number / 2 }),
                CallOwner::Mappings(Purpose::Reservation { request: number }),
                CallOwner::Grant { request: number },
                CallOwner::NameCheck { request: number },
            ] {
                assert_eq!(CallOwner::of(owner.token()), owner);
            }
        }
    }
}
