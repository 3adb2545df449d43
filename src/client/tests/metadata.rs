//! Tests of the metadata cache and its delegations: cache hits, recalls, lease expiry, reclaim,
//! stale replies, and lazy reporting of opens.

use dfs_proto::posix::xattr::{ACCESS_ACL, XattrName};
use dfs_proto::wire::message::Recall;
use dfs_proto::wire::namespace::{NewKind, RenameMode};

use super::*;

pub(super) fn name(text: &str) -> Name {
    Name::new(text.as_bytes()).unwrap()
}

fn lookup(text: &str) -> Call {
    Call::Query(Query::Lookup { parent: DIRECTORY, name: name(text) })
}

pub(super) fn stat(ino: InodeId) -> Call {
    Call::Query(Query::Attributes { ino })
}

fn list(after: u64, limit: u32) -> Call {
    Call::Query(Query::ReadDirectory { ino: DIRECTORY, after: Cookie(after), limit })
}

/// Creates a directory, or creates and opens a file. `write` also requests a write delegation.
pub(super) fn create_in(parent: InodeId, text: &str, kind: NewKind, write: bool) -> Call {
    Call::Op(Op::Create {
        parent,
        name: name(text),
        keep_open: kind == NewKind::File,
        kind,
        mode: 0o755,
        uid: 0,
        gid: 0,
        exclusive: true,
        acquire_write: write,
        umask: 0,
    })
}

fn create(text: &str) -> Call {
    create_in(DIRECTORY, text, NewKind::File, false)
}

fn unlink(text: &str) -> Call {
    Call::Op(Op::Unlink { parent: DIRECTORY, name: name(text) })
}

pub(super) fn rename(parent: InodeId, from: &str, to: &str) -> Call {
    let from_name = name(from);
    let to_name = name(to);
    let mode = RenameMode::Replace;
    Call::Op(Op::Rename { from_parent: parent, from_name, to_parent: parent, to_name, mode })
}

fn open(ino: InodeId, sequence: u64) -> Call {
    Call::Query(Query::Open { ino, sequence })
}

fn release(ino: InodeId, sequence: u64) -> Call {
    Call::Query(Query::Release { ino, sequence })
}

fn is_open_report(request: &Request) -> bool {
    matches!(request, Request::Query(Query::Open { .. }))
}

fn is_release(request: &Request) -> bool {
    matches!(request, Request::Query(Query::Release { .. }))
}

/// The sequence of operations (false) and open reports (true) sent so far.
fn changes_and_reports(world: &World) -> Vec<bool> {
    let all = world.log.iter().map(|(_, request)| request);
    all.filter(|request| is_open_report(request) || is_operation(request))
        .map(is_open_report)
        .collect()
}

pub(super) fn is_recalled(request: &Request) -> bool {
    matches!(request, Request::Recalled { .. })
}

impl World {
    /// A caching client, with the files `a`, `b` and `c` in addition to the nameless `INO`.
    fn caching() -> World {
        let mut world = World::start(true, false);
        for (text, ino) in [("a", 10), ("b", 11), ("c", 12)] {
            world.names.insert(name(text), InodeId(ino));
            world.files.insert(InodeId(ino), File::default());
        }
        world.run_for(Duration::from_millis(10));
        world
    }

    /// The traffic counters, without the cache statistics.
    fn messages(&self) -> Counters {
        Counters {
            metadata_hits: 0,
            metadata_misses: 0,
            content_hits: 0,
            content_misses: 0,
            ..self.core.counters()
        }
    }

    /// Runs the call and returns the number of control requests it took. Tolerates `NotFound`.
    pub(super) fn cost(&mut self, call: Call) -> u64 {
        let before = self.core.counters().control_requests;
        let text = format!("{call:?}");
        if let Err(status) = self.call(call) {
            assert_eq!(status, Status::NotFound, "{text}");
        }
        self.core.counters().control_requests - before
    }

    pub(super) fn recall(&mut self, number: u64, items: Vec<Recall>) {
        self.notice(Notice::Recall { term: Term(self.term), number, items });
    }

    pub(super) fn recall_inode(&mut self, number: u64, ino: InodeId) {
        self.recall(number, vec![Recall::Inode { ino, keep: Delegation::NONE }]);
    }

