//! Maps the user and group names in an archive to this machine's IDs. Results are cached, because
//! a lookup may query a directory service.

use std::collections::HashMap;

use nix::unistd::{Group, User};

const CACHED_MAX: usize = 4096;
/// `LOGIN_NAME_MAX` on Linux.
const NAME_BYTES_MAX: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Account {
    User,
    Group,
}

#[derive(Default)]
pub(crate) struct Accounts(HashMap<(Account, String), Option<u32>>);

impl Accounts {
    pub(crate) fn id(&mut self, kind: Account, name: &[u8]) -> Option<u32> {
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return None;
        }
        if self.0.len() == CACHED_MAX {
            self.0.clear();
        }
        let name = std::str::from_utf8(name).ok()?;
        *self.0.entry((kind, name.to_string())).or_insert_with(|| match kind {
            Account::User => Some(User::from_name(name).ok()??.uid.as_raw()),
            Account::Group => Some(Group::from_name(name).ok()??.gid.as_raw()),
        })
    }
}
