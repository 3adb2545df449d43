//! Coherence of the files that clients cache through their directory's delegation.

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_node::node::Node;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::level::Level;
use dfs_proto::posix::xattr::ACCESS_ACL;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, InodeId, ROOT};
use dfs_proto::wire::namespace::{NewKind, Op, Query, QueryReply, RenameMode, SetAttributes};

use crate::calls::{acl, create_delegated, fork, get_acl, name, remove_tree, set_xattr, write};
use crate::plan::Plan;
use crate::run::Run;
use crate::with_seeds;
use crate::world::network::{Pid, Speed};
use crate::world::{Death, MILLISECOND, SECOND};

/// Below 32, a client fetches pages after its first miss.
const DELEGATIONS_MAX: u32 = 31;
const FILES_PER_DIRECTORY: u64 = 24;

/// The model of one file.
#[derive(Clone, Debug)]
struct File {
    parent: InodeId,
    text: String,
    ino: InodeId,
    mode: u16,
    bytes: Bytes,
    /// The user that its ACL names, if it has one.
    acl_user: Option<u32>,
}

impl File {
    fn lookup(&self) -> Call {
        Call::Query(Query::Lookup { parent: self.parent, name: name(&self.text) })
    }

    fn read(&self) -> Call {
        Call::Read { ino: self.ino, range: ByteRange { offset: 0, length: 1 << 20 } }
    }

    fn rename_to(&self, to: &File) -> Call {
        Call::Op(Op::Rename {
            from_parent: self.parent,
            from_name: name(&self.text),
            to_parent: to.parent,
            to_name: name(&to.text),
            mode: RenameMode::Replace,
        })
    }

    fn unlink(&self) -> Call {
        Call::Op(Op::Unlink { parent: self.parent, name: name(&self.text) })
    }
}

struct Scenario {
    run: Run,
    /// The last one is never a mount.
    clients: [Pid; 3],
    directories: Vec<InodeId>,
    files: Vec<File>,
    names: u64,
}

impl Scenario {
    fn new(seed: u64, bug: Option<InjectedBug>) -> Self {
        let speed = Speed { latency_ns: 50_000, jitter_ns: 500_000, ns_per_byte: 1 };
        let plan = Plan {
            nodes: vec![256 << 20; 3],
            zones: vec![""; 3],
            replicas: 2,
            clients: 3,
            mounts: seed.is_multiple_of(2),
            older_nodes: 0,
            speed,
            ..Plan::basic(seed).without_faults()
        };
        let mut run = Run::new(plan, bug);
        run.world.caches = true;
        run.world.delegations_max = DELEGATIONS_MAX;
        run.form();
        run.run_until(60 * SECOND, "raising the level", |run| {
            let is_low = |(_, node): (Pid, &Node)| node.map().level < Level::OWN;
            run.world.nodes().any(is_low).then(|| "a node is at an older level".into())
        });
        let clients = [0, 1, 2].map(|client| run.start_client(client));
        run.run_for(3 * SECOND);
        let mut this = Scenario { run, clients, directories: vec![], files: vec![], names: 0 };
        for text in ["a", "b"] {
            let parent = this.run.create(clients[2], ROOT, text, NewKind::Directory);
            this.directories.push(parent);
            for _ in 0..FILES_PER_DIRECTORY {
                let mut file = this.create(clients[2], parent);
                file.acl_user = [None, Some(1), Some(2)][this.files.len() % 3];
                if let Some(user) = file.acl_user {
                    let set = set_xattr(file.ino, ACCESS_ACL, acl(file.mode, user));
                    this.run.call(clients[2], set).expect("an ACL");
                }
                this.files.push(file);
            }
        }
        this.add_fork();
        this
    }

    fn below(&mut self, bound: usize) -> usize {
        self.run.world.random.below(bound as u64) as usize
    }

    fn new_name(&mut self) -> String {
        self.names += 1;
        self.names.to_string()
    }

    /// Inline data, or a chunk.
    fn new_bytes(&mut self, length_min: usize) -> Bytes {
        let length = [40, 40, 20_000][self.below(3)].max(length_min);
        self.run.world.random.bytes(length).into()
    }

    fn create(&mut self, client: Pid, parent: InodeId) -> File {
        let (text, bytes) = (self.new_name(), self.new_bytes(0));
        let ino = create_delegated(&mut self.run, client, parent, &text, NewKind::File);
        self.run.call(client, write(ino, &bytes)).expect("a write");
        File { parent, text, ino, mode: 0o644, bytes, acl_user: None }
    }

    /// Adds a fork of the first directory as the last.
    fn add_fork(&mut self) {
        let source = self.directories[0];
        self.run.call(self.clients[2], fork(source, ROOT, name("fork"))).expect("a fork");
        let root = self.run.list(self.clients[2], ROOT).expect("a listing");
        let parent = root.iter().find(|entry| entry.name == name("fork")).unwrap().attributes.ino;
        self.directories.push(parent);
        let entries = self.run.list(self.clients[2], parent).expect("a listing");
        for file in self.files.clone().into_iter().filter(|file| file.parent == source) {
            let entry = entries.iter().find(|entry| entry.name == name(&file.text)).unwrap();
            self.files.push(File { parent, ino: entry.attributes.ino, ..file });
        }
    }

