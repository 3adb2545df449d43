//! Model test operations on byte ranges: fallocate, `copy_file_range` and seek.

use dfs_proto::posix::pages::PAGE_BYTES;

use super::*;

impl ModelTest {
    /// A random range: usually a few bytes near the boundary of a slot (a 1 MiB section of a file),
    /// sometimes many slots.
    pub(super) fn range(&mut self) -> ByteRange {
        let offset =
            (self.random.below(3) * SLOT_BYTES + self.random.below(900)).saturating_sub(400);
        match self.random.below(8) {
            0 => ByteRange { offset, length: (1 + self.random.below(2000)) * SLOT_BYTES / 4 },
            _ => ByteRange { offset, length: 1 + self.random.below(900) },
        }
    }

    /// Repeats an operation until the whole range is processed, as clients do. `op` builds the next
    /// request from the number of bytes done. Returns the total bytes done and the outcome.
    pub(super) fn in_slices(
        &mut self,
        length: u64,
        op: impl Fn(u64) -> Op,
    ) -> (u64, Result<(), Status>) {
        let mut done = 0;
        while done < length {
            match self.op(op(done)) {
                Ok(OpReply::AllocatedOrCopied { done: 0, .. }) => break,
                Ok(OpReply::AllocatedOrCopied { done: more, .. }) => done += more,
                Err(status) => return (done, Err(status)),
                other => panic!("{other:?}"),
            }
            self.partial_operations += u64::from(done < length);
        }
        (done, Ok(()))
    }

    pub(super) fn allocate(&mut self) {
        let ino = self.pick_file();
        let mut range = self.range();
        let mut keep_size = self.random.chance(1, 2);
        let mode = [
            AllocateMode::Reserve { keep_size },
            AllocateMode::Zero { keep_size },
            AllocateMode::Punch,
        ][self.random.below(3) as usize];
        let (done, outcome) = self.in_slices(range.length, |done| {
            let range = ByteRange { offset: range.offset + done, length: range.length - done };
            Op::Allocate { ino: InodeId(ino), range, mode, kill_privileges: false }
        });
        if !self.inodes.contains_key(&ino) {
            return assert_eq!(outcome, Err(Status::Stale));
        }
        if outcome == Err(Status::NoSpace) && mode != AllocateMode::Punch {
            // The part that was reserved stays reserved, and the size does not change.
            self.failed_reservations += 1;
            let available = self.world.namespace.space().available;
            assert!(range.length - done > available, "{range:?} fits into {available} bytes");
            (range.length, keep_size) = (done, true);
        } else {
            assert_eq!((done, outcome), (range.length, Ok(())));
        }
        if range.length == 0 {
            return;
        }
        let start = range.offset;
        let end = range.end();
        // Written zeros may be stored as a hole or as data. The model cannot tell, so ask the
        // namespace.
        let data = self.data(ino);
        let Some(Inode { kind: Kind::File { bytes, size, reserved }, .. }) =
            self.inodes.get_mut(&ino)
        else {
            panic!()
        };
        if mode != AllocateMode::Punch && !keep_size {
            *size = (*size).max(end);
        }
        if let AllocateMode::Zero { .. } | AllocateMode::Punch = mode {
            let mut tail = bytes.split_off(&start);
            bytes.append(&mut tail.split_off(&end));
        }
        if mode == AllocateMode::Punch {
            return reserved.remove(start, end);
        }
        let (first, end) = dfs_proto::posix::pages::touched(start, end);
        reserved.add(first * PAGE_BYTES, end * PAGE_BYTES);
        data.into_iter().for_each(|(start, end)| reserved.remove(start, end));
    }

    pub(super) fn copy(&mut self) {
        let from = self.pick_file();
        let to = self.pick_file();
        let mut source = self.range();
        let target = self.range().offset;
        if let (true, Some(Inode { kind: Kind::File { size, .. }, .. })) =
            (from == to, self.inodes.get(&from))
        {
            // Clamp to the file size, as the kernel does. Otherwise the copy would continue into
            // the data that it appended to its own source.
            source.length = source.length.min(size.saturating_sub(source.offset));
        }
        let length = source.length;
        if length == 0 {
            return;
        }
        let (done, outcome) = self.in_slices(length, |done| Op::Copy {
            from: InodeId(from),
            from_offset: source.offset + done,
            to: InodeId(to),
            to_offset: target + done,
            length: length - done,
            kill_privileges: false,
        });
        let file = |test: &ModelTest, ino| match test.inodes.get(&ino).map(|inode| &inode.kind) {
            Some(Kind::File { bytes, size, .. }) => Some((bytes.clone(), *size)),
            _ => None,
        };
        let (Some((from_bytes, from_size)), true) =
            (file(self, from), self.inodes.contains_key(&to))
        else {
            return assert_eq!(outcome, Err(Status::Stale));
        };
        if from == to && source.offset < target + length && target < source.end() {
            return assert_eq!(outcome, Err(Status::InvalidArgument));
        }
        assert_eq!(
            (done, outcome),
            (source.end().min(from_size).saturating_sub(source.offset), Ok(()))
        );
        let data = self.data(to);
        let Some(Inode { kind: Kind::File { bytes, size, reserved }, .. }) =
            self.inodes.get_mut(&to)
        else {
            panic!()
        };
        if done == 0 {
            return;
        }
        *size = (*size).max(target + done);
        let mut tail = bytes.split_off(&target);
        bytes.append(&mut tail.split_off(&(target + done)));
        bytes.extend(
            from_bytes
                .range(source.offset..source.offset + done)
                .map(|(at, byte)| (at - source.offset + target, *byte)),
        );
        for (start, end) in data {
            let start = start.max(target);
            let end = end.min(target + done);
            if start < end {
                reserved.remove(start, end);
            }
        }
    }

