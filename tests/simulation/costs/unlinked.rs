//! Grace period for unlinked files: a client that looked a file up just before its removal can
//! still open it, unless its space is needed.

use super::*;

/// Opens a file right after it was unlinked elsewhere, in a cluster that is more than half full.
fn open_unlinked(length: usize) -> Result<Reply, Status> {
    let mut cluster = Cluster::new(11, 1);
    let client = cluster.client();
    let other = cluster.client();
    let (filler, _) = cluster.create(client);
    let mode = AllocateMode::Reserve { keep_size: false };
    let range = ByteRange { offset: 0, length: 160 * MIB as u64 };
    cluster.call(client, Call::Allocate { ino: filler, range, mode, kill_privileges: false });
    let (ino, text) = cluster.create(client);
    cluster.write(client, ino, 0, &content(11, length));
    cluster.unlink(client, ino, &text);
    cluster.run.run_for(limits::REAP_GRACE.as_nanos() as u64 / 2);
    cluster.run.call(other, Call::Query(Query::Open { ino, sequence: 1 }))
}

#[test]
fn small_file_keeps_grace_period_under_space_pressure() {
    assert!(open_unlinked(20).is_ok());
    assert_eq!(open_unlinked(MIB).err(), Some(Status::Stale), "a large file is freed at once");
}