    /// Acknowledges all pending invalidations, as the mount would, and returns them.
    pub(super) fn confirm_invalidations(&mut self) -> Vec<Invalidation> {
        let all = std::mem::take(&mut self.invalidated);
        all.iter().for_each(|(id, _)| self.core.on_invalidated(self.now, *id));
        self.drain();
        all.into_iter().map(|(_, what)| what).collect()
    }

    /// Delivers the held replies, and keeps holding later ones.
    pub(super) fn deliver_held_replies(&mut self) {
        for (link, frame) in self.held_replies.replace(Vec::new()).unwrap() {
            self.deliver(link, frame);
        }
    }

    /// Delivers the held replies, and stops holding.
    pub(super) fn release_replies(&mut self) {
        for (link, frame) in self.held_replies.take().unwrap_or_default() {
            self.core.on_link(self.now, LinkEvent::Received { link, frame });
        }
        // Drain last, so that replies to new requests do not overtake the held ones.
        self.drain();
    }
}

#[test]
fn cache_hits_send_no_messages() {
    let mut world = World::caching();
    world.write(WriteAt::Offset(0), random_bytes(100_000, 1)).unwrap();
    world.read(0, 1 << 20).unwrap();
    world.call(Call::Query(Query::ReadLink { ino: INO })).unwrap();
    assert_eq!(world.cost(lookup("a")), 1);
    assert_eq!(world.cost(lookup("x")), 2, "the second miss also prefetches the listing");
    assert_eq!(world.cost(list(0, 512)), 0);
    let before = world.messages();
    for _ in 0..3 {
        for call in [
            lookup("a"),
            lookup("x"),
            lookup("b"),
            lookup("y"),
            stat(InodeId(10)),
            stat(INO),
            list(0, 512),
            list(11, 512),
        ] {
            assert_eq!(world.cost(call), 0);
        }
        assert_eq!(world.cost(Call::Query(Query::ReadLink { ino: INO })), 0);
        assert_eq!(world.read(0, 1 << 20).unwrap(), random_bytes(100_000, 1));
        assert_eq!(world.read(50_000, 1 << 20).unwrap(), random_bytes(100_000, 1)[50_000..]);
        assert_eq!((world.cost(open(INO, 1)), world.cost(release(INO, 2))), (0, 0));
    }
    assert_eq!(world.messages(), before);
    let Ok(Reply::Query(QueryReply::Directory { entries, end, .. })) = world.call(list(10, 1))
    else {
        panic!()
    };
    assert_eq!(
        (entries.len(), entries[0].name.clone(), entries[0].attributes_valid, end),
        (1, name("b"), true, false)
    );
    assert!(world.core.lifetime(INO).is_some() && world.core.listing_lifetime(DIRECTORY).is_some());
}

#[test]
fn absent_xattrs_are_served_from_cache() {
    let mut world = World::caching();
    let get_xattr =
        |ino, name: &[u8]| Call::Query(Query::Xattr { ino, name: XattrName::new(name).unwrap() });
    let absent = |result| matches!(result, Err(Status::NoData));
    let is_present = |result: Result<Reply, Status>| match result {
        Ok(Reply::Query(QueryReply::Xattr(value))) => value == b"value"[..],
        _ => false,
    };
    // The leader is queried if the inode is not cached, or if the attribute's flag bit is set.
    assert!(is_present(world.call(get_xattr(InodeId(10), CAPABILITY))));
    for ino in [10, 12] {
        assert_eq!(world.cost(stat(InodeId(ino))), 1);
    }
    let before = world.messages();
    for name in [CAPABILITY, ACCESS_ACL, b"user.a"] {
        assert!(absent(world.call(get_xattr(InodeId(10), name))));
    }
    assert!(absent(world.call(get_xattr(InodeId(12), ACCESS_ACL))));
    let listed = world.call(Call::Query(Query::Xattrs { ino: InodeId(10) }));
    assert!(matches!(listed, Ok(Reply::Query(QueryReply::Xattrs(names))) if names.is_empty()));
    assert_eq!(world.messages(), before);
    for name in [CAPABILITY, b"user.a"] {
        assert!(is_present(world.call(get_xattr(InodeId(12), name))));
    }
    // The cached absence is valid only while the client holds the delegation.
    world.recall_inode(1, InodeId(10));
    assert!(is_present(world.call(get_xattr(InodeId(10), CAPABILITY))));
}

