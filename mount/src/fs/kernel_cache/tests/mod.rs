//! Scripted tests of [`KernelCache`]. Each test stands in for the client (leases and recalls), the
//! translator (replies) and the kernel (requests and invalidations).

mod names;
mod pages;
mod permissions;

use dfs_proto::types::{ByteRange, Cookie, FileKind, Name, ROOT};
use dfs_proto::wire::namespace::{DirectoryEntry, RenameMode, SetAttributes};

use super::*;
use crate::fs::requests::{ContentCache, Handle, Listing, OpenMode};
use crate::fs::translate::test_attributes;

/// The inode of `test_attributes`.
const INO: InodeId = InodeId(9);
const HANDLE: Handle = Handle(1);

/// A [`KernelCache`] with fake leases and a fake clock.
struct Harness {
    kernel_cache: KernelCache,
    now: Time,
    /// Lease expiry for data and attributes. `names` is the same for dentries and listings.
    content: Option<Time>,
    names: Option<Time>,
    /// The version of the attributes that the leases cover.
    version: u64,
    /// Whether the leases cover the dentries in replies. If not, another mount may be changing
    /// them.
    covers_names: bool,
    /// The kernel's lookup count for every inode.
    lookups: u64,
    token: u64,
    /// The thread that makes the next request.
    thread: u32,
}

fn seconds(seconds: u64) -> Time {
    Time(seconds * 1_000_000_000)
}

fn attributes(data_version: u64) -> Attributes {
    Attributes { data_version, ..test_attributes() }
}

fn lookup() -> Request {
    Request::Lookup { parent: ROOT, name: b"a".to_vec() }
}

fn create() -> Request {
    Request::Create {
        parent: ROOT,
        name: b"b".to_vec(),
        permissions: 0o600,
        umask: 0,
        mode: OpenMode::default(),
    }
}

fn read() -> Request {
    let range = ByteRange { offset: 0, length: 4096 };
    Request::Read { ino: INO, handle: HANDLE, range, paged: true }
}

fn page() -> Reply {
    Reply::Bytes(vec![1; 4096].into())
}

fn list() -> Request {
    Request::ReadDirectory { handle: HANDLE, offset: 0, plus: true }
}

fn entry(number: u64, attributes_valid: bool) -> DirectoryEntry {
    DirectoryEntry {
        name: Name::new(format!("n{number}")).unwrap(),
        cookie: Cookie(number),
        attributes: Attributes { ino: InodeId(100 + number), ..attributes(1) },
        attributes_valid,
    }
}

/// A READDIRPLUS reply for the directory `INO`, starting at index `start`.
fn listing(entries: Vec<DirectoryEntry>, start: usize) -> Reply {
    let directory = Attributes { kind: FileKind::Directory, ..attributes(1) };
    Reply::Listing(Listing { plus: true, offset: 0, directory, entries: entries.into(), start })
}

fn entry_invalidation(parent: InodeId, name: &str) -> KernelInvalidation {
    KernelInvalidation::Entry { parent, name: name.as_bytes().to_vec() }
}

fn write(offset: u64, kind: WriteKind) -> Request {
    let bytes = bytes::Bytes::from_static(b"abc");
    Request::Write { ino: INO, handle: HANDLE, offset, bytes, kind, sync: false }
}

impl Harness {
    /// Starts at second 100 with all leases, which expire at second 104.
    fn new() -> Self {
        let mut kernel_cache = KernelCache::new(Duration::ZERO);
        kernel_cache.has_epochs = true;
        kernel_cache.enable_size_extensions();
        let leases = Some(seconds(104));
        Harness {
            kernel_cache,
            now: seconds(100),
            content: leases,
            names: leases,
            version: 1,
            covers_names: true,
            lookups: 1,
            token: 0,
            thread: 1,
        }
    }

    fn with<R>(&mut self, then: impl FnOnce(&mut KernelCache, Time, &Leases) -> R) -> R {
        let content = self.content;
        let names = self.names;
        let version = self.version;
        let covers_names = self.covers_names;
        let attributes = |_, replied| content.filter(|_| replied == version);
        let name = |_, _: &Name, _| names.filter(|_| covers_names);
        let leases = Leases {
            content: &|_| content,
            attributes: &attributes,
            listing: &|_| names,
            names: &|_| names,
            name: &name,
        };
        let done = then(&mut self.kernel_cache, self.now, &leases);
        self.kernel_cache.check_invariants();
        done
    }

