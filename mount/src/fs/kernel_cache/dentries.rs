//! Remembers the names that the kernel has cached in each directory, if they are few.
//!
//! Without FUSE_NOTIFY_INC_EPOCH, a recall has to wait for the expiry of dentries that it cannot
//! invalidate one by one. Most recalls concern names that the kernel does not have, and so need not
//! wait at all.

use std::collections::BTreeMap;

use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

/// Maximum number of names remembered per directory, and of directories with such names.
const NAMES_MAX: usize = 256;
const DIRECTORIES_MAX: usize = 256;

#[derive(Debug)]
struct Dentry {
    expiry: Time,
    is_negative: bool,
    /// Whether an invalidation was requested since the kernel got the dentry.
    is_recalled: bool,
}

/// The cached dentries that a recall affects.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Affected {
    /// When the last of them expires, or `None` if there are none.
    pub expiry: Option<Time>,
    /// Their names, or nothing if they cannot be invalidated one by one.
    pub names: Vec<Vec<u8>>,
}

#[derive(Debug, Default)]
pub(super) struct Dentries {
    /// Whether the kernel can expire a dentry without removing it (FUSE_EXPIRE_ONLY). Removing one
    /// whose name is not changing would detach the mounts on it.
    pub can_expire: bool,
    named: BTreeMap<InodeId, BTreeMap<Vec<u8>, Dentry>>,
    /// When each directory's other dentries expire.
    unnamed: BTreeMap<InodeId, Time>,
}

impl Dentries {
    /// Whether a listing is short enough to remember its names.
    pub fn can_remember(entries: usize) -> bool {
        entries <= NAMES_MAX
    }

    pub fn add(
        &mut self,
        now: Time,
        directory: InodeId,
        name: &[u8],
        is_negative: bool,
        expiry: Time,
    ) {
        if !self.knows_all(now, directory) {
            return self.add_unnamed(directory, expiry);
        }
        match self.named.get(&directory) {
            Some(names) if names.len() >= NAMES_MAX && !names.contains_key(name) => {
                self.forget_names(directory)
            }
            None if self.named.len() >= DIRECTORIES_MAX => self.forget_all_names(),
            _ => {}
        }
        let dentry = Dentry { expiry, is_negative, is_recalled: false };
        self.named.entry(directory).or_default().insert(name.to_vec(), dentry);
    }

    pub fn add_unnamed(&mut self, directory: InodeId, expiry: Time) {
        let last = self.unnamed.entry(directory).or_insert(expiry);
        *last = expiry.max(*last);
    }

    /// Whether the kernel has been given dentries of this directory.
    pub fn has_used(&self, directory: InodeId) -> bool {
        self.named.contains_key(&directory) || self.unnamed.contains_key(&directory)
    }

    /// When the dentry `name` expires, or with `None`, the directory's last one.
    pub fn expiry(&self, directory: InodeId, name: Option<&[u8]>) -> Option<Time> {
        let named = self.named.get(&directory).and_then(|names| match name {
            Some(name) => names.get(name).map(|dentry| dentry.expiry),
            None => names.values().map(|dentry| dentry.expiry).max(),
        });
        named.max(self.unnamed.get(&directory).copied())
    }

    /// Starts the recall of the dentry `name`, or with `None`, of all in the directory.
    pub fn recall(&mut self, now: Time, directory: InodeId, name: Option<&[u8]>) -> Affected {
        let expiry = self.expiry(directory, name);
        let knows_all = self.knows_all(now, directory);
        let mut none = BTreeMap::new();
        let named = self.named.get_mut(&directory).unwrap_or(&mut none);
        let live = || named.iter().filter(|(_, dentry)| now < dentry.expiry);
        let names = match name {
            Some(name) => vec![name.to_vec()],
            None if knows_all
                && live().all(|(_, dentry)| self.can_expire || dentry.is_negative) =>
            {
                live().map(|(name, _)| name.to_vec()).collect()
            }
            None => Vec::new(),
        };
        for name in &names {
            named.get_mut(name).into_iter().for_each(|dentry| dentry.is_recalled = true);
        }
        Affected { expiry, names }
    }

    pub fn on_invalidated(&mut self, directory: InodeId, name: &[u8]) {
        let dentry = self.named.get(&directory).and_then(|names| names.get(name));
        if dentry.is_some_and(|dentry| dentry.is_recalled) {
            self.remove(directory, name);
        }
    }

    pub fn remove(&mut self, directory: InodeId, name: &[u8]) {
        self.named.entry(directory).and_modify(|names| _ = names.remove(name));
    }

    /// Assumes that no dentry expires before `until`.
    pub fn prolong(&mut self, until: Time) {
        self.forget_all_names();
        self.unnamed.values_mut().for_each(|expiry| *expiry = until.max(*expiry));
    }

    /// Called when the kernel evicts a directory, and with it all its dentries.
    pub fn forget(&mut self, directory: InodeId) {
        self.named.remove(&directory);
        self.unnamed.remove(&directory);
    }

    fn knows_all(&self, now: Time, directory: InodeId) -> bool {
        self.unnamed.get(&directory).is_none_or(|&expiry| expiry <= now)
    }

    fn forget_names(&mut self, directory: InodeId) {
        self.unnamed.extend(self.expiry(directory, None).map(|expiry| (directory, expiry)));
        self.named.remove(&directory);
    }

    fn forget_all_names(&mut self) {
        while let Some((&directory, _)) = self.named.first_key_value() {
            self.forget_names(directory);
        }
    }
}