#[test]
fn reply_without_grant_is_not_cached() {
    let mut world = World::caching();
    world.cost(lookup("a"));
    world.grants = Delegation::NONE;
    let listing = 1; // The second miss prefetches the listing.
    assert_eq!((world.cost(lookup("b")), world.cost(lookup("b"))), (1 + listing, 1));
    assert_eq!((world.cost(stat(INO)), world.cost(stat(INO))), (1, 1));
    assert_eq!(world.core.lifetime(INO), None);
    assert_eq!(world.cost(lookup("a")), 0);
}

#[test]
fn kernel_may_not_cache_entry_being_changed_elsewhere() {
    let mut world = World::caching();
    let valid_until = |world: &World, text: &str, reported: u64| {
        world.core.name_lifetime(DIRECTORY, &name(text), Some(InodeId(reported)))
    };
    let absent = |world: &World, text: &str| world.core.name_lifetime(DIRECTORY, &name(text), None);
    world.cost(list(0, 512));
    assert!(
        valid_until(&world, "a", 10).is_some()
            && valid_until(&world, "a", 11).is_none()
            && absent(&world, "a").is_none()
    );
    assert!(absent(&world, "x").is_some() && world.core.listing_lifetime(DIRECTORY).is_some());
    world.recall(1, vec![Recall::Name { directory: DIRECTORY, name: name("a") }]);
    world.confirm_invalidations();
    // The leader replies without grants, because `a` is being removed.
    world.grants = Delegation::NONE;
    assert_eq!((world.cost(lookup("a")), world.cost(list(0, 512))), (1, 1));
    assert!(valid_until(&world, "a", 10).is_none() && valid_until(&world, "b", 11).is_some());
    assert_eq!(world.core.listing_lifetime(DIRECTORY), None);
    // Once it is removed, the next grant shows that the change is over.
    world.names.remove(&name("a"));
    world.grants = Delegation::READ.with(Delegation::NAMES);
    assert_eq!(world.cost(lookup("a")), 1);
    assert!(absent(&world, "a").is_some() && world.core.listing_lifetime(DIRECTORY).is_some());
    // The same applies to attributes.
    let version = world.call(stat(InodeId(11))).map(|reply| match reply {
        Reply::Query(QueryReply::Attributes(attributes)) => attributes.version,
        other => panic!("{other:?}"),
    });
    let version = version.unwrap();
    assert!(world.core.attributes_lifetime(InodeId(11), version).is_some());
    assert_eq!(world.core.attributes_lifetime(InodeId(11), version + 1), None);
}

#[test]
fn recall_is_selective_and_waits_for_invalidation() {
    let mut world = World::caching();
    world.cost(list(0, 512));
    world.recall(1, vec![Recall::Name { directory: DIRECTORY, name: name("a") }]);
    assert_eq!(
        (world.core.lifetime(DIRECTORY), world.core.listing_lifetime(DIRECTORY)),
        (None, None)
    );
    assert_eq!(world.core.name_lifetime(DIRECTORY, &name("a"), Some(InodeId(10))), None);
    assert!(
        world.core.name_lifetime(DIRECTORY, &name("b"), Some(InodeId(11))).is_some(),
        "the other entries stay cached"
    );
    assert_eq!(world.count(is_recalled), 0);
    world.recall(1, vec![Recall::Name { directory: DIRECTORY, name: name("a") }]);
    assert_eq!(
        world.confirm_invalidations(),
        [Invalidation::Name { directory: DIRECTORY, name: name("a") }],
        "a duplicate recall is ignored"
    );
    assert_eq!(world.count(is_recalled), 1);
    assert_eq!((world.cost(lookup("b")), world.cost(lookup("y"))), (0, 0));
    // The leader repeats the recall, as if the acknowledgment had been lost.
    world.recall(1, vec![Recall::Name { directory: DIRECTORY, name: name("a") }]);
    world.confirm_invalidations();
    assert_eq!(world.count(is_recalled), 2);
    assert_eq!(world.cost(list(0, 512)), 1);
    world.recall_inode(2, InodeId(11));
    assert_eq!(world.core.lifetime(InodeId(11)), None);
    assert_eq!((world.cost(stat(InodeId(10))), world.cost(stat(InodeId(11)))), (0, 1));
    world.confirm_invalidations();
    assert_eq!(world.count(is_recalled), 3);
    // One entry with uncached attributes makes the whole listing a miss.
    world.recall_inode(3, InodeId(12));
    world.confirm_invalidations();
    assert_eq!((world.cost(list(0, 512)), world.cost(list(0, 512))), (1, 0));
}

