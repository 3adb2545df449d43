//! How applications turn the workload's reads, writes and locks into system calls. For `choice`,
//! see [`Kernel::call`].

use bytes::Bytes;
use dfs_mount::fs::requests::OpenMode;
use dfs_proto::status::Status;
use dfs_proto::types::{ByteRange, InodeId};
use dfs_proto::wire::namespace::{SetLock, WriteAt};
use libc::{O_APPEND, O_RDONLY, O_RDWR, O_WRONLY};

use super::Kernel;
use super::state::{OpenFile, PAGE};

/// Lengths of writes that may use a mapping. Shorter writes target files with several writers,
/// where writing back a whole page could overwrite another client's data. Longer ones could time
/// out: a full cluster rejects each request only after a delay, and an invalidation sends one
/// request per page.
const MAPPED_LENGTHS: std::ops::Range<usize> = 17..64 * PAGE as usize;

/// Whether a mount's application makes this write through a mapping, if it lies within the file.
pub fn is_mapped_write(offset: u64, length: usize) -> bool {
    MAPPED_LENGTHS.contains(&length) && (offset + length as u64).is_multiple_of(7)
}

impl Kernel {
    /// Returns a descriptor: one that is open already, or a new one.
    async fn take_file(&self, ino: InodeId, flags: i32, choice: u64) -> Result<OpenFile, Status> {
        let keeps_open = self.state(|state| state.keeps_open);
        let flags = if keeps_open && flags & O_APPEND == 0 { O_RDWR } else { flags };
        let mode = OpenMode::from_flags(flags);
        let fits = |file: &OpenFile| {
            file.ino == ino
                && (file.mode.read || !mode.read)
                && (file.mode.write || !mode.write)
                && file.mode.direct == mode.direct
        };
        match self.state(|state| state.open.iter().position(fits)) {
            // Remove it from the table so that no other task closes it meanwhile.
            Some(index) if keeps_open || choice.is_multiple_of(3) => {
                Ok(self.state(|state| state.open.remove(index)))
            }
            _ => self.open(ino, flags).await,
        }
    }

    /// Releases a descriptor, or leaves it open for reuse.
    pub(super) async fn put_file(&self, file: OpenFile, choice: u64) {
        if self.state(|state| state.keeps_open || (choice % 5 < 2 && state.open.len() < 6)) {
            return self.state(|state| state.open.push(file));
        }
        self.release(file).await;
    }

    /// A cached read sees a local write before it takes effect (see `differences.md`). To keep
    /// histories linearizable, the read ends after that write, and has no result if it fails.
    pub(super) async fn read_file(
        &self,
        ino: InodeId,
        range: ByteRange,
        choice: u64,
    ) -> Result<Bytes, Status> {
        let file = self.take_file(ino, O_RDONLY, choice).await?;
        let failed_writes = || self.state(|state| state.inodes[&ino].failed_writes);
        let failed_before = failed_writes();
        let mut result = self.read(file, range.offset..range.end()).await;
        if !file.direct && result.is_ok() {
            self.wait_until(|state| !state.inodes[&ino].has_cached_write).await;
            if failed_writes() > failed_before {
                result = Err(Status::TimedOut);
            }
        }
        self.put_file(file, choice).await;
        Ok(result?.bytes.into())
    }

    pub(super) async fn write_file(
        &self,
        ino: InodeId,
        at: WriteAt,
        bytes: Bytes,
        choice: u64,
    ) -> Result<(), Status> {
        let maps = matches!(at, WriteAt::Offset(offset) if is_mapped_write(offset, bytes.len()));
        let flags = match at {
            WriteAt::End => O_WRONLY | O_APPEND,
            WriteAt::Offset(_) if !maps && choice % 7 > 4 => O_WRONLY,
            WriteAt::Offset(_) => O_RDWR,
        };
        let file = self.take_file(ino, flags, choice).await?;
        let result = match at {
            WriteAt::Offset(offset) if maps => self.write_mapped(file, offset, bytes).await,
            _ => self.write(file, at, bytes).await,
        };
        self.put_file(file, choice).await;
        result
    }

    /// Writes through a shared mapping, and then calls msync. Writes beyond the end of the file use
    /// write(2).
    async fn write_mapped(&self, file: OpenFile, offset: u64, bytes: Bytes) -> Result<(), Status> {
        if self.getattr(file.ino).await?.size < offset + bytes.len() as u64 {
            return self.write(file, WriteAt::Offset(offset), bytes).await;
        }
        let mapping = self.map(file).await.expect("O_RDWR files can be mapped");
        let stored = self.store(mapping, offset, &bytes).await;
        stored.and(self.sync(file).await)
    }

    /// Locks a counter, increments it through a mapping, and unlocks it, without msync or munmap.
    pub(super) async fn increment_under_lock(
        &self,
        ino: InodeId,
        lock: SetLock,
        choice: u64,
    ) -> Result<(), Status> {
        assert!(self.state(|state| state.keeps_open), "mapped files must stay open");
        let file = self.take_file(ino, O_RDWR, choice).await?;
        let mapping = self.map(file).await.expect("O_RDWR files can be mapped");
        self.set_lock(file, lock).await?;
        let bytes = self.load(mapping, lock.range.first..lock.range.last + 1).await?;
        let number = u64::from_le_bytes(bytes.try_into().expect("eight bytes"));
        self.store(mapping, lock.range.first, &(number + 1).to_le_bytes()).await?;
        self.set_lock(file, SetLock { mode: None, ..lock }).await?;
        self.put_file(file, choice).await;
        Ok(())
    }
}
