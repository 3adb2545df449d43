//! `dfs diff`: lists the paths that differ between two directory trees in the cluster. Subtrees and
//! chunks that both still share after a fork or snapshot are not read.

use dfs_client::{Call, Client, Reply};
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, FileKind, InodeId, Name};
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::interrupt;
use crate::output::{format, print_either};
use crate::pipelined::{CtrlC, pipelined};
use crate::store::{Store, TreePath, subtrees};
use crate::tree::compare::{self, Pair, Side};
use crate::tree::read::{self, Details};

/// Size of each read when comparing file data.
const READ_BYTES: u64 = 1 << 20;

/// A path that differs.
pub(crate) struct Change {
    /// Relative to the compared directories; empty for those directories themselves.
    pub path: Vec<u8>,
    /// The status letter, as in Git: `A`dded, `D`eleted, `M`odified or `T`ype changed.
    pub letter: char,
    pub kind: FileKind,
    /// The properties that differ, such as `content` or `mode`.
    pub properties: Vec<&'static str>,
}

/// A directory on the traversal stack, with its unvisited entries.
struct Frame {
    path: Vec<u8>,
    pairs: std::vec::IntoIter<(Pair, Vec<&'static str>)>,
}

/// Compares two trees. An added or deleted directory is reported as a single change.
pub(crate) fn run(store: &Store, old: &TreePath, new: &TreePath) -> Result<Vec<Change>, Failure> {
    let client = store.client();
    let find = |path: &TreePath| {
        let found = store.find_source(path)?;
        if found.kind == FileKind::Directory {
            // The totals are not needed, but requesting them makes all mounts flush their pending
            // changes in the subtree.
            subtrees::totals(store, path, found.ino)?;
        }
        Ok(found)
    };
    let old_root = find(old)?;
    let new_root = find(new)?;
    let failed = |path: &[u8], status: Status| {
        let path = String::from_utf8_lossy(path).into_owned();
        let display_path = if path.is_empty() { String::new() } else { format!(", {path}") };
        Failure::status(
            format!("cannot compare {} and {}{display_path}", old.display(), new.display()),
            status,
        )
    };
    let name = Name::new(".").unwrap_or_else(|_| Name::snapshots());
    let root_pair = Pair { name, old: Some(Side::of(old_root)), new: Some(Side::of(new_root)) };
    let pairs = compare_pairs(client, vec![root_pair]).map_err(|status| failed(b"", status))?;
    let mut stack = vec![Frame { path: Vec::new(), pairs: pairs.into_iter() }];
    let mut changes = Vec::new();
    while let Some(directory) = stack.last_mut() {
        let Some((pair, properties)) = directory.pairs.next() else {
            stack.pop();
            continue;
        };
        interrupt::check().map_err(|status| failed(b"", status))?;
        let is_root = stack.len() == 1;
        let path = match stack.last() {
            Some(parent) if !is_root => {
                let slash: &[u8] = if parent.path.is_empty() { b"" } else { b"/" };
                [&parent.path, slash, pair.name.as_bytes()].concat()
            }
            _ => Vec::new(),
        };
        let subdirectories = directories(&pair);
        changes.extend(Change::of(&path, &pair, properties));
        if let Some((old, new)) = subdirectories {
            let pairs = compare::pairs(client, old, new).and_then(|all| compare_pairs(client, all));
            let pairs = match pairs {
                // Removed concurrently.
                Err(Status::NotFound | Status::Stale) if !is_root => continue,
                pairs => pairs.map_err(|status| failed(&path, status))?.into_iter(),
            };
            stack.push(Frame { path, pairs });
        }
    }
    Ok(changes)
}

fn directories(pair: &Pair) -> Option<(InodeId, InodeId)> {
    let ino = |found: &Option<Side>| {
        let found = found.as_ref().map(|found| found.attributes)?;
        (found.kind == FileKind::Directory).then_some(found.ino)
    };
    Some((ino(&pair.old)?, ino(&pair.new)?))
}

/// Returns each pair with the properties that differ, without recursing. Omits identical pairs,
/// except for directories.
fn compare_pairs(
    client: &Client,
    mut pairs: Vec<Pair>,
) -> Result<Vec<(Pair, Vec<&'static str>)>, Status> {
    let both = |pair: &Pair| Some((pair.old?, pair.new?));
    let listed_attributes = |found: Side| (found.attributes, found.is_valid);
    let olds =
        read::details(client, pairs.iter().filter_map(both).map(|(old, _)| listed_attributes(old)));
    let news =
        read::details(client, pairs.iter().filter_map(both).map(|(_, new)| listed_attributes(new)));
    let mut details = olds.into_iter().zip(news);
    let mut properties = Vec::new();
    let mut contents = Vec::new();
    for (index, pair) in pairs.iter_mut().enumerate() {
        let mut different = Vec::new();
        if both(pair).is_some()
            && let Some((old, new)) = details.next()
        {
            match (unless_removed(old)?, unless_removed(new)?) {
                (Some(old), Some(new)) => {
                    different = differences(&old, &new);
                    let is_file = |side: &Details| side.attributes.kind == FileKind::File;
                    let sizes = [&old, &new].map(|side| side.attributes.size);
                    if is_file(&old) && is_file(&new) && sizes[0] == sizes[1] && sizes[0] > 0 {
                        contents.push((index, [old.attributes.ino, new.attributes.ino], sizes[0]));
                    }
                }
                // Removed concurrently.
                (old, new) => {
                    pair.old = pair.old.filter(|_| old.is_some());
                    pair.new = pair.new.filter(|_| new.is_some());
                }
            }
        }
        properties.push(different);
    }
    for index in with_different_data(client, contents)? {
        properties[index].insert(0, "content");
    }
    let all = pairs.into_iter().zip(properties);
    let is_relevant = |(pair, properties): &(Pair, Vec<_>)| {
        let is_single = pair.old.is_some() != pair.new.is_some();
        is_single || !properties.is_empty() || directories(pair).is_some()
    };
    Ok(all.filter(is_relevant).collect())
}

/// Maps the errors that indicate a concurrent removal to `None`.
fn unless_removed<T>(found: Result<T, Status>) -> Result<Option<T>, Status> {
    match found {
        Err(Status::NotFound | Status::Stale) => Ok(None),
        found => found.map(Some),
    }
}

/// Returns the differences that are evident from metadata alone. Timestamps are ignored.
fn differences(old: &Details, new: &Details) -> Vec<&'static str> {
    let before = &old.attributes;
    let after = &new.attributes;
    if before.kind != after.kind {
        return vec!["type"];
    }
    let all = [
        ("content", before.kind == FileKind::File && before.size != after.size),
        ("target", old.target != new.target),
        ("device", before.rdev != after.rdev),
        ("mode", before.mode != after.mode),
        ("owner", before.uid != after.uid),
        ("group", before.gid != after.gid),
        ("attributes", old.xattrs != new.xattrs),
    ];
    all.into_iter().filter(|(_, differs)| *differs).map(|(part, _)| part).collect()
}