#[test]
fn entry_being_changed_elsewhere_is_not_cached() {
    let mut world = World::caching();
    world.cost(lookup("a"));
    world.recall(1, vec![Recall::Name { directory: DIRECTORY, name: name("a") }]);
    world.confirm_invalidations();
    world.grants = Delegation::NONE;
    let listing = 1; // The second miss prefetches the listing.
    assert_eq!(world.cost(lookup("a")), 1 + listing);
    world.names.remove(&name("a"));
    assert_eq!(
        world.call(lookup("a")).err(),
        Some(Status::NotFound),
        "the stale entry must not be cached despite the `NAMES` delegation"
    );
}

#[test]
fn cache_is_unusable_after_lease_expiry_until_renewed() {
    let mut world = World::caching();
    world.cost(lookup("a"));
    world.nodes[0].unresponsive = true;
    world.run_for(limits::SESSION_LEASE - limits::SESSION_MARGIN - limits::SESSION_RENEW_INTERVAL);
    assert_eq!(world.cost(lookup("a")), 0);
    world.run_for(limits::SESSION_RENEW_INTERVAL);
    assert!(world.core.lifetime(InodeId(10)).is_some_and(|until| until < world.now));
    let token = world.submit(lookup("a"));
    world.drain();
    assert!(!world.done.contains_key(&token), "the lookup goes to the leader");
    world.nodes[0].unresponsive = false;
    world.wait(token).unwrap();
    world.run_for(Duration::from_secs(3));
    assert_eq!(world.cost(lookup("a")), 0, "the delegations survived");
    world.era = 2;
    world.run_for(Duration::from_secs(2));
    let gone = world.confirm_invalidations();
    assert!(
        gone.contains(&Invalidation::Inode { ino: InodeId(10) })
            && gone.contains(&Invalidation::Names { directory: DIRECTORY })
    );
    assert_eq!((world.cost(lookup("a")), world.cost(lookup("a"))), (1, 0));
}

#[test]
fn new_leader_extends_reclaimed_delegations() {
    let mut world = World::caching();
    world.cost(lookup("a"));
    world.cost(open(INO, 1));
    world.kill(0);
    (world.leader, world.term, world.era) = (2, 2, 0);
    world.run_for(Duration::from_millis(1500));
    let reported = |request: &Request| match request {
        Request::Query(Query::Reclaim { term: Term(2), open, delegations, last: true }) => {
            open == &[(INO, 1)]
                && delegations.contains(&(InodeId(10), Delegation::READ.with(Delegation::NAMES)))
        }
        _ => false,
    };
    assert_eq!(world.count(reported), 1);
    let until = world.core.lifetime(InodeId(10)).unwrap();
    world.run_for(Duration::from_millis(500));
    assert_eq!(
        world.core.lifetime(InodeId(10)),
        Some(until),
        "the lease is not extended while the leader waits for reclaims"
    );
    assert_eq!(world.cost(lookup("a")), 0);
    world.era = 1;
    world.run_for(Duration::from_millis(300));
    assert!(world.core.lifetime(InodeId(10)).unwrap() > until);
    assert_eq!(world.cost(lookup("a")), 0);
}

#[test]
fn reclaim_includes_pending_invalidations() {
    let mut world = World::caching();
    world.cost(lookup("a"));
    world.recall_inode(1, InodeId(10));
    world.kill(0);
    (world.leader, world.term, world.era) = (2, 2, 0);
    world.run_for(Duration::from_millis(1500));
    let reported = |request: &Request| {
        matches!(
        request, Request::Query(Query::Reclaim { term: Term(2), delegations, .. })
        if delegations.contains(&(InodeId(10), Delegation::READ)))
    };
    assert_eq!(world.count(reported), 1, "the new leader must recall the inode again");
}

#[test]
fn recall_repeats_invalidation_pending_from_earlier_term() {
    let mut world = World::caching();
    world.cost(lookup("a"));
    world.recall_inode(1, DIRECTORY);
    // While the kernel is still invalidating, a new leader recalls the same directory.
    let slow = std::mem::take(&mut world.invalidated);
    world.term = 2;
    world.recall_inode(1, DIRECTORY);
    for invalidated in [slow, std::mem::take(&mut world.invalidated)] {
        let names = Invalidation::Names { directory: DIRECTORY };
        assert!(invalidated.iter().any(|(_, what)| *what == names));
    }
}

