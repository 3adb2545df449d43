//! An in-memory reference model of one directory tree. It applies changes and predicts their
//! results.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, InodeId, Name, Timestamp};
use dfs_proto::wire::namespace::{NewKind, Op, RenameMode, SetAttributes, SetTime};

use super::xattrs::Xattrs;

/// An inode. A timestamp is known only if it was set explicitly and has not changed since.
#[derive(Clone, Debug)]
pub struct Inode {
    pub kind: FileKind,
    mode: u16,
    uid: u32,
    gid: u32,
    pub links: u32,
    atime: Option<Timestamp>,
    pub mtime: Option<Timestamp>,
    pub target: Vec<u8>,
    pub xattrs: Xattrs,
    pub content: Rc<Vec<u8>>,
    pub entries: BTreeMap<Name, InodeId>,
    /// Only set for directories.
    parent: InodeId,
}

/// A change that a client makes in a tree.
#[derive(Clone, Debug)]
pub enum Change {
    Op(Op),
    /// `content` is the whole file after the write, assuming that no earlier write was lost.
    /// `written` is the range that this write covers.
    Write {
        ino: InodeId,
        content: Rc<Vec<u8>>,
        written: Range<usize>,
    },
    Open {
        ino: InodeId,
    },
    Close {
        ino: InodeId,
    },
}

/// The state of a tree, and which of its inodes are open.
#[derive(Clone, Debug, Default)]
pub struct State {
    pub inodes: BTreeMap<InodeId, Rc<Inode>>,
    pub open: BTreeSet<InodeId>,
}

impl State {
    pub fn is_directory(&self, ino: InodeId) -> bool {
        self.inodes.get(&ino).is_some_and(|inode| inode.kind == FileKind::Directory)
    }

    pub fn child(&self, parent: InodeId, name: &Name) -> Option<InodeId> {
        self.inodes.get(&parent)?.entries.get(name).copied()
    }

    /// The inodes that the change affects: for a change to directory entries, their parents and the
    /// inodes that they pointed to before.
    pub fn touched(&self, change: &Change) -> Vec<InodeId> {
        let place = |parent: &InodeId, name| [Some(*parent), self.child(*parent, name)];
        let touched = match change {
            Change::Op(op) => match op {
                Op::Create { parent, name, .. }
                | Op::Unlink { parent, name }
                | Op::Rmdir { parent, name } => place(parent, name).to_vec(),
                Op::Link { ino, parent, .. } => vec![Some(*ino), Some(*parent)],
                Op::Rename { from_parent, from_name, to_parent, to_name, .. } => {
                    [place(from_parent, from_name), place(to_parent, to_name)].concat()
                }
                Op::SetXattr { ino, .. }
                | Op::RemoveXattr { ino, .. }
                | Op::SetAttributes { ino, .. } => vec![Some(*ino)],
                other => panic!("unsupported operation {other:?}"),
            },
            Change::Write { .. } | Change::Open { .. } | Change::Close { .. } => Vec::new(),
        };
        touched.into_iter().flatten().collect()
    }

    /// The inodes that the change renames or links.
    pub fn published(&self, change: &Change) -> Vec<InodeId> {
        match change {
            Change::Op(Op::Link { ino, .. }) => vec![*ino],
            Change::Op(Op::Rename { from_parent, from_name, to_parent, to_name, mode }) => {
                let from = self.child(*from_parent, from_name);
                let to = self.child(*to_parent, to_name);
                if from == to {
                    return Vec::new(); // Such a rename does nothing.
                }
                let to = to.filter(|_| *mode == RenameMode::Exchange);
                from.into_iter().chain(to).collect()
            }
            _ => Vec::new(),
        }
    }

    /// The inode, and all those below it.
    pub fn subtree(&self, top: InodeId) -> Vec<InodeId> {
        let children = self.inodes.get(&top).into_iter().flat_map(|it| it.entries.values());
        children.flat_map(|child| self.subtree(*child)).chain([top]).collect()
    }

    fn change(&mut self, ino: InodeId, change: impl FnOnce(&mut Inode)) {
        if let Some(inode) = self.inodes.get_mut(&ino) {
            change(Rc::make_mut(inode));
        }
    }

