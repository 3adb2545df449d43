//! Asks the leader for metadata that programs will probably need next. Otherwise a program that
//! reads a tree for the first time would wait for the leader at each directory and each file.
//! Between machines, that takes longer than everything else.
//!
//! The client remembers what it has listed. While a program reads small files in that order, the
//! client asks for the layouts of the next ones, up to 64 at a time, and fetches their content.
//! While a program lists directories, the client lists the next ones, up to 16 at a time. If a
//! program looks up several unknown names in a directory, the client lists that directory. It asks
//! for more each time as long as programs use most of it, and otherwise for less. It asks for
//! nothing that another client is writing. For the same reason, the answer to a change of names
//! contains the new attributes of the directory: the kernel asks for them next.
//!
//! The price: the client gets rights on some inodes that no program needs here. Before another
//! client can change one of them, the leader must recall it.

use std::sync::Arc;

use crate::client::chunks::Chunks;
use crate::client::cluster::Cluster;
use crate::client::metadata::layouts::Layout;
use crate::client::requests::{RequestPurpose, Target};
use crate::limits;
use crate::status::Status;
use crate::types::{ByteRange, Cookie, InodeId, Rights};
use crate::wire::message::{Request, Response};
use crate::wire::namespace::{FileLayout, Query, QueryReply};

use super::read::fetch_ahead;

/// Asks for the layouts of small files that a program will probably read after this one.
pub(super) fn ask_for_next_files(cluster: &mut Cluster, ino: InodeId) {
    if !cluster.io.config.caches {
        return;
    }
    let Cluster { cache, layouts, .. } = cluster;
    let files = cache.next_files.choose(ino, |next| layouts.contains(next));
    if !files.is_empty() {
        cache.next_files.on_question();
        ask(cluster, Query::Layouts { files }, RequestPurpose::NextFiles);
    }
}

/// Called when a program looks up a name or lists a directory. Asks for names that it will probably
/// need next. `was_known`: the client did not have to ask the leader.
pub(super) fn ask_for_next_names(cluster: &mut Cluster, query: &Query, was_known: bool) {
    let (now, cache) = (cluster.io.now, &mut cluster.cache);
    if !cluster.io.config.caches || !cache.rights.has_room_ahead() {
        return;
    }
    if let Query::ReadDirectory { ino, after: Cookie(0), .. } = *query {
        // A listing that the client had to drop before a program needed it was of no use.
        let is_due = was_known && cache.next_directories.on_used(ino);
        if is_due || !was_known {
            let (names, owned, rights) = (&cache.names, &cache.owned, &cache.rights);
            // Without the right, another session may own the directory by now. The question would
            // take it away from there, and would end that session if it is silent.
            let is_left_out = |next: InodeId| {
                names.has_listing(next)
                    || owned.contains(next)
                    || !rights.may(now, next, Rights::READ)
            };
            for ino in cache.next_directories.choose(ino, is_left_out) {
                list_ahead(cluster, ino, Cookie(0));
            }
        }
    } else if let Query::Lookup { parent, .. } = *query
        && !was_known
        && let Some(after) = cache.names.on_missed(parent)
    {
        list_ahead(cluster, parent, after);
    }
}

fn list_ahead(cluster: &mut Cluster, ino: InodeId, after: Cookie) {
    cluster.cache.next_directories.on_question();
    let query = Query::ReadDirectory { ino, after, limit: limits::READDIR_ENTRIES_MAX as u32 };
    ask(cluster, query, RequestPurpose::NextNames);
}

/// Sends a question for whose answer no program waits. So it is not repeated if the answer is late:
/// then the leader or the network is busy, and the questions of programs come first.
fn ask(cluster: &mut Cluster, query: Query, purpose: RequestPurpose) {
    let Cluster { io, requests, .. } = cluster;
    let timeout = io.config.timing.attempt;
    requests.ask_within(io, Request::Query(query), Target::Leader, purpose, timeout);
}

/// Called when the leader has sent layouts of files that were not read yet. Fetches the content
/// into the cache.
pub(crate) fn on_next_files(
    cluster: &mut Cluster,
    chunks: &mut Chunks,
    result: Result<Response, Status>,
) {
    cluster.cache.next_files.on_answer();
    let Ok(Response::QueryReply { answer: QueryReply::Layouts(files), .. }) = result else {
        return;
    };
    for file in files {
        let FileLayout { ino, version, extents, chunks: places, is_compactable } = file;
        // A layout that is known already may be newer.
        if cluster.layouts.contains(ino) {
            continue;
        }
        let length = extents.last().map_or(0, |last| last.offset + last.length);
        let covered = ByteRange { offset: 0, length };
        let layout = Layout { version, covered, truncated: false, extents, chunks: places };
        let layout = Arc::new(layout);
        cluster.layouts.insert(ino, layout.clone());
        if is_compactable {
            cluster.layouts.note_compactable(ino);
        }
        fetch_ahead(cluster, chunks, &layout, covered, false);
    }
}