#[test]
fn expired_delegations_are_not_reclaimed() {
    let mut world = World::caching();
    world.cost(lookup("a"));
    world.nodes.iter_mut().for_each(|node| node.unresponsive = true);
    world.run_for(limits::SESSION_LEASE);
    world.kill(0);
    world.nodes.iter_mut().for_each(|node| node.unresponsive = false);
    (world.leader, world.term, world.era) = (2, 2, 0);
    world.run_for(Duration::from_secs(3));
    let reported = |request: &Request| {
        matches!(
        request, Request::Query(Query::Reclaim { term: Term(2), delegations, .. })
        if !delegations.is_empty())
    };
    assert_eq!(
        world.count(reported),
        0,
        "expired delegations may have been canceled, so they must not be reclaimed"
    );
    assert!(world.confirm_invalidations().contains(&Invalidation::Inode { ino: InodeId(10) }));
    world.era = 1;
    world.run_for(Duration::from_secs(1));
    assert_eq!((world.cost(lookup("a")), world.cost(lookup("a"))), (1, 0));
}

#[test]
fn own_changes_update_cache() {
    let mut world = World::caching();
    world.cost(list(0, 512));
    world.call(create("new")).unwrap();
    let Ok(Reply::Query(QueryReply::Attributes(attrs))) = world.call(lookup("new")) else {
        panic!()
    };
    assert_eq!(attrs.ino, world.names[&name("new")]);
    assert_eq!((world.cost(lookup("new")), world.cost(lookup("y"))), (0, 0));
    assert_eq!(world.cost(list(0, 512)), 1, "only the leader knows the new entry's readdir cookie");
    world.call(unlink("a")).unwrap();
    assert_eq!((world.cost(lookup("a")), world.cost(lookup("b"))), (0, 0));
    world.call(rename(DIRECTORY, "b", "a")).unwrap();
    assert_eq!(world.call(lookup("b")).err(), Some(Status::NotFound));
    let Ok(Reply::Query(QueryReply::Attributes(attrs))) = world.call(lookup("a")) else { panic!() };
    assert_eq!(attrs.ino, InodeId(11));
    world.write(WriteAt::Offset(0), b"bytes").unwrap();
    let before = world.messages();
    let Ok(Reply::Query(QueryReply::Attributes(attrs))) = world.call(stat(INO)) else { panic!() };
    assert_eq!((attrs.size, world.messages()), (5, before));
}

#[test]
fn rename_to_new_name_keeps_rest_of_cache() {
    let mut world = World::caching();
    world.cost(list(0, 512));
    assert_eq!(world.cost(open(InodeId(12), 1)), 0);
    let reclaims = world.reclaims;
    world.call(rename(DIRECTORY, "a", "new")).unwrap();
    assert_eq!((world.cost(lookup("b")), world.cost(stat(InodeId(12)))), (0, 0));
    assert_eq!(world.reclaims, reclaims, "no new reclaim is needed");
}

#[test]
fn own_change_in_flight_bypasses_cache() {
    let mut world = World::caching();
    world.files.insert(DIRECTORY, File::default());
    world.cost(list(0, 512));
    world.held_replies = Some(Vec::new());
    let change = world.submit(unlink("a"));
    let queries = [lookup("a"), stat(InodeId(10)), stat(DIRECTORY), list(0, 512)]
        .map(|call| world.submit(call));
    world.drain();
    assert!(world.done.is_empty(), "queries affected by the pending unlink must bypass the cache");
    assert_eq!(world.cost(lookup("b")), 0);
    world.release_replies();
    world.wait(change).unwrap();
    assert_eq!(world.wait(queries[0]).err(), Some(Status::NotFound));
    assert_eq!(world.cost(lookup("a")), 0);
}