    /// Applies the change, or returns the expected error. `new_ino` is the inode that it creates.
    pub fn apply(&mut self, change: &Change, new_ino: InodeId) -> Result<(), Status> {
        match change {
            Change::Op(op) => self.apply_op(op, new_ino),
            Change::Write { ino, content, .. } => {
                self.change(*ino, |inode| {
                    (inode.content, inode.mtime) = (content.clone(), None);
                });
                Ok(())
            }
            Change::Open { ino } => {
                self.open.insert(*ino);
                Ok(())
            }
            Change::Close { ino } => {
                self.open.remove(ino);
                self.drop_if_unused(*ino);
                Ok(())
            }
        }
    }

    fn apply_op(&mut self, op: &Op, new_ino: InodeId) -> Result<(), Status> {
        match op {
            Op::Create { parent, name, kind, mode, uid, gid, exclusive, keep_open, .. } => {
                let mut new = new_inode(kind, *mode, *uid, *gid, *parent);
                if self.child(*parent, name).is_some() {
                    let opens = !exclusive && *kind == NewKind::File;
                    return if opens { Ok(()) } else { Err(Status::Exists) };
                }
                new.xattrs = self.directory(*parent)?.xattrs.inherited(new.kind, &mut new.mode);
                self.inodes.insert(new_ino, Rc::new(new));
                self.insert_entry(*parent, name, new_ino);
                if *keep_open {
                    self.open.insert(new_ino);
                }
            }
            Op::Link { ino, parent, name } => {
                self.directory(*parent)?;
                if self.child(*parent, name).is_some() {
                    return Err(Status::Exists);
                }
                self.inodes.get(ino).ok_or(Status::NotFound)?;
                self.change(*ino, |inode| inode.links += 1);
                self.insert_entry(*parent, name, *ino);
            }
            Op::Unlink { parent, name } => {
                let ino = self.child(*parent, name).ok_or(Status::NotFound)?;
                if self.is_directory(ino) {
                    return Err(Status::IsDirectory);
                }
                self.remove_entry(*parent, name);
                self.drop_link(ino);
            }
            Op::Rmdir { parent, name } => {
                let ino = self.child(*parent, name).ok_or(Status::NotFound)?;
                if !self.directory(ino)?.entries.is_empty() {
                    return Err(Status::NotEmpty);
                }
                self.remove_entry(*parent, name);
                self.drop_link(ino);
            }
            Op::Rename { from_parent, from_name, to_parent, to_name, mode } => {
                return self.rename((*from_parent, from_name), (*to_parent, to_name), *mode);
            }
            Op::SetAttributes { ino, set, .. } => self.change(*ino, |inode| inode.set(set)),
            Op::SetXattr { ino, .. } | Op::RemoveXattr { ino, .. } => {
                let mut result = Ok(());
                self.change(*ino, |inode| result = inode.xattrs.apply(op, &mut inode.mode));
                return result;
            }
            other => panic!("unsupported operation {other:?}"),
        }
        Ok(())
    }

    fn directory(&self, ino: InodeId) -> Result<&Inode, Status> {
        let inode = self.inodes.get(&ino).ok_or(Status::NotFound)?;
        if inode.kind == FileKind::Directory { Ok(inode) } else { Err(Status::NotDirectory) }
    }

    fn is_ancestor(&self, upper: InodeId, mut lower: InodeId) -> bool {
        while lower != upper {
            let Some(inode) = self.inodes.get(&lower) else { return false };
            lower = inode.parent;
        }
        true
    }

    fn rename(
        &mut self,
        from: (InodeId, &Name),
        to: (InodeId, &Name),
        mode: RenameMode,
    ) -> Result<(), Status> {
        let source = self.child(from.0, from.1).ok_or(Status::NotFound)?;
        self.directory(to.0)?;
        let target = self.child(to.0, to.1);
        match (mode, target) {
            (RenameMode::NoReplace, Some(_)) => return Err(Status::Exists),
            (RenameMode::Exchange, None) => return Err(Status::NotFound),
            _ => {}
        }
        if self.is_directory(source) && self.is_ancestor(source, to.0) {
            return Err(Status::InvalidArgument);
        }
        if let Some(target) = target {
            if self.is_directory(target) && self.is_ancestor(target, from.0) {
                let exchange = mode == RenameMode::Exchange;
                return Err(if exchange { Status::InvalidArgument } else { Status::NotEmpty });
            }
            if source == target {
                return Ok(());
            }
            if mode == RenameMode::Exchange {
                self.remove_entry(from.0, from.1);
                self.remove_entry(to.0, to.1);
                self.insert_entry(from.0, from.1, target);
                self.insert_entry(to.0, to.1, source);
                return Ok(());
            }
            match (self.is_directory(source), self.is_directory(target)) {
                (true, false) => return Err(Status::NotDirectory),
                (false, true) => return Err(Status::IsDirectory),
                (true, true) if !self.inodes[&target].entries.is_empty() => {
                    return Err(Status::NotEmpty);
                }
                _ => {}
            }
            self.remove_entry(to.0, to.1);
            self.drop_link(target);
        }
        self.remove_entry(from.0, from.1);
        self.insert_entry(to.0, to.1, source);
        Ok(())
    }

