//! A read overlaps the same client's buffered writes and journaled truncations. It must return the
//! file as it was at one moment.

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_proto::level::Level;
use dfs_proto::types::{ByteRange, InodeId, ROOT};
use dfs_proto::wire::namespace::{NewKind, Op, SetAttributes, WriteAt};

use crate::calls::create_delegated;
use crate::plan::Plan;
use crate::run::Run;
use crate::with_seeds;
use crate::world::SECOND;
use crate::world::network::Pid;

/// Reads end here, so that some writes lie beyond them.
const READ_BYTES: usize = 48;

struct Scene {
    run: Run,
    client: Pid,
    ino: InodeId,
    content: Vec<u8>,
}

impl Scene {
    fn new(seed: u64) -> Scene {
        let drawn = Plan::basic(seed).without_faults();
        let nodes = vec![256 << 20; 3];
        let mut run =
            Run::new(Plan { nodes, clients: 0, mounts: false, older_nodes: 0, ..drawn }, None);
        run.form();
        run.run_until(60 * SECOND, "raising the level", |run| {
            (run.level() < Level::OWN).then(String::new)
        });

        (run.world.caches, run.world.writeback) = (true, true);
        let client = run.start_client(0);
        run.run_for(2 * SECOND);
        let ino = create_delegated(&mut run, client, ROOT, "file", NewKind::File);
        run.call_ok(client, Call::Open { ino });
        Scene { run, client, ino, content: Vec::new() }
    }

    fn change(&mut self) {
        let (ino, random) = (self.ino, &mut self.run.world.random);
        let offset = 8 * random.below(9) as usize;
        let call = match random.below(5) {
            0 => Call::Sync { ino },
            1 | 2 => {
                let size = if random.chance(1, 2) { 0 } else { offset };
                self.content.resize(size, 0);
                let set = SetAttributes { size: Some(size as u64), ..SetAttributes::default() };
                Call::Op(Op::SetAttributes { ino, set, required_owner: None })
            }
            _ => {
                let bytes = Bytes::from(vec![1 + random.below(255) as u8; 8]);
                self.content.resize(self.content.len().max(offset + 8), 0);
                self.content[offset..offset + 8].copy_from_slice(&bytes);
                let at = WriteAt::Offset(offset as u64);
                Call::Write { ino, at, bytes, kill_privileges: false }
            }
        };
        self.run.call_ok(self.client, call);
    }

    fn readable(&self) -> Vec<u8> {
        self.content.iter().copied().take(READ_BYTES).collect()
    }
}

#[test]
fn a_read_returns_one_state_of_a_file_that_is_being_resized() {
    with_seeds(8, |seed| {
        let mut scene = Scene::new(seed);
        for _ in 0..300 {
            let range = ByteRange { offset: 0, length: READ_BYTES as u64 };
            let read = scene.run.send(scene.client, Call::Read { ino: scene.ino, range });

            let mut states = vec![scene.readable()];
            for _ in 0..3 {
                scene.change();
                states.push(scene.readable());
            }

            match scene.run.wait(read) {
                Ok(Reply::Bytes(bytes)) if states.contains(&bytes.to_vec()) => {}
                other => panic!("the read returned {other:?}, but the file had {states:?}"),
            }
        }
    });
}
