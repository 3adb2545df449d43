//! Stores through a mapping of a preallocated file, while the nodes have no space for its chunks.

use dfs_proto::time::Time;

use super::*;

const MIB: u64 = 1 << 20;

struct Mapping {
    world: World,
    ino: InodeId,
    handle: Handle,
    /// Writes set every `stride`th byte.
    stride: usize,
}

fn slot_data(byte: u8, stride: usize) -> Vec<u8> {
    [vec![byte], vec![0; stride - 1]].concat().repeat(MIB as usize / stride)
}

impl Mapping {
    /// Preallocates 4 MiB, and then fills the cluster.
    fn new() -> Self {
        let mut world = caching_world(2);
        let mut allocate = |name: &str, length| {
            let (handle, Attributes { ino, .. }) = world.create(name);
            let mode = AllocateMode::Reserve { keep_size: false };
            let range = ByteRange { offset: 0, length };
            (ino, world.call(Request::Allocate { ino, handle, range, mode }))
        };
        let (ino, reply) = allocate("mapped", 4 * MIB);
        assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
        for (index, mebibytes) in [128, 64, 32, 16, 8, 4, 2, 1].into_iter().enumerate() {
            allocate(&index.to_string(), mebibytes * MIB);
        }
        assert_eq!(allocate("last", MIB).1, Reply::Error(Status::NoSpace));
        world.run_for(Duration::from_secs(20));
        let handle = world.open(ino, true);
        Mapping { world, ino, handle, stride: 1 }
    }

    fn fault(&mut self, slot: u64) {
        let range = ByteRange { offset: slot * MIB, length: MIB };
        let read = Request::Read { ino: self.ino, handle: self.handle, range, paged: true };
        assert!(matches!(self.world.call(read), Reply::Bytes(_)));
    }

    fn write(&mut self, slot: u64, byte: u8, kind: WriteKind) -> Reply {
        let Mapping { ino, handle, .. } = *self;
        let bytes = slot_data(byte, self.stride).into();
        self.world.call(Request::Write {
            ino,
            handle,
            offset: slot * MIB,
            bytes,
            kind,
            sync: false,
        })
    }
}

/// The kernel does not repeat a failed writeback.
#[test]
fn stores_wait_until_nodes_have_space() {
    // After two writes, the mount holds the write delegation.
    for (first_refused, stride) in [(0, 1), (2, 1), (0, 8), (2, 8)] {
        let mut mapping = Mapping { stride, ..Mapping::new() };
        for slot in 0..4 {
            if slot >= first_refused {
                mapping.world.refuses_uploads_until = mapping.world.now + Duration::from_secs(10);
            }
            mapping.fault(slot);
            let reply = mapping.write(slot, slot as u8 + 1, WriteKind::Mapped);
            assert_eq!(reply, Reply::Written(MIB as u32), "slot {slot}");
            // The reply does not wait for all of a long stall.
            mapping.world.run_for(Duration::from_secs(4));
        }
        let Mapping { mut world, ino, handle, .. } = mapping;
        let sync = Request::Sync { ino, handle: Some(handle), directory: false };
        assert_eq!(world.call(sync), Reply::Done);
        let handle = world.open_on(1, ino, false);
        for slot in 0..4 {
            let range = ByteRange { offset: slot * MIB, length: MIB };
            let read = world.call_as(1, USER, Request::Read { ino, handle, range, paged: false });
            assert!(read == Reply::Bytes(slot_data(slot as u8 + 1, stride).into()), "slot {slot}");
        }
    }
}

/// Reads are queued behind the writebacks, so these must not each wait in turn.
#[test]
fn writes_share_one_deadline_if_nodes_stay_full() {
    let mut mapping = Mapping::new();
    mapping.world.refuses_uploads_until = Time::NEVER;
    assert_eq!(mapping.write(0, 1, WriteKind::At), Reply::Error(Status::NoSpace));
    let began = mapping.world.now;
    for slot in 1..4 {
        mapping.fault(slot);
        assert_eq!(mapping.write(slot, 2, WriteKind::Mapped), Reply::Error(Status::NoSpace));
    }
    assert!(mapping.world.now.since(began) < Duration::from_secs(1));
}
