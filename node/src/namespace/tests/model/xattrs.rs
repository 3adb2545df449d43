//! Model test operations on extended attributes.

use super::*;

impl ModelTest {
    pub(super) fn xattr_name(&mut self) -> XattrName {
        let text =
            ["user.a", "user.b", "trusted.c", "security.capability"][self.random.below(4) as usize];
        XattrName::new(text).unwrap()
    }

    pub(super) fn set_xattr(&mut self) {
        let directory = self.random.chance(1, 4);
        let ino = self.pick(directory);
        let name = self.xattr_name();
        let condition =
            XattrCondition { create: self.random.chance(1, 4), replace: self.random.chance(1, 4) };
        let value = vec![self.random.below(250) as u8; self.random.below(50) as usize];
        let bytes = Bytes::from(value.clone());
        let outcome = self.op(Op::SetXattr {
            ino: InodeId(ino),
            name: name.clone(),
            value: bytes,
            condition,
            kill_setgid: false,
            required_owner: None,
        });
        let Some(inode) = self.inodes.get_mut(&ino) else {
            return assert_eq!(outcome, Err(Status::Stale));
        };
        let exists = inode.xattrs.contains_key(name.as_bytes());
        match outcome {
            Err(Status::Exists) => assert!(exists && condition.create),
            Err(Status::NoData) => assert!(!exists && condition.replace),
            outcome => {
                assert!(
                    outcome.is_ok()
                        && !(exists && condition.create)
                        && (exists || !condition.replace)
                );
                inode.xattrs.insert(name.as_bytes().to_vec(), value);
            }
        }
    }

    pub(super) fn remove_xattr(&mut self) {
        let directory = self.random.chance(1, 4);
        let ino = self.pick(directory);
        let name = self.xattr_name();
        let outcome = self.op(Op::RemoveXattr {
            ino: InodeId(ino),
            name: name.clone(),
            required_owner: None,
        });
        let Some(inode) = self.inodes.get_mut(&ino) else {
            return assert_eq!(outcome, Err(Status::Stale));
        };
        let removed = inode.xattrs.remove(name.as_bytes());
        assert_eq!(outcome.err(), removed.is_none().then_some(Status::NoData));
    }

    /// Drops `security.capability` from the model wherever the namespace has dropped it. The model
    /// cannot predict this, because a range operation may succeed only partly.
    /// `data_change_drops_capabilities` tests when the attribute must be dropped.
    pub(super) fn lose_capabilities(&mut self) {
        for (ino, inode) in &mut self.inodes {
            let flags = self.world.namespace.attributes(InodeId(*ino)).unwrap().xattrs;
            if !flags.has(XattrFlags::CAPABILITY) {
                inode.xattrs.remove(CAPABILITY);
            }
        }
    }

    pub(super) fn compare_xattrs(&self, ino: u64, inode: &Inode) {
        let Ok(QueryReply::Xattrs(names)) =
            self.world.namespace.query(&Query::Xattrs { ino: InodeId(ino) })
        else {
            panic!()
        };
        let names: Vec<&[u8]> =
            names.split(|&byte| byte == 0).filter(|name| !name.is_empty()).collect();
        assert!(names.iter().eq(inode.xattrs.keys()), "xattr names of inode {ino}");
        for (name, value) in &inode.xattrs {
            let name = XattrName::new(name.clone()).unwrap();
            let reply = self.world.namespace.query(&Query::Xattr { ino: InodeId(ino), name });
            assert_eq!(reply, Ok(QueryReply::Xattr(value.clone().into())), "inode {ino}");
        }
    }
}