    fn insert_entry(&mut self, parent: InodeId, name: &Name, ino: InodeId) {
        let is_directory = self.is_directory(ino);
        self.change(parent, |directory| {
            directory.entries.insert(name.clone(), ino);
            directory.links += u32::from(is_directory);
            directory.mtime = None;
        });
        if is_directory {
            self.change(ino, |inode| inode.parent = parent);
        }
    }

    fn remove_entry(&mut self, parent: InodeId, name: &Name) {
        let is_directory = self.child(parent, name).is_some_and(|ino| self.is_directory(ino));
        self.change(parent, |directory| {
            directory.entries.remove(name);
            directory.links -= u32::from(is_directory);
            directory.mtime = None;
        });
    }

    fn drop_link(&mut self, ino: InodeId) {
        let is_directory = self.is_directory(ino);
        self.change(ino, |inode| inode.links = if is_directory { 0 } else { inode.links - 1 });
        self.drop_if_unused(ino);
    }

    fn drop_if_unused(&mut self, ino: InodeId) {
        if !self.open.contains(&ino) && self.inodes.get(&ino).is_some_and(|inode| inode.links == 0)
        {
            self.inodes.remove(&ino);
        }
    }

    /// Adds a directory whose parent is not part of the tree.
    pub fn add_root(&mut self, ino: InodeId, mode: u16) {
        let root = new_inode(&NewKind::Directory, mode, 0, 0, InodeId(0));
        self.inodes.insert(ino, Rc::new(root));
    }

    /// Compares attributes that a client has received with the state.
    pub fn check(&self, actual: &Attributes) -> Result<(), String> {
        let Some(inode) = self.inodes.get(&actual.ino) else {
            return Err(format!("{} does not exist", actual.ino));
        };
        if !inode.xattrs.agree_with(actual.xattrs) {
            return Err(format!("{actual:?} with {:?}", inode.xattrs));
        }
        let size = match inode.kind {
            FileKind::File => inode.content.len() as u64,
            FileKind::Symlink => inode.target.len() as u64,
            _ => actual.size,
        };
        let expected = Attributes {
            kind: inode.kind,
            mode: inode.mode,
            uid: inode.uid,
            gid: inode.gid,
            links: inode.links,
            size,
            atime: inode.atime.unwrap_or(actual.atime),
            mtime: inode.mtime.unwrap_or(actual.mtime),
            ..*actual
        };
        if expected == *actual {
            Ok(())
        } else {
            Err(format!("{actual:?} instead of {expected:?}"))
        }
    }
}

fn new_inode(kind: &NewKind, mode: u16, uid: u32, gid: u32, parent: InodeId) -> Inode {
    Inode {
        kind: kind.file_kind(),
        mode,
        uid,
        gid,
        links: if *kind == NewKind::Directory { 2 } else { 1 },
        atime: None,
        mtime: None,
        target: if let NewKind::Symlink { target } = kind { target.clone() } else { Vec::new() },
        xattrs: Xattrs::default(),
        content: Rc::default(),
        entries: BTreeMap::new(),
        parent,
    }
}

impl Inode {
    fn set(&mut self, set: &SetAttributes) {
        self.mode = set.mode.unwrap_or(self.mode);
        self.xattrs.on_chmod(self.mode);
        self.uid = set.uid.unwrap_or(self.uid);
        self.gid = set.gid.unwrap_or(self.gid);
        if let Some(size) = set.size {
            let mut content = self.content.to_vec();
            content.resize(size as usize, 0);
            (self.content, self.mtime) = (Rc::new(content), None);
        }
        let known = |time| if let SetTime::At(time) = time { Some(time) } else { None };
        self.atime = set.atime.map_or(self.atime, known);
        self.mtime = set.mtime.map_or(self.mtime, known);
    }
}
