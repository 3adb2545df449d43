//! Cost of modifying and removing files created by another client. Delegations are acquired in
//! batches, so one request covers many files and directories.

use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::types::FileKind;
use dfs_proto::wire::namespace::{DirectoryEntry, LockWait, RenameMode, SetLock};

use super::*;

const DIRECTORIES: u64 = 40;
const FILES_PER_DIRECTORY: u64 = 10;
const FILES: u64 = DIRECTORIES * FILES_PER_DIRECTORY;

/// A tree of small files that `creator` created and still caches, and that `client` has listed.
struct Tree {
    cluster: Cluster,
    creator: Pid,
    client: Pid,
    top: InodeId,
    directories: Vec<(InodeId, Vec<InodeId>)>,
}

fn directory(number: u64) -> String {
    format!("d{number}")
}

fn file(number: u64) -> String {
    format!("f{number}")
}

fn tree(seed: u64) -> Tree {
    tree_with(seed, None)
}

/// Builds the tree. `bug` is a bug to inject into both clients.
fn tree_with(seed: u64, bug: Option<InjectedBug>) -> Tree {
    let mut cluster = Cluster::new(seed, 3);
    cluster.run.world.durability = Durability::Buffered;
    cluster.run.world.injected_bug = bug;
    let creator = cluster.writeback_client();
    let client = cluster.writeback_client();
    let create_delegated = |cluster: &mut Cluster, parent, text: &str, kind| {
        cluster.add_inode(creator, create_op(parent, text, kind, true))
    };
    let top = create_delegated(&mut cluster, ROOT, "top", NewKind::Directory);
    let mut directories = Vec::new();
    for number in 0..DIRECTORIES {
        let inner = create_delegated(&mut cluster, top, &directory(number), NewKind::Directory);
        let files = (0..FILES_PER_DIRECTORY).map(|number| {
            let ino = create_delegated(&mut cluster, inner, &file(number), NewKind::File);
            cluster.write(creator, ino, 0, &content(ino.0, 500));
            cluster.close(creator, ino);
            ino
        });
        directories.push((inner, files.collect()));
    }
    let mut tree = Tree { cluster, creator, client, top, directories };
    tree.cluster.run.run_for(5 * SECOND);
    // Recall the creator's directory delegations now, so that later listings need no recalls.
    tree.walk(|_, _, _, _| {});
    tree.cluster.run.run_for(5 * SECOND);
    tree
}

impl Tree {
    /// Visits all directories as `rm -r` and `chmod -R` do: lists each one before its files.
    /// Returns how many requests the client has sent.
    fn walk(&mut self, mut work: impl FnMut(&mut Cluster, u64, InodeId, &[InodeId])) -> u64 {
        let client = self.client;
        let top = self.top;
        let list = |cluster: &mut Cluster, ino| {
            let query = Query::ReadDirectory { ino, after: Cookie(0), limit: 512 };
            cluster.call(client, Call::Query(query));
        };
        let before = self.cluster.counters(client);
        list(&mut self.cluster, top);
        for (number, (inner, files)) in (0..).zip(&self.directories) {
            list(&mut self.cluster, *inner);
            work(&mut self.cluster, number, *inner, files);
        }
        self.cluster.call(client, Call::Flush);
        self.cluster.requests_since(client, before).0
    }

    /// Lists the tree through its creator. Returns the number of entries in each directory.
    fn look(&mut self) -> Vec<usize> {
        let creator = self.creator;
        let list = |cluster: &mut Cluster, ino| {
            let query = Query::ReadDirectory { ino, after: Cookie(0), limit: 512 };
            match cluster.run.call(creator, Call::Query(query)) {
                Ok(Reply::Query(QueryReply::Directory { entries, .. })) => entries,
                Err(Status::NotFound | Status::Stale) => Vec::new(),
                other => panic!("the listing is {other:?}"),
            }
        };
        let inner = list(&mut self.cluster, self.top);
        inner.iter().map(|one| list(&mut self.cluster, one.attributes.ino).len()).collect()
    }
}

#[test]
fn a_tree_of_another_mount_is_removed_with_few_requests() {
    let mut tree = tree(61);
    let client = tree.client;
    let top = tree.top;
    let requests = tree.walk(|cluster, number, inner, files| {
        for number in 0..files.len() as u64 {
            let name = name(&file(number));
            cluster.call(client, Call::Op(Op::Unlink { parent: inner, name }));
        }
        let name = name(&directory(number));
        cluster.call(client, Call::Op(Op::Rmdir { parent: top, name }));
    });
    println!("{requests} requests for {FILES} files in {DIRECTORIES} directories");
    assert_eq!(tree.look(), [0; 0]);
    // No directory is predicted from its sibling, so each needs a request for it and its files.
    assert!(requests <= FILES / 16 + 2 * DIRECTORIES, "{requests} requests for {FILES} files");
}