    fn verify(&mut self, client: Pid, file: &File) {
        let found = self.run.call(client, file.lookup());
        let expected = (file.ino, file.mode, file.bytes.len() as u64);
        assert!(
            matches!(&found, Ok(Reply::Query(QueryReply::Attributes(found)))
                if (found.ino, found.mode, found.size) == expected),
            "stale lookup of {} by {client}: {found:?} instead of {expected:?}",
            file.text
        );
        self.verify_data(client, file, "stale data");
        if !self.is_mount(client) {
            let found = match self.run.call(client, get_acl(file.ino)) {
                Ok(Reply::Query(QueryReply::Xattr(value))) => Some(value),
                Err(Status::NoData) => None,
                other => panic!("getxattr returned {other:?}"),
            };
            let expected = file.acl_user.map(|user| acl(file.mode, user));
            assert_eq!(found, expected, "stale ACL of {} on {client}", file.text);
        }
    }

    /// The kernel model has no extended attributes.
    fn is_mount(&self, client: Pid) -> bool {
        (0..3).any(|at| self.clients[at] == client && self.run.plan.is_mount(at))
    }

    fn verify_data(&mut self, client: Pid, file: &File, complaint: &str) {
        let read = self.run.call(client, file.read());
        let is_right = matches!(&read, Ok(Reply::Bytes(bytes)) if *bytes == file.bytes);
        assert!(is_right, "{complaint} in {} on {client}: {:?}", file.text, read.map(|_| ()));
    }

    /// Makes a change, while all clients look up other files and so fetch pages.
    fn call_amid_lookups(&mut self, client: Pid, call: Call) {
        let text = format!("{call:.60?}");
        let mut lookups = Vec::new();
        let mut change = None;
        for turn in 0..8 {
            let (reader, file) = (self.below(3), self.below(self.files.len()));
            // The last client may be partitioned.
            if reader < 2 {
                lookups.push(self.run.send(self.clients[reader], self.files[file].lookup()));
            }
            if turn == 3 {
                change = Some(self.run.send(client, call.clone()));
            }
            let pause = self.run.world.random.below(MILLISECOND / 2);
            self.run.run_for(pause);
        }
        let result = self.run.wait(change.expect("it was sent"));
        result.unwrap_or_else(|status| panic!("{text} returned {status}"));
        lookups.into_iter().for_each(|token| _ = self.run.wait(token));
    }

    /// Changes the file in a random way. It may be replaced by a new one.
    fn change(&mut self, client: Pid, at: usize) {
        let old = self.files[at].clone();
        let directory = self.below(self.directories.len());
        let moved =
            File { parent: self.directories[directory], text: self.new_name(), ..old.clone() };
        self.files[at] = match self.below(8) {
            0 | 1 => {
                let bytes = self.new_bytes(old.bytes.len());
                self.call_amid_lookups(client, write(old.ino, &bytes));
                File { bytes, ..old }
            }
            2 if !self.is_mount(client) => {
                let user = old.acl_user.map_or(1, |user| user + 1);
                self.call_amid_lookups(client, set_xattr(old.ino, ACCESS_ACL, acl(old.mode, user)));
                File { acl_user: Some(user), ..old }
            }
            2 | 3 => {
                let (ino, mode) = (old.ino, old.mode ^ 0o040);
                let set = SetAttributes { mode: Some(mode), ..SetAttributes::default() };
                let chmod = Op::SetAttributes { ino, set, required_owner: None };
                self.call_amid_lookups(client, Call::Op(chmod));
                File { mode, ..old }
            }
            4 => {
                self.call_amid_lookups(client, old.rename_to(&moved));
                moved
            }
            5 => {
                let link = Op::Link { ino: old.ino, parent: moved.parent, name: name(&moved.text) };
                self.call_amid_lookups(client, Call::Op(link));
                self.call_amid_lookups(client, old.unlink());
                moved
            }
            6 => {
                let new = self.create(client, moved.parent);
                self.call_amid_lookups(client, new.rename_to(&old));
                File { parent: old.parent, text: old.text, ..new }
            }
            _ => {
                self.call_amid_lookups(client, old.unlink());
                self.create(client, old.parent)
            }
        };
    }

    fn set_partitioned(&mut self, is_partitioned: bool) {
        let client = self.run.plan.client_host(2);
        for (from, to) in (0..3).flat_map(|node| [(node, client), (client, node)]) {
            match is_partitioned {
                true => self.run.world.block(from, to),
                false => self.run.world.unblock(from, to),
            }
        }
    }