#[test]
fn timed_out_change_bypasses_cache_until_resolved() {
    let mut world = World::caching();
    world.cost(list(0, 512));
    world.nodes[0].unresponsive = true;
    let change = world.submit(unlink("a"));
    assert_eq!(world.wait(change).err(), Some(Status::TimedOut));
    world.nodes[0].unresponsive = false;
    world.replies_to_drop = u32::MAX;
    world.run_for(limits::CLIENT_BACKOFF_MAX);
    world.call(Call::Query(Query::Space)).unwrap(); // finds the leader again
    assert_eq!(
        (world.cost(lookup("a")), world.cost(lookup("a"))),
        (1, 1),
        "lookups must bypass the cache while the timed-out unlink may still run"
    );
    assert_eq!(world.core.listing_lifetime(DIRECTORY), None);
    world.names.remove(&name("a"));
    world.replies_to_drop = 0;
    world.run_for(Duration::from_secs(12));
    assert_eq!(
        world.cost(lookup("a")),
        1,
        "entries cached while the unlink's outcome was unknown must be dropped"
    );
    assert_eq!(world.call(lookup("a")).err(), Some(Status::NotFound));
    assert!(world.core.listing_lifetime(DIRECTORY).is_some());
}

#[test]
fn late_reply_does_not_resurrect_unlinked_entry() {
    unlink_before_reply_to(lookup("f"));
    unlink_before_reply_to(list(0, 512));
}

fn unlink_before_reply_to(query: Call) {
    let mut world = World::with_writeback();
    let ino = world.create_delegated(DIRECTORY, "f", NewKind::File);
    // The directory is delegated, but the file's attributes are not cached.
    let cache = &mut world.core.cluster.cache;
    cache.delegations.grant_write(DIRECTORY);
    cache.delegated_dirs.add_empty(DIRECTORY, DIRECTORY);
    cache.delegated_dirs.create(DIRECTORY, &name("f"), ino, FileKind::File);
    cache.delegations.invalidate_attributes(ino);
    world.held_replies = Some(Vec::new());
    let query = world.submit(query);
    world.drain();
    assert!(!world.done.contains_key(&query), "the query must miss the cache");
    world.call(unlink("f")).unwrap();
    assert!(world.names.contains_key(&name("f")), "the unlink is still in the journal");
    // Another session's access recalls the directory before the reply arrives.
    let keep = Delegation::READ.with(Delegation::NAMES);
    world.recall(1, vec![Recall::Inode { ino: DIRECTORY, keep }]);
    world.confirm_invalidations();
    world.release_replies();
    world.wait(query).unwrap();
    assert_eq!(world.call(lookup("f")).err(), Some(Status::NotFound));
}

#[test]
fn replies_from_earlier_term_are_not_cached() {
    let mut world = World::caching();
    world.cost(lookup("a"));
    world.recall_inode(1, InodeId(10));
    world.confirm_invalidations();
    world.held_replies = Some(Vec::new());
    let token = world.submit(stat(InodeId(10)));
    world.drain();
    // A message from the next leader arrives first.
    (world.core.cluster.requests.session.term, world.term) = (Term(9), 9);
    world.release_replies();
    world.wait(token).unwrap();
    assert_eq!(world.core.lifetime(InodeId(10)), None);
}

#[test]
fn open_and_close_are_reported_on_recall() {
    let mut world = World::caching();
    world.cost(stat(INO));
    assert_eq!(world.cost(open(INO, 1)), 0);
    let grants = std::mem::take(&mut world.grants);
    world.held_replies = Some(Vec::new());
    world.recall_inode(1, INO);
    world.confirm_invalidations();
    assert_eq!(
        (world.count(is_open_report), world.count(is_recalled)),
        (1, 0),
        "the open must be reported before the recall is acknowledged"
    );
    world.release_replies();
    assert_eq!(world.count(is_recalled), 1);
    // Under a new delegation, the close is not reported until the next recall.
    world.grants = grants;
    assert_eq!(world.cost(stat(INO)), 1);
    assert_eq!(
        (world.cost(release(INO, 2)), world.cost(open(INO, 3)), world.cost(release(INO, 4))),
        (0, 0, 0)
    );
    world.recall_inode(2, INO);
    world.confirm_invalidations();
    assert_eq!((world.count(is_open_report), world.count(is_release)), (1, 1));
    let late = |request: &Request| {
        matches!(request, Request::Query(Query::Release { ino: INO, sequence: 3.. }))
    };
    assert_eq!(world.count(late), 1);
    // Without a delegation, opens and closes are reported immediately.
    world.grants = Delegation::NONE;
    assert_eq!((world.cost(open(INO, 5)), world.cost(release(INO, 6))), (1, 1));
}

