//! Tracks which files have pages in the kernel's page cache, and whether those pages may be stale.
//!
//! A *lease* here is a delegation together with its expiry time. Pages are *valid* only if a lease
//! was held continuously from their READ request to its reply, and no write raced with the READ.
//! Valid pages have a known data version. All other pages are considered *stale*, and must be
//! dropped before the kernel gets attributes that would let it read from those pages.

use std::collections::BTreeMap;

use dfs_proto::posix::pages::touched;
use dfs_proto::time::Time;
use dfs_proto::types::InodeId;

use crate::fs::requests::{Request, Token};

/// A file's latest data version, and the expiry of the lease under which it was observed. No other
/// mount can change the file before `until` without a recall.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct KnownVersion {
    data_version: u64,
    until: Time,
}

/// The page cache state of one inode.
#[derive(Clone, Copy, Debug, Default)]
struct InodePages {
    /// The file's current data version, or `None` without a lease.
    leased_version: Option<KnownVersion>,
    /// Data version of the valid pages, or `None` if there are none.
    version: Option<u64>,
    /// When the pages became stale; `None` if no stale page is left.
    stale: Option<StaleMark>,
}

/// A logical timestamp for when pages became stale. An invalidation covers all marks issued before
/// it was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StaleMark(u64);

/// The page cache state of all inodes.
#[derive(Debug, Default)]
pub struct Pages {
    inodes: BTreeMap<InodeId, InodePages>,
    /// Reads and writes in flight, by inode and token.
    in_flight: BTreeMap<(InodeId, Token), Io>,
    /// Number of stale marks issued.
    marks: u64,
}

/// A read or write in flight.
#[derive(Clone, Copy, Debug)]
struct Io {
    /// The data may be stale, because no lease covered the request continuously, or the data
    /// version was unknown when the request began.
    tainted: bool,
    access: Access,
    /// Set if this request raced with a request that has since finished: one of the two reads a
    /// page into the cache, and the other writes the same page. When this request completes, the
    /// file's pages are marked stale.
    ///
    /// The race can leave old data in the cache. The kernel updates the cached page before it sends
    /// the WRITE. An attribute change can then make the kernel drop that page and reread it before
    /// the WRITE takes effect.
    raced: bool,
}

/// How a request accesses the file's pages. Ranges are half-open and count pages.
#[derive(Clone, Copy, Debug)]
pub enum Access {
    /// Reads the pages into the page cache.
    Fills(u64, u64),
    /// Writes the pages, and has not taken effect yet.
    Writes(u64, u64),
    /// Cannot race: a direct read, a write that has taken effect, or a directory listing.
    Nothing,
}

impl Access {
    pub fn from_request(request: &Request) -> Self {
        match request {
            Request::Read { range, paged: true, .. } => {
                let (first, end) = touched(range.offset, range.end());
                Access::Fills(first, end)
            }
            Request::Write { offset, bytes, .. } => {
                let (first, end) = touched(*offset, offset.saturating_add(bytes.len() as u64));
                Access::Writes(first, end)
            }
            _ => Access::Nothing,
        }
    }

    /// Whether one access fills a page that the other writes.
    fn conflicts(self, other: Self) -> bool {
        match (self, other) {
            (Access::Fills(first, end), Access::Writes(from, to))
            | (Access::Writes(from, to), Access::Fills(first, end)) => first < to && from < end,
            _ => false,
        }
    }
}

impl Pages {
    /// Records an inode's data version. `lease` is the expiry of the lease on its data.
    pub fn on_attributes(
        &mut self,
        now: Time,
        ino: InodeId,
        data_version: u64,
        lease: Option<Time>,
    ) {
        let state = self.inodes.entry(ino).or_default();
        let continuous = lease.is_some()
            && state.leased_version.is_some_and(|leased_version| now <= leased_version.until);
        let newest = state
            .leased_version
            .filter(|_| continuous)
            .map_or(data_version, |leased_version| leased_version.data_version.max(data_version));
        if state.version.is_some_and(|version| version != newest) {
            if continuous {
                // Under a continuous lease the change must be our own write, which the page cache
                // already reflects.
                state.version = Some(newest);
            } else {
                self.marks += 1;
                state.version = None;
                state.stale = Some(StaleMark(self.marks));
            }
        }
        state.leased_version = lease.map(|until| KnownVersion { data_version: newest, until });
        self.remove_if_empty(ino);
    }

