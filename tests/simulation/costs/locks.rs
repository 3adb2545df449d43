//! Cost of file locks that no other client contends for.

use dfs_proto::posix::locks::{LockKind, LockMode, LockRange};
use dfs_proto::wire::namespace::{LockWait, SetLock};

use super::*;

const EXCLUSIVE: Option<LockMode> = Some(LockMode::Exclusive);
const SHARED: Option<LockMode> = Some(LockMode::Shared);

fn request(ino: InodeId, key: u64, byte: u64, mode: Option<LockMode>, wait: LockWait) -> Call {
    let range = LockRange { first: byte, last: byte };
    Call::Lock { ino, lock: SetLock { kind: LockKind::Fcntl, key, range, mode, wait, pid: 1 } }
}

fn try_lock(ino: InodeId, key: u64, byte: u64, mode: Option<LockMode>) -> Call {
    request(ino, key, byte, mode, LockWait::Never)
}

fn wait_for(ino: InodeId, key: u64, byte: u64) -> Call {
    request(ino, key, byte, EXCLUSIVE, LockWait::UnlessDeadlock)
}

/// A client that holds the write delegation on a file.
fn delegated_file(seed: u64) -> (Cluster, Pid, InodeId) {
    let mut cluster = Cluster::new(seed, 3);
    let client = cluster.writeback_client();
    let (ino, _) = cluster.create_for_writeback(client);
    cluster.run.run_for(3 * SECOND);
    (cluster, client, ino)
}

#[test]
fn conflicts_within_a_client_cost_nothing() {
    let (mut cluster, client, ino) = delegated_file(1);
    let cost = cluster.costs(client, |cluster| {
        cluster.call(client, try_lock(ino, 1, 0, EXCLUSIVE));
        let refused = cluster.run.call(client, try_lock(ino, 2, 0, SHARED));
        assert_eq!(refused.err(), Some(Status::WouldBlock));
        let waiters = [4, 3, 2].map(|key| (key, cluster.run.send(client, wait_for(ino, key, 0))));
        let mut holder = 1;
        for (key, token) in waiters {
            assert!(!cluster.run.is_complete(token), "owner {holder} still has the lock");
            cluster.call(client, try_lock(ino, holder, 0, None));
            cluster.run.wait(token).unwrap();
            holder = key;
        }
    });
    assert_eq!(cost, (0, 0, 0));
}

#[test]
fn local_readers_queue_behind_a_writer_for_a_while() {
    let (mut cluster, client, ino) = delegated_file(7);
    let read = |key| request(ino, key, 0, SHARED, LockWait::UnlessDeadlock);
    for key in [1, 2] {
        cluster.call(client, read(key));
    }
    let writer = cluster.run.send(client, wait_for(ino, 3, 0));
    let reader = cluster.run.send(client, read(4));
    for key in [1, 2] {
        cluster.call(client, try_lock(ino, key, 0, None));
    }
    cluster.run.wait(writer).unwrap();
    assert!(!cluster.run.is_complete(reader));
    cluster.call(client, try_lock(ino, 3, 0, None));
    cluster.run.wait(reader).unwrap();
    // The holder might be waiting for the new reader.
    let writer = cluster.run.send(client, wait_for(ino, 3, 0));
    cluster.call(client, read(5));
    assert!(!cluster.run.is_complete(writer));
}

#[test]
fn delegated_locks_can_be_published_into_a_full_table() {
    let (mut cluster, filler, ino) = delegated_file(8);
    let reader = cluster.writeback_client();
    for mode in [SHARED, None].repeat(8) {
        cluster.call(reader, try_lock(ino, 1, 0, mode));
    }
    let refuses = |cluster: &mut Cluster, client, byte| {
        cluster.run.call(client, try_lock(ino, 1, 2 * byte, SHARED)).err() == Some(Status::NoLocks)
    };
    let max = limits::LOCKS_PER_INODE_MAX as u64;
    assert!((0..max).any(|byte| refuses(&mut cluster, filler, byte)));
    let granted = (0..max).take_while(|byte| !refuses(&mut cluster, reader, *byte)).count() as u64;
    assert!((1..=64).contains(&granted), "{granted} locks");
    let last = cluster.run.call(filler, try_lock(ino, 2, 2 * (granted - 1), EXCLUSIVE));
    assert_eq!(last.err(), Some(Status::WouldBlock));
    for byte in 0..granted {
        cluster.call(reader, try_lock(ino, 1, 2 * byte, None));
    }
}