#[test]
fn late_acknowledgment_does_not_cover_newer_open() {
    let mut world = World::caching();
    world.cost(stat(INO));
    assert_eq!(world.cost(open(INO, 1)), 0);
    world.held_replies = Some(Vec::new());
    world.recall_inode(1, INO);
    let late = world.held_replies.take().unwrap();
    let costs = [release(INO, 2), stat(INO), open(INO, 3)].map(|call| world.cost(call));
    assert_eq!(costs, [1, 1, 0]);
    for (link, frame) in late {
        world.deliver(link, frame);
    }
    world.confirm_invalidations();
    world.recall_inode(2, INO);
    assert_eq!(world.count(is_open_report), 2);
}

#[test]
fn open_is_reported_before_write_recall_completes() {
    let mut world = World::with_writeback();
    world.cost(stat(INO));
    assert_eq!(world.cost(open(INO, 1)), 0);
    world.core.cluster.cache.delegations.grant_write(INO);
    world.held_replies = Some(Vec::new());
    world.recall_inode(1, INO);
    world.confirm_invalidations();
    // Acknowledge the delegation return, but not the open report that follows.
    world.deliver_held_replies();
    assert_eq!((world.count(is_open_report), world.count(is_recalled)), (1, 0));
    world.release_replies();
    assert_eq!(world.count(is_recalled), 1);
}

#[test]
fn open_is_reported_before_own_unlink() {
    let mut world = World::caching();
    world.cost(list(0, 512));
    assert_eq!(world.cost(open(InodeId(10), 1)), 0);
    world.call(unlink("a")).unwrap();
    assert_eq!(changes_and_reports(&world), [true, false]);
    assert_eq!(
        world.cost(release(InodeId(10), 2)),
        1,
        "the close of an unlinked file is reported immediately"
    );
    // The close of a file that still has a link is not reported until the unlink.
    world.call(create("new")).unwrap();
    let new = world.names[&name("new")];
    assert_eq!(world.cost(release(new, 3)), 0);
    world.call(unlink("new")).unwrap();
    world.run_for(Duration::from_millis(1));
    assert_eq!(world.count(is_release), 2);
}

/// The name is not cached, so it could refer to any open file.
#[test]
fn unlink_of_unknown_name_reports_all_opens_first() {
    let mut world = World::caching();
    let files = limits::RECLAIM_ITEMS_MAX as u64 + 1;
    for ino in (100..100 + files).map(InodeId) {
        world.files.insert(ino, File::default());
        world.cost(stat(ino));
        assert_eq!(world.cost(open(ino, 1)), 0);
    }
    world.held_replies = Some(Vec::new());
    let unlinks = world.submit(unlink("a"));
    world.drain();
    // The reply to the first report arrives last.
    let late = world.held_replies.as_mut().unwrap().remove(0);
    world.release_replies();
    assert_eq!(world.count(is_operation), 0);
    world.held_replies = Some(vec![late]);
    world.release_replies();
    world.wait(unlinks).unwrap();
    let order = changes_and_reports(&world);
    assert_eq!((order.len() as u64, order.last()), (files + 1, Some(&false)));
}

#[test]
fn stale_close_does_not_cancel_newer_open() {
    let mut world = World::caching();
    world.cost(list(0, 512));
    assert_eq!((world.cost(open(InodeId(10), 3)), world.cost(release(InodeId(10), 2))), (0, 0));
    world.call(unlink("a")).unwrap();
    assert_eq!(changes_and_reports(&world), [true, false]);
}

#[test]
fn release_is_retried_until_accepted() {
    let mut world = World::caching();
    world.cost(list(0, 512));
    world.call(create("new")).unwrap();
    let new = world.names[&name("new")];
    assert_eq!(world.cost(release(new, 1)), 0);
    world.nodes[0].busy = true;
    world.call(unlink("new")).unwrap();
    world.run_for(limits::OP_TIMEOUT + Duration::from_secs(1));
    world.nodes[0].busy = false;
    let refused = world.count(is_release);
    world.run_for(Duration::from_secs(1));
    assert_eq!(world.count(is_release), refused + 1);
}

#[test]
fn non_caching_client_ignores_recalls() {
    let mut world = World::new();
    world.recall_inode(1, INO);
    assert_eq!(world.count(is_recalled), 0);
    world.call(stat(INO)).unwrap();
}