    fn submit(&mut self, request: &Request) -> u64 {
        self.token += 1;
        let (token, thread) = (self.token, self.thread);
        self.with(|kernel_cache, now, leases| {
            kernel_cache.on_request(now, token, thread, request, Some(INO), leases)
        });
        token
    }

    fn complete(&mut self, token: u64, reply: Reply) {
        let lookups = self.lookups;
        self.with(|kernel_cache, now, leases| {
            kernel_cache.on_reply(now, token, reply, |_| lookups, leases)
        });
    }

    fn poll(&mut self) -> Option<CacheOutput> {
        self.with(|kernel_cache, _, _| kernel_cache.poll())
    }

    /// Runs a request and its reply, and returns the resulting cache policy.
    fn cache_policy(&mut self, request: &Request, reply: Reply) -> CachePolicy {
        let token = self.submit(request);
        self.complete(token, reply);
        let (answered, _, policy) = self.expect_reply();
        assert_eq!(answered, token);
        policy
    }

    /// Asserts that the next output is a reply, and returns it.
    fn expect_reply(&mut self) -> (u64, Reply, CachePolicy) {
        match self.poll() {
            Some(CacheOutput::Reply { token, reply, policy }) => (token, reply, policy),
            other => panic!("{other:?}"),
        }
    }

    /// Asserts that the next output is this invalidation, and returns its ID.
    fn expect(&mut self, expected: KernelInvalidation) -> u64 {
        match self.poll() {
            Some(CacheOutput::Invalidate { id, invalidation }) if invalidation == expected => id,
            other => panic!("{other:?} instead of {expected:?}"),
        }
    }

    /// Asserts that the next output is this invalidation, and completes it.
    fn complete_invalidation(&mut self, expected: KernelInvalidation) {
        let id = self.expect(expected);
        self.invalidated(id);
    }

    /// Completes all notifications until nothing is left to do. Returns the other outputs.
    fn settle(&mut self) -> Vec<CacheOutput> {
        let mut others = Vec::new();
        loop {
            match self.poll() {
                Some(CacheOutput::Invalidate { id, .. }) => self.invalidated(id),
                Some(other) => others.push(other),
                None if self.extension().is_none() => return others,
                None => {}
            }
        }
    }

    /// Completes the next extension, and returns its size.
    fn extension(&mut self) -> Option<u64> {
        let extension = self.kernel_cache.poll_size_extension()?;
        self.invalidated(extension.id);
        Some(extension.size)
    }

    fn expect_nothing(&mut self) {
        assert_eq!(self.poll(), None);
    }

    /// Advances the clock.
    fn wait(&mut self, duration: Duration) {
        self.now = self.now + duration;
        let lookups = self.lookups;
        self.with(|kernel_cache, now, _| kernel_cache.on_deadline(now, |_| lookups));
    }

    fn wait_for_deadline(&mut self) {
        self.wait(self.kernel_cache.next_deadline().since(self.now));
    }

    fn invalidated(&mut self, id: u64) {
        self.with(|kernel_cache, now, _| kernel_cache.on_invalidated(now, id));
    }

    fn recall(&mut self, id: u64, what: Invalidation) {
        let lookups = self.lookups;
        self.with(|kernel_cache, now, _| kernel_cache.on_recall(now, id, what, |_| lookups));
    }

    fn read(&mut self) {
        self.cache_policy(&read(), page());
    }

    fn stat(&mut self, data_version: u64) -> CachePolicy {
        self.cache_policy(
            &Request::GetAttributes { ino: INO },
            Reply::Attributes(attributes(data_version)),
        )
    }

    fn open(&mut self) -> ContentCache {
        self.cache_policy(
            &Request::Open { ino: INO, mode: OpenMode::default() },
            Reply::Opened(HANDLE),
        )
        .content
    }
}

#[test]
fn ttls_are_capped_by_lease_and_maximum() {
    let mut harness = Harness::new();
    let policy = harness.cache_policy(&lookup(), Reply::Entry(attributes(1)));
    assert_eq!((policy.entry, policy.attributes), (Duration::from_secs(1), Duration::from_secs(4)));
    harness.content = Some(seconds(200));
    assert_eq!(harness.stat(1).attributes, Duration::from_secs(5));
    harness.names = Some(harness.now + Duration::from_millis(300));
    assert_eq!(harness.cache_policy(&lookup(), Reply::Absent).entry, Duration::from_millis(300));
    (harness.names, harness.content) = (None, None);
    assert_eq!(
        harness.cache_policy(&lookup(), Reply::Entry(attributes(1))),
        CachePolicy::default()
    );
    harness.kernel_cache.ttls = Ttls::new(Duration::from_secs(60));
    let policy = harness.cache_policy(&lookup(), Reply::Entry(attributes(1)));
    assert_eq!(
        (policy.entry, policy.attributes),
        (Duration::from_secs(60), Duration::from_secs(60)),
        "-o relaxed allows it"
    );
}

