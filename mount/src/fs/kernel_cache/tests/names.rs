//! Recalls of dentries without FUSE_NOTIFY_INC_EPOCH.

use super::*;

const DONE: [CacheOutput; 1] = [CacheOutput::RecallDone { id: 1 }];

fn without_epochs() -> Harness {
    let mut harness = Harness::new();
    harness.kernel_cache.set_can_forget_all_names(false);
    harness.names = Some(Time::NEVER);
    harness.cache_policy(&lookup(), Reply::Entry(attributes(1)));
    harness
}

fn name(name: &str) -> Invalidation {
    Invalidation::Name { directory: ROOT, name: Name::new(name).unwrap() }
}

#[test]
fn recall_does_not_wait_for_other_or_invalidated_names() {
    let mut harness = without_epochs();
    harness.submit(&create());
    harness.recall(1, name("other"));
    harness.complete_invalidation(KernelInvalidation::Inode { ino: ROOT });
    assert_eq!(harness.poll(), DONE.into_iter().next());
    for what in [name("a"), Invalidation::Names { directory: ROOT }] {
        harness.recall(1, what);
        assert_eq!(harness.settle(), DONE);
    }
}

#[test]
fn unchanged_names_are_expired_but_never_removed() {
    let entry = entry_invalidation(ROOT, "a");
    let mut harness = without_epochs();
    harness.recall(1, Invalidation::Names { directory: ROOT });
    assert_eq!(harness.settle(), [], "this kernel can only wait");

    let mut harness = without_epochs();
    harness.kernel_cache.ttls.dentries.can_expire = true;
    harness.lookups = 2;
    harness.cache_policy(&lookup(), Reply::Entry(attributes(1)));
    harness.recall(1, Invalidation::Names { directory: ROOT });
    assert_eq!(harness.settle(), [], "the lookup may still renew the dentry");
    harness.wait(limits::RECALL_WAIT_MAX);
    assert!(harness.kernel_cache.expires_only(&entry));
    assert_eq!(harness.settle(), DONE);
}

#[test]
fn names_beyond_the_limits_are_still_recalled() {
    for in_one_directory in [true, false] {
        let mut harness = without_epochs();
        for number in 2..600 {
            let parent = if in_one_directory { ROOT } else { InodeId(number) };
            let name = number.to_string().into_bytes();
            harness.cache_policy(&Request::Lookup { parent, name }, Reply::Absent);
        }
        harness.recall(1, name("a"));
        harness.expect(KernelInvalidation::Inode { ino: ROOT });
        harness.expect(entry_invalidation(ROOT, "a"));
    }
}

#[test]
fn new_directories_start_slowly_after_contention() {
    let ttl = |harness: &mut Harness, parent| {
        let lookup = Request::Lookup { parent: InodeId(parent), name: b"a".to_vec() };
        harness.cache_policy(&lookup, Reply::Absent).entry.as_millis()
    };
    let mut harness = without_epochs();
    assert_eq!(ttl(&mut harness, 20), 1000);
    harness.recall(1, Invalidation::Names { directory: ROOT });
    harness.settle();
    assert_eq!([20, 21].map(|parent| ttl(&mut harness, parent)), [1000, 0]);
    harness.now = harness.now + Duration::from_millis(100);
    assert_eq!(ttl(&mut harness, 21), 80);
    harness.now = seconds(120);
    assert_eq!([21, 22].map(|parent| ttl(&mut harness, parent)), [1000, 1000]);
}
