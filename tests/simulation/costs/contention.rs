//! Cost of working next to other clients' changes.

use super::*;

/// Jobs look paths up through a directory in which another client keeps creating directories.
#[test]
fn busy_parent_costs_a_few_requests_per_change() {
    const CHANGES: u64 = 100;
    let mut cluster = Cluster::new(26, 3);
    let scheduler = cluster.writeback_client();
    let jobs: [Pid; 4] = std::array::from_fn(|_| cluster.writeback_client());
    let mkdir = |parent, text: &str| create_op(parent, text, NewKind::Directory, true);
    let parent = cluster.add_inode(scheduler, mkdir(ROOT, "jobs"));
    for (number, job) in jobs.into_iter().enumerate() {
        cluster.add_inode(job, mkdir(parent, &number.to_string()));
    }
    let before = jobs.map(|job| cluster.counters(job));
    for change in 0..CHANGES {
        cluster.add_inode(scheduler, mkdir(parent, &format!("new{change}")));
        for (number, job) in jobs.into_iter().enumerate().cycle().take(80) {
            let lookup = Query::Lookup { parent, name: name(&number.to_string()) };
            cluster
                .requests_for(job, &[Query::Attributes { ino: parent }, lookup].map(Call::Query));
        }
        cluster.run.run_for(20 * MILLISECOND);
    }
    for (job, before) in jobs.into_iter().zip(before) {
        let (requests, _) = cluster.requests_since(job, before);
        assert!(requests <= 4 * CHANGES, "{requests} requests for {CHANGES} changes");
    }
}