#[test]
fn unleased_dentries_and_attributes_get_zero_ttl() {
    let mut harness = Harness::new();
    harness.covers_names = false;
    let policy = harness.cache_policy(&lookup(), Reply::Entry(attributes(1)));
    assert_eq!(
        (policy.entry, policy.attributes),
        (Duration::ZERO, Duration::from_secs(4)),
        "another mount is changing the name"
    );
    assert_eq!(harness.cache_policy(&lookup(), Reply::Absent).entry, Duration::ZERO);
    let listing = || listing(vec![entry(1, true)], 0);
    assert_eq!(harness.cache_policy(&list(), listing()).entries, [Duration::ZERO]);
    harness.covers_names = true;
    assert_eq!(harness.cache_policy(&list(), listing()).entries, [Duration::from_secs(1)]);
    harness.version = 2;
    let policy = harness.cache_policy(&lookup(), Reply::Entry(attributes(1)));
    assert_eq!(
        (policy.entry, policy.attributes),
        (Duration::from_secs(1), Duration::ZERO),
        "the attributes are outdated"
    );
    assert_eq!(harness.stat(1).attributes, Duration::ZERO);
    assert_eq!(harness.cache_policy(&list(), listing()).entries, [Duration::ZERO]);
}

#[test]
fn unconditionally_applied_attributes_get_zero_ttl() {
    let mut harness = Harness::new();
    let set = Request::SetAttributes { ino: INO, set: SetAttributes::default() };
    assert_eq!(
        harness.cache_policy(&set, Reply::Attributes(attributes(1))),
        CachePolicy::default()
    );
    let link = Request::Link { ino: INO, parent: ROOT, name: b"b".to_vec() };
    let policy = harness.cache_policy(&link, Reply::Entry(attributes(1)));
    assert_eq!((policy.entry, policy.attributes), (Duration::from_secs(1), Duration::ZERO));
    assert!(
        !harness
            .cache_policy(&create(), Reply::Created(HANDLE, attributes(1)))
            .attributes
            .is_zero(),
        "a new inode"
    );
    harness.lookups = 2;
    assert!(
        harness.cache_policy(&create(), Reply::Created(HANDLE, attributes(1))).attributes.is_zero(),
        "the kernel knew the inode already"
    );
}

#[test]
fn pages_survive_close_and_open_under_a_lease() {
    let mut harness = Harness::new();
    harness.stat(1);
    assert_eq!(harness.open(), ContentCache::Refill);
    harness.read();
    assert_eq!(harness.open(), ContentCache::Keep);
    harness.content = None;
    assert_eq!(harness.open(), ContentCache::Bypass, "without a lease nothing is cached");
    harness.content = Some(seconds(104));
    let direct = OpenMode { direct: true, ..OpenMode::default() };
    assert_eq!(
        harness
            .cache_policy(&Request::Open { ino: INO, mode: direct }, Reply::Opened(HANDLE))
            .content,
        ContentCache::Bypass
    );
}

/// Before Linux 6.6, shared mappings require the page cache.
#[test]
fn old_kernel_uses_page_cache_without_lease() {
    let mut harness = Harness::new();
    harness.kernel_cache.can_map_uncached = false;
    harness.content = None;
    assert_eq!(harness.open(), ContentCache::Refill);
}

#[test]
fn recall_waits_for_page_invalidation() {
    let mut harness = Harness::new();
    harness.stat(1);
    harness.open();
    harness.read();
    harness.content = None;
    harness.recall(7, Invalidation::Inode { ino: INO });
    let id = harness.expect(KernelInvalidation::Inode { ino: INO });
    harness.expect_nothing();
    harness.invalidated(id);
    assert_eq!(harness.poll(), Some(CacheOutput::RecallDone { id: 7 }));
    assert!(!harness.kernel_cache.has_pages(INO));
    // The kernel does not have the inode, so there is nothing to invalidate.
    harness.lookups = 0;
    harness.recall(8, Invalidation::Inode { ino: INO });
    assert_eq!(harness.poll(), Some(CacheOutput::RecallDone { id: 8 }));
}