#[test]
fn attributes_of_files_of_another_mount_are_set_with_few_requests() {
    let mut tree = tree(62);
    let client = tree.client;
    let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
    let chmod = |ino| Call::Op(Op::SetAttributes { ino, set, required_owner: None });
    let requests = tree.walk(|cluster, _, inner, files| {
        cluster.call(client, chmod(inner));
        files.iter().for_each(|ino| _ = cluster.call(client, chmod(*ino)));
    });
    println!("{requests} requests for {FILES} files in {DIRECTORIES} directories");
    assert_eq!(tree.look(), [FILES_PER_DIRECTORY as usize; DIRECTORIES as usize]);
    for ino in tree.directories.iter().flat_map(|(_, files)| files) {
        assert_eq!(tree.cluster.leader().namespace().attributes(*ino).unwrap().mode, 0o600);
    }
    // The leader changes each directory's mode.
    assert!(requests <= FILES / 16 + 3 * DIRECTORIES, "{requests} requests for {FILES} files");
}

/// Models `chmod -R` on one mount followed by `ls -l` on another.
#[test]
fn stat_of_changed_files_recalls_in_batches() {
    let mut tree = tree(65);
    let creator = tree.creator;
    let client = tree.client;
    let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
    tree.walk(|cluster, _, _, files| {
        for &ino in files {
            cluster.call(client, Call::Op(Op::SetAttributes { ino, set, required_owner: None }));
        }
    });
    let files = tree.directories.iter().flat_map(|(_, files)| files.clone());
    let files: Vec<InodeId> = files.collect();
    let writers = tree.cluster.leader().namespace().writers().count();
    assert!(writers > files.len() / 2, "{writers} delegations were prefetched");
    let (_, _, entries) = tree.cluster.costs(creator, |cluster| {
        for &ino in &files {
            let answer = cluster.call(creator, Call::Query(Query::Attributes { ino }));
            assert!(matches!(answer, Reply::Query(QueryReply::Attributes(known))
                if known.mode == 0o600));
        }
    });
    assert!(entries <= FILES / 16, "{entries} log entries for {FILES} files");
}

/// The creator locks the files in the last directory, so no other client can get write delegations
/// for them.
fn lock_files(tree: &mut Tree) -> Vec<InodeId> {
    tree.walk(|_, _, _, _| {});
    let files = tree.directories.last().unwrap().1.clone();
    for &ino in &files {
        let kind = LockKind::Flock;
        let mode = Some(LockMode::Exclusive);
        let wait = LockWait::Never;
        let lock = SetLock { kind, key: 1, range: LockRange::WHOLE, mode, wait, pid: 1 };
        tree.cluster.call(tree.creator, Call::Lock { ino, lock });
    }
    tree.cluster.run.run_for(5 * SECOND);
    files
}

#[test]
fn injected_refusals_ignored() {
    let changes_are_seen = |bug| {
        let mut tree = tree_with(68, bug);
        let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
        lock_files(&mut tree).into_iter().all(|ino| {
            let chmod = Op::SetAttributes { ino, set, required_owner: None };
            tree.cluster.call(tree.client, Call::Op(chmod));
            tree.cluster.run.run_for(MILLISECOND);
            let seen = tree.cluster.call(tree.creator, Call::Query(Query::Attributes { ino }));
            matches!(seen, Reply::Query(QueryReply::Attributes(seen)) if seen.mode == 0o600)
        })
    };
    assert!(changes_are_seen(None) && !changes_are_seen(Some(InjectedBug::RefusalsIgnored)));
}

#[test]
fn refused_delegations_need_no_return() {
    let mut tree = tree(66);
    let client = tree.client;
    let files = lock_files(&mut tree);
    let set = SetAttributes { mode: Some(0o600), ..SetAttributes::default() };
    let (requests, _, entries) = tree.cluster.costs(client, |cluster| {
        for &ino in &files[..2] {
            cluster.call(client, Call::Op(Op::SetAttributes { ino, set, required_owner: None }));
        }
        cluster.run.run_for(100 * MILLISECOND);
    });
    assert_eq!(
        (requests, entries),
        (4, 2),
        "expected two logged chmods, and two other requests that are not logged"
    );
}