#[test]
fn locks_are_local_again_after_a_deadlock() {
    let (mut cluster, client, ino) = delegated_file(2);
    cluster.call(client, try_lock(ino, 1, 100, SHARED));
    for key in [1, 2] {
        cluster.call(client, try_lock(ino, key, key, EXCLUSIVE));
    }
    let first = cluster.run.send(client, wait_for(ino, 1, 2));
    cluster.run.run_for(100 * MILLISECOND);
    assert_eq!(cluster.run.call(client, wait_for(ino, 2, 1)).err(), Some(Status::Deadlock));
    cluster.call(client, try_lock(ino, 2, 2, None));
    cluster.run.wait(first).unwrap();
    for byte in [1, 2] {
        cluster.call(client, try_lock(ino, 1, byte, None));
    }
    // The shared lock is in the log now, and still counts.
    let cost = cluster.costs(client, |cluster| {
        for mode in [SHARED, EXCLUSIVE, None] {
            cluster.call(client, try_lock(ino, 1, 1, mode));
        }
        let refused = cluster.run.call(client, try_lock(ino, 2, 100, EXCLUSIVE));
        assert_eq!(refused.err(), Some(Status::WouldBlock));
    });
    assert_eq!(cost, (0, 0, 0));
}

#[test]
fn local_waiter_survives_a_recall() {
    let (mut cluster, client, ino) = delegated_file(3);
    let other = cluster.client();
    cluster.call(client, try_lock(ino, 1, 0, EXCLUSIVE));
    let waiter = cluster.run.send(client, wait_for(ino, 2, 0));
    let is_refused = |cluster: &mut Cluster| {
        cluster.run.call(other, try_lock(ino, 1, 0, SHARED)).err() == Some(Status::WouldBlock)
    };
    assert!(is_refused(&mut cluster) && !cluster.run.is_complete(waiter));
    cluster.call(client, try_lock(ino, 1, 0, None));
    cluster.run.wait(waiter).unwrap();
    assert!(is_refused(&mut cluster));
}

/// Takes and releases a shared lock `count` times. Returns the number of requests.
fn read_under_lock(cluster: &mut Cluster, client: Pid, ino: InodeId, count: usize) -> u64 {
    let calls = [SHARED, None].map(|mode| try_lock(ino, 1, 0, mode));
    (0..count).map(|_| cluster.requests_for(client, &calls).0).sum()
}

#[test]
fn shared_locks_cost_nothing_while_nobody_writes() {
    let mut cluster = Cluster::new(4, 3);
    let writer = cluster.client();
    let (ino, _) = cluster.create(writer);
    let readers = [cluster.caching_client(), cluster.caching_client()];
    for _ in 0..3 {
        for reader in readers {
            let requests = read_under_lock(&mut cluster, reader, ino, 100);
            assert!(requests <= 16, "{requests} requests");
        }
        for reader in readers {
            assert_eq!(read_under_lock(&mut cluster, reader, ino, 100), 0);
        }
        for mode in [EXCLUSIVE, None] {
            cluster.call(writer, try_lock(ino, 1, 0, mode));
        }
    }
}

/// SQLite's readers often ask while a writer still has its lock.
#[test]
fn refused_reader_soon_asks_again() {
    let mut cluster = Cluster::new(9, 3);
    let writer = cluster.client();
    let (ino, _) = cluster.create(writer);
    let reader = cluster.caching_client();
    cluster.call(writer, try_lock(ino, 1, 1, EXCLUSIVE));
    read_under_lock(&mut cluster, reader, ino, 3);
    cluster.call(writer, try_lock(ino, 1, 1, None));

    let requests = read_under_lock(&mut cluster, reader, ino, 100);

    assert!(requests <= 16, "{requests} requests");
}

#[test]
fn frequent_writer_rarely_waits_for_a_lock_delegation() {
    let mut cluster = Cluster::new(5, 3);
    let writer = cluster.client();
    let (ino, _) = cluster.create(writer);
    let reader = cluster.caching_client();
    let calls = [EXCLUSIVE, None].map(|mode| try_lock(ino, 1, 0, mode));
    let mut requests = 0;
    for _ in 0..50 {
        read_under_lock(&mut cluster, reader, ino, 10);
        requests += cluster.requests_for(writer, &calls).0;
    }
    assert!(requests <= 110, "{requests} requests for 100 calls");
}

#[test]
fn idle_lock_delegation_gives_way_to_a_write_delegation() {
    let mut cluster = Cluster::new(6, 3);
    let writer = cluster.writeback_client();
    let (ino, _) = cluster.create(writer);
    let reader = cluster.caching_client();
    read_under_lock(&mut cluster, reader, ino, 10);
    let bytes = Bytes::from("data");
    for _ in 0..20 {
        cluster.write(writer, ino, 0, &bytes);
        cluster.run.run_for(100 * MILLISECOND);
    }
    assert_eq!(cluster.costs(writer, |cluster| cluster.write(writer, ino, 0, &bytes)), (0, 0, 0));
}