/// Compares pairs of equally sized files, and returns the indices of those that differ. Reads only
/// the ranges that they do not share.
fn with_different_data(
    client: &Client,
    files: Vec<(usize, [InodeId; 2], u64)>,
) -> Result<Vec<usize>, Status> {
    let layouts = |side: usize| {
        let requests: Vec<_> = files.iter().map(|(_, inos, _)| ((), inos[side])).collect();
        read::layouts(client, requests.into_iter()).map(|(_, layout)| layout).collect::<Vec<_>>()
    };
    let both = layouts(0).into_iter().zip(layouts(1));
    let mut found = Vec::new();
    for ((index, inos, size), (old, new)) in files.into_iter().zip(both) {
        let (Some(old), Some(new)) = (unless_removed(old)?, unless_removed(new)?) else { continue };
        let ranges = compare::unshared_ranges(&old.extents, &new.extents, size);
        if !has_same_data(client, inos, ranges.into_iter().map(|(range, _)| range))? {
            found.push(index);
        }
    }
    Ok(found)
}

fn has_same_data(
    client: &Client,
    inos: [InodeId; 2],
    ranges: impl Iterator<Item = ByteRange>,
) -> Result<bool, Status> {
    let pieces = ranges.flat_map(|range| {
        let offsets = (range.offset..range.end()).step_by(READ_BYTES as usize);
        offsets
            .map(move |offset| ByteRange { offset, length: READ_BYTES.min(range.end() - offset) })
    });
    let reads = pieces
        .flat_map(|range| inos.map(|ino| ((), range.length as usize, Call::Read { ino, range })));
    let mut reads = pipelined(client, CtrlC::Cancels, reads);
    while let Some((_, old)) = reads.next() {
        let (_, new) = reads.next().ok_or(Status::Internal)?;
        let (Reply::Bytes(old), Reply::Bytes(new)) = (old?, new?) else {
            return Err(Status::Malformed);
        };
        if old != new {
            return Ok(false);
        }
    }
    Ok(true)
}

impl Change {
    fn of(path: &[u8], pair: &Pair, properties: Vec<&'static str>) -> Option<Change> {
        let (letter, found) = match (&pair.old, &pair.new) {
            (None, Some(new)) => ('A', new),
            (Some(old), None) => ('D', old),
            (Some(_), Some(new)) if properties == ["type"] => ('T', new),
            (Some(_), Some(new)) if !properties.is_empty() => ('M', new),
            _ => return None,
        };
        Some(Change { path: path.to_vec(), letter, kind: found.attributes.kind, properties })
    }
}

/// Prints the changes. Like diff(1), fails with exit code 1 if there are any.
pub(crate) fn print(changes: &[Change], as_json: bool) -> Result<(), Failure> {
    print_either(as_json, || json(changes), || text(changes))?;
    if changes.is_empty() { Ok(()) } else { Err(Failure::Reported(1)) }
}

/// Formats one line per change. Directories get a trailing slash.
fn text(changes: &[Change]) -> Vec<u8> {
    let line = |change: &Change| {
        let path: &[u8] = if change.path.is_empty() { b"." } else { &change.path };
        let slash: &[u8] = if change.kind == FileKind::Directory { b"/" } else { b"" };
        [&[change.letter as u8, b' '][..], &quoted([path, slash].concat()), b"\n"].concat()
    };
    changes.iter().flat_map(line).collect()
}

/// Quotes a path as a C string if it contains a control character, a quote or a backslash, like Git
/// with `core.quotePath` off. Otherwise a file name could forge lines of the output.
fn quoted(path: Vec<u8>) -> Vec<u8> {
    let escape = |&byte: &u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => byte.escape_ascii().collect(),
        _ if byte.is_ascii_control() => format!("\\{byte:03o}").into_bytes(),
        _ => vec![byte],
    };
    let escaped: Vec<u8> = path.iter().flat_map(escape).collect();
    if escaped == path { path } else { [b"\"", &escaped[..], b"\""].concat() }
}

/// `dfs diff --json`.
fn json(changes: &[Change]) -> Value {
    let to_json = |change: &Change| {
        let what = match change.letter {
            'A' => "added",
            'D' => "deleted",
            _ => "modified",
        };
        let mut value = json!({ "change": what, "type": format::kind_text(change.kind) });
        format::put_name(&mut value, "path", &change.path);
        if !change.properties.is_empty() {
            value["parts"] = json!(change.properties);
        }
        value
    };
    changes.iter().map(to_json).collect()
}
