//! Tracks in-flight kernel requests and the page locks that the kernel holds for
//! them. An invalidation that needs one of these locks blocks until the request completes.

use std::collections::BTreeSet;

use dfs_proto::id_map::IdMap;
use dfs_proto::types::{ByteRange, InodeId, Name};
use dfs_proto::wire::namespace::{AllocateMode, DirectoryEntry};

use crate::fs::requests::{Handle, OpenMode, Request, Token, WriteKind};

/// The cache-relevant details of an in-flight request.
#[derive(Clone, Debug)]
pub(super) enum InFlight {
    Attributes,
    /// A lookup by number. For an inode that the kernel knows, it comes from a visit.
    Visit(InodeId),
    Revalidate {
        ino: InodeId,
    },
    SetAttributes {
        ino: InodeId,
        truncates: bool,
    },
    /// fallocate(2), or the destination of copy_file_range(2).
    ModifyRange {
        ino: InodeId,
        /// On success, the file is at least this large, plus any copied bytes.
        size_min: u64,
    },
    /// Looks up, creates or removes a directory entry, with `parents` locked. `cacheable` is set if
    /// the reply's attributes may get a TTL. That is safe for a new inode, and for a lookup, where
    /// the kernel ignores outdated attributes.
    Name {
        parents: [InodeId; 2],
        /// The entry in `parents[0]` that the reply describes, or that the request removes.
        name: Option<Name>,
        cacheable: bool,
    },
    Open {
        ino: InodeId,
        mode: OpenMode,
    },
    OpenDirectory {
        ino: InodeId,
    },
    Create {
        parent: InodeId,
        name: Option<Name>,
        mode: OpenMode,
    },
    Read {
        ino: InodeId,
        handle: Handle,
        range: ByteRange,
        paged: bool,
    },
    Write {
        ino: InodeId,
        offset: u64,
        end: u64,
        /// Whether the write goes through the page cache.
        paged: bool,
        mapped: bool,
    },
    List {
        ino: InodeId,
        paged: bool,
    },
    /// Acquires a lock.
    Lock {
        ino: InodeId,
    },
    /// Unlocks, syncs, searches or closes a file.
    Finish {
        ino: InodeId,
    },
    Release,
}

impl InFlight {
    /// Extracts the details of a request, or returns `None` if it does not affect caching.
    /// `directory` is the inode being listed, if any. `is_cached` returns whether a handle uses the
    /// page cache.
    pub(crate) fn from_request(
        request: &Request,
        directory: Option<InodeId>,
        is_cached: impl Fn(&Handle) -> bool,
    ) -> Option<InFlight> {
        let entry_request = |parent: InodeId, name: &[u8], cacheable| InFlight::Name {
            parents: [parent, parent],
            name: Name::new(name).ok(),
            cacheable,
        };
        Some(match request {
            Request::Lookup { parent, name } | Request::MakeNode { parent, name, .. } => {
                entry_request(*parent, name, true)
            }
            Request::Link { parent, name, .. }
            | Request::Unlink { parent, name }
            | Request::RemoveDirectory { parent, name } => entry_request(*parent, name, false),
            Request::Rename { from_parent, to_parent, .. } => {
                InFlight::Name { parents: [*from_parent, *to_parent], name: None, cacheable: false }
            }
            // The kernel holds no lock for these requests, and ignores outdated attributes in their
            // replies.
            Request::GetAttributes { .. } | Request::LookupParent { .. } => InFlight::Attributes,
            Request::LookupNumber { ino } => InFlight::Visit(*ino),
            Request::Revalidate { ino } => InFlight::Revalidate { ino: *ino },
            Request::SetAttributes { ino, set } | Request::Truncate { ino, set, .. } => {
                InFlight::SetAttributes { ino: *ino, truncates: set.size.is_some() }
            }
            Request::Allocate { ino, range, mode, .. } => {
                let size_min = match mode {
                    AllocateMode::Reserve { keep_size: false }
                    | AllocateMode::Zero { keep_size: false } => {
                        range.offset.saturating_add(range.length)
                    }
                    _ => 0,
                };
                InFlight::ModifyRange { ino: *ino, size_min }
            }
            Request::Copy { to: (ino, _), to_offset, .. } => {
                InFlight::ModifyRange { ino: *ino, size_min: *to_offset }
            }
            Request::Open { ino, mode } => InFlight::Open { ino: *ino, mode: *mode },
            Request::OpenDirectory { ino } => InFlight::OpenDirectory { ino: *ino },
            Request::Create { parent, name, mode, .. } => InFlight::Create {
                parent: *parent,
                name: Name::new(name.as_slice()).ok(),
                mode: *mode,
            },
            Request::Read { ino, handle, range, paged } => {
                InFlight::Read { ino: *ino, handle: *handle, range: *range, paged: *paged }
            }
            Request::Write { ino, handle, offset, bytes, kind, .. } => {
                let mapped = *kind == WriteKind::Mapped;
                let paged = mapped || is_cached(handle);
                let end = offset.saturating_add(bytes.len() as u64);
                InFlight::Write { ino: *ino, offset: *offset, end, paged, mapped }
            }
            Request::ReadDirectory { handle, .. } => {
                InFlight::List { ino: directory?, paged: is_cached(handle) }
            }
            Request::SetLock { ino, lock, .. } if lock.mode.is_some() => {
                InFlight::Lock { ino: *ino }
            }
            Request::SetLock { ino, .. }
            | Request::Sync { ino, .. }
            | Request::Seek { ino, .. }
            | Request::Flush { ino, .. } => InFlight::Finish { ino: *ino },
            Request::Release { .. } | Request::ReleaseDirectory { .. } => InFlight::Release,
            _ => return None,
        })
    }