#[test]
fn surplus_delegations_are_returned_after_invalidation() {
    let mut world = World::caching();
    world.delegations_max = 10;
    world.run_for(limits::SESSION_RENEW_INTERVAL);
    for n in 100..120 {
        world.files.insert(InodeId(n), File::default());
        world.cost(stat(InodeId(n)));
    }
    let is_return = |request: &Request| matches!(request, Request::ReturnDelegations { .. });
    assert_eq!(world.count(is_return), 0);
    let invalidated = world.confirm_invalidations();
    assert!(invalidated.contains(&Invalidation::Inode { ino: InodeId(100) }));
    assert!(world.count(is_return) >= 1);
    assert_eq!(
        world.cost(stat(InodeId(119))),
        u64::from(invalidated.contains(&Invalidation::Inode { ino: InodeId(119) }))
    );
    assert_eq!((world.cost(stat(InodeId(100))), world.cost(stat(InodeId(100)))), (1, 0));
}

#[test]
fn lowered_limit_returns_oldest_delegations_in_batches() {
    let mut world = World::caching();
    for ino in (100..1600).map(InodeId) {
        world.files.insert(ino, File::default());
        assert_eq!(world.cost(stat(ino)), 1);
    }
    world.delegations_max = 100;
    world.run_for(limits::SESSION_RENEW_INTERVAL);
    let is_inode = |what: &&Invalidation| matches!(what, Invalidation::Inode { .. });
    let mut drop_part = || world.confirm_invalidations().iter().filter(is_inode).count();
    // The directory adds one delegation. A quarter of the new limit is left free.
    let first = limits::INVALIDATIONS_IN_FLIGHT_MAX;
    let all = 1500 + 1 - 75;
    assert_eq!([drop_part(), drop_part(), drop_part()], [first, all - first, 0]);
    let oldest = InodeId(100);
    let newest = InodeId(1599);
    assert_eq!([newest, oldest, oldest].map(|ino| world.cost(stat(ino))), [0, 1, 0]);
}

#[test]
fn low_delegation_limit_disables_prefetch() {
    let mut world = World::caching();
    world.delegations_max = 1000;
    world.run_for(limits::SESSION_RENEW_INTERVAL);
    (0..100).for_each(|number| assert_eq!(world.cost(lookup(&number.to_string())), 1));
}

#[test]
fn stale_layout_is_reloaded() {
    let mut world = World::caching();
    world.write(WriteAt::Offset(0), random_bytes(50_000, 1)).unwrap();
    world.read(0, 50_000).unwrap();
    world.recall_inode(1, INO);
    world.confirm_invalidations();
    // Another client writes.
    let other = Patch {
        at: WriteAt::Offset(0),
        length: 3,
        source: Source::Inline(Bytes::from_static(b"new")),
    };
    let file = world.files.get_mut(&INO).unwrap();
    file.patch(other);
    file.version.data += 1;
    assert_eq!(world.cost(stat(INO)), 1);
    let mut expected = random_bytes(50_000, 1);
    expected[..3].copy_from_slice(b"new");
    let before = world.messages();
    assert_eq!(world.read(0, 50_000).unwrap(), expected);
    assert_eq!(world.read(0, 50_000).unwrap(), expected);
    assert_eq!(world.messages().control_requests - before.control_requests, 1);
    // Another client's compaction moves the data. The failed fetch makes the client reload the
    // layout.
    let bytes = Bytes::from(expected.clone());
    let hash = ChunkHash::of(&bytes);
    world.nodes.iter_mut().for_each(|node| {
        node.chunks.clear();
        node.chunks.insert(hash, bytes.clone());
    });
    let location = ChunkLocation {
        hash,
        length: 50_000,
        upload_id: dfs_proto::types::UploadId { session: SessionId(1), counter: 1 },
        holders: vec![NodeId(101)],
    };
    world.locations.insert(hash, location);
    let file = world.files.get_mut(&INO).unwrap();
    file.extents =
        vec![Extent { offset: 0, length: 50_000, source: Source::Chunk { hash, offset: 0 } }];
    file.version.layout += 1;
    world.core.calls.data.chunks.cache = crate::chunks::cache::ChunkCache::new(0);
    assert_eq!(world.read(0, 50_000).unwrap(), expected);
}
