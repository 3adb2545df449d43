//! Model test operations on file data: write, truncate and compact.

use super::*;

impl ModelTest {
    pub(super) fn claim(&mut self, bytes: Vec<u8>) -> ChunkClaim {
        self.last_upload += 1;
        let hash = ChunkHash::of(&bytes);
        let upload_id = UploadId { session: SessionId(7), counter: self.last_upload };
        let claim = ChunkClaim {
            hash,
            length: bytes.len() as u32,
            upload_id,
            receipts: vec![NodeId(1), NodeId(2)],
        };
        self.chunks.insert(hash, bytes);
        claim
    }

    /// Returns a random patch source (hole, inline data or chunk) and the bytes that it represents.
    pub(super) fn source(
        &mut self,
        length: u64,
        claims: &mut Vec<ChunkClaim>,
    ) -> (Source, Vec<u8>) {
        let fill = 1 + self.random.below(5) as u8;
        match self.random.below(4) {
            0 => (Source::Hole, vec![0; length as usize]),
            1 => {
                let bytes: Vec<u8> = (0..length).map(|at| fill.wrapping_add(at as u8)).collect();
                (Source::Inline(bytes.clone().into()), bytes)
            }
            _ => {
                let bytes: Vec<u8> = (0..1000u32).map(|at| (at as u8).wrapping_mul(fill)).collect();
                let claim = self.claim(bytes.clone());
                let offset = self.random.below(1000 - length) as u32;
                let hash = claim.hash;
                if !claims.iter().any(|other| other.hash == hash) {
                    claims.push(claim);
                }
                (
                    Source::Chunk { hash, offset },
                    bytes[offset as usize..offset as usize + length as usize].to_vec(),
                )
            }
        }
    }

    pub(super) fn write(&mut self) {
        let ino = self.pick_file();
        let mut patches = Vec::new();
        let mut claims = Vec::new();
        let mut writes = Vec::new();
        for _ in 0..1 + self.random.below(3) {
            let length = 1 + self.random.below(300);
            let at = match self.random.below(5) {
                0 => WriteAt::End,
                _ => WriteAt::Offset(
                    (self.random.below(3) * SLOT_BYTES + self.random.below(600))
                        .saturating_sub(300),
                ),
            };
            let (source, bytes) = self.source(length, &mut claims);
            patches.push(Patch { at, length, source });
            writes.push((at, bytes));
        }
        self.write_patches(ino, patches, claims, writes);
    }

    /// Writes to more slots (1 MiB sections of a file) than a truncation can free immediately.
    pub(super) fn write_many_slots(&mut self) {
        let ino = self.pick_file();
        for group in 0..5 {
            let mut patches = Vec::new();
            let mut writes = Vec::new();
            for index in 0..64 {
                let at = WriteAt::Offset((group * 64 + index) * SLOT_BYTES + 10);
                patches.push(Patch {
                    at,
                    length: 1,
                    source: Source::Inline(Bytes::from_static(b"s")),
                });
                writes.push((at, b"s".to_vec()));
            }
            self.write_patches(ino, patches, Vec::new(), writes);
        }
    }

    pub(super) fn write_patches(
        &mut self,
        ino: u64,
        patches: Vec<Patch>,
        chunks: Vec<ChunkClaim>,
        writes: Vec<(WriteAt, Vec<u8>)>,
    ) {
        let uploaded_hashes: Vec<ChunkHash> = chunks.iter().map(|claim| claim.hash).collect();
        let preallocated = self.preallocated_slots(ino);
        let mut data = Ranges::default();
        self.data(ino).into_iter().for_each(|(start, end)| data.add(start, end));
        let is_hole = |patch: &Patch| match &patch.source {
            Source::Inline(bytes) => bytes.iter().all(|byte| *byte == 0),
            source => *source == Source::Hole,
        };
        let holes = Vec::from_iter(patches.iter().map(is_hole));

        let outcome =
            self.op(Op::Write { ino: InodeId(ino), patches, chunks, kill_privileges: false });
        let Some(Inode { kind: Kind::File { bytes, size, reserved }, xattrs, .. }) =
            self.inodes.get_mut(&ino)
        else {
            assert_eq!(outcome, Err(Status::Stale));
            return self.drop_unreferenced(uploaded_hashes);
        };
        let Ok(OpReply::Written { attributes, .. }) = outcome else { panic!("{outcome:?}") };
        xattrs.remove(CAPABILITY);
        for ((at, new), is_hole) in writes.into_iter().zip(holes) {
            let at = if let WriteAt::Offset(offset) = at { offset } else { *size };
            let end = at + new.len() as u64;
            *size = (*size).max(end);
            if is_hole {
                // In a slot that was preallocated, the space of overwritten data stays reserved.
                let keeps_space =
                    |at: &u64| data.contains(*at) && preallocated.contains(&(at / SLOT_BYTES));
                (at..end).filter(keeps_space).for_each(|at| reserved.add(at, at + 1));
                data.remove(at, end);
            } else {
                reserved.remove(at, end);
                data.add(at, end);
            }

            for (index, byte) in new.into_iter().enumerate() {
                match byte {
                    0 => bytes.remove(&(at + index as u64)),
                    byte => bytes.insert(at + index as u64, byte),
                };
            }
        }
        assert_eq!(attributes.size, *size);
        self.drop_unreferenced(uploaded_hashes);
    }

