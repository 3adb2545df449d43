//! Records which saved directories were forks, so that a restore can make the others *live* again.
//! A live file has its own inode: reads update its access time, and changing it takes no memory.
//!
//! The map is stored apart from the listings, which a fork has in common with its source.

use std::collections::{HashMap, HashSet};

use dfs_client::Client;
use dfs_proto::limits::READDIR_ENTRIES_MAX;
use dfs_proto::status::Status;
use dfs_proto::types::{Cookie, InodeId, Name};
use dfs_proto::wire::namespace::{Query, QueryReply};
use dfs_proto::wire::own_entries::OwnEntries;
use serde::{Deserialize, Serialize};

use super::format::ObjectName;
use super::packs::Packs;
use crate::interrupt;

/// The average. Boundaries are content-defined, so that successive saves share most objects.
const LINES_PER_OBJECT: u64 = 512;

/// A hash of a path, relative to the root of the save.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct PathId(u64);

impl PathId {
    fn join(self, name: &[u8]) -> Self {
        let ObjectName(hash) = ObjectName::of(&[&self.0.to_le_bytes(), name].concat());
        PathId(u64::from_le_bytes(std::array::from_fn(|at| hash.0[at])))
    }
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Role {
    /// A file with its own inode, or a directory that shares none of its entries.
    Live,
    /// A directory that shares all its entries.
    Fork,
    /// A directory that shares those of its entries that are not in the map.
    ExtendedFork,
}

/// What the map says about a directory.
#[derive(Clone, Copy, Default)]
pub(crate) struct Position {
    path: PathId,
    /// `None` if the save has no map, or the directory was moved or removed as the save began.
    pub role: Option<Role>,
}

#[derive(Default)]
pub(crate) struct ForkMap {
    roles: HashMap<PathId, Role>,
    /// The directory that is being restored.
    pub top: Position,
}

impl ForkMap {
    /// Reads a map, for restoring the subtree at `top`.
    pub(crate) fn read(
        packs: &mut Packs,
        objects: &[ObjectName],
        top: &[Name],
    ) -> Result<Self, String> {
        let mut map = ForkMap::default();
        for &object in objects {
            for line in serde_json::Deserializer::from_slice(&packs.read(object)?).into_iter() {
                let (path, role) = line.map_err(|error| error.to_string())?;
                map.roles.insert(path, role);
            }
        }

        map.top.role = map.roles.get(&map.top.path).copied();
        for name in top {
            // The map says nothing about the inside of a snapshot, even that of a fork.
            if *name == Name::snapshots() {
                map.top.role = None;
            }
            map.top = map.child(map.top, name.as_bytes());
        }
        Ok(map)
    }

    pub(crate) fn child(&self, parent: Position, name: &[u8]) -> Position {
        let path = parent.path.join(name);
        let inherited = parent.role.filter(|role| *role != Role::Live).and(Some(Role::Fork));
        Position { path, role: self.roles.get(&path).copied().or(inherited) }
    }

    /// Whether an extended fork had its own inode for this entry.
    pub(crate) fn is_own(&self, fork: Position, name: &[u8]) -> bool {
        self.roles.contains_key(&fork.path.join(name))
    }
}

/// A map that is being saved, in the order of the tree.
#[derive(Default)]
pub(crate) struct Survey {
    lines: Vec<(PathId, Role)>,
}

/// A directory whose own entries after the cookie have yet to be listed.
struct Unlisted {
    path: PathId,
    ino: InodeId,
    after: Cookie,
}

impl Survey {
    /// Maps the tree at `top`.
    pub(crate) fn take(client: &Client, top: InodeId) -> Result<Self, Status> {
        let mut lines = Vec::new();
        let mut pending = vec![Unlisted { path: PathId::default(), ino: top, after: Cookie(0) }];
        // A directory that is moved meanwhile can turn up again.
        let mut found = HashSet::from([top]);

        while !pending.is_empty() {
            let pages = next_pages(client, &pending)?;

            let listed = pending.split_off(pending.len() - pages.len());
            for (directory, page) in listed.into_iter().rev().zip(pages) {
                let Some(page) = page else { continue };
                if directory.after == Cookie(0) {
                    lines.push((directory.path, role_of(&page)));
                }
                if let Some(after) = page.next {
                    pending.push(Unlisted { after, ..directory });
                }

                let path_of = |name: &Name| directory.path.join(name.as_bytes());
                lines.extend(page.files.iter().map(|name| (path_of(name), Role::Live)));
                for (name, ino) in page.directories {
                    if found.insert(ino) {
                        pending.push(Unlisted { path: path_of(&name), ino, after: Cookie(0) });
                    }
                }
            }
        }

        // A lone directory is restored as live anyway.
        if matches!(lines[..], [(_, Role::Live)]) {
            lines.clear();
        }
        Ok(Survey { lines })
    }

    /// The contents of the objects that [`ForkMap::read`] takes.
    pub(crate) fn objects(&self) -> impl Iterator<Item = String> {
        let json = |line| serde_json::to_string(line).expect("a line serializes to JSON") + "\n";
        let parts = self.lines.split_inclusive(|(path, _)| path.0 % LINES_PER_OBJECT == 1);
        parts.map(move |lines| lines.iter().map(json).collect())
    }
}

/// Lists at least one of the last directories, starting from the end.
fn next_pages(client: &Client, pending: &[Unlisted]) -> Result<Vec<Option<OwnEntries>>, Status> {
    interrupt::check()?;
    let batch = pending.iter().rev().take(READDIR_ENTRIES_MAX).map(|it| (it.ino, it.after));
    let expected = 1..=batch.len();

    match client.query(Query::OwnEntries(batch.collect()))? {
        QueryReply::OwnEntries(pages) if expected.contains(&pages.len()) => Ok(pages),
        _ => Err(Status::Malformed),
    }
}

fn role_of(first_page: &OwnEntries) -> Role {
    let OwnEntries { is_fork, directories, files, next } = first_page;
    match is_fork {
        false => Role::Live,
        true if directories.is_empty() && files.is_empty() && next.is_none() => Role::Fork,
        true => Role::ExtendedFork,
    }
}
