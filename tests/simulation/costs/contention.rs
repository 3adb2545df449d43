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

/// SQLite's readers look for a journal before each query, also those that have written earlier.
#[test]
fn former_writer_caches_a_missing_name_between_changes() {
    const CHANGES: u64 = 20;
    let mut cluster = Cluster::new(27, 3);
    let [writer, reader] = std::array::from_fn(|_| cluster.writeback_client());
    let create = |text: &str| create_op(ROOT, text, NewKind::File, false);
    let lookups = vec![Query::Lookup { parent: ROOT, name: name("journal") }; 100];
    cluster.add_inode(writer, create("first"));
    cluster.add_inode(reader, create("second"));

    let before = cluster.counters(reader);
    for change in 0..CHANGES {
        cluster.add_inode(writer, create(&change.to_string()));
        for lookup in &lookups {
            let found = cluster.run.call(reader, Call::Query(lookup.clone()));
            assert!(matches!(found, Err(Status::NotFound) | Ok(Reply::Query(QueryReply::Absent))));
        }
    }
    let (requests, _) = cluster.requests_since(reader, before);
    assert!(requests <= 12 * CHANGES, "{requests} requests for {CHANGES} changes");
}

/// The price of a delegation must not settle where each one is granted just before its recall.
#[test]
fn log_is_buffered_between_occasional_stats() {
    const ROUNDS: u64 = 20;
    for period in [10, 14, 20, 45, 64, 80, 100, 140] {
        let mut cluster = Cluster::new(28, 3);
        let [writer, watcher] = std::array::from_fn(|_| cluster.writeback_client());
        let (ino, _) = cluster.create(writer);

        let before = cluster.counters(writer);
        for line in 0..ROUNDS * period {
            cluster.write(writer, ino, 100 * line, &content(line, 100));
            cluster.run.run_for(MILLISECOND);
            if line % period == 0 {
                cluster.call(watcher, Call::Query(Query::Attributes { ino }));
            }
        }
        let (requests, _) = cluster.requests_since(writer, before);
        assert!(requests <= 6 * ROUNDS, "{requests} requests with a stat every {period} lines");
    }
}
