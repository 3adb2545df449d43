//! What compression saves, and that the guarantees about space survive it.

use std::ops::Range;

use dfs_test_support::compressible_bytes;

use super::*;

fn text(seed: u64, length: usize) -> Bytes {
    compressible_bytes(seed, length, 4).into()
}

impl Cluster {
    fn compressing_client(&mut self) -> Pid {
        self.run.world.compression = Compression::All;
        let client = self.client();
        self.run.world.compression = Compression::None;
        client
    }

    fn try_write(&mut self, client: Pid, ino: InodeId, offset: usize, bytes: Bytes) -> bool {
        let at = WriteAt::Offset(offset as u64);
        let result = self.run.call(client, Call::Write { ino, at, bytes, kill_privileges: false });
        result.inspect_err(|status| assert_eq!(*status, Status::NoSpace)).is_ok()
    }

    /// Appends pieces of `text` to a new file until the cluster is full. Returns the file and the
    /// number of pieces.
    fn fill_with_text(&mut self, client: Pid, length: usize) -> (InodeId, usize) {
        let (ino, _) = self.create(client);
        let mut count = 0;
        while self.try_write(client, ino, count * length, text(count as u64, length)) {
            count += 1;
            // These tiny clusters could otherwise fill up before the first size is reported.
            self.run.run_for(if count == 1 { SECOND } else { 0 });
        }
        (ino, count)
    }

    fn saving(&self) -> u64 {
        self.leader().report().findings.compression_saving
    }

    fn preallocate(&mut self, client: Pid, ino: InodeId, length: usize) -> Result<Reply, Status> {
        let range = ByteRange { offset: 0, length: length as u64 };
        let mode = AllocateMode::Reserve { keep_size: false };
        self.run.call(client, Call::Allocate { ino, range, mode, kill_privileges: false })
    }

    fn await_repair(&mut self, dead: NodeId) {
        self.run.run_until(60 * SECOND, "repair", |run| {
            let (_, leader) = run.world.nodes().find(|(_, node)| node.leader_term().is_some())?;
            let mut places = leader.namespace().chunk_locations();
            let is_weak = |place: &ChunkLocation| {
                place.holders.iter().filter(|holder| **holder != dead).count() < 2
            };
            let used: Vec<_> = run.world.nodes().map(|(_, node)| node.used_bytes()).collect();
            places.find(is_weak).map(|place| format!("{place:?}; the nodes use {used:?}"))
        });
    }

    /// Kills a follower that stores chunks.
    fn kill_follower(&mut self) -> NodeId {
        let is_victim =
            |node: &Node| node.leader_term().is_none() && node.chunks().usage().chunks > 0;
        let (pid, node) = self.run.world.nodes().find(|(_, node)| is_victim(node)).unwrap();
        let id = node.id();
        self.run.world.kill(pid, Death::Killed);
        id
    }
}

/// With ten nodes, some are data nodes, which learn from the leader what to report and to copy.
#[test]
fn a_full_cluster_holds_more_and_repairs() {
    for (nodes, memory) in [(3, 12 << 20), (10, 3 << 20)] {
        let mut cluster = Cluster::with_memory(1, vec![""; nodes], memory);
        let writer = cluster.compressing_client();
        let (ino, mut count) = cluster.fill_with_text(writer, MIB / 4);
        let capacity = cluster.leader().namespace().capacity() as usize;
        assert!(count * MIB / 4 > capacity * 5 / 2, "{count} pieces in {capacity}");
        if nodes > 3 {
            // As with plain data, the last free space may be on a chunk's remaining holder.
            count -= count / 20;
            let set = SetAttributes { size: Some((count * MIB / 4) as u64), ..Default::default() };
            cluster.call(writer, Call::Op(Op::SetAttributes { ino, set, required_owner: None }));
            cluster.run.run_for(5 * SECOND);
        }
        let saving = cluster.saving();
        let dead = cluster.kill_follower();
        cluster.await_repair(dead);
        assert_eq!(cluster.saving(), saving);
        let reader = cluster.client();
        let before = cluster.sent_by_all("Bytes").bytes;
        for index in 0..count {
            let read = cluster.read(reader, ino, (index * MIB / 4) as u64, MIB / 4);
            assert!(read == text(index as u64, MIB / 4), "piece {index}");
        }
        let sent = (cluster.sent_by_all("Bytes").bytes - before) as usize;
        assert!(sent < count * MIB / 4, "{sent} bytes for {count} pieces");
    }
}

