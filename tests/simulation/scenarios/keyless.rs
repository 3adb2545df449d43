//! A user without a key forks, snapshots and removes trees that another mount has just written,
//! while the leader fails. The user is root without capabilities, as in a container.

use std::cell::Cell;
use std::rc::Rc;

use dfs_client::{Call, Reply};
use dfs_mount::fs::translate::subtrees::Caller;
use dfs_proto::mount_commands::{FORK, REMOVE, SNAPDIR, SNAPSHOT, TOTALS};
use dfs_proto::status::Status;
use dfs_proto::types::{InodeId, ROOT};
use dfs_proto::wire::namespace::{NewKind, Op, QueryReply, RenameMode};

use crate::calls::{create, get_xattr, name, set_xattr};
use crate::kernel::Kernel;
use crate::plan::{Fault, LEADER, Plan};
use crate::run::Run;
use crate::with_seeds;
use crate::world::network::{Pid, Speed};
use crate::world::{Death, MILLISECOND, SECOND};

/// A directory in the root, with one file at `sub/file`.
#[derive(Clone, Copy)]
struct Tree {
    name: &'static str,
    file_owner: u32,
    file_mode: u16,
    fork_error: Option<Status>,
}

const TREES: [Tree; 3] = [
    Tree { name: "own", file_owner: 0, file_mode: 0o400, fork_error: None },
    Tree { name: "mixed", file_owner: 7, file_mode: 0o644, fork_error: Some(Status::NotPermitted) },
    Tree { name: "locked", file_owner: 0, file_mode: 0, fork_error: Some(Status::AccessDenied) },
];

async fn find(kernel: &Kernel, path: &str) -> Result<InodeId, Status> {
    kernel.walk(ROOT, &Vec::from_iter(path.split('/').map(name))).await
}

async fn announce(kernel: &Kernel, verb: &str, parent: InodeId, entry: &str) {
    kernel.call(set_xattr(parent, verb.as_bytes(), entry.to_string().into()), 1).await.unwrap();
}

/// The system calls of `dfs fork` and `dfs snapshot`.
async fn clone(
    kernel: &Kernel,
    verb: &str,
    source: InodeId,
    parent: InodeId,
    entry: &str,
) -> Result<(), Status> {
    announce(kernel, verb, parent, entry).await;
    kernel.list(source).await.unwrap();
    kernel.call(create(parent, entry, NewKind::Directory, 0), 1).await.map(drop)
}

/// Checks that a fork counts as removable exactly while it has no write-protected directory.
async fn check_protection(kernel: &Kernel, fork: &str) {
    let top = find(kernel, fork).await.unwrap();
    let parent = kernel.walk(top, &[name("sub")]).await.unwrap();
    let is_removable = async || match kernel.call(get_xattr(top, TOTALS.as_bytes()), 1).await {
        Ok(Reply::Query(QueryReply::Xattr(totals))) => totals.ends_with(b" 1"),
        other => panic!("{other:?}"),
    };
    assert!(is_removable().await);

    let mkdir = Op::create((parent, name("protected")), NewKind::Directory, (0o500, 0), (0, 0));
    kernel.call(Call::Op(mkdir), 1).await.unwrap();
    assert!(!is_removable().await);

    kernel.call(Call::Op(Op::Rmdir { parent, name: name("protected") }), 1).await.unwrap();
    assert!(is_removable().await);
}

impl Tree {
    async fn write(self, kernel: Kernel) {
        let top = kernel.make(ROOT, &name(self.name), NewKind::Directory).await;
        let sub = kernel.make(top, &name("sub"), NewKind::Directory).await;
        let file = Op::create(
            (sub, name("file")),
            NewKind::File,
            (self.file_mode, 0),
            (self.file_owner, 0),
        );
        kernel.call(Call::Op(file), 1).await.unwrap();
    }