    /// The inode of a request that uses or changes a file.
    pub(crate) fn inode(&self) -> Option<InodeId> {
        match *self {
            InFlight::Revalidate { ino }
            | InFlight::Visit(ino)
            | InFlight::SetAttributes { ino, .. }
            | InFlight::ModifyRange { ino, .. }
            | InFlight::Open { ino, .. }
            | InFlight::Read { ino, .. }
            | InFlight::Write { ino, .. }
            | InFlight::Lock { ino }
            | InFlight::Finish { ino } => Some(ino),
            _ => None,
        }
    }

    /// Whether the kernel applies the attributes in the reply even if they are superseded.
    pub(crate) fn always_sets_size(&self) -> bool {
        matches!(
            self,
            InFlight::SetAttributes { .. }
                | InFlight::Create { .. }
                | InFlight::Name { cacheable: false, .. }
        )
    }

    /// Whether the kernel may count this as a background request.
    pub(crate) fn may_be_background(&self) -> bool {
        matches!(self, InFlight::Read { .. } | InFlight::Write { .. } | InFlight::Release)
    }
}

/// All in-flight requests that affect caching.
#[derive(Debug, Default)]
pub(super) struct InFlightRequests {
    /// The requesting thread and the request, by token.
    requests: IdMap<Token, (u32, InFlight)>,
    /// Number of requests that hold page locks, per inode.
    locked_pages: IdMap<InodeId, usize>,
    background: usize,
    /// Index of `requests`, which may hold tens of thousands of writebacks.
    writebacks: BTreeSet<(InodeId, Token)>,
}

impl InFlightRequests {
    pub(crate) fn begin(&mut self, token: Token, thread: u32, request: InFlight) {
        pages_locked_by(&request)
            .into_iter()
            .for_each(|ino| *self.locked_pages.entry(ino).or_default() += 1);
        self.background += usize::from(request.may_be_background());
        if let InFlight::Write { ino, mapped: true, .. } = request {
            self.writebacks.insert((ino, token));
        }
        self.requests.insert(token, (thread, request));
    }

    /// Returns the requesting thread and the request.
    pub(crate) fn get(&self, token: Token) -> Option<&(u32, InFlight)> {
        self.requests.get(&token)
    }

    /// The requests up to `last`, except writebacks.
    pub(crate) fn up_to(&self, last: Token) -> impl Iterator<Item = (Token, &InFlight)> {
        let old = self.requests.select(move |token, (_, request)| {
            *token <= last && !matches!(request, InFlight::Write { mapped: true, .. })
        });
        old.map(|(token, (_, request))| (*token, request))
    }

