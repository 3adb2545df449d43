//! Fetches metadata from the cluster in bulk: attributes, symlink targets, extended attributes and
//! file layouts.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use dfs_client::{Call, Client, ReadDir, Reply, Walk, WalkEntry};
use dfs_proto::limits;
use dfs_proto::posix::xattr::{XattrFlags, XattrName};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, ByteRange, ChunkHash, FileKind, InodeId, Name, ROOT};
use dfs_proto::wire::namespace::{DirectoryEntry, Extent, Query, QueryReply, Source};

use super::staging::is_staging_dir;
use crate::pipelined::{CtrlC, pipelined};

/// The root's extended attribute that holds the save history for `dfs status`. It is never copied
/// or saved.
pub(crate) const SAVES_ATTRIBUTE: &[u8] = dfs_proto::wire::saves::HISTORY_ATTRIBUTE;

/// All metadata of an inode.
#[derive(Clone, Debug)]
pub(crate) struct Details {
    pub attributes: Attributes,
    /// The symlink target; empty for other file types.
    pub target: Vec<u8>,
    /// Names and values of the extended attributes, ACLs included.
    pub xattrs: Vec<(Vec<u8>, Bytes)>,
}

pub(crate) fn look_up(client: &Client, parent: InodeId, name: &Name) -> Result<InodeId, Status> {
    Ok(dfs_client::blocking::queries::lookup(client, parent, name)?.ino)
}

/// Fetches the details of each inode. Each input item holds the `attributes` and `attributes_valid`
/// fields of a [`DirectoryEntry`]. Attributes that may be stale are fetched again.
pub(crate) fn details(
    client: &Client,
    names: impl Iterator<Item = (Attributes, bool)>,
) -> Vec<Result<Details, Status>> {
    let mut results = Vec::new();
    let mut refresh_queries = Vec::new();
    for (attributes, is_valid) in names {
        if !is_valid {
            refresh_queries.push((results.len(), Query::Attributes { ino: attributes.ino }));
        }
        results.push(Ok(Details { attributes, target: Vec::new(), xattrs: Vec::new() }));
    }
    // The leader gets these attributes from the mounts that are writing the files.
    run_queries(client, refresh_queries, &mut results, |details, reply| {
        if let QueryReply::Attributes(attributes) = reply {
            details.attributes = attributes;
        }
    });
    let mut queries = Vec::new();
    for (index, result) in results.iter().enumerate() {
        let Ok(Details { attributes: Attributes { ino, kind, xattrs, .. }, .. }) = *result else {
            continue;
        };
        if kind == FileKind::Symlink {
            queries.push((index, Query::ReadLink { ino }));
        }
        if xattrs.has(XattrFlags::ANY) {
            queries.push((index, Query::Xattrs { ino }));
        }
    }
    let mut names = Vec::new();
    run_queries(client, queries, &mut results, |details, reply| match reply {
        QueryReply::LinkTarget(target) => details.target = target,
        QueryReply::Xattrs(list) => names.push((details.attributes.ino, list)),
        _ => {}
    });
    add_xattrs(client, &names, &mut results);
    results
}

/// Like [`details`], for a single inode whose attributes are current.
pub(crate) fn details_of(client: &Client, attributes: Attributes) -> Result<Details, Status> {
    details(client, std::iter::once((attributes, true))).remove(0)
}

/// Runs each query and applies the reply to the element of `results` at the given index. A failed
/// query replaces that element with its error.
fn run_queries(
    client: &Client,
    queries: Vec<(usize, Query)>,
    results: &mut [Result<Details, Status>],
    mut apply: impl FnMut(&mut Details, QueryReply),
) {
    let calls = queries.into_iter().map(|(index, query)| (index, 0, Call::Query(query)));
    for (index, reply) in pipelined(client, CtrlC::Cancels, calls) {
        match (&mut results[index], reply) {
            (Ok(details), Ok(Reply::Query(reply))) => apply(details, reply),
            (Ok(_), Ok(_)) => results[index] = Err(Status::Malformed),
            (Ok(_), Err(status)) => results[index] = Err(status),
            (Err(_), _) => {}
        }
    }
}

/// Fetches the extended attribute values. `lists` holds each inode's NUL-terminated attribute
/// names.
fn add_xattrs(
    client: &Client,
    lists: &[(InodeId, Bytes)],
    results: &mut [Result<Details, Status>],
) {
    let mut queries = Vec::new();
    for (index, result) in results.iter().enumerate() {
        let Ok(result) = result else { continue };
        let name_list = lists.iter().find(|(ino, _)| *ino == result.attributes.ino);
        let names = name_list.into_iter().flat_map(|(_, list)| list.split(|&byte| byte == 0));
        let names = names.filter(|name| *name != SAVES_ATTRIBUTE);
        let names = names.filter_map(|name| XattrName::new(name).ok());
        queries.extend(names.map(|name| (index, result.attributes.ino, name)));
    }
    let calls = queries.into_iter().map(|(index, ino, name)| {
        let call = Call::Query(Query::Xattr { ino, name: name.clone() });
        ((index, name), 0, call)
    });
    for ((index, name), reply) in pipelined(client, CtrlC::Cancels, calls) {
        match (&mut results[index], reply) {
            (Ok(details), Ok(Reply::Query(QueryReply::Xattr(value)))) => {
                details.xattrs.push((name.as_bytes().to_vec(), value));
            }
            (Ok(_), Err(Status::NoData)) => {} // Removed concurrently.
            (Ok(_), Err(status)) => results[index] = Err(status),
            _ => {}
        }
    }
}