#[test]
fn read_after_idle_period_probes_data_version() {
    let mut harness = Harness::new();
    harness.stat(1);
    harness.open();
    harness.now = seconds(110);
    harness.content = Some(seconds(114));
    let probed = |harness: &mut Harness| {
        harness.with(|kernel_cache, now, leases| kernel_cache.inode_to_probe(now, &read(), leases))
    };
    assert_eq!(probed(&mut harness), Some(INO));
    harness
        .with(|kernel_cache, now, leases| kernel_cache.on_attributes(now, &attributes(1), leases));
    assert_eq!(probed(&mut harness), None);
    harness.read();
    assert_eq!(harness.open(), ContentCache::Keep);
}

#[test]
fn recall_of_a_name_waits_for_its_dentry() {
    let mut harness = Harness::new();
    let name = || Invalidation::Name { directory: ROOT, name: Name::new("a").unwrap() };
    // No dentries are cached, so only the attributes and the listing are invalidated.
    harness.recall(1, name());
    harness.complete_invalidation(KernelInvalidation::Inode { ino: ROOT });
    assert_eq!(harness.poll(), Some(CacheOutput::RecallDone { id: 1 }));

    harness.cache_policy(&lookup(), Reply::Absent);
    harness.recall(2, name());
    let first = harness.expect(KernelInvalidation::Inode { ino: ROOT });
    let second = harness.expect(entry_invalidation(ROOT, "a"));
    harness.invalidated(first);
    harness.expect_nothing();
    harness.invalidated(second);
    assert_eq!(harness.poll(), Some(CacheOutput::RecallDone { id: 2 }));
}

/// Without permission checks, a recall in a locked directory has to wait for dentry expiry.
#[test]
fn recall_ignores_relaxed_ttl() {
    let mut harness = Harness::new();
    harness.kernel_cache = KernelCache::new(Duration::from_secs(60));
    assert_eq!(harness.cache_policy(&lookup(), Reply::Absent).entry, Duration::from_secs(60));
    harness.submit(&create());
    harness.recall(1, Invalidation::Name { directory: ROOT, name: Name::new("a").unwrap() });
    harness.complete_invalidation(KernelInvalidation::Inode { ino: ROOT });
    harness.expect(entry_invalidation(ROOT, "a"));
    harness.expect_nothing();
    harness.wait(limits::KERNEL_NAMES_TTL + limits::RECALL_WAIT_MAX);
    assert_eq!(harness.poll(), Some(CacheOutput::RecallDone { id: 1 }));
}

#[test]
fn outdated_listing_entries_get_zero_ttl() {
    let mut harness = Harness::new();
    let listing = || listing(vec![entry(1, true), entry(2, false), entry(3, true)], 1);
    assert_eq!(
        harness.cache_policy(&list(), listing()).entries,
        [Duration::ZERO, Duration::from_secs(1)]
    );
    harness.names = None;
    assert_eq!(harness.cache_policy(&list(), listing()).entries, [Duration::ZERO; 2]);
}

#[test]
fn listing_entries_after_locked_file_get_zero_ttl() {
    let mut harness = Harness::new();
    // The kernel may block on this read when it reaches the second entry.
    let ino = entry(2, true).attributes.ino;
    let range = ByteRange { offset: 0, length: 4096 };
    harness.submit(&Request::Read { ino, handle: HANDLE, range, paged: true });
    let listing = listing(vec![entry(1, true), entry(2, true), entry(3, true)], 0);
    assert_eq!(
        harness.cache_policy(&list(), listing).entries,
        [Duration::from_secs(1), Duration::ZERO, Duration::ZERO]
    );
}

#[test]
fn listing_is_cached_until_the_lease_is_lost() {
    let mut harness = Harness::new();
    let open = Request::OpenDirectory { ino: INO };
    assert_eq!(harness.cache_policy(&open, Reply::Opened(HANDLE)).content, ContentCache::Refill);
    let token = harness.submit(&list());
    harness.names = None;
    harness.recall(1, Invalidation::Names { directory: INO });
    harness.complete(token, listing(Vec::new(), 0));
    assert!(!harness.kernel_cache.listings.is_valid(INO), "the listing may be outdated");
    while harness.poll().is_some() {}
    assert_eq!(harness.cache_policy(&open, Reply::Opened(HANDLE)).content, ContentCache::Bypass);
    harness.names = Some(seconds(104));
    harness.submit(&Request::ReleaseDirectory { handle: HANDLE });
    assert_eq!(harness.cache_policy(&open, Reply::Opened(HANDLE)).content, ContentCache::Refill);
}

