//! Final check of the directory tree workload: reads each tree and compares it with its history.

use dfs_client::{Call, Reply};
use dfs_proto::posix::xattr::XattrFlags;
use dfs_proto::status::Status;
use dfs_proto::types::{Cookie, FileKind, InodeId, ROOT};
use dfs_proto::wire::namespace::{Query, QueryReply};

use super::Trees;
use super::history::Observed;
use super::reads::TreeRead;

impl Trees {
    /// Panics unless the recorded changes of each tree explain its content.
    pub fn audit(&mut self, mut call: impl FnMut(Call) -> Result<Reply, Status>) {
        for tree in &self.trees {
            let mut observed = Observed::default();
            for (name, ino) in &tree.roots {
                observed.walk(*ino, &mut call);
                let query = Query::Lookup { parent: ROOT, name: name.clone() };
                let actual = call(Call::Query(query));
                let Ok(Reply::Query(QueryReply::Attributes(root))) = actual else {
                    panic!("the root {name} returned {actual:?}");
                };
                assert_eq!(root.ino, *ino);
                observed.inodes.insert(*ino, root);
            }
            observed.read_xattrs(&mut call);
            let is_explained = tree.explain(&observed).unwrap_or_else(|why| panic!("{why}"));
            self.counts.gave_up += u64::from(!is_explained);
        }
    }
}

impl Observed {
    fn read_xattrs(&mut self, call: &mut impl FnMut(Call) -> Result<Reply, Status>) {
        for (&ino, attributes) in &self.inodes {
            for name in super::xattrs::NAMES {
                if attributes.xattrs.has(XattrFlags::of_name(name)) {
                    let read = TreeRead::Xattr { ino, name };
                    let result = call(read.call());
                    self.xattrs.push((read, result));
                }
            }
        }
    }

    /// Reads everything below a directory. It lists a directory before it reads its attributes,
    /// because those may be outdated while its holder is silent.
    fn walk(&mut self, ino: InodeId, call: &mut impl FnMut(Call) -> Result<Reply, Status>) {
        let query = Query::ReadDirectory { ino, after: Cookie(0), limit: 500 };
        let actual = call(Call::Query(query));
        let Ok(Reply::Query(QueryReply::Directory { entries, end: true, .. })) = actual else {
            panic!("a listing of {ino} returned {actual:?}");
        };
        let names = entries.iter().map(|entry| (entry.name.clone(), entry.attributes.ino));
        self.entries.insert(ino, names.collect());

        for entry in entries {
            let (ino, kind) = (entry.attributes.ino, entry.attributes.kind);
            if kind == FileKind::Directory {
                self.walk(ino, call);
            }

            let actual = call(TreeRead::Attributes { ino }.call());
            let Ok(Reply::Query(QueryReply::Attributes(attributes))) = actual else {
                panic!("{} returned {actual:?}", entry.name);
            };
            self.inodes.insert(ino, attributes);
            if kind == FileKind::File {
                match call(TreeRead::Content { ino }.call()) {
                    Ok(Reply::Bytes(bytes)) => _ = self.contents.insert(ino, bytes.to_vec()),
                    other => panic!("reading {} returned {other:?}", entry.name),
                }
            }
        }
    }
}
