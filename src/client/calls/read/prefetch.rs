//! Metadata and small-file prefetching. Without it, a cold traversal of a directory tree would be
//! dominated by one round trip to the leader per directory and file.
//!
//! - While an application reads small files in listing order, the client fetches the layouts and
//!   data of the next ones, up to 64 at a time.
//! - While it reads listed files in random order, each miss fetches a batch of the unread ones; see
//!   [`crate::metadata::shuffle`].
//! - A miss on a listed inode's extended attributes fetches those of the next 63 too.
//! - While it lists directories, the client stays up to 32 listings ahead.
//! - After several lookup misses in one directory, the client lists that directory. If that
//!   happens in many directories with one parent, it lists their siblings too.
//!
//! These predictors only choose what to prefetch; the [allowance](crate::metadata::allowance)
//! limits the cost. Nothing that another client is writing is prefetched.

use dfs_proto::limits;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, Cookie, Delegation, FileKind, InodeId};
use dfs_proto::wire::message::Response;
use dfs_proto::wire::namespace::{Query, QueryReply};

use super::chunk_prefetch::prefetch_chunks;
use crate::chunks::Chunks;
use crate::cluster::Cluster;
use crate::delegation_policy::DirectoryEvent;
use crate::metadata::allowance::QUERY_BYTES;
use crate::metadata::predictor::ListedKind;
use crate::requests::RequestPurpose;

/// Bounds of the directory prefetch window. It doubles on a correct prediction and halves on a
/// miss.
const DIRECTORIES_MIN: usize = 2;
const DIRECTORIES_MAX: usize = 32;
/// Prefetching for random-order reads pauses while this many of its requests are in flight.
const SHUFFLED_REQUESTS_MAX: usize = 8;
/// Maximum size of a file whose data is prefetched for random-order reads. A transfer of this size
/// is cheaper than a miss.
const SHUFFLED_DATA_BYTES_MAX: u64 = 16 << 10;

/// Called for every read by an application.
pub(crate) fn prefetch_on_read(cluster: &mut Cluster, ino: InodeId, range: ByteRange) {
    if range.offset == 0 {
        cluster.cache.shuffle_prefetch.on_file_read();
    }
    if cluster.cache.file_prefetch.on_used(ino) && cluster.may_prefetch_layouts() {
        prefetch_following(cluster, ino);
    }
}

/// Called after a read has queried a layout that was not cached.
pub(crate) fn prefetch_on_miss(cluster: &mut Cluster, ino: InodeId) {
    if !cluster.io.config.caches
        || !cluster.may_prefetch_layouts()
        || cluster.cache.shuffle_prefetch.requests_in_flight >= SHUFFLED_REQUESTS_MAX
    {
        return;
    }
    prefetch_following(cluster, ino);
    let mut files = cluster.cache.shuffle_prefetch.on_miss(cluster.io.now, ino);
    files.retain(|ino| !cluster.layouts.contains(*ino));
    for files in files.chunks(limits::LAYOUTS_ANSWER_MAX) {
        cluster.cache.shuffle_prefetch.requests_in_flight += 1;
        let query = Query::Layouts { files: files.to_vec() };
        cluster.send_prefetch(query, RequestPurpose::PrefetchShuffled);
    }
}

/// Prefetches the small files that follow `ino` in listing order.
fn prefetch_following(cluster: &mut Cluster, ino: InodeId) {
    let Cluster { cache, layouts, .. } = cluster;
    let following = cache.listings.after(ino, Some(ListedKind::SmallFile));
    let unknown = following.filter(|next| !layouts.contains(*next));
    let files: Vec<_> =
        unknown.take(cache.file_prefetch.count(limits::LAYOUTS_ANSWER_MAX)).collect();
    if !files.is_empty() {
        cache.file_prefetch.on_requested(&files);
        cache.shuffle_prefetch.exclude(&files);
        cluster.send_prefetch(Query::Layouts { files }, RequestPurpose::PrefetchLayouts);
    }
}

/// Called before a query is sent. `ls -l` and permission checks ask for the ACL of every file.
pub(crate) fn prefetch_xattrs(cluster: &mut Cluster, query: &Query) {
    let (Query::Xattr { ino, .. } | Query::Xattrs { ino }) = *query else { return };
    let cache = &cluster.cache;
    let is_wanted = |ino: &InodeId| cache.delegations.lacks_xattrs(*ino);
    if !cache.allowance.is_available() || !is_wanted(&ino) {
        return;
    }
    let following = cache.listings.after(ino, None).filter(is_wanted);
    let inos = Vec::from_iter([ino].into_iter().chain(following).take(limits::LAYOUTS_ANSWER_MAX));
    if inos.len() > 1 {
        cluster.cache.allowance.spend(inos.len() as u64 * QUERY_BYTES);
        cluster.send_prefetch(Query::XattrSets(inos), RequestPurpose::Ignored);
    }
}