#[test]
fn preallocated_space_takes_random_data_in_a_full_cluster() {
    const LENGTH: usize = 4 * MIB;
    for is_written_first in [false, true] {
        let mut cluster = Cluster::with_memory(2, vec![""; 3], 12 << 20);
        let writer = cluster.compressing_client();
        let (ino, _) = cluster.create(writer);
        if is_written_first {
            cluster.write(writer, ino, 0, &text(u64::MAX, LENGTH));
            cluster.run.run_for(SECOND);
            assert!(cluster.saving() > LENGTH as u64 / 2);
        }
        cluster.preallocate(writer, ino, LENGTH).unwrap();
        for seed in 1..3 {
            cluster.write(writer, ino, 0, &text(u64::MAX - seed, LENGTH));
        }
        cluster.run.run_for(SECOND);
        assert_eq!(cluster.saving(), 0);
        let (other, count) = cluster.fill_with_text(writer, MIB / 4);
        // Other files cannot take the space by becoming incompressible, or by being preallocated.
        let mut expand = |index: &usize| {
            cluster.try_write(writer, other, index * MIB / 4, content(*index as u64, MIB / 4))
        };
        assert!((0..count).filter(&mut expand).count() < count);
        let refused = cluster.preallocate(writer, other, count * MIB / 4);
        assert_eq!(refused.err(), Some(Status::NoSpace));
        let random = content(1000, LENGTH);
        cluster.write(writer, ino, 0, &random);
        assert!(cluster.read(writer, ino, 0, LENGTH) == random);
    }
}

/// Small overwrites are stored inline, and compacting them into compressed data frees no space.
#[test]
fn small_overwrites_leave_the_repair_reserve_alone() {
    let mut cluster = Cluster::with_memory(7, vec![""; 3], 12 << 20);
    let writer = cluster.compressing_client();
    let (ino, count) = cluster.fill_with_text(writer, MIB / 4);
    let mut accepted = 0;
    for index in 0..count * 16 {
        let offset = index % count * MIB / 4 + index / count * 16384;
        if !cluster.try_write(writer, ino, offset, content(index as u64, 8192)) {
            break;
        }
        accepted += 1;
    }
    assert!((1..count * 16).contains(&accepted), "{accepted} writes");
    cluster.run.run_for(10 * SECOND);
    let namespace = cluster.leader().namespace();
    assert!(namespace.spare() > 0, "{:?}", namespace.space());
    let dead = cluster.kill_follower();
    cluster.await_repair(dead);
}

/// A file whose data another file shares, so that compacting it frees nothing.
struct SharedFile {
    cluster: Cluster,
    /// A client that writes through, and one that buffers.
    clients: [Pid; 2],
    ino: InodeId,
    /// The file that it was copied from.
    original: InodeId,
    model: Vec<u8>,
    /// The file that fills the rest of the cluster, and its size.
    filler: (InodeId, usize),
}

impl SharedFile {
    fn in_full_cluster(slots: usize, is_compressed: bool) -> Self {
        let mut cluster = Cluster::with_memory(9, vec![""; 3], 32 << 20);
        let writer = if is_compressed { cluster.compressing_client() } else { cluster.client() };
        let (from, _) = cluster.create(writer);
        let model = compressible_bytes(1, slots * MIB, 2);
        cluster.write(writer, from, 0, &model.clone().into());
        let clients = [writer, cluster.writeback_client()];
        let (to, _) = cluster.create(writer);
        let (from_offset, to_offset, length) = (0, 0, model.len() as u64);
        let copy = Call::Copy { from, from_offset, to, to_offset, length, kill_privileges: false };
        cluster.call(writer, copy);
        cluster.run.run_for(10 * SECOND);
        let (filler, _) = cluster.create(writer);
        let mut size = 0;
        while cluster.try_write(writer, filler, size, content(size as u64, MIB / 4)) {
            size += MIB / 4;
        }
        SharedFile { cluster, clients, ino: to, original: from, model, filler: (filler, size) }
    }

    fn free(&mut self, bytes: usize) {
        let (ino, size) = self.filler;
        self.truncate(ino, size - bytes);
    }

    fn truncate(&mut self, ino: InodeId, size: usize) {
        let set = SetAttributes { size: Some(size as u64), ..Default::default() };
        let truncate = Op::SetAttributes { ino, set, required_owner: None };
        self.cluster.call(self.clients[0], Call::Op(truncate));
        self.cluster.run.run_for(SECOND);
    }