    fn round(&mut self, kills_leader: bool) {
        let at = self.below(self.files.len());
        let before = self.files[at].clone();
        for client in self.clients {
            for _ in 0..8 {
                let other = self.below(self.files.len());
                self.verify(client, &self.files[other].clone());
            }
            self.verify(client, &before);
        }
        let reader = self.clients[2];
        self.run.call(reader, Call::Open { ino: before.ino }).expect("an open");
        let is_partitioned = !kills_leader && self.below(16) == 0;
        if is_partitioned {
            self.run.call(reader, Call::Flush).expect("a flush");
            self.set_partitioned(true);
        }
        if kills_leader {
            let leader = self.run.world.nodes().find(|(_, node)| node.leader_term().is_some());
            self.run.world.kill(leader.expect("a leader").0, Death::Killed);
        }
        // The state of the inode that the reader has open.
        let mut open = before.clone();
        for _ in 0..1 + self.below(2) {
            let writer = self.below(if is_partitioned { 2 } else { 3 });
            self.change(self.clients[writer], at);
            if self.files[at].ino == open.ino {
                open = self.files[at].clone();
            }
        }
        // Long enough for an unlinked file to be freed.
        let pause = [0, 3 * SECOND / 2][self.below(2)];
        self.run.run_for(pause);
        if is_partitioned {
            self.set_partitioned(false);
        }
        let after = self.files[at].clone();
        self.verify_data(reader, &open, "lost or stale data of an open file");
        for client in self.clients {
            self.verify(client, &after);
            if after.text != before.text {
                let found = self.run.call(client, before.lookup());
                assert!(matches!(found, Err(Status::NotFound)), "stale lookup: {found:?}");
            }
        }
        self.run.call(reader, Call::Close { ino: before.ino }).expect("a close");
    }

    /// A client moves a file that it has open out of the covered directories, and another client
    /// unlinks it.
    fn move_open_file(&mut self) {
        let (reader, at) = (self.clients[2], self.below(self.files.len()));
        let old = self.files[at].clone();
        self.verify(reader, &old);
        self.run.call(reader, Call::Open { ino: old.ino }).expect("an open");
        let moved = File { parent: ROOT, text: self.new_name(), ..old.clone() };
        // Without this lookup, the rename might replace any file, so all opens would be reported.
        self.run.call(reader, moved.lookup()).expect_err("the name is new");
        self.run.call(reader, old.rename_to(&moved)).expect("a rename");
        self.run.call(self.clients[0], moved.unlink()).expect("an unlink");
        self.run.run_for(3 * SECOND / 2);
        self.verify_data(reader, &moved, "lost or stale data of an open file");
        self.run.call(reader, Call::Close { ino: old.ino }).expect("a close");
        self.files[at] = self.create(reader, old.parent);
    }

    /// Removes the fork while one of its files is open.
    fn remove_fork(&mut self) {
        let parent = self.directories.pop().expect("the fork");
        let removed: Vec<File> = self.files.extract_if(.., |file| file.parent == parent).collect();
        let reader = self.clients[2];
        removed.iter().for_each(|file| self.verify(reader, file));
        let Some(open) = removed.last() else { return };
        self.run.call(reader, Call::Open { ino: open.ino }).expect("an open");
        let remover = self.run.start_client(3);
        self.run.call(remover, remove_tree(ROOT, name("fork"))).expect("a removal");
        self.run.run_for(3 * SECOND);
        self.verify_data(reader, open, "lost or stale data of an open file");
        self.run.call(reader, Call::Close { ino: open.ino }).expect("a close");
        // Applications on mounts leave some files open, and any one of them keeps the whole fork.
        for mount in (0..2).filter(|client| self.run.plan.is_mount(*client)).collect::<Vec<_>>() {
            self.run.call(self.clients[mount], Call::Close { ino: ROOT }).expect("an exit");
        }
        self.run.run_until(90 * SECOND, "freeing the fork", |run| {
            run.namespace().exists(open.ino).then(|| "the closed file exists".into())
        });
    }
}

/// Clients change files that all of them cache through their directories. After each change, every
/// client must see the new state. One client is sometimes partitioned, and the leader dies once.
pub fn change_covered_files(seed: u64, bug: Option<InjectedBug>) {
    let mut scenario = Scenario::new(seed, bug);
    for round in 0..48 {
        scenario.round(round == 32);
        if round % 6 == 0 {
            scenario.move_open_file();
        }
    }
    scenario.remove_fork();
    let Scenario { run, clients, .. } = scenario;
    run.checks.check_all_invariants(&run.world);
    assert!(clients.iter().all(|pid| run.world.traffic.contains_key(&(*pid, "Files"))));
}

#[test]
fn changes_reach_clients_that_cache_whole_directories() {
    with_seeds(4, |seed| change_covered_files(seed, None));
}

/// The standard workloads and faults, with clients that fetch pages all the time.
#[test]
fn random_plans_with_pages_of_files() {
    let mut pages = 0;
    with_seeds(6, |seed| {
        let mut run = Run::new(Plan::realistic(seed), None);
        (run.world.caches, run.world.delegations_max) = (true, DELEGATIONS_MAX / 2);
        run.run_all_phases();
        let sent = run.world.traffic.iter().filter(|((_, kind), _)| *kind == "Files");
        pages += sent.map(|(_, sent)| sent.frames).sum::<u64>();
    });
    assert!(pages > 0);
}
