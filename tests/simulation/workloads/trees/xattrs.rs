//! The tree workload's extended attributes and ACLs. All ACLs have the form of [`acl`], so a mode
//! and a user describe one, and the model needs none of the product's rules.

use std::collections::BTreeMap;

use bytes::Bytes;
use dfs_proto::posix::xattr::{ACCESS_ACL, DEFAULT_ACL, XattrCondition, XattrFlags, XattrName};
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{FileKind, InodeId};
use dfs_proto::wire::namespace::Op;

use crate::calls::{acl, minimal_acl};

/// In the order of a listing.
pub const NAMES: [&[u8]; 4] = [ACCESS_ACL, DEFAULT_ACL, b"user.a", b"user.b"];

#[derive(Clone, Debug, Default)]
pub struct Xattrs(BTreeMap<Vec<u8>, Bytes>);

/// The inverse of [`acl`] and [`minimal_acl`].
fn mode_and_user(acl: &[u8]) -> (u16, Option<u32>) {
    let entries = Vec::from_iter(acl[4..].chunks(8));
    let [owner, .., group, other] = entries[..] else { panic!("too few entries") };
    let mode = [owner, group, other].iter().fold(0, |mode, entry| mode << 3 | u16::from(entry[2]));
    (mode, (entries.len() > 3).then(|| entries[1][4].into()))
}

impl Xattrs {
    pub fn get(&self, name: &[u8]) -> Option<&Bytes> {
        self.0.get(name)
    }

    pub fn list(&self) -> Bytes {
        self.0.keys().flat_map(|name| [name, &b"\0"[..]].concat()).collect()
    }

    pub fn agree_with(&self, flags: XattrFlags) -> bool {
        flags.has(XattrFlags::ANY) != self.0.is_empty()
            && flags.has(XattrFlags::ACCESS_ACL) == self.0.contains_key(ACCESS_ACL)
            && flags.has(XattrFlags::DEFAULT_ACL) == self.0.contains_key(DEFAULT_ACL)
    }

    /// The attributes of a new inode in this directory.
    pub fn inherited(&self, kind: FileKind, mode: &mut u16) -> Xattrs {
        let mut new = Xattrs::default();
        if let Some(default) = self.get(DEFAULT_ACL).filter(|_| kind != FileKind::Symlink) {
            let (allowed, user) = mode_and_user(default);
            *mode &= allowed;
            new.set_access(*mode, user);
            if kind == FileKind::Directory {
                new.0.insert(DEFAULT_ACL.into(), default.clone());
            }
        }
        new
    }

    pub fn on_chmod(&mut self, mode: u16) {
        self.set_access(mode, self.get(ACCESS_ACL).and_then(|old| mode_and_user(old).1));
    }

    fn set_access(&mut self, mode: u16, user: Option<u32>) {
        self.0.remove(ACCESS_ACL);
        self.0.extend(user.map(|user| (ACCESS_ACL.into(), acl(mode, user))));
    }

    pub fn apply(&mut self, op: &Op, mode: &mut u16) -> Result<(), Status> {
        match op {
            Op::SetXattr { name, value, .. } if name.as_bytes() == ACCESS_ACL => {
                let (new_mode, user) = mode_and_user(value);
                *mode = new_mode;
                self.set_access(new_mode, user);
            }
            Op::SetXattr { name, value, condition, .. } => match self.get(name.as_bytes()) {
                Some(_) if condition.create => return Err(Status::Exists),
                None if condition.replace => return Err(Status::NoData),
                _ => _ = self.0.insert(name.as_bytes().into(), value.clone()),
            },
            Op::RemoveXattr { name, .. } => {
                let is_missing = self.0.remove(name.as_bytes()).is_none();
                if is_missing && name.as_bytes().starts_with(b"user.") {
                    return Err(Status::NoData);
                }
            }
            other => panic!("unsupported operation {other:?}"),
        }
        Ok(())
    }

    /// Chooses a call that either fails or changes the inode.
    pub fn random_change(&self, random: &mut Random, ino: InodeId, kind: FileKind) -> Op {
        let text = match NAMES[random.below(4) as usize] {
            _ if kind == FileKind::Directory && random.chance(1, 3) => DEFAULT_ACL,
            DEFAULT_ACL if kind != FileKind::Directory => ACCESS_ACL,
            text => text,
        };
        let name = XattrName::new(text).unwrap();
        let is_acl = !text.starts_with(b"user.");
        if random.chance(1, 4) && (!is_acl || self.0.contains_key(text)) {
            return Op::RemoveXattr { ino, name, required_owner: None };
        }
        let mode = 0o600 | random.below(0o200) as u16;
        let mut condition = XattrCondition::default();
        let value = if !is_acl {
            condition =
                XattrCondition { create: random.chance(1, 6), replace: random.chance(1, 6) };
            // The largest is too large for the journal.
            let length = [0, 10, 10, 100, 900, 2100][random.below(6) as usize];
            random.bytes(length).into()
        } else if random.chance(1, 3) {
            minimal_acl(mode)
        } else {
            acl(mode, random.below(200) as u32)
        };
        Op::SetXattr { ino, name, value, condition, kill_setgid: false, required_owner: None }
    }
}