/// Prefetches listings after a lookup or readdir. `was_cached` is true if `query` hit the cache.
pub(crate) fn prefetch_listings(cluster: &mut Cluster, query: &Query, was_cached: bool) {
    let cache = &mut cluster.cache;
    let mut record =
        |directory, event| cluster.policy.on_directory(cluster.io.now, directory, event);
    match *query {
        Query::Lookup { parent, .. } if was_cached => record(parent, DirectoryEvent::CachedLookup),
        Query::Lookup { parent, .. } => record(parent, DirectoryEvent::RemoteLookup),
        Query::ReadDirectory { ino, .. } if was_cached => {
            record(ino, DirectoryEvent::CachedListing)
        }
        _ => {}
    }
    if !cluster.io.config.caches || !cache.delegations.allows_prefetch() {
        return;
    }
    if let Query::ReadDirectory { ino, after: Cookie(0), .. } = *query {
        cache.shuffle_prefetch.on_traversal(cluster.io.now);
        let next = &mut cache.directory_prefetch;
        let first = || cache.listings.after(next.last, Some(ListedKind::Directory)).next();
        let is_predicted = next.window.contains(&ino) || !was_cached && first() == Some(ino);
        if is_predicted && was_cached {
            cache.allowance.on_hit(QUERY_BYTES);
        }
        if is_predicted || !was_cached {
            let width = if is_predicted { 2 * next.width } else { next.width / 2 };
            next.last = ino;
            next.width = width.clamp(DIRECTORIES_MIN, DIRECTORIES_MAX);
            slide_directory_window(cluster);
        }
    } else if let Query::Lookup { parent, .. } = query
        && !was_cached
        && !cluster.is_paged(*parent)
    {
        list_after_miss(cluster, *parent);
    }
}

/// Records a lookup miss. After enough misses, prefetches the listings of the directory and its
/// siblings.
fn list_after_miss(cluster: &mut Cluster, directory: InodeId) {
    let now = cluster.now();
    let cache = &mut cluster.cache;
    let is_affordable =
        cache.allowance.is_available() && cluster.policy.may_prefetch_listing(directory);
    let may_cache = is_affordable && cache.delegations.is_valid(now, directory, Delegation::NAMES);
    let due = cache.dentries.on_miss(directory, may_cache);
    let mut siblings = Vec::new();
    if is_affordable
        && !cache.dentries.has_listing(directory)
        && cache.directory_prefetch.requests_in_flight < DIRECTORIES_MAX
        && let Some(attrs) = cache.delegations.cached_attributes(directory)
    {
        siblings = cache.dentries.next_siblings(attrs.parent, due.is_some());
    }
    // See `slide_directory_window` for why a read delegation is required.
    siblings.retain(|&ino| {
        let attrs = cache.delegations.cached_attributes(ino);
        attrs.is_some_and(|attrs| attrs.kind == FileKind::Directory)
            && cache.delegations.is_valid(now, ino, Delegation::READ)
            && !cache.dentries.has_listing(ino)
            && !cache.delegated_dirs.contains(ino)
            && (ino != directory || due.is_none())
    });
    if !siblings.is_empty() {
        cache.shuffle_prefetch.on_traversal(now);
    }
    due.into_iter().for_each(|after| _ = cluster.prefetch_listing(directory, after));
    siblings.into_iter().for_each(|ino| _ = cluster.prefetch_listing(ino, Cookie(0)));
}

/// Called when a listing arrives. During a traversal, prefetches the subdirectories that it
/// revealed.
pub(crate) fn on_listing(cluster: &mut Cluster) {
    if cluster.cache.directory_prefetch.width > DIRECTORIES_MIN {
        slide_directory_window(cluster);
    }
}

fn slide_directory_window(cluster: &mut Cluster) {
    let now = cluster.now();
    let cache = &mut cluster.cache;
    let next = &mut cache.directory_prefetch;
    // Skip directories on which this session has no read delegation. Another session may hold the
    // write delegation on such a directory. A listing would then trigger a recall, and evict that
    // session if it is unresponsive.
    let following = cache.listings.after(next.last, Some(ListedKind::Directory));
    let window = following
        .filter(|ino| cache.delegations.is_valid(now, *ino, Delegation::READ))
        .take(next.width);
    let before = std::mem::replace(&mut next.window, window.collect());
    let is_new = |&ino: &InodeId| {
        !before.contains(&ino)
            && !cache.dentries.has_listing(ino)
            && !cache.delegated_dirs.contains(ino)
    };
    let capacity = DIRECTORIES_MAX.saturating_sub(next.requests_in_flight);
    let new: Vec<InodeId> = next.window.iter().copied().filter(is_new).collect();
    let sent =
        new.iter().take(capacity).take_while(|ino| cluster.prefetch_listing(**ino, Cookie(0)));
    let later = &new[sent.count()..];
    cluster.cache.directory_prefetch.window.retain(|ino| !later.contains(ino));
}

/// Handles the layouts of files that were prefetched in listing order.
pub(crate) fn on_layouts_prefetched(
    cluster: &mut Cluster,
    chunks: &mut Chunks,
    result: Result<Response, Status>,
) {
    cluster.cache.file_prefetch.requests_in_flight -= 1;
    store_layouts(cluster, chunks, result, limits::SMALL_FILE_BYTES_MAX);
}

/// Handles the layouts of files that were prefetched for random-order reads.
pub(crate) fn on_shuffled_prefetched(
    cluster: &mut Cluster,
    chunks: &mut Chunks,
    result: Result<Response, Status>,
) {
    cluster.cache.shuffle_prefetch.requests_in_flight -= 1;
    store_layouts(cluster, chunks, result, SHUFFLED_DATA_BYTES_MAX);
}

/// Caches prefetched layouts, and starts fetching the data of files of up to `size_max` bytes.
fn store_layouts(
    cluster: &mut Cluster,
    chunks: &mut Chunks,
    result: Result<Response, Status>,
    size_max: u64,
) {
    let Ok(Response::QueryReply { answer: QueryReply::Layouts(files), .. }) = result else {
        return;
    };
    for file in files {
        let ino = file.ino;
        let Some(layout) = cluster.layouts.store_file(file) else { continue };
        cluster.layouts.note_prefetched(ino, 1);
        if layout.covered.length <= size_max {
            prefetch_chunks(cluster, chunks, &layout, layout.covered, chunks.prefetch_budget());
        }
    }
}