    /// Whether pages would be stale after [`Pages::on_attributes`] with these arguments.
    pub fn would_be_stale(
        &self,
        now: Time,
        ino: InodeId,
        data_version: u64,
        lease: Option<Time>,
    ) -> bool {
        let Some(state) = self.inodes.get(&ino) else { return false };
        let continuous = lease.is_some()
            && state.leased_version.is_some_and(|leased_version| now <= leased_version.until);
        state.stale.is_some()
            || (!continuous && state.version.is_some_and(|version| version != data_version))
    }

    pub fn has_valid_pages(&self, ino: InodeId) -> bool {
        self.inodes.get(&ino).is_some_and(|state| state.version.is_some())
    }

    /// Whether the kernel has pages, or may receive some from a request in flight.
    pub fn has_pages(&self, ino: InodeId) -> bool {
        self.has_valid_pages(ino) || self.is_stale(ino) || self.io_in_flight(ino).next().is_some()
    }

    /// Whether an in-flight request may add stale pages.
    pub fn may_receive_stale(&self, ino: InodeId) -> bool {
        self.io_in_flight(ino).any(|io| io.tainted)
    }

    fn io_in_flight(&self, ino: InodeId) -> impl Iterator<Item = &Io> {
        self.in_flight.range((ino, Token::MIN)..=(ino, Token::MAX)).map(|(_, io)| io)
    }

    /// Whether the current data version is known. If not, newly read pages are considered stale.
    pub fn is_version_known(&self, now: Time, ino: InodeId) -> bool {
        self.inodes
            .get(&ino)
            .and_then(|state| state.leased_version)
            .is_some_and(|leased_version| now <= leased_version.until)
    }

    /// Called when the kernel begins a read or a write.
    pub fn begin_io(
        &mut self,
        now: Time,
        ino: InodeId,
        token: Token,
        lease: Option<Time>,
        access: Access,
    ) {
        let current = self.is_version_known(now, ino);
        if let (true, Some(until)) = (current, lease)
            && let Some(leased_version) =
                self.inodes.get_mut(&ino).and_then(|state| state.leased_version.as_mut())
        {
            leased_version.until = until;
        }
        let tainted = lease.is_none() || !current;
        self.in_flight.insert((ino, token), Io { tainted, access, raced: false });
    }

    /// Called when a write has taken effect, before its reply.
    pub fn on_written(&mut self, ino: InodeId, token: Token) {
        if let Some(io) = self.in_flight.get_mut(&(ino, token)) {
            let access = std::mem::replace(&mut io.access, Access::Nothing);
            self.mark_raced(ino, access);
        }
    }

    /// Marks the in-flight requests that conflict with a finished access.
    fn mark_raced(&mut self, ino: InodeId, ended: Access) {
        for (_, io) in self.in_flight.range_mut((ino, Token::MIN)..=(ino, Token::MAX)) {
            io.raced |= io.access.conflicts(ended);
        }
    }

    /// Completes a read or write that left its data in the page cache. Returns whether those pages
    /// are valid.
    pub fn end_io(&mut self, ino: InodeId, token: Token, lease: Option<Time>) -> bool {
        let io = self.in_flight.remove(&(ino, token));
        io.iter().for_each(|io| self.mark_raced(ino, io.access));
        let tainted = io.is_none_or(|io| io.tainted || io.raced);
        let state = self.inodes.entry(ino).or_default();
        match (state.leased_version, lease) {
            (Some(leased_version), Some(_)) if !tainted => {
                state.version = Some(leased_version.data_version);
                true
            }
            _ => {
                self.mark_stale(ino);
                false
            }
        }
    }