/// Models log rotation.
#[test]
fn delegation_is_returned_after_rename() {
    let mut cluster = Cluster::new(67, 3);
    cluster.run.world.durability = Durability::Buffered;
    let other = cluster.writeback_client();
    let client = cluster.writeback_client();
    let own = cluster.add_inode(client, create_op(ROOT, "own", NewKind::Directory, true));
    let log = cluster.add_inode(client, create_op(own, "log", NewKind::File, true));
    cluster.run.run_for(3 * SECOND);
    // This recalls the file's delegation, but not the directory's.
    cluster.call(other, Call::Query(Query::Attributes { ino: log }));
    let is_writer = |cluster: &Cluster| cluster.leader().namespace().writer(log).is_some();
    assert!(!is_writer(&cluster));
    // The price of that recall lapses meanwhile.
    cluster.run.run_for(2 * SECOND);
    for n in 0..5 {
        cluster.run.run_for(SECOND);
        cluster.write(client, log, n * 500, &content(n, 500));
    }
    cluster.close(client, log);
    let rename = Op::Rename {
        from_parent: own,
        from_name: name("log"),
        to_parent: own,
        to_name: name("log.1"),
        mode: RenameMode::Replace,
    };
    cluster.call(client, Call::Op(rename));
    let Program::Client(core) = &cluster.run.world.processes[&client].program else { panic!() };
    assert!(core.unflushed_inodes().contains(&log), "the client renames the file locally");
    while cluster.leader().namespace().attributes(log).unwrap().size < 2500 {
        cluster.run.run_for(MILLISECOND / 100);
    }
    assert!(
        is_writer(&cluster),
        "the client keeps the delegation after the commit, until the rename is flushed"
    );
    cluster.run.run_for(SECOND);
    assert!(!is_writer(&cluster));
}

#[test]
fn files_of_another_mount_are_replaced_with_few_requests() {
    let mut tree = tree(63);
    let client = tree.client;
    let requests = tree.walk(|cluster, _, inner, files| {
        for number in 0..files.len() as u64 {
            let new = cluster.add_inode(client, create_op(inner, "new", NewKind::File, true));
            cluster.close(client, new);
            let rename = Op::Rename {
                from_parent: inner,
                from_name: name("new"),
                to_parent: inner,
                to_name: name(&file(number)),
                mode: RenameMode::Replace,
            };
            cluster.call(client, Call::Op(rename));
        }
    });
    println!("{requests} requests for {FILES} files in {DIRECTORIES} directories");
    assert_eq!(tree.look(), [FILES_PER_DIRECTORY as usize; DIRECTORIES as usize]);
    assert!(requests <= FILES / 16 + 4 * DIRECTORIES, "{requests} requests for {FILES} files");
}

/// If the client kept unused delegations, other clients would have to wait for their recall.
#[test]
fn prefetched_delegations_are_returned_soon() {
    let mut tree = tree(64);
    let client = tree.client;
    let unlink = |parent, number| Call::Op(Op::Unlink { parent, name: name(&file(number)) });
    tree.walk(|cluster, number, inner, files| {
        if number < 10 {
            (0..files.len() as u64).for_each(|at| _ = cluster.call(client, unlink(inner, at)));
        }
    });
    let writers = |tree: &Tree| tree.cluster.leader().namespace().writers().count();
    assert!(writers(&tree) > 0);
    tree.cluster.run.run_for(15 * SECOND);
    assert_eq!(writers(&tree), 0);
}

/// Creates a tree with three subdirectories and ten files per directory.
fn create_tree(
    cluster: &mut Cluster,
    creator: Pid,
    parent: InodeId,
    text: &str,
    depth: u32,
) -> InodeId {
    let inner = cluster.add_inode(creator, create_op(parent, text, NewKind::Directory, true));
    for number in 0..FILES_PER_DIRECTORY {
        if depth > 0 && number % 4 == 0 {
            create_tree(cluster, creator, inner, &directory(number), depth - 1);
        }
        let ino = cluster.add_inode(creator, create_op(inner, &file(number), NewKind::File, true));
        cluster.write(creator, ino, 0, &content(ino.0, 500));
        cluster.close(creator, ino);
    }
    inner
}