    /// Writes one byte to each slot per round, until a write is refused.
    fn scatter(&mut self, client: Pid, rounds: Range<usize>) {
        let slots = self.model.len() / MIB;
        for offset in rounds.flat_map(|n| (0..slots).map(move |slot| slot * MIB + n * 3000 + 1)) {
            if !self.cluster.try_write(client, self.ino, offset, Bytes::from_static(b"x")) {
                return;
            }
            self.model[offset] = b'x';
        }
    }

    fn assert_synced(&mut self) {
        self.cluster.call(self.clients[1], Call::Sync { ino: self.ino });
        self.cluster.run.run_for(5 * SECOND);
        assert!(self.cluster.read(self.clients[0], self.ino, 0, self.model.len()) == self.model);
    }

    fn overdraft(&self) -> u64 {
        let namespace = self.cluster.leader().namespace();
        namespace.usage().charged_bytes.saturating_sub(namespace.capacity())
    }
}

/// The free space would hold the writes themselves, but not the compactions that they need.
#[test]
fn scattered_writes_to_shared_data_reserve_space_for_compaction() {
    for (slots, is_compressed, free) in [(20, false, 8), (28, true, 11)] {
        let mut file = SharedFile::in_full_cluster(slots, is_compressed);
        file.free(free * MIB);
        file.scatter(file.clients[1], 0..270);
        file.assert_synced();
        assert_eq!(file.overdraft(), 0);
    }
}

/// The writer cannot know that earlier writes have left the slots at their extent limit.
#[test]
fn buffered_writes_to_full_slots_may_use_half_of_the_repair_reserve() {
    for (slots, fits) in [(8, true), (20, false)] {
        let mut file = SharedFile::in_full_cluster(slots, false);
        file.free(3 * MIB / 4); // Enough for the extents, but not for a compaction.
        file.scatter(file.clients[0], 0..250);
        file.cluster.run.run_for(5 * SECOND);
        file.free(3 * MIB);
        file.scatter(file.clients[1], 250..260);
        if !fits {
            let synced = file.cluster.run.call(file.clients[1], Call::Sync { ino: file.ino });
            assert_eq!(synced.err(), Some(Status::NoSpace));
            assert!(file.overdraft() <= 8 * MIB as u64, "{}", file.overdraft());
            file.truncate(file.original, 0);
        }
        file.assert_synced();
        assert_eq!(file.overdraft() > 0, fits);
    }
}

#[test]
fn preallocation_costs_only_the_saving_of_its_slots() {
    let mut cluster = Cluster::new(8, 3);
    let writer = cluster.compressing_client();
    let (ino, _) = cluster.create(writer);
    cluster.write(writer, ino, 0, &text(1, 2 * MIB));
    cluster.preallocate(writer, ino, 4096).unwrap();
    cluster.run.run_for(SECOND);
    let saving = cluster.saving();
    assert!(saving > MIB as u64 / 2);
    cluster.write(writer, ino, MIB as u64 - 100, &content(1, 200));
    assert_eq!(cluster.saving(), saving);
}

/// With ten nodes, some holders are data nodes.
#[test]
fn shared_data_regains_its_saving_when_the_preallocated_file_goes() {
    for nodes in [3, 10] {
        let mut cluster = Cluster::new(9, nodes);
        let writer = cluster.compressing_client();
        let [original, copy] = [(); 2].map(|()| cluster.create(writer).0);
        cluster.write(writer, original, 0, &text(1, 8 * MIB));
        cluster.write(writer, copy, 0, &text(1, 8 * MIB));
        cluster.run.run_for(10 * SECOND);
        let saving = cluster.saving();
        assert!(saving > 4 * MIB as u64);
        cluster.preallocate(writer, copy, 8 * MIB).unwrap();
        cluster.run.run_for(SECOND);
        assert_eq!(cluster.saving(), 0);
        let set = SetAttributes { size: Some(0), ..Default::default() };
        cluster.call(writer, Call::Op(Op::SetAttributes { ino: copy, set, required_owner: None }));
        // A data node repeats an announcement only after its next audit. It cannot tell a request
        // for the size from the confirmation of its own announcement.
        let seconds = if nodes > dfs_proto::limits::METADATA_NODES_MAX { 900 } else { 5 };
        let is_regained = (0..seconds).any(|_| {
            cluster.run.run_for(SECOND);
            cluster.saving() == saving
        });
        assert!(is_regained, "{} of {saving} bytes on {nodes} nodes", cluster.saving());
    }
}