    /// Completes a read or write that failed or bypassed the page cache. If the request was part of
    /// a race (see [`Io::raced`]), marks the file's pages stale and returns `true`.
    pub fn cancel_io(&mut self, ino: InodeId, token: Token) -> bool {
        let raced = self.in_flight.remove(&(ino, token)).is_some_and(|io| io.raced);
        if raced {
            self.mark_stale(ino);
        }
        raced
    }

    /// Marks the inode's cached and in-flight pages as stale.
    pub fn on_lease_lost(&mut self, ino: InodeId) {
        for (_, io) in self.in_flight.range_mut((ino, Token::MIN)..=(ino, Token::MAX)) {
            io.tainted = true;
        }
        if self.inodes.contains_key(&ino) {
            self.mark_stale(ino);
            self.inodes.entry(ino).or_default().leased_version = None;
        }
    }

    /// Marks all cached and in-flight pages as stale.
    pub fn on_all_leases_lost(&mut self) {
        self.in_flight.values_mut().for_each(|io| io.tainted = true);
        self.marks += 1;
        let mark = StaleMark(self.marks);
        self.inodes.retain(|_, state| state.version.is_some() || state.stale.is_some());
        for state in self.inodes.values_mut() {
            *state = InodePages { leased_version: None, version: None, stale: Some(mark) };
        }
    }

    pub fn mark_stale(&mut self, ino: InodeId) {
        self.marks += 1;
        let state = self.inodes.entry(ino).or_default();
        state.version = None;
        state.stale = Some(StaleMark(self.marks));
    }

    /// Whether some pages may be stale.
    pub fn is_stale(&self, ino: InodeId) -> bool {
        self.inodes.get(&ino).is_some_and(|state| state.stale.is_some())
    }

    /// Whether the cached pages can be kept: the file has valid pages of the current data version,
    /// no stale pages, and an unexpired lease. Returns `false` if the file has no cached pages.
    pub fn are_current(&self, now: Time, ino: InodeId) -> bool {
        self.inodes.get(&ino).is_some_and(|state| {
            state.stale.is_none()
                && state.leased_version.is_some_and(|leased_version| {
                    now <= leased_version.until
                        && state.version == Some(leased_version.data_version)
                })
        })
    }

    /// Inodes with stale pages.
    pub fn stale_inodes(&self) -> Vec<InodeId> {
        self.inodes.iter().filter(|(_, state)| state.stale.is_some()).map(|(&ino, _)| ino).collect()
    }

    /// The latest mark. An invalidation sent now covers it and all earlier ones.
    pub fn last_stale_mark(&self) -> StaleMark {
        StaleMark(self.marks)
    }

    /// Records that an invalidation sent at `mark` dropped all of the inode's pages.
    pub fn on_pages_dropped(&mut self, ino: InodeId, mark: StaleMark) {
        if let Some(state) = self.inodes.get_mut(&ino)
            && state.stale.is_some_and(|since| since <= mark)
        {
            state.stale = None;
            self.remove_if_empty(ino);
        }
    }

    /// Called when the kernel evicts the inode and its pages.
    pub fn forget(&mut self, ino: InodeId) {
        self.inodes.remove(&ino);
    }

    /// Number of tracked inodes.
    pub fn len(&self) -> usize {
        self.inodes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.inodes.is_empty()
    }