/// Models `rm -r`. Returns the number of calls that waited for the cluster.
fn remove_all(cluster: &mut Cluster, client: Pid, ino: InodeId) -> u64 {
    let mut waits = 0;
    let mut call = |cluster: &mut Cluster, call| {
        // Kernel and application overhead per call.
        cluster.run.run_for(MILLISECOND / 20);
        let begun = cluster.run.world.now;
        let reply = cluster.call(client, call);
        waits += u64::from(cluster.run.world.now != begun);
        reply
    };
    let list = Call::Query(Query::ReadDirectory { ino, after: Cookie(0), limit: 512 });
    let Reply::Query(QueryReply::Directory { entries, .. }) = call(cluster, list) else { panic!() };
    let mut below = 0;
    for DirectoryEntry { name, attributes, .. } in entries {
        call(cluster, Call::Query(Query::Lookup { parent: ino, name: name.clone() }));
        if attributes.kind == FileKind::Directory {
            below += remove_all(cluster, client, attributes.ino);
            call(cluster, Call::Op(Op::Rmdir { parent: ino, name }));
        } else {
            call(cluster, Call::Op(Op::Unlink { parent: ino, name }));
        }
    }
    waits + below
}

/// The other mount still holds all directory delegations.
#[test]
fn removing_a_tree_delegated_elsewhere_rarely_waits() {
    let mut cluster = Cluster::new(69, 3);
    let creator = cluster.writeback_client();
    let client = cluster.writeback_client();
    let top = create_tree(&mut cluster, creator, ROOT, "top", 5);
    cluster.call(creator, Call::Flush);
    let waits = remove_all(&mut cluster, client, top);
    let directories = 364;
    let recalls = cluster.counters(creator).recalls;
    println!("{waits} waits and {recalls} recalls for {directories} directories");
    assert!(waits <= directories * 2 / 5, "{waits} waits for {directories} directories");
    assert!(recalls <= directories * 9 / 10, "{recalls} recalls");
}

#[test]
fn files_are_removed_locally_once_the_subdirectories_are_gone() {
    let mut cluster = Cluster::new(70, 3);
    let [creator, client] = [(); 2].map(|()| cluster.writeback_client());
    let top = cluster.add_inode(creator, create_op(ROOT, "top", NewKind::Directory, true));
    let mut waits_with_files = |files| {
        let parent = create_op(top, &format!("with{files}"), NewKind::Directory, true);
        let parent = cluster.add_inode(creator, parent);
        for number in 0..3 {
            create_tree(&mut cluster, creator, parent, &directory(number), 0);
        }
        for number in 0..files {
            let file = create_op(parent, &file(number), NewKind::File, true);
            let ino = cluster.add_inode(creator, file);
            cluster.close(creator, ino);
        }
        cluster.run.run_for(15 * SECOND);
        remove_all(&mut cluster, client, parent)
    };

    let [without, with] = [0, 40].map(&mut waits_with_files);
    assert!(with <= without + 3, "{with} waits with 40 more files, and {without} without");
}

#[test]
fn stat_recalls_only_one_directory() {
    let mut cluster = Cluster::new(70, 3);
    let creator = cluster.writeback_client();
    let client = cluster.writeback_client();
    let top = create_tree(&mut cluster, creator, ROOT, "top", 2);
    cluster.run.run_for(5 * SECOND);
    let writers = |cluster: &Cluster| cluster.leader().namespace().writers().count();
    let before = writers(&cluster);
    cluster.call(client, Call::Query(Query::Attributes { ino: top }));
    assert_eq!((before, writers(&cluster)), (13, 12));
}

/// One machine drops files into a directory, and another reads each one immediately.
#[test]
fn producer_commits_on_close_while_consumer_is_active() {
    let mut cluster = Cluster::new(71, 3);
    let creator = cluster.writeback_client();
    let client = cluster.writeback_client();
    let create_delegated = |cluster: &mut Cluster, number| {
        let ino = cluster.add_inode(creator, create_op(ROOT, &file(number), NewKind::File, true));
        cluster.write(creator, ino, 0, &content(number, 500));
        cluster.call(creator, Call::Close { ino });
        cluster.run.run_for(SECOND / 50);
        ino
    };
    let mut recalls = std::collections::BTreeSet::new();
    for number in 0..20 {
        let ino = create_delegated(&mut cluster, number);
        assert_eq!(cluster.read(client, ino, 0, 500), content(number, 500));
        recalls.insert(cluster.counters(creator).recalls);
    }
    assert_eq!(recalls.len(), 1, "only the first file is recalled");
    cluster.run.run_for(5 * SECOND);
    let unwanted = create_delegated(&mut cluster, 20);
    assert!(cluster.leader().namespace().writers().any(|(ino, _)| ino == unwanted));
}