#[test]
fn a_plain_duplicate_is_charged_only_if_it_adds_a_replica() {
    let mut cluster = Cluster::new(3, 4);
    let data = text(1, MIB);
    let writer = cluster.compressing_client();
    let (ino, _) = cluster.create(writer);
    cluster.write(writer, ino, 0, &data);
    cluster.run.run_for(SECOND);
    let (saving, stored) = (cluster.saving(), cluster.stored());
    assert!(saving > MIB as u64 / 2);
    let plain = cluster.client();
    let (copy, _) = cluster.create(plain);
    cluster.write(plain, copy, 0, &data);
    assert_eq!((cluster.saving(), cluster.stored()), (saving, stored));
    // Another node stands in for a holder that this client cannot reach.
    let other = cluster.client();
    let holders = cluster.place(ChunkHash::of(&data)).unwrap().holders;
    let holder = holders.iter().find(|holder| **holder != cluster.leader().id()).unwrap();
    let [from, to] =
        [other, cluster.pid_of(*holder)].map(|pid| cluster.run.world.processes[&pid].host);
    cluster.run.world.block(from, to);
    let (third, _) = cluster.create(other);
    cluster.write(other, third, 0, &data);
    assert_eq!(cluster.saving(), 0);
    cluster.run.run_for(40 * SECOND);
    assert_eq!((cluster.saving(), cluster.stored()), (saving, stored), "the surplus is released");
}

/// Otherwise a few buffered bytes per slot could expand a file beyond the cluster's memory.
#[test]
fn compaction_by_any_client_keeps_data_compressed() {
    const SLOTS: usize = 8;
    for nodes in [3, 12] {
        let mut cluster = Cluster::new(4, nodes);
        // Data nodes depend on this request, so the leader must repeat it.
        cluster.run.world.dropped_kind = Some("Compress");
        let writer = cluster.compressing_client();
        let (ino, _) = cluster.create(writer);
        let mut data = text(1, SLOTS * MIB).to_vec();
        cluster.write(writer, ino, 0, &data.clone().into());
        cluster.run.run_for(SECOND);
        let plain = cluster.client();
        // The first slot is compacted several times in quick succession.
        let rest = (MIB..SLOTS * MIB - 10).step_by(10_000);
        for offset in (0..MIB - 10).step_by(1000).chain(rest) {
            let bytes = content(offset as u64, 10);
            cluster.write(plain, ino, offset as u64, &bytes);
            data[offset..offset + 10].copy_from_slice(&bytes);
        }
        cluster.run.run_for(10 * SECOND);
        cluster.run.world.dropped_kind = None;
        cluster.run.run_for(10 * SECOND);
        let layout = cluster.locate(plain, ino);
        assert_eq!(layout.extents.len(), SLOTS);
        let namespace = cluster.leader().namespace();
        let used = namespace.space().used as usize;
        assert!(used < SLOTS * MIB * 2 / 5, "{used} bytes on {nodes} nodes");
        let reader = cluster.client();
        assert!(cluster.read(reader, ino, 0, SLOTS * MIB) == data);
    }
}

#[test]
fn damaged_blocks_are_replaced() {
    let mut cluster = Cluster::new(5, 3);
    let data = text(1, 100_000);
    let hash = ChunkHash::of(&data);
    let writer = cluster.compressing_client();
    let (ino, _) = cluster.create(writer);
    cluster.write(writer, ino, 0, &data);
    // The first block's size, its first token, and a literal.
    for bit in [14, 20, 40] {
        let holder = cluster.pid_of(cluster.place(hash).unwrap().holders[0]);
        let node = cluster.run.world.processes.get_mut(&holder).unwrap().as_node_mut().unwrap();
        assert!(node.chunks_mut().flip_bit(&hash, bit));
        let reader = cluster.client();
        assert!(cluster.read(reader, ino, 50_000, 100) == data[50_000..50_100]);
        assert!(cluster.read(reader, ino, 0, 100) == data[..100]);
        cluster.run.scrub_until_clean();
        cluster.run.run_for(5 * SECOND);
        assert_eq!(cluster.place(hash).unwrap().holders.len(), 2);
        assert!(cluster.saving() > 50_000);
    }
}

#[test]
fn sizes_are_reported_again_after_a_lost_leader() {
    let mut cluster = Cluster::new(6, 10);
    let writer = cluster.compressing_client();
    let (ino, _) = cluster.create(writer);
    cluster.write(writer, ino, 0, &text(1, 16 * MIB));
    cluster.run.world.kill(cluster.pid_of(cluster.leader().id()), Death::Killed);
    cluster.run.run_for(15 * SECOND);
    let used = cluster.leader().namespace().space().used;
    assert!(used < 6 * MIB as u64, "{used}");
    let entries = cluster.entries();
    cluster.run.run_for(130 * SECOND);
    assert!(cluster.entries() <= entries + 2, "audits must not log sizes that are known");
}