    /// Drops unreferenced chunks from the model, as garbage collection would on a real node.
    pub(super) fn drop_unreferenced(&mut self, uploaded_hashes: Vec<ChunkHash>) {
        for effect in self.world.namespace.drain_effects() {
            if let Effect::Deleted { hash, .. } = effect {
                assert!(self.chunks.remove(&hash).is_some(), "a chunk was deleted twice");
            }
        }
        for hash in uploaded_hashes {
            if self.world.namespace.store.chunk(&hash).is_none() {
                self.chunks.remove(&hash);
            }
        }
    }

    pub(super) fn truncate(&mut self) {
        let ino = self.pick_file();
        let slots = if self.random.chance(1, 2) { 4 } else { 320 };
        let new = self.random.below(slots) * SLOT_BYTES + self.random.below(20);
        let set = SetAttributes { size: Some(new), ..SetAttributes::default() };
        let outcome = self.op(Op::SetAttributes { ino: InodeId(ino), set, required_owner: None });
        match self.inodes.get_mut(&ino) {
            Some(Inode { kind: Kind::File { bytes, size, reserved }, xattrs, .. })
                if outcome.is_ok() =>
            {
                xattrs.remove(CAPABILITY);
                bytes.split_off(&new);
                if new <= *size {
                    reserved.remove(new, u64::MAX);
                }
                self.truncations += self.world.namespace.truncations_pending().count() as u64;
                *size = new;
            }
            Some(_) => assert_eq!(outcome, Err(Status::Busy)),
            None => assert_eq!(outcome, Err(Status::Stale)),
        }
    }

    pub(super) fn compact(&mut self) {
        let ino = self.pick_file();
        let Ok(file) = self.world.namespace.file(InodeId(ino)) else { return };
        let size = file.size;
        let slots: Vec<(u64, u64)> = self
            .world
            .namespace
            .store
            .slots_from(InodeId(ino), 0)
            .filter(|(index, slot)| {
                !file.is_slot_truncated(*index, slot.created_layout) && index * SLOT_BYTES < size
            })
            .map(|(index, slot)| (index, slot.version))
            .collect();
        if slots.is_empty() {
            return;
        }
        let (slot, version) = slots[self.random.below(slots.len() as u64) as usize];
        let within = |extent: &&(u64, u64, bool)| extent.0 / SLOT_BYTES == slot;
        let extents = self.extents(ino);
        // Data moves into a chunk. Preallocated space is preserved.
        let mut runs = Vec::<(u64, u64)>::new();
        let mut reserved_runs = Vec::<(u64, u64)>::new();
        for &(start, end, reserved) in extents.iter().filter(within) {
            let list = if reserved { &mut reserved_runs } else { &mut runs };
            match list.last_mut() {
                Some(last) if !dfs_proto::posix::pages::contains_whole_page(last.1, start) => {
                    last.1 = end
                }
                _ => list.push((start, end)),
            }
        }
        if runs.is_empty() {
            return;
        }
        let mut bytes = Vec::new();
        let mut offsets = Vec::new();
        for &(start, end) in &runs {
            offsets.push(bytes.len() as u32);
            let content = self.read(ino, start, end - start);
            bytes.extend((start..end).map(|at| content.get(&at).copied().unwrap_or(0)));
        }
        let claim = self.claim(bytes);
        let hash = claim.hash;
        let patch = |(&(start, end), offset): (&(u64, u64), u32)| Patch {
            at: WriteAt::Offset(start),
            length: end - start,
            source: Source::Chunk { hash, offset },
        };
        let patches = runs.iter().zip(offsets).map(patch).collect();
        let stale = self.random.chance(1, 4);
        let slot_version = if stale { version - 1 } else { version };
        let before = self.world.namespace.attributes(InodeId(ino)).unwrap().data_version;
        let outcome = self.op(Op::Compact {
            ino: InodeId(ino),
            slot,
            slot_version,
            patches,
            chunks: vec![claim],
        });
        assert_eq!(outcome, if stale { Err(Status::Conflict) } else { Ok(OpReply::Done) });
        if !stale {
            // Compaction merges ranges of the same kind (data or preallocated) unless a whole page
            // separates them.
            let Some(Inode { kind: Kind::File { reserved, .. }, .. }) = self.inodes.get_mut(&ino)
            else {
                panic!()
            };
            reserved_runs.iter().for_each(|(start, end)| reserved.add(*start, *end));
            runs.iter().for_each(|(start, end)| reserved.remove(*start, *end));
            let data: Vec<_> = self.data(ino);
            let data = data.into_iter().filter(|(start, _)| start / SLOT_BYTES == slot);
            assert_eq!(data.collect::<Vec<_>>(), runs);
        }
        assert_eq!(self.world.namespace.attributes(InodeId(ino)).unwrap().data_version, before);
        self.drop_unreferenced(vec![hash]);
    }
}
