//! Cost of short-lived files and directories. Their creation and removal cancel out in the client's
//! journal, so the leader only learns that the parent directory changed.

use std::collections::{BTreeMap, BTreeSet};

use dfs_proto::wire::namespace::RenameMode;

use super::*;

const FILES: u64 = 3000;

impl Cluster {
    fn change(&mut self, client: Pid, op: Op) {
        self.call(client, Call::Op(op));
    }

    fn create_and_write(&mut self, client: Pid, parent: InodeId, text: &str) -> InodeId {
        let ino = self.add_inode(client, create_op(parent, text, NewKind::File, true));
        self.write(client, ino, 0, &content(ino.0, 1000));
        ino
    }

    /// Returns a cluster, a client, and a directory delegated to that client.
    fn with_delegation(seed: u64) -> (Cluster, Pid, InodeId) {
        let mut cluster = Cluster::new(seed, 3);
        let client = cluster.writeback_client();
        let own = cluster.add_inode(client, create_op(ROOT, "own", NewKind::Directory, true));
        (cluster, client, own)
    }
}

/// Runs `work` every millisecond, and asserts that it causes almost no traffic or log entries.
fn assert_coalesced(work: impl Fn(&mut Cluster, Pid, InodeId, u64)) {
    let (mut cluster, client, own) = Cluster::with_delegation(60);
    let (control, bulk, entries) = cluster.costs(client, |cluster| {
        for number in 0..FILES {
            work(cluster, client, own, number);
            cluster.run.run_for(MILLISECOND);
        }
        cluster.run.run_for(3 * SECOND);
    });
    let sent = cluster.run.world.traffic.iter().filter(|((pid, _), _)| *pid == client);
    let bytes: u64 = sent.map(|(_, sent)| sent.bytes).sum();
    println!("{control} requests with {bytes} bytes, {entries} entries");
    assert!(control.max(entries) < FILES / 50 && bulk == 0, "{control}, {bulk}, {entries}");
    assert!(bytes < 20 * FILES, "{bytes} bytes");
}

#[test]
fn temporary_file_is_coalesced() {
    assert_coalesced(|cluster, client, parent, _| {
        let ino = cluster.create_and_write(client, parent, "temporary");
        cluster.call(client, Call::Close { ino });
        cluster.change(client, Op::Unlink { parent, name: name("temporary") });
    });
}

#[test]
fn empty_temporary_file_is_coalesced() {
    assert_coalesced(|cluster, client, parent, _| {
        let ino = cluster.add_inode(client, create_op(parent, "lock", NewKind::File, true));
        cluster.call(client, Call::Close { ino });
        cluster.change(client, Op::Unlink { parent, name: name("lock") });
    });
}

/// Models tmpfile(3).
#[test]
fn file_unlinked_before_use_is_coalesced() {
    assert_coalesced(|cluster, client, parent, _| {
        let ino = cluster.add_inode(client, create_op(parent, "temporary", NewKind::File, true));
        cluster.change(client, Op::Unlink { parent, name: name("temporary") });
        cluster.write(client, ino, 0, &content(1, 1000));
        assert_eq!(cluster.read(client, ino, 0, 1000), content(1, 1000));
        cluster.call(client, Call::Close { ino });
    });
}

#[test]
fn temporary_directory_is_coalesced() {
    assert_coalesced(|cluster, client, own, _| {
        let parent = cluster.add_inode(client, create_op(own, "d", NewKind::Directory, true));
        let ino = cluster.create_and_write(client, parent, "file");
        cluster.call(client, Call::Close { ino });
        cluster.change(client, Op::Unlink { parent, name: name("file") });
        cluster.change(client, Op::Rmdir { parent: own, name: name("d") });
    });
}

#[test]
fn file_unlinked_after_lookup_can_be_opened() {
    let (mut cluster, client, parent) = Cluster::with_delegation(61);
    let ino = cluster.create_and_write(client, parent, "lock");
    cluster.call(client, Call::Close { ino });
    cluster.change(client, Op::Unlink { parent, name: name("lock") });
    cluster.call(client, Call::Open { ino });
    assert_eq!(cluster.read(client, ino, 0, 1000), content(ino.0, 1000));
}

/// Maps (parent, name) to (inode, is a directory).
type Tree = BTreeMap<(InodeId, String), (InodeId, bool)>;

