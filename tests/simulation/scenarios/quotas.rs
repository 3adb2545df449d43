//! Clients fill one quota. Far from the limit, each buffers writes under a delegation and has a
//! stale view of the other clients' usage. All acknowledged writes must still fit in the quota.

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_proto::level::Level;
use dfs_proto::random::Random;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, InodeId, ROOT};
use dfs_proto::wire::namespace::{AllocateMode, NewKind, Op, OpReply, Query, QueryReply, WriteAt};
use dfs_proto::wire::quota::{Quota, QuotaLimits, SetQuota};

use crate::calls::{create, create_delegated, name};
use crate::plan::{Fault, LEADER, Plan};
use crate::run::Run;
use crate::run::checks::why_not_converged;
use crate::with_seeds;
use crate::world::network::{Pid, Speed};
use crate::world::{Death, MILLISECOND, SECOND};

const MIB: u64 = 1 << 20;
const LIMIT: u64 = 800 * MIB;
/// Length of each write.
const LENGTH: u64 = 100_000;

fn allocate(ino: InodeId, length: u64) -> Call {
    let range = ByteRange { offset: 0, length };
    let mode = AllocateMode::Reserve { keep_size: true };
    Call::Allocate { ino, range, mode, kill_privileges: false }
}

fn append(ino: InodeId) -> Call {
    let bytes = Bytes::from(vec![7; LENGTH as usize]);
    Call::Write { ino, at: WriteAt::End, bytes, kill_privileges: false }
}

/// Each client appends until it hits the quota or has made `writes_max` writes. Returns the
/// number of acknowledged writes per client.
fn fill(run: &mut Run, files: &[(Pid, InodeId)], writes_max: u64) -> Vec<u64> {
    let mut written = vec![0; files.len()];
    let mut left: Vec<usize> = (0..files.len()).collect();
    while !left.is_empty() {
        let calls: Vec<(usize, u64)> =
            left.iter().map(|&at| (at, run.send(files[at].0, append(files[at].1)))).collect();
        for (at, token) in calls {
            match run.wait(token) {
                Ok(_) => written[at] += 1,
                Err(Status::QuotaExceeded) => left.retain(|other| *other != at),
                Err(status) => panic!("a write returned {status:?}"),
            }
        }
        left.retain(|at| written[*at] < writes_max);
    }
    written
}

/// Starts a cluster for this many clients with writeback.
fn start(plan: Plan, clients: usize) -> Run {
    let speed = Speed { latency_ns: 100_000, jitter_ns: 2 * MILLISECOND, ns_per_byte: 8 };
    let nodes = vec![2 << 30; 3];
    let zones = vec![""; 3];
    let plan = Plan {
        nodes,
        zones,
        clients,
        mounts: false,
        older_nodes: 0,
        speed,
        ..plan.without_faults()
    };
    let mut run = Run::new(plan, None);
    (run.world.caches, run.world.writeback) = (true, true);
    run.form();
    run
}

/// Fills the quota in two phases. With odd seeds, the leader dies before the second phase.
fn two_clients_fill_a_quota(plan: Plan) {
    let seed = plan.seed;
    let mut run = start(plan, 2);
    let clients = [run.start_client(0), run.start_client(1)];
    run.run_for(14 * SECOND);
    let top = create_delegated(&mut run, clients[0], ROOT, "top", NewKind::Directory);
    let limits = Some(QuotaLimits { bytes: Some(LIMIT), files: None });
    let set = SetQuota { ino: top, limits, user: None };
    run.call(clients[0], Call::Op(Op::SetQuota(set))).expect("a quota");
    let files = [("a", clients[0]), ("b", clients[1])].map(|(text, client)| {
        let directory = create_delegated(&mut run, client, top, text, NewKind::Directory);
        (client, create_delegated(&mut run, client, directory, "file", NewKind::File))
    });
    let reserved = create_delegated(&mut run, clients[0], top, "reserved", NewKind::File);
    run.call(clients[0], allocate(reserved, 410 * MIB))
        .expect("the allocation is within the quota");
    // These writes cross the threshold beyond which clients must consult the leader.
    assert_eq!(fill(&mut run, &files, 60), [60, 60]);
    run.call(clients[1], allocate(reserved, 780 * MIB))
        .expect("the allocation just fits the quota");
    if seed % 2 == 1 {
        run.begin(Fault::Crash {
            host: LEADER,
            death: Death::PowerLoss,
            restart_after: 2 * SECOND,
        });
    }
    let written = fill(&mut run, &files, u64::MAX);
    for client in clients {
        run.call(client, Call::Flush).expect("acknowledged writes must fit in the quota");
    }
    let query = Call::Query(Query::Quota(top));
    let Ok(Reply::Query(QueryReply::Quota(Some(Quota { counted, .. })))) =
        run.call(clients[0], query)
    else {
        panic!("the quota is missing")
    };
    let used = 512 * counted.blocks;
    assert!(used <= LIMIT && used + 2 * LENGTH > LIMIT, "{used} of {LIMIT} after {written:?}");
    assert_eq!(counted.names, 5);
    run.run_until(90 * SECOND, "convergence", |run| why_not_converged(&run.world, &run.expected()));
}

