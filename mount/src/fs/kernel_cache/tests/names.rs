//! Recalls of dentries, and the replies that must not be cached because of names and ACLs.

use super::*;
use crate::fs::kernel_cache::names::UNLOCKED_REPLY_WAIT;

const DONE: [CacheOutput; 1] = [CacheOutput::RecallDone { id: 1 }];
const ALL: Invalidation = Invalidation::Names { directory: ROOT };

/// A kernel that has cached the file `a`.
fn old_kernel() -> Harness {
    let mut harness = Harness::new();
    harness.kernel_cache.names.sees_permission_checks = true;
    harness.names = Some(Time::NEVER);
    harness.cache_policy(&lookup(), Reply::Entry(attributes(1)));
    harness
}

fn new_kernel() -> Harness {
    let mut harness = old_kernel();
    harness.kernel_cache.names.can_expire = true;
    harness
}

fn name(name: &str) -> Invalidation {
    Invalidation::Name { directory: ROOT, name: Name::new(name).unwrap() }
}

impl Harness {
    /// Asserts that the next task expires this many dentries, and completes it.
    fn expire(&mut self, count: usize) {
        match self.kernel_cache.poll_task() {
            Some((id, KernelTask::Expire { names, .. })) if names.len() == count => {
                self.invalidated(id)
            }
            other => panic!("{other:?}"),
        }
    }

    fn cache_files(&mut self, count: usize) {
        for number in 0..count {
            let lookup = Request::Lookup { parent: ROOT, name: number.to_string().into_bytes() };
            self.cache_policy(&lookup, Reply::Entry(attributes(1)));
        }
    }

    /// Whether the directory has a guarded dentry, in which case every use must send a GETATTR.
    fn guards(&mut self, ino: InodeId) -> bool {
        let found = Attributes { ino, kind: FileKind::Directory, ..attributes(1) };
        let policy = self.cache_policy(&Request::GetAttributes { ino }, Reply::Attributes(found));
        let guarded = self.kernel_cache.names.unleased.next_guarded(self.now, ino, DentryId::MIN);
        assert!(guarded.is_none() || policy.attributes.is_zero());
        guarded.is_some()
    }
}

#[test]
fn recall_does_not_wait_for_other_or_invalidated_names() {
    let mut harness = old_kernel();
    harness.submit(&create());
    harness.recall(1, name("other"));
    harness.complete_invalidation(KernelInvalidation::Inode { ino: ROOT });
    assert_eq!(harness.poll(), DONE.into_iter().next());
    for what in [name("a"), ALL] {
        harness.recall(1, what);
        assert_eq!(harness.settle(), DONE);
    }
}

#[test]
fn recall_guards_a_dentry_if_the_directory_is_locked() {
    for is_known in [true, false] {
        let mut harness = new_kernel();
        if is_known {
            harness.submit(&create());
        }
        harness.recall(1, name("a"));
        harness.complete_invalidation(KernelInvalidation::Inode { ino: ROOT });
        let blocked = harness.expect(entry_invalidation(ROOT, "a"));
        if !is_known {
            harness.expect_nothing();
            harness.wait(limits::RECALL_WAIT_MAX);
        }
        assert_eq!(harness.settle(), DONE);
        assert!(harness.guards(ROOT) && !harness.kernel_cache.is_idle());
        harness.invalidated(blocked);
        assert!(!harness.guards(ROOT) && harness.kernel_cache.is_idle());
    }
}

#[test]
fn unchanged_names_are_expired_in_one_task() {
    let mut harness = new_kernel();
    harness.cache_files(5000);
    harness.recall(1, ALL);
    harness.complete_invalidation(KernelInvalidation::Inode { ino: ROOT });
    harness.expect_nothing();
    harness.expire(5001);
    assert_eq!(harness.settle(), DONE);
}

#[test]
fn expiry_waits_until_a_revalidation_is_applied() {
    for has_moved_on in [true, false] {
        let mut harness = new_kernel();
        harness.lookups = 2;
        harness.cache_policy(&lookup(), Reply::Entry(attributes(1)));
        harness.recall(1, ALL);
        harness.settle();
        harness.wait(UNLOCKED_REPLY_WAIT / 2);
        assert_eq!((harness.settle(), harness.kernel_cache.poll_task()), (vec![], None));
        if has_moved_on {
            harness.stat(1);
        }
        harness.wait(UNLOCKED_REPLY_WAIT / if has_moved_on { 10 } else { 2 });
        harness.expire(1);
        assert_eq!(harness.settle(), DONE);
    }
}

#[test]
fn old_kernel_guards_few_unchanged_names_and_waits_for_many() {
    for (names, waits) in [(15, false), (16, false), (17, true)] {
        let mut harness = old_kernel();
        harness.cache_files(names - 1);
        harness.recall(1, ALL);
        harness.complete_invalidation(KernelInvalidation::Inode { ino: ROOT });
        if waits {
            harness.wait(limits::KERNEL_NAMES_TTL);
            harness.expect_nothing();
            harness.wait(limits::REPLY_PROCESSING_MAX);
        }
        assert_eq!(harness.settle(), DONE);
        assert_eq!(harness.guards(ROOT), !waits);
    }
}

