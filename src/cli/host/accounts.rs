//! Resolves user and group IDs to names in this machine's account database.

use std::collections::BTreeMap;

use nix::unistd::{Gid, Group, Uid, User};

/// Caches names, so that each ID is looked up only once.
#[derive(Default)]
pub(crate) struct Accounts {
    users: BTreeMap<u32, String>,
    groups: BTreeMap<u32, String>,
}

impl Accounts {
    /// Returns the user's name, or the numeric ID if it is unknown.
    pub(crate) fn user(&mut self, id: u32) -> String {
        let name = || User::from_uid(Uid::from_raw(id)).ok().flatten().map(|user| user.name);
        self.users.entry(id).or_insert_with(|| name().unwrap_or(id.to_string())).clone()
    }

    /// Returns the group's name, or the numeric ID if it is unknown.
    pub(crate) fn group(&mut self, id: u32) -> String {
        let name = || Group::from_gid(Gid::from_raw(id)).ok().flatten().map(|group| group.name);
        self.groups.entry(id).or_insert_with(|| name().unwrap_or(id.to_string())).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_accounts_are_numbers() {
        let mut accounts = Accounts::default();
        assert_eq!((&accounts.user(0)[..], &accounts.group(0)[..]), ("root", "root"));
        assert_eq!((accounts.user(4_000_000_000), accounts.group(4_000_000_000)), {
            let number = "4000000000".to_string();
            (number.clone(), number)
        });
    }
}
