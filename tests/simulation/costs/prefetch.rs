//! Metadata prefetch: listings, entries and attributes that clients fetch before they are needed.

use super::*;

const DIRECTORIES: u64 = 40;
const FILES_PER_DIRECTORY: u64 = 10;

/// Creates directories of small files, and returns their parent.
fn create_tree(cluster: &mut Cluster) -> InodeId {
    let writer = cluster.client();
    let top = cluster.add_inode(writer, create_op(ROOT, "top", NewKind::Directory, false));
    for directory in 0..DIRECTORIES {
        let text = format!("d{directory}");
        let inner = cluster.add_inode(writer, create_op(top, &text, NewKind::Directory, false));
        for number in 0..FILES_PER_DIRECTORY {
            let text = format!("f{number}");
            let ino = cluster.add_inode(writer, create_op(inner, &text, NewKind::File, false));
            cluster.write(writer, ino, 0, &content(ino.0, 5000));
            cluster.close(writer, ino);
        }
    }
    // Wait until the directories no longer count as recently modified.
    cluster.run.run_for(20 * SECOND);
    top
}

pub(super) fn list(cluster: &mut Cluster, client: Pid, ino: InodeId) -> Vec<InodeId> {
    let query = Query::ReadDirectory { ino, after: Cookie(0), limit: 512 };
    match cluster.call(client, Call::Query(query)) {
        Reply::Query(QueryReply::Directory { entries, end: true, .. }) => {
            entries.iter().map(|entry| entry.attributes.ino).collect()
        }
        other => panic!("expected a listing, got {other:?}"),
    }
}

#[test]
fn tree_scan_prefetches_listings() {
    let mut cluster = Cluster::new(21, 3);
    let top = create_tree(&mut cluster);
    let reader = cluster.caching_client();
    let before = cluster.counters(reader);
    for directory in list(&mut cluster, reader, top) {
        for ino in list(&mut cluster, reader, directory) {
            assert_eq!(cluster.read(reader, ino, 0, 64 << 10), content(ino.0, 5000));
        }
    }
    let after = cluster.counters(reader);
    let waited = after.metadata_misses - before.metadata_misses;
    assert!(waited <= 4, "{waited} of {DIRECTORIES} listings were not prefetched");
    let (control, _) = cluster.requests_since(reader, before);
    let files = DIRECTORIES * FILES_PER_DIRECTORY;
    assert!(control <= DIRECTORIES + 30, "{control} requests for {files} files");
}

#[test]
fn repeated_lookups_prefetch_the_directory() {
    let mut cluster = Cluster::new(22, 3);
    let writer = cluster.client();
    let top = cluster.add_inode(writer, create_op(ROOT, "top", NewKind::Directory, false));
    for number in 0..300 {
        let text = format!("f{number}");
        let ino = cluster.add_inode(writer, create_op(top, &text, NewKind::File, false));
        cluster.close(writer, ino);
    }
    cluster.run.run_for(20 * SECOND);
    let reader = cluster.caching_client();
    let lookup =
        |number: u32| Call::Query(Query::Lookup { parent: top, name: name(&format!("f{number}")) });
    let calls: Vec<Call> = (0..300).map(lookup).collect();
    let (control, _) = cluster.requests_for(reader, &calls);
    assert!(control <= 8, "{control} requests for 300 names");
    assert_eq!(cluster.requests_for(reader, &[lookup(300)]), (0, 0), "a cached negative lookup");
}

/// Listing a directory recalls its delegation. If the holder is unresponsive, it is evicted and
/// loses its uncommitted changes, which a prefetch must not cause.
#[test]
fn prefetch_skips_delegated_directories() {
    let mut cluster = Cluster::new(23, 3);
    let top = create_tree(&mut cluster);
    let reader = cluster.caching_client();
    let worker = cluster.writeback_client();
    let directories = list(&mut cluster, reader, top);
    let own = directories[4];
    for number in 0..4 {
        cluster.add_inode(worker, create_op(own, &format!("new{number}"), NewKind::File, true));
    }
    cluster.run.run_for(SECOND);
    let is_delegated = |cluster: &Cluster| cluster.leader().namespace().writer(own).is_some();
    assert!(is_delegated(&cluster));
    // Each listing widens the prefetch window.
    for directory in &directories[..3] {
        list(&mut cluster, reader, *directory);
        cluster.run.run_for(SECOND);
    }
    assert!(is_delegated(&cluster), "prefetch recalled the delegation");
    assert!(list(&mut cluster, reader, own).len() > FILES_PER_DIRECTORY as usize);
}

/// The kernel requests a directory's attributes after every change to its entries.
#[test]
fn unlink_reply_includes_parent_attributes() {
    let mut cluster = Cluster::new(33, 3);
    let creator = cluster.client();
    let client = cluster.caching_client();
    let names: Vec<String> = (0..3).map(|_| cluster.create(creator).1).collect();
    let getattr = Call::Query(Query::Attributes { ino: ROOT });
    assert_eq!(cluster.requests_for(client, std::slice::from_ref(&getattr)), (1, 0));
    for text in names {
        let unlink = Call::Op(Op::Unlink { parent: ROOT, name: name(&text) });
        assert_eq!(cluster.requests_for(client, &[unlink, getattr.clone()]), (1, 0), "{text}");
        let Reply::Query(QueryReply::Attributes(seen)) = cluster.call(client, getattr.clone())
        else {
            panic!("no attributes")
        };
        assert_eq!(seen, cluster.leader().namespace().attributes(ROOT).unwrap());
    }
}
