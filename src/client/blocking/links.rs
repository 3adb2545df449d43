//! POSIX path resolution. The leader follows no symbolic links and knows no `..`, so the client
//! rewrites a path that has them.

use std::collections::VecDeque;

use dfs_proto::status::Status;
use dfs_proto::types::{FileKind, InodeId};
use dfs_proto::wire::namespace::{Query, QueryReply};

use super::Client;
use super::error::{Error, context};
use super::lookup::requires_directory;

/// Maximum number of links in one resolution, as on Linux.
const LINKS_MAX: u32 = 40;

/// What happens if the last component of a path is a symbolic link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LastLink {
    Follow,
    /// As in lstat(2): it is followed only if the path ends with a slash.
    FollowIfSlash,
    Keep,
}

fn components(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty())
}

fn is_dots(name: &[u8]) -> bool {
    matches!(name, b"." | b"..")
}

pub(super) fn ends_with_name(path: &[u8]) -> bool {
    components(path).next_back().is_some_and(|name| !is_dots(name))
}

/// Whether the path means the same to a [`Client`], provided that it has no links.
pub(super) fn is_plain(path: &[u8]) -> bool {
    !components(path).any(|name| name == b"..") && components(path).next_back() != Some(b".")
}

/// Returns an equivalent path without symbolic links, `.` and `..`. Its last components need not
/// exist. It ends with a slash if it must name a directory.
///
/// An absolute link is refused, because its meaning depends on where the cluster is mounted.
pub fn real_path(client: &Client, path: &[u8], last: LastLink) -> Result<Vec<u8>, Error> {
    let context = context("resolve", path);
    let mut has_slash = requires_directory(path);
    let follows_last = last == LastLink::Follow || last == LastLink::FollowIfSlash && has_slash;
    let mut real: Vec<Vec<u8>> = Vec::new();
    let mut rest: VecDeque<Vec<u8>> = components(path).map(Vec::from).collect();
    let mut links = 0;
    while !rest.is_empty() {
        let known = real.len();
        let names = rest.iter().take_while(|name| !is_dots(name)).count();
        if names == 0 {
            if rest.pop_front().is_some_and(|name| name == b"..") {
                real.pop();
            }
            continue;
        }
        real.extend(rest.drain(..names));
        // Back up to the first component that is not a directory.
        let found = loop {
            match client.find(&real.join(&b'/')) {
                Err(Status::NotDirectory) if real.len() > known + 1 => {
                    rest.push_front(real.remove(real.len() - 1))
                }
                found => break found,
            }
        };
        let link = match found {
            Ok(it) if it.kind == FileKind::Symlink && (follows_last || !rest.is_empty()) => it.ino,
            Ok(_) | Err(Status::NotFound) if rest.is_empty() => break,
            Ok(it) if it.is_dir() => continue,
            Ok(_) => return Err(context(Status::NotDirectory)),
            Err(status) => return Err(context(status)),
        };
        links += 1;
        if links > LINKS_MAX {
            return Err(context(Status::Loop));
        }
        let name = real.remove(real.len() - 1);
        let target = match client.link_target(link) {
            // The link was just replaced, so look its name up again.
            Err(Status::Stale) => name,
            target => target.map_err(&context)?,
        };
        if target.starts_with(b"/") {
            let mut error = context(Status::NotSupported);
            let target = String::from_utf8_lossy(&target);
            error.context += &format!(": symbolic link to the absolute path {target}");
            return Err(error);
        }
        has_slash |= rest.is_empty() && requires_directory(&target);
        components(&target).rev().for_each(|name| rest.push_front(name.into()));
    }
    if has_slash {
        real.push(Vec::new());
    }
    Ok([b"/", &real.join(&b'/')[..]].concat())
}

impl Client {
    pub(super) fn link_target(&self, ino: InodeId) -> Result<Vec<u8>, Status> {
        match self.query(Query::ReadLink { ino })? {
            QueryReply::LinkTarget(target) => Ok(target),
            _ => Err(Status::Malformed),
        }
    }

    /// Runs `call` on the real path. Most paths have no links, so it first tries the path as it is.
    /// At a link to follow, `call` must fail with `NotDirectory` or `Loop`, and have no effect.
    pub(super) fn following<T>(
        &self,
        path: &[u8],
        last: LastLink,
        call: impl Fn(&[u8]) -> Result<T, Error>,
    ) -> Result<T, Error> {
        match is_plain(path).then(|| call(path)) {
            None | Some(Err(Error { status: Status::NotDirectory | Status::Loop, .. })) => {
                call(&real_path(self, path, last)?)
            }
            Some(result) => result,
        }
    }
}