    async fn run_commands(self, kernel: Kernel) {
        let top = find(&kernel, self.name).await.unwrap();
        let forked = clone(&kernel, FORK, top, ROOT, &format!("{}-fork", self.name)).await;
        assert_eq!(forked.err(), self.fork_error, "{}", self.name);

        if self.fork_error.is_none() {
            check_protection(&kernel, &format!("{}-fork", self.name)).await;
        }

        clone(&kernel, SNAPDIR, top, top, ".snap").await.unwrap();
        let snapdir = kernel.walk(top, &[name(".snap")]).await.unwrap();
        clone(&kernel, SNAPSHOT, top, snapdir, "announced").await.unwrap();
        kernel.make(snapdir, &name("plain"), NewKind::Directory).await;

        let refusal = (self.file_owner != 0).then_some(Status::NotPermitted);
        let kept = name(&format!("{}-kept", self.name));
        let promoted =
            kernel.rename(snapdir, &name("plain"), ROOT, &kept, RenameMode::Replace).await;
        assert_eq!(promoted.err(), refusal, "{}", self.name);
        announce(&kernel, REMOVE, ROOT, self.name).await;
        let removed = kernel.call(Call::Op(Op::Rmdir { parent: ROOT, name: name(self.name) }), 1);
        assert_eq!(removed.await.err(), refusal, "{}", self.name);
    }

    async fn check(self, kernel: Kernel) {
        let is_own = self.file_owner == 0;
        for (suffix, exists) in [
            ("-fork", self.fork_error.is_none()),
            ("-kept", is_own),
            ("", !is_own),
            ("/.snap/announced", !is_own),
        ] {
            let path = format!("{}{suffix}/sub/file", self.name);
            let expected = if exists { Ok(()) } else { Err(Status::NotFound) };
            assert_eq!(find(&kernel, &path).await.map(drop), expected, "{path}");
        }
    }
}

/// Runs a process to its end, and begins the fault at a random time after its start.
fn run_process(
    run: &mut Run,
    mount: Pid,
    fault: Option<Fault>,
    work: impl AsyncFnOnce(Kernel) + 'static,
) {
    let is_running = Rc::new(Cell::new(true));
    let flag = is_running.clone();
    run.world.mount(mount).start_process(async move |kernel| {
        work(kernel).await;
        flag.set(false);
    });
    run.call(mount, Call::Map).expect("a call that wakes the mount");
    if let Some(fault) = fault {
        let delay = run.world.random.below(20 * MILLISECOND);
        run.run_for(delay);
        run.begin(fault);
    }
    run.run_until(120 * SECOND, "a process", |_| is_running.get().then(|| "it is blocked".into()));
}

#[test]
fn keyless_commands_keep_their_rules_across_a_failover() {
    with_seeds(12, |seed| {
        let speed = Speed { latency_ns: 100_000, jitter_ns: 100_000, ns_per_byte: 1 };
        let (nodes, zones) = (vec![256 << 20; 3], vec![""; 3]);
        let plan = Plan::basic(seed).without_faults();
        let plan = Plan { nodes, zones, clients: 2, mounts: true, older_nodes: 0, speed, ..plan };
        let run = &mut Run::new(plan, None);
        run.form();
        let [writer, user] = [0, 1].map(|client| run.start_client(client));
        let caller = |_: &_| {
            // The whole cluster is also mounted read-only, and its root has a mount point.
            let root = vec![Vec::new()];
            Some(Caller {
                read_only_roots: root.clone(),
                above_mount_points: root,
                is_privileged: false,
            })
        };
        run.world.mount(user).identify_callers(caller);
        run.run_for(2 * SECOND);
        for (index, tree) in (0..).zip(TREES) {
            let crash = Fault::Crash { host: LEADER, death: Death::Killed, restart_after: SECOND };
            let fault = (seed % 4 == index).then_some(crash);
            run_process(run, writer, None, async move |kernel| tree.write(kernel).await);
            run_process(run, user, fault, async move |kernel| tree.run_commands(kernel).await);
            for mount in [writer, user] {
                run_process(run, mount, None, async move |kernel| tree.check(kernel).await);
            }
        }
        run.namespace().check_invariants();
    });
}
