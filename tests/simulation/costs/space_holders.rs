//! Reports about space: what holds it, and whether it has run out.

use dfs_proto::health::{Code, problems};

use super::*;
use crate::calls::{create, fork, remove_tree, unlink, write};
use crate::plan::{Fault, LEADER};

/// The size of each chunk. Its overhead is small enough to be rounded away.
const UNIT: u64 = 128 << 10;

impl Cluster {
    /// In units: files, snapshots, removed files, saves, garbage and reservations.
    fn breakdown(&mut self, client: Pid) -> [u64; 6] {
        self.run.run_for(15 * SECOND);
        let query = Query::Breakdown(self.run.namespace().applied());
        let reply = self.call(client, Call::Query(query.clone()));
        assert!(matches!(reply, Reply::Query(QueryReply::Done)), "the scan is in the background");
        self.run.run_for(100 * MILLISECOND);
        let Reply::Query(QueryReply::Breakdown(found)) = self.call(client, Call::Query(query))
        else {
            panic!("the scan is too slow")
        };
        assert_eq!(found.used(), self.run.namespace().space().used);
        std::array::from_fn(|part| found.parts()[part].2 / UNIT)
    }

    fn put_units(&mut self, client: Pid, parent: InodeId, text: &str, seeds: &[u64]) -> InodeId {
        let ino = self.run.create(client, parent, text, NewKind::File);
        for (slot, seed) in (0..).zip(seeds) {
            self.write(client, ino, slot * MIB as u64, &content(*seed, UNIT as usize));
        }
        ino
    }

    fn is_full(&self) -> bool {
        problems(&self.leader().report(), None).iter().any(|problem| problem.code == Code::Full)
    }
}

#[test]
fn each_chunk_counts_for_its_first_holder() {
    let mut cluster = Cluster::new(85, 3);
    let [user, job, saver] = [(); 3].map(|()| cluster.client());
    let top = cluster.run.create(user, ROOT, "top", NewKind::Directory);
    cluster.put_units(user, top, "data", &[1, 2, 2]);
    let log = cluster.put_units(user, ROOT, "log", &[1, 3, 4, 5]);
    cluster.put_units(user, ROOT, "saved", &[3, 6, 7, 8, 9]);
    let ino = cluster.put_units(user, ROOT, "array", &[]);
    let range = ByteRange { offset: 0, length: 5 * UNIT };
    let mode = AllocateMode::Reserve { keep_size: false };
    cluster.call(user, Call::Allocate { ino, range, mode, kill_privileges: false });
    cluster.call(user, Call::Op(Op::Link { ino, parent: ROOT, name: name("link") }));
    let snapshots = cluster.add_inode(user, Op::OpenSnapshots(top));
    cluster.call(user, fork(top, snapshots, name("old")));
    cluster.call(user, fork(top, ROOT, name("fork")));
    cluster.call(user, Call::Op(Op::Unlink { parent: top, name: name("data") }));
    assert_eq!(cluster.breakdown(user), [9, 0, 0, 0, 0, 5]);

    cluster.call(saver, Call::Op(Op::BeginSave));
    let parent = cluster.add_inode(saver, Op::OpenSnapshots(ROOT));
    let Call::Op(op) = fork(ROOT, parent, name(".dfs-save-0")) else { unreachable!() };
    let ino = cluster.add_inode(saver, op);
    cluster.call(saver, Call::Open { ino });
    cluster.call(job, Call::Open { ino: log });
    for call in [remove_tree(ROOT, name("fork")), unlink("log"), unlink("saved")] {
        cluster.call(user, call);
    }
    assert_eq!(cluster.breakdown(user), [0, 2, 3, 4, 0, 5]);
    cluster.run.begin(Fault::Crash { host: LEADER, death: Death::Killed, restart_after: SECOND });
    assert_eq!(cluster.breakdown(user), [0, 2, 3, 4, 0, 5]);
    let Reply::Sessions(sessions) = cluster.call(user, Call::Sessions(None)) else { panic!() };
    let held = sessions.iter().filter_map(|it| it.removed).filter(|files| files.count > 0);
    assert_eq!(Vec::from_iter(held.map(|files| files.largest)), [(4 * UNIT, log)]);

    cluster.call(saver, Call::EndSession);
    cluster.call(user, remove_tree(snapshots, name("old")));
    assert_eq!(cluster.breakdown(user), [0, 0, 4, 0, 0, 5]);

    // The parts on the status page also add up between scans.
    cluster.put_units(user, ROOT, "new", &[10]);
    let report = cluster.leader().report();
    assert_eq!(report.findings.breakdown.unwrap().used(), report.space.used);
}

/// The scan takes several steps, but would miss its deadline if it walked each fork.
#[test]
fn forks_are_scanned_once() {
    let mut cluster = Cluster::new(86, 1);
    let user = cluster.client();
    let top = cluster.run.create(user, ROOT, "top", NewKind::Directory);
    cluster.put_units(user, top, "data", &[1]);
    cluster.run.call_all(user, (0..2000).map(|at| create(top, &at.to_string(), NewKind::File, 0)));
    (0..100).for_each(|at| _ = cluster.call(user, fork(top, ROOT, name(&at.to_string()))));
    assert_eq!(cluster.breakdown(user), [1, 0, 0, 0, 0, 0]);
}

#[test]
fn the_cluster_is_full_from_a_refused_write_until_space_is_freed() {
    for nodes in 1..=3 {
        let mut cluster = Cluster::with_memory(87, vec![""; nodes], 32 << 20);
        let user = cluster.client();
        let (ino, _) = cluster.create(user);
        let range = ByteRange { offset: 0, length: 1 << 30 };
        let mode = AllocateMode::Reserve { keep_size: false };
        let huge = Call::Allocate { ino, range, mode, kill_privileges: false };
        assert_eq!(cluster.run.call(user, huge).err(), Some(Status::NoSpace));
        let failure = (0..).find_map(|number| {
            assert!(!cluster.is_full());
            let ino = cluster.run.create(user, ROOT, &number.to_string(), NewKind::File);
            cluster.run.call(user, write(ino, &content(number, MIB))).err()
        });
        assert_eq!(failure, Some(Status::NoSpace));
        cluster.run.run_for(65 * SECOND);
        assert!(cluster.is_full() && cluster.run.namespace().space().available > 0);
        cluster.call(user, unlink("0"));
        cluster.run.run_for(SECOND);
        assert!(!cluster.is_full());
    }
}