#[test]
fn concurrent_writers_stay_within_quota() {
    with_seeds(4, |seed| two_clients_fill_a_quota(Plan::basic(seed)));
}

/// A client's directory and files. Each file is (inode, size in pages, hard link names).
struct Tenant {
    client: Pid,
    directory: InodeId,
    files: Vec<(InodeId, u64, Vec<String>)>,
}

/// Four clients make random changes near the limits of a small quota, across a leader failover. One
/// of them runs an older release. A call must fail if and only if it would exceed the quota.
fn random_changes_at_the_limit(plan: Plan) {
    const PAGES: u64 = 600;
    const NAMES: u64 = 60;
    let mut random = Random::new(plan.seed);
    let mut run = start(plan, 4);
    let older = run.plan.client_host(3);
    run.world.older_clients.insert(older, Level::OLDEST);
    let clients = [0, 1, 2, 3].map(|number| run.start_client(number));
    run.run_for(14 * SECOND);
    let top = create_delegated(&mut run, clients[0], ROOT, "top", NewKind::Directory);
    let limits = Some(QuotaLimits { bytes: Some(PAGES * 4096), files: Some(NAMES) });
    let set = SetQuota { ino: top, limits, user: None };
    run.call(clients[0], Call::Op(Op::SetQuota(set))).expect("a quota");
    let mut tenants = clients.map(|client| {
        let directory =
            create_delegated(&mut run, client, top, &format!("{client:?}"), NewKind::Directory);
        Tenant { client, directory, files: Vec::new() }
    });
    let (mut names, mut pages, mut refused) = (4, 0, 0);
    for step in 0..500 {
        if step == 60 {
            run.begin(Fault::Crash {
                host: LEADER,
                death: Death::PowerLoss,
                restart_after: SECOND,
            });
        }
        run.run_for(random.below(20) * MILLISECOND);
        let Tenant { client, directory, files } = &mut tenants[random.below(4) as usize];
        let (parent, text) = (*directory, step.to_string());
        let mut attempt = |call, more_names: u64, more_pages: u64| {
            let fits = names + more_names <= NAMES && pages + more_pages <= PAGES;
            let result = run.call(*client, call);
            assert_eq!(result.as_ref().err(), (!fits).then_some(&Status::QuotaExceeded), "{step}");
            if fits {
                (names, pages) = (names + more_names, pages + more_pages);
            }
            refused += u32::from(!fits);
            result.ok()
        };
        let index = random.below(files.len() as u64 + 1) as usize;
        let Some((ino, size, links)) = files.get_mut(index) else {
            let created = attempt(create(parent, &text, NewKind::File, 0), 1, 0);
            if let Some(Reply::Op(OpReply::Entry { attributes, .. })) = created {
                files.push((attributes.ino, 0, vec![text]));
            }
            continue;
        };
        match random.below(8) {
            0 | 1 => {
                let link = Op::Link { ino: *ino, parent, name: name(&text) };
                links.extend(attempt(Call::Op(link), 1, *size).map(|_| text));
            }
            2 | 3 if links.len() > 1 => {
                attempt(Call::Op(Op::Unlink { parent, name: name(&links.remove(0)) }), 0, 0);
                (names, pages) = (names - 1, pages - *size);
            }
            _ => {
                let (first, count) = (random.below(*size + 1), 1 + random.below(8));
                let growth = (first + count).saturating_sub(*size);
                let (at, bytes) =
                    (WriteAt::Offset(first * 4096), vec![7; count as usize * 4096].into());
                let write = Call::Write { ino: *ino, at, bytes, kill_privileges: false };
                *size += attempt(write, 0, growth * links.len() as u64).map_or(0, |_| growth);
            }
        }
    }
    assert!(refused > 0, "the limit was never reached");
    for client in clients {
        run.call(client, Call::Flush).expect("acknowledged writes must fit in the quota");
    }
    let reply = run.call(clients[0], Call::Query(Query::Quota(top)));
    let Ok(Reply::Query(QueryReply::Quota(Some(quota)))) = reply else { panic!("{reply:?}") };
    assert_eq!((quota.counted.names, quota.counted.blocks), (names, 8 * pages));
}

#[test]
fn quota_is_exact_with_buffered_changes() {
    with_seeds(4, |seed| random_changes_at_the_limit(Plan::basic(seed)));
}