fn listing(ino: InodeId) -> Query {
    Query::ReadDirectory { ino, after: Cookie(0), limit: 512 }
}

fn tree_at_leader(cluster: &Cluster, top: InodeId) -> Tree {
    let mut tree = Tree::new();
    let mut directories = vec![top];
    while let Some(directory) = directories.pop() {
        let answer = cluster.leader().namespace().query(&listing(directory));
        let Ok(QueryReply::Directory { entries, .. }) = answer else { panic!("{answer:?}") };
        for entry in entries {
            let is_directory = entry.attributes.kind == dfs_proto::types::FileKind::Directory;
            let text = String::from_utf8_lossy(entry.name.as_bytes()).into_owned();
            tree.insert((directory, text), (entry.attributes.ino, is_directory));
            directories.extend(is_directory.then_some(entry.attributes.ino));
        }
    }
    tree
}

/// Applies a random change to both the cluster and `tree`.
fn change_at_random(
    cluster: &mut Cluster,
    client: Pid,
    top: InodeId,
    tree: &mut Tree,
    open: &mut BTreeSet<InodeId>,
    random: &mut Random,
) {
    let below = tree.values().filter(|(_, is_directory)| *is_directory).map(|(ino, _)| *ino);
    let directories: Vec<InodeId> = below.chain([top]).collect();
    let mut place = || {
        let directory = directories[random.below(directories.len() as u64) as usize];
        (directory, random.below(3).to_string())
    };
    let at = place();
    let to = place();
    let parent = at.0;
    let own = name(&at.1);
    let to_name = name(&to.1);
    let is_free = !tree.contains_key(&to);
    match (tree.get(&at).copied(), random.below(20)) {
        (None, roll) => {
            let is_directory = roll < 6 && directories.len() < 3;
            let kind = if is_directory { NewKind::Directory } else { NewKind::File };
            let ino = cluster.add_inode(client, create_op(parent, &at.1, kind, true));
            open.extend((!is_directory).then_some(ino));
            tree.insert(at, (ino, is_directory));
        }
        (Some((ino, _)), 0) => {
            let set = SetAttributes { mode: Some(0o700), ..SetAttributes::default() };
            cluster.change(client, Op::SetAttributes { ino, set, required_owner: None });
        }
        (Some((ino, true)), _) if tree.keys().any(|(directory, _)| *directory == ino) => {}
        (Some((_, true)), _) => {
            cluster.change(client, Op::Rmdir { parent, name: own });
            tree.remove(&at);
        }
        (Some(file), 1) if is_free => {
            let from_parent = parent;
            let to_parent = to.0;
            let mode = RenameMode::Replace;
            let rename = Op::Rename { from_parent, from_name: own, to_parent, to_name, mode };
            cluster.change(client, rename);
            tree.remove(&at);
            tree.insert(to, file);
        }
        (Some(file), 2) if is_free => {
            cluster.change(client, Op::Link { ino: file.0, parent: to.0, name: to_name });
            tree.insert(to, file);
        }
        (Some(_), _) => {
            cluster.change(client, Op::Unlink { parent, name: own });
            tree.remove(&at);
        }
    }
    while random.chance(2, 3)
        && let Some(ino) = open.pop_last()
    {
        cluster.call(client, Call::Close { ino });
    }
}

#[test]
fn leader_sees_only_past_states_and_converges() {
    for seed in 0..12 {
        let (mut cluster, client, top) = Cluster::with_delegation(seed);
        let mut random = Random::new(seed);
        let mut tree = Tree::new();
        let mut open = BTreeSet::new();
        let mut history = BTreeSet::from([Tree::new()]);
        for _ in 0..2500 {
            change_at_random(&mut cluster, client, top, &mut tree, &mut open, &mut random);
            history.insert(tree.clone());
            cluster.run.run_for(random.below(1 + seed * MILLISECOND / 2));
            assert!(history.contains(&tree_at_leader(&cluster, top)), "seed {seed}");
        }
        let Reply::Query(shown) = cluster.call(client, Call::Query(listing(top))) else { panic!() };
        cluster.run.run_for(2 * SECOND);
        assert_eq!(tree_at_leader(&cluster, top), tree, "seed {seed}");
        let namespace = cluster.leader().namespace();
        assert_eq!(namespace.query(&listing(top)), Ok(shown), "seed {seed}");
        namespace.check_invariants();
    }
}