#[test]
fn eviction_of_the_directory_ends_the_wait_for_its_dentries() {
    let mut harness = old_kernel();
    harness.cache_files(100);
    harness.recall(1, ALL);
    assert_eq!(harness.settle(), []);
    harness.kernel_cache.on_forget(ROOT);
    assert!(harness.kernel_cache.next_deadline() <= harness.now);
    harness.wait(Duration::ZERO);
    assert_eq!(harness.settle(), DONE);
}

#[test]
fn renamed_dentry_is_recalled_under_a_lease_and_guarded_without() {
    let directory = InodeId(20);
    let rename = Request::Rename {
        from_parent: ROOT,
        from_name: b"a".to_vec(),
        to_parent: directory,
        to_name: b"b".to_vec(),
        mode: RenameMode::Replace,
        leaves_whiteout: false,
    };
    let mut harness = new_kernel();
    harness.cache_policy(&rename, Reply::Done);
    assert!(!harness.guards(directory));
    harness.recall(1, Invalidation::Name { directory, name: Name::new("b").unwrap() });
    harness.expect(KernelInvalidation::Inode { ino: directory });
    harness.expect(entry_invalidation(directory, "b"));
    for mut harness in [old_kernel(), new_kernel()] {
        harness.names = None;
        harness.cache_policy(&rename, Reply::Done);
        assert!(harness.guards(directory));
    }
}

#[test]
fn kernel_that_cannot_drop_negative_dentries_gets_none() {
    let mut harness = new_kernel();
    harness.kernel_cache.names.unleased.keeps_invalid_names = true;
    assert_eq!(harness.cache_policy(&lookup(), Reply::Absent).entry, Duration::ZERO);
}

#[test]
fn link_count_stays_high_until_the_unlink_has_returned() {
    let mut harness = new_kernel();
    harness.cache_policy(&Request::Unlink { parent: ROOT, name: b"a".to_vec() }, Reply::Done);
    harness.thread = 2;
    let links = |harness: &mut Harness| {
        let token = harness.submit(&Request::Revalidate { ino: INO });
        harness.complete(token, Reply::Attributes(Attributes { links: 1, ..attributes(1) }));
        let (_, mut reply, policy) = harness.expect_reply();
        (reply.attributes().unwrap().links, policy.attributes.is_zero())
    };
    assert_eq!(links(&mut harness), (2, true));
    harness.complete_invalidation(entry_invalidation(ROOT, "."));
    assert_eq!(links(&mut harness), (1, false));
}

#[test]
fn attributes_get_no_ttl_until_an_unleased_acl_is_dropped() {
    let mut harness = new_kernel();
    harness.kernel_cache.acls.on_request(INO, true);
    assert!(!harness.stat(1).attributes.is_zero());
    harness.kernel_cache.acls.on_request(INO, false);
    assert!(harness.stat(1).attributes.is_zero());
    harness.expect_nothing(); // An invalidation could supersede that reply.
    harness.kernel_cache.acls.on_request(INO, false);
    assert!(harness.stat(1).attributes.is_zero(), "the second ACL may have come later");
    let found = harness.cache_policy(&lookup(), Reply::Entry(attributes(1)));
    assert!(found.attributes.is_zero(), "a lookup keeps the ACL");
    assert!(!harness.stat(1).attributes.is_zero());
}

#[test]
fn new_directories_start_slowly_after_contention() {
    let ttl = |harness: &mut Harness, parent| {
        let lookup = Request::Lookup { parent: InodeId(parent), name: b"a".to_vec() };
        harness.cache_policy(&lookup, Reply::Absent).entry.as_millis()
    };
    let mut harness = old_kernel();
    assert_eq!(ttl(&mut harness, 20), 1000);
    harness.recall(1, ALL);
    harness.settle();
    assert_eq!([20, 21].map(|parent| ttl(&mut harness, parent)), [1000, 0]);
    harness.now = harness.now + Duration::from_millis(100);
    assert_eq!(ttl(&mut harness, 21), 80);
    harness.wait(Duration::from_secs(20));
    harness.settle();
    assert_eq!([21, 22].map(|parent| ttl(&mut harness, parent)), [1000, 1000]);
}

#[test]
fn changed_dentry_does_not_wait_for_its_batch() {
    let mut harness = new_kernel();
    harness.cache_files(5);
    harness.recall(1, ALL);
    let _batch = harness.kernel_cache.poll_task().unwrap();
    let (id, _) = harness.kernel_cache.names.unleased.in_directory(ROOT).last().unwrap();
    for _ in 0..2 {
        harness.kernel_cache.names.unleased.on_changed(harness.now, id);
        harness.kernel_cache.advance(harness.now);
    }
    harness.expire(1);
    assert!(harness.kernel_cache.names.unleased.get(id).is_none());
    assert_eq!(harness.kernel_cache.poll_task(), None);
}