#[test]
fn listing_is_read_again_once_its_entries_have_expired() {
    let advance = |harness: &mut Harness, now| {
        harness.now = seconds(now);
        (harness.content, harness.names) = (Some(seconds(now + 4)), Some(seconds(now + 4)));
    };
    let is_read = |harness: &mut Harness, entries: usize| {
        let open = Request::OpenDirectory { ino: INO };
        let is_read = harness.cache_policy(&open, Reply::Opened(HANDLE)).content;
        if is_read == ContentCache::Refill {
            let entries = (1..=entries as u64).map(|number| entry(number, true)).collect();
            harness.cache_policy(&list(), listing(entries, 0));
        }
        harness.cache_policy(&Request::ReleaseDirectory { handle: HANDLE }, Reply::Done);
        is_read == ContentCache::Refill
    };
    let max = limits::READDIR_ENTRIES_MAX;
    // (entries, lookups at second 110, when the directory is opened, whether it is read again)
    for (entries, lookups, now, expected) in [
        (3, 0, 110, false),
        (4, 0, 110, true),
        (max - 1, 0, 110, true),
        (max, 0, 110, false),
        (40, 1, 110, false),
        (40, 10, 120, true),
        (40, 11, 120, false),
    ] {
        let harness = &mut Harness::new();
        assert!(is_read(harness, entries) && !is_read(harness, entries));
        advance(harness, 110);
        for _ in 0..lookups {
            let lookup = Request::Lookup { parent: INO, name: b"a".to_vec() };
            harness.cache_policy(&lookup, Reply::Absent);
        }
        advance(harness, now);
        assert_eq!(is_read(harness, entries), expected, "{entries} entries, {lookups} lookups");
        assert!(!expected || !is_read(harness, entries));
    }
}

#[test]
fn only_one_handle_at_a_time_fills_the_cached_listing() {
    let mut harness = Harness::new();
    let open = Request::OpenDirectory { ino: INO };
    let other = Handle(HANDLE.0 + 1);
    assert_eq!(harness.cache_policy(&open, Reply::Opened(HANDLE)).content, ContentCache::Refill);
    assert_eq!(harness.cache_policy(&open, Reply::Opened(other)).content, ContentCache::Bypass);
    harness.submit(&Request::ReleaseDirectory { handle: other });
    assert_eq!(harness.cache_policy(&open, Reply::Opened(other)).content, ContentCache::Bypass);
    harness.submit(&Request::ReleaseDirectory { handle: HANDLE });
    assert_eq!(harness.cache_policy(&open, Reply::Opened(other)).content, ContentCache::Keep);
}

#[test]
fn resume_from_suspend_invalidates_caches() {
    let mut harness = Harness::new();
    let policy = harness.cache_policy(&lookup(), Reply::Entry(attributes(1)));
    assert!(!policy.entry.is_zero() && !policy.attributes.is_zero());
    // The leases expired while the kernel's clock was stopped.
    harness.now = seconds(200);
    harness.with(|kernel_cache, now, _| kernel_cache.on_wake(now, [INO].into_iter()));
    harness.expect(KernelInvalidation::AllNames);
    harness.expect(KernelInvalidation::Attributes { ino: INO });
    // Until those invalidations complete, a recall must not assume that the dentry has expired.
    let name = Name::new("a").unwrap();
    harness.recall(1, Invalidation::Name { directory: ROOT, name });
    harness.expect(KernelInvalidation::Inode { ino: ROOT });
    harness.expect(entry_invalidation(ROOT, "a"));
}

#[test]
fn write_clearing_setuid_waits_for_attribute_invalidation() {
    let mut harness = Harness::new();
    harness.stat(1);
    let [first, second] = [0, 0].map(|offset| harness.submit(&write(offset, WriteKind::At)));
    harness.with(|kernel_cache, now, _| kernel_cache.on_set_id_cleared(now, INO));
    let invalidation = harness.expect(KernelInvalidation::Attributes { ino: INO });
    harness.complete(first, Reply::Written(3));
    // This write cleared nothing, but its caller must not see the old mode either.
    harness.complete(second, Reply::Written(3));
    harness.expect_nothing();
    harness.invalidated(invalidation);
    for token in [first, second] {
        assert_eq!(harness.expect_reply().0, token);
    }
    harness.expect_nothing();
}