/// Lists a directory with the details of each entry. Omits entries that are removed concurrently,
/// and the staging directories of running commands.
pub(crate) fn directory(client: &Client, ino: InodeId) -> Result<BTreeMap<Name, Details>, Status> {
    let mut listing = ReadDir::new(client, ino);
    let mut results = BTreeMap::new();
    while let Some(mut entries) = listing.next_page()? {
        entries.retain(|entry| ino != ROOT || !is_staging_dir(entry));
        let result = entries.iter().map(|entry| (entry.attributes, entry.attributes_valid));
        let found = details(client, result);
        for (DirectoryEntry { name, .. }, details) in entries.into_iter().zip(found) {
            match details {
                Err(Status::NotFound | Status::Stale) => {}
                details => drop(results.insert(name, details?)),
            }
        }
    }
    Ok(results)
}

/// Returns the total file size of a subtree, for the progress display. Gives up with `None` on an
/// error, or once `is_needed` returns false. `is_excluded` receives each entry's relative path and
/// whether it is a directory.
pub(crate) fn total_size(
    client: &Client,
    root: &Attributes,
    is_excluded: &dyn Fn(&Path, bool) -> bool,
    is_needed: &dyn Fn() -> bool,
) -> Option<u64> {
    match root.kind {
        FileKind::Directory => {}
        FileKind::File => return Some(root.size),
        _ => return Some(0),
    }
    let mut bytes = 0;
    let mut walk = Walk::new(client, root.ino);
    while is_needed() {
        let WalkEntry { path, entry, .. } = match walk.next() {
            None => return Some(bytes),
            Some(Ok(next)) => next,
            Some(Err(Status::NotFound | Status::Stale)) => continue,
            // Give up: if the cluster is unreachable, each remaining directory would time out too.
            Some(Err(_)) => return None,
        };
        if is_excluded(&path, entry.attributes.kind == FileKind::Directory) {
            walk.skip_subtree();
        } else if entry.attributes.kind == FileKind::File {
            bytes += entry.attributes.size;
        }
    }
    None
}

/// The extent map of a file.
#[derive(Clone, Debug)]
pub(crate) struct Layout {
    /// The attributes at the time the layout was read.
    pub attributes: Attributes,
    /// Sorted by offset. Gaps are holes.
    pub extents: Vec<DataExtent>,
    /// Whether the file changed while its layout was being read.
    pub is_torn: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct DataExtent {
    pub range: ByteRange,
    pub content: ExtentData,
}

#[derive(Clone, Debug)]
pub(crate) enum ExtentData {
    Inline(Bytes),
    /// Chunk data starting at offset `skip`. `total` is the length of the entire chunk.
    Chunk {
        hash: ChunkHash,
        skip: u32,
        total: u32,
    },
}

/// Fetches the layouts of the files, in order. An unlinked file yields `Stale`.
pub(crate) fn layouts<'a, T: 'a>(
    client: &'a Client,
    files: impl Iterator<Item = (T, InodeId)> + 'a,
) -> impl Iterator<Item = (T, Result<Layout, Status>)> + 'a {
    // Budget for the inline data that a reply may carry.
    let bytes = limits::INLINE_WRITE_BYTES_MAX;
    let calls = files.map(move |(item, ino)| ((item, ino), bytes, extents_from(ino, 0)));
    pipelined(client, CtrlC::Cancels, calls).map(move |((item, ino), reply)| {
        (item, reply.and_then(|reply| complete_layout(client, ino, reply)))
    })
}

fn extents_from(ino: InodeId, offset: u64) -> Call {
    let range = ByteRange { offset, length: limits::FILE_BYTES_MAX - offset };
    Call::Query(Query::Extents { ino, range, known_version: None })
}

/// Fetches the rest of a layout, given its first page in `reply`.
fn complete_layout(client: &Client, ino: InodeId, mut reply: Reply) -> Result<Layout, Status> {
    let mut layout_so_far: Option<Layout> = None;
    let mut end = 0;
    loop {
        let Reply::Query(QueryReply::Extents { attributes, extents, chunks, truncated, .. }) =
            reply
        else {
            return Err(Status::Malformed);
        };
        if attributes.links == 0 {
            return Err(Status::Stale); // Extents already freed would look like holes.
        }
        let mut layout = layout_so_far.take().unwrap_or(Layout {
            attributes,
            extents: Vec::new(),
            is_torn: false,
        });
        layout.is_torn |= layout.attributes.data_version != attributes.data_version;
        let begin = end;
        end = extents.last().map_or(end, |last| last.offset.saturating_add(last.length));
        layout.extents.extend(extents.into_iter().filter_map(
            |Extent { offset, length, source }| {
                let content = match source {
                    Source::Hole => return None,
                    Source::Inline(bytes) => ExtentData::Inline(bytes),
                    Source::Chunk { hash, offset: skip } => {
                        let at = chunks.binary_search_by_key(&hash, |chunk| chunk.hash);
                        let total = at.map_or(0, |at| chunks[at].length);
                        ExtentData::Chunk { hash, skip, total }
                    }
                };
                Some(DataExtent { range: ByteRange { offset, length }, content })
            },
        ));
        if !truncated || end >= limits::FILE_BYTES_MAX {
            return Ok(layout);
        }
        if end <= begin {
            return Err(Status::Internal); // Without progress, this loop would never end.
        }
        layout_so_far = Some(layout);
        reply = client.call(extents_from(ino, end))?;
    }
}