    /// Removes a completed request. Its pages count as locked until the call to
    /// [`InFlightRequests::unlock_pages`].
    pub(crate) fn end(&mut self, token: Token) -> Option<(u32, InFlight)> {
        let ended = self.requests.remove(&token)?;
        if let InFlight::Write { ino, mapped: true, .. } = ended.1 {
            self.writebacks.remove(&(ino, token));
        }
        Some(ended)
    }

    /// Releases the page locks of a completed request. Returns the inode if none of its pages
    /// remain locked.
    pub(crate) fn unlock_pages(&mut self, request: &InFlight) -> Option<InodeId> {
        self.background -= usize::from(request.may_be_background());
        pages_locked_by(request).filter(|&ino| decrement(&mut self.locked_pages, ino))
    }

    /// Whether this request may hold any directory's lock.
    pub(crate) fn locks_a_directory(&self, token: Token) -> bool {
        self.get(token).is_some_and(|(_, request)| {
            matches!(
                request,
                InFlight::Visit(_)
                    | InFlight::Name { .. }
                    | InFlight::Create { .. }
                    | InFlight::List { .. }
            )
        })
    }

    /// Whether any request holds page locks on the inode.
    pub(crate) fn locks_pages(&self, ino: InodeId) -> bool {
        self.locked_pages.contains_key(&ino)
    }

    /// An upper bound on the number of background requests.
    pub(crate) fn background(&self) -> usize {
        self.background
    }

    pub(crate) fn files_with_locked_pages(&self) -> impl Iterator<Item = InodeId> {
        self.locked_pages.keys().copied()
    }

    /// The writebacks of the file's mapped pages, oldest first.
    pub(crate) fn writebacks(&self, ino: InodeId) -> impl DoubleEndedIterator<Item = Token> {
        self.writebacks.range((ino, Token::MIN)..=(ino, Token::MAX)).map(|(_, token)| *token)
    }

    /// The oldest request that writes to the file, including writebacks.
    pub(crate) fn oldest_write(&self, file: InodeId) -> Option<Token> {
        self.oldest(|request| {
            matches!(*request, InFlight::Write { ino, .. } | InFlight::ModifyRange { ino, .. }
                if ino == file)
        })
    }

    pub(crate) fn truncation(&self, file: InodeId) -> Option<Token> {
        self.oldest(|request| {
            matches!(*request, InFlight::SetAttributes { ino, truncates: true } if ino == file)
        })
    }

    /// The oldest link, unlink, rename or copy, which may hold the file's inode lock while it waits
    /// for other mounts.
    pub(crate) fn possible_lock_holder(&self, file: InodeId) -> Option<Token> {
        self.oldest(|request| match *request {
            InFlight::ModifyRange { ino, .. } => ino == file,
            InFlight::Name { cacheable, .. } => !cacheable,
            _ => false,
        })
    }

    fn oldest(&self, matches: impl Fn(&InFlight) -> bool) -> Option<Token> {
        self.requests.select(|_, (_, request)| matches(request)).next().map(|(token, _)| *token)
    }

    /// Returns how many leading entries of a READDIRPLUS reply the kernel can cache without
    /// blocking. Only those entries may get a TTL.
    ///
    /// If an entry shows that a file changed, the kernel drops the file's pages, waiting for any
    /// page locks, before it caches this entry and the following ones. Their TTLs would then start
    /// later than the mount assumes. Requests that lock pages after the reply are not considered.
    pub(crate) fn entries_before_wait(&self, entries: &[DirectoryEntry]) -> usize {
        let may_wait = |entry: &DirectoryEntry| self.locks_pages(entry.attributes.ino);
        entries.iter().position(may_wait).unwrap_or(entries.len())
    }
}

/// The inode whose pages are locked during this request.
fn pages_locked_by(request: &InFlight) -> Option<InodeId> {
    match *request {
        InFlight::Read { ino, paged: true, .. } | InFlight::Write { ino, paged: true, .. } => {
            Some(ino)
        }
        _ => None,
    }
}

/// Decrements a counter and returns whether it reached zero.
fn decrement(counts: &mut IdMap<InodeId, usize>, ino: InodeId) -> bool {
    let count = counts.get_mut(&ino).expect("the counter was incremented before");
    *count -= 1;
    let is_zero = *count == 0;
    if is_zero {
        counts.remove(&ino);
    }
    is_zero
}