    /// The ranges in which the namespace has data, zero or not.
    pub(super) fn data(&self, ino: u64) -> Vec<(u64, u64)> {
        let data = self.extents(ino).into_iter().filter(|(_, _, reserved)| !reserved);
        data.map(|(start, end, _)| (start, end)).collect()
    }

    /// The slots that `fallocate` has touched since they were last empty.
    pub(super) fn preallocated_slots(&self, ino: u64) -> BTreeSet<u64> {
        let Ok(file) = self.world.namespace.file(InodeId(ino)) else { return BTreeSet::new() };
        let slots = self.world.namespace.store.slots_from(InodeId(ino), 0);
        let preallocated = slots.filter(|(index, slot)| {
            slot.is_preallocated && !file.is_slot_truncated(*index, slot.created_layout)
        });
        preallocated.map(|(index, _)| index).collect()
    }

    /// The file's preallocated ranges, according to the namespace.
    pub(super) fn reserved(&self, ino: u64) -> Ranges {
        let mut ranges = Ranges::default();
        let reserved = self.extents(ino).into_iter().filter(|(_, _, reserved)| *reserved);
        reserved.for_each(|(start, end, _)| ranges.add(start, end));
        ranges
    }

    /// The file's extents as `(start, end, is_preallocated)`. Omits extents that were truncated
    /// away but are not freed yet.
    pub(super) fn extents(&self, ino: u64) -> Vec<(u64, u64, bool)> {
        let Ok(file) = self.world.namespace.file(InodeId(ino)) else {
            return Vec::new();
        };
        let slots = self
            .world
            .namespace
            .store
            .slots_from(InodeId(ino), 0)
            .filter(|(index, slot)| !file.is_slot_truncated(*index, slot.created_layout));
        let at = |index: u64, offset: u32| index * SLOT_BYTES + u64::from(offset);
        let extents = slots.flat_map(|(index, slot)| {
            let extents = slot.extents().to_vec();
            extents.into_iter().map(move |extent| {
                (at(index, extent.start), at(index, extent.end()), extent.is_reserved())
            })
        });
        extents.collect()
    }

    /// Checks `SEEK_DATA` and `SEEK_HOLE` against the stored extents.
    pub(super) fn seek(&mut self) {
        let ino = self.pick_file();
        let offset = self.range().offset;
        let Some(Inode { kind: Kind::File { size, .. }, .. }) = self.inodes.get(&ino) else {
            return;
        };
        let mut holes = Ranges(BTreeMap::from([(0, *size)]));
        for (start, end) in self.data(ino) {
            holes.remove(start / 4096 * 4096, end.next_multiple_of(4096));
        }
        let mut data = Ranges(BTreeMap::from([(0, *size)]));
        holes.0.iter().for_each(|(start, end)| data.remove(*start, *end));
        let next = |ranges: &Ranges| {
            ranges.0.iter().find(|(_, end)| **end > offset).map(|(start, _)| (*start).max(offset))
        };
        let hole = next(&holes).unwrap_or(*size);
        for (what, expected) in [(SeekTarget::Data, next(&data)), (SeekTarget::Hole, Some(hole))] {
            let mut at = offset;
            let reply = loop {
                let query = Query::Seek { ino: InodeId(ino), offset: at, what };
                match self.world.namespace.query(&query) {
                    // Only a part of the file was searched. The next query continues there.
                    Ok(QueryReply::Sought { offset, found: false }) => at = offset,
                    Ok(QueryReply::Sought { offset, found: true }) => break Ok(offset),
                    Ok(other) => panic!("{other:?}"),
                    Err(status) => break Err(status),
                }
            };
            let expected = expected.filter(|_| offset < *size).ok_or(Status::NoSuchDeviceAddress);
            assert_eq!(reply, expected, "{what:?} from {offset} of {size}");
        }
    }
}
