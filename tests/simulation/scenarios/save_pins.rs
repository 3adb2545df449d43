//! A save moves from its snapshot to its pin file, and hangs at some step. Writers must get its
//! space, and must leave it alone once it has released enough.

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_proto::level::Level;
use dfs_proto::limits::SLOT_BYTES;
use dfs_proto::types::{ByteRange, ChunkHash, InodeId, ROOT};
use dfs_proto::wire::namespace::{NewKind, Op, OpReply, Patch, Source, WriteAt};

use crate::calls::{fork, name, unlink, write};
use crate::plan::{Fault, LEADER, Plan};
use crate::run::Run;
use crate::with_seeds;
use crate::world::network::{Pid, Speed};
use crate::world::{Death, SECOND};

const FILE_BYTES: u64 = 512 << 10;

#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
enum Step {
    Snapshot,
    Pinned,
    Released,
}

fn content(number: u64) -> Bytes {
    ChunkHash::of(&number.to_le_bytes()).0.repeat(FILE_BYTES as usize / 32).into()
}

fn created(run: &mut Run, client: Pid, call: Call) -> InodeId {
    match run.call_ok(client, call) {
        Reply::Op(OpReply::Entry { attributes, .. }) => attributes.ino,
        other => panic!("no inode in {other:?}"),
    }
}

fn replace_files_after(seed: u64, step: Step, fails_over: bool) {
    let speed = Speed { latency_ns: 20_000, jitter_ns: 30_000, ns_per_byte: 1 };
    let (nodes, drawn) = (vec![48 << 20; 3], Plan::basic(3 * seed + step as u64).without_faults());
    let plan = Plan { nodes, replicas: 2, speed, metadata_nodes: 3, clients: 0, ..drawn };
    let run = &mut Run::new(Plan { older_nodes: 0, ..plan }, None);
    run.form();
    let writer = run.start_client(0);
    run.world.caches = false;
    let saver = run.start_client(1);
    run.run_until(30 * SECOND, "the level", |run| (run.level() < Level::OWN).then(String::new));
    run.run_for(2 * SECOND);
    let count = run.namespace().space().available * 6 / 10 / FILE_BYTES;
    let put = |run: &mut Run, number: u64| {
        let ino = run.create(writer, ROOT, &number.to_string(), NewKind::File);
        run.call_ok(writer, write(ino, &content(number)));
    };
    (0..count).for_each(|number| put(run, number));

    let ino = created(run, saver, Call::Op(Op::BeginSave));
    run.call_ok(saver, Call::Open { ino });
    let snapshots = created(run, saver, Call::Op(Op::OpenSnapshots(ROOT)));
    let top = created(run, saver, fork(ROOT, snapshots, name(".dfs-save-0")));
    let set = |run: &mut Run, slot: u64, source| {
        let at = WriteAt::Offset(slot * SLOT_BYTES);
        let patches = vec![Patch { at, length: FILE_BYTES, source }];
        let op = Op::Write { ino, patches, chunks: Vec::new(), kill_privileges: false };
        run.call_ok(saver, Call::Op(op));
    };
    if step >= Step::Pinned {
        run.call_ok(saver, Call::Open { ino: top });
        for slot in 0..count {
            set(run, slot, Source::Chunk { hash: ChunkHash::of(&content(slot)), offset: 0 });
        }
        run.call_ok(saver, Call::Close { ino: top });
    }
    if step == Step::Released {
        (1..count).for_each(|slot| set(run, slot, Source::Hole));
    }
    if fails_over {
        run.begin(Fault::Crash { host: LEADER, death: Death::Killed, restart_after: SECOND });
        run.run_for(30 * SECOND);
    }
    run.fsck(writer);
    for number in 0..count {
        run.call_ok(writer, unlink(&number.to_string()));
        put(run, count + number);
    }
    if step == Step::Released {
        let read = Call::Read { ino, range: ByteRange { offset: 0, length: FILE_BYTES } };
        assert!(matches!(run.call_ok(saver, read), Reply::Bytes(bytes) if bytes == content(0)));
    }
    _ = run.call(saver, Call::EndSession);
    run.run_until(30 * SECOND, "freeing", |run| run.namespace().exists(ino).then(String::new));
}

#[test]
fn a_hung_save_holds_only_space_that_nobody_needs() {
    with_seeds(1, |seed| {
        for step in [Step::Snapshot, Step::Pinned, Step::Released] {
            for fails_over in [false, true] {
                replace_files_after(seed, step, fails_over);
            }
        }
    });
}