    fn remove_if_empty(&mut self, ino: InodeId) {
        if self.inodes.get(&ino).is_some_and(|state| {
            state.leased_version.is_none() && state.version.is_none() && state.stale.is_none()
        }) {
            self.inodes.remove(&ino);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INO: InodeId = InodeId(5);
    const LEASE: Option<Time> = Some(Time(100));

    fn read(pages: &mut Pages, now: u64, lease: Option<Time>) -> bool {
        pages.begin_io(Time(now), INO, Token(1), lease, Access::Nothing);
        pages.end_io(INO, Token(1), lease)
    }

    #[test]
    fn leased_pages_stay_valid_until_version_changes() {
        let mut pages = Pages::default();
        pages.on_attributes(Time(1), INO, 7, LEASE);
        assert!(read(&mut pages, 2, LEASE));
        assert!(
            pages.are_current(Time(3), INO) && !pages.are_current(Time(101), INO),
            "pages are current only until the lease expires"
        );
        // The lease lapsed, but the unchanged version proves that no mount modified the file.
        pages.on_attributes(Time(200), INO, 7, Some(Time(300)));
        assert!(pages.are_current(Time(201), INO));
        // Now the version differs.
        pages.on_attributes(Time(400), INO, 8, Some(Time(500)));
        assert!(pages.is_stale(INO));
    }

    #[test]
    fn local_writes_keep_pages_valid() {
        let mut pages = Pages::default();
        pages.on_attributes(Time(1), INO, 7, LEASE);
        read(&mut pages, 2, LEASE);
        pages.begin_io(Time(3), INO, Token(2), LEASE, Access::Nothing);
        pages.on_attributes(Time(3), INO, 9, LEASE);
        assert!(pages.end_io(INO, Token(2), LEASE));
        assert!(pages.are_current(Time(4), INO) && !pages.is_stale(INO));
        pages.on_attributes(Time(5), INO, 8, LEASE);
        assert!(!pages.is_stale(INO), "an older reply changes nothing");
    }

    #[test]
    fn pages_read_without_continuous_lease_are_stale() {
        let mut pages = Pages::default();
        assert!(!read(&mut pages, 1, None));
        let mark = pages.last_stale_mark();
        pages.on_attributes(Time(2), INO, 7, LEASE);
        assert!(pages.is_stale(INO), "new attributes do not make old pages valid");
        pages.on_pages_dropped(INO, mark);
        assert!(!pages.is_stale(INO));
        // The lease was lost and granted again between request and reply.
        pages.begin_io(Time(3), INO, Token(1), LEASE, Access::Nothing);
        pages.on_lease_lost(INO);
        let before = pages.last_stale_mark();
        pages.on_attributes(Time(4), INO, 8, LEASE);
        assert!(!pages.end_io(INO, Token(1), LEASE));
        pages.on_pages_dropped(INO, before);
        assert!(
            pages.is_stale(INO),
            "an invalidation sent before the read finished may miss its pages"
        );
        pages.on_pages_dropped(INO, pages.last_stale_mark());
        assert!(
            !pages.is_stale(INO) && read(&mut pages, 5, LEASE) && pages.are_current(Time(6), INO)
        );
    }

    #[test]
    fn pages_read_during_invalidation_stay_valid() {
        let mut pages = Pages::default();
        pages.on_attributes(Time(1), INO, 7, LEASE);
        read(&mut pages, 2, LEASE);
        pages.on_lease_lost(INO);
        let mark = pages.last_stale_mark();
        pages.on_attributes(Time(3), INO, 8, LEASE);
        assert!(
            read(&mut pages, 3, LEASE) && !pages.are_current(Time(3), INO),
            "the new page is valid, but the stale pages have not been dropped yet"
        );
        pages.on_pages_dropped(INO, mark);
        assert!(pages.are_current(Time(3), INO));
    }

    #[test]
    fn session_loss_marks_all_pages_stale() {
        let mut pages = Pages::default();
        pages.on_attributes(Time(1), INO, 7, LEASE);
        pages.on_attributes(Time(1), InodeId(6), 7, LEASE);
        read(&mut pages, 2, LEASE);
        pages.on_all_leases_lost();
        assert_eq!(pages.stale_inodes(), [INO]);
        assert_eq!(pages.len(), 1, "an inode without pages is no longer tracked");
        pages.forget(INO);
        assert!(pages.is_empty());
    }
}
