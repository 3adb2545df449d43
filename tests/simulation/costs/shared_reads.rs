//! What it costs when many clients read the same data, and where they read it from.

use dfs_client::environment::Environment;

use super::*;

impl Cluster {
    fn client_in(&mut self, environment: Environment) -> Pid {
        self.clients += 1;
        let client = self.run.start_client(self.clients);
        match &mut self.run.world.processes.get_mut(&client).unwrap().program {
            Program::Client(core) => core.set_environment(environment),
            _ => panic!("not a plain client"),
        }
        self.run.run_for(SECOND);
        client
    }
}

/// Twelve readers read a fragmented file together. Returns the bytes that they upload as a
/// percentage of the file's replicas, and the number of extents that remain.
fn read_checkpoint(is_read_only: bool) -> (u64, usize) {
    const RECORD: usize = 47_008;
    const RECORDS: usize = 200;
    let mut cluster = Cluster::new(91, 3);
    let writer = cluster.client();
    let (ino, _) = cluster.create(writer);
    let bytes = content(1, RECORDS * RECORD);
    for at in (0..bytes.len()).step_by(RECORD) {
        // The short headers make the file worth a compaction.
        for part in [at..at + 16, at + 16..at + RECORD] {
            cluster.write(writer, ino, part.start as u64, &bytes.slice(part));
        }
    }
    cluster.call(writer, Call::EndSession);
    let environment = Environment { is_read_only, ..Environment::default() };
    let readers = Vec::from_iter((0..12).map(|_| cluster.client_in(environment.clone())));
    let before = cluster.sent_by_all("Put").bytes + cluster.sent_by_all("PutExisting").bytes;
    for at in (0..bytes.len()).step_by(RECORD) {
        let reader = readers[at / RECORD % readers.len()];
        assert_eq!(cluster.read(reader, ino, at as u64, RECORD), bytes.slice(at..at + RECORD));
    }
    cluster.run.run_for(10 * SECOND);
    let after = cluster.sent_by_all("Put").bytes + cluster.sent_by_all("PutExisting").bytes;
    let extents = cluster.locate(readers[0], ino).extents.len();
    ((after - before) * 100 / (2 * bytes.len() as u64), extents)
}

#[test]
fn one_reader_compacts_for_all() {
    let (percent, extents) = read_checkpoint(false);
    assert!((90..=125).contains(&percent) && extents < 30, "{percent} %, {extents} extents");
}

#[test]
fn read_only_clients_do_not_compact() {
    assert_eq!(read_checkpoint(true).0, 0);
}

#[test]
fn reads_prefer_the_own_host_and_then_its_zone() {
    let mut cluster = Cluster::in_zones(92, vec!["a", "a", "b", "b"]);
    let writer = cluster.client();
    let (ino, _) = cluster.create(writer);
    let bytes = content(1, 16 * MIB);
    for at in (0..bytes.len()).step_by(MIB) {
        cluster.write(writer, ino, at as u64, &bytes.slice(at..at + MIB));
    }
    let nodes = Vec::from_iter((0..4).map(|host| cluster.run.world.pid_on(host).unwrap()));
    let sent = |cluster: &Cluster| {
        Vec::from_iter(nodes.iter().map(|node| cluster.sent(*node, "Bytes").frames))
    };
    let reader = cluster.client_in(Environment {
        hosts: vec!["node0".into()],
        is_read_only: true,
        ..Environment::default()
    });
    assert!(cluster.read(reader, ino, 0, bytes.len()) == bytes);
    let own = cluster.run.world.node_on(0).unwrap().id();
    let chunks = cluster.locate(reader, ino).chunks;
    let here = chunks.iter().filter(|chunk| chunk.holders.contains(&own)).count() as u64;
    assert_eq!(sent(&cluster), [here, 16 - here, 0, 0]);

    let reader = cluster.client_in(Environment {
        hosts: vec!["node0".into()],
        is_read_only: true,
        ..Environment::default()
    });
    cluster.run.world.pause(nodes[0]);
    assert!(cluster.read(reader, ino, 0, bytes.len()) == bytes, "a stalled node is bypassed");
}
