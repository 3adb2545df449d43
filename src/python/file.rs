//! Open files, without a position, buffer or lock. Those are in `dfs/_file.py`, where a fork cannot
//! catch them in the middle of a change.

use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use dfs_client::File;
use dfs_proto::limits::CHUNK_BYTES_MAX;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::buffers::{Buffer, filled};
use crate::calls::{Held, call};

/// Before a longer read allocates its result, it finds out how much data there is.
const BLIND_READ_BYTES_MAX: usize = 16 << 20;
/// It first tries this much, which saves the request for the size of a small file.
const PROBE_BYTES: usize = 256 << 10;

/// A file for random access.
#[pyclass(module = "dfs._native")]
pub struct Handle {
    file: Held<File<'static>>,
    path: PathBuf,
}

impl Handle {
    pub fn new(file: File<'static>, path: PathBuf) -> Self {
        Handle { file: Held::new(file), path }
    }

    /// Fills `target`, unless the file ends first.
    fn fill(&self, py: Python<'_>, offset: u64, target: &mut [u8]) -> PyResult<usize> {
        call(py, &self.path, || {
            let mut done = 0;
            for piece in target.chunks_mut(CHUNK_BYTES_MAX) {
                let length = self.file.get()?.read_at(piece, offset + done as u64)?;
                done += length;
                if length < piece.len() {
                    break;
                }
            }
            Ok(done)
        })
    }
}

#[pymethods]
impl Handle {
    fn read<'py>(
        &self,
        py: Python<'py>,
        offset: u64,
        mut length: usize,
    ) -> PyResult<Bound<'py, PyBytes>> {
        if length > BLIND_READ_BYTES_MAX {
            let start = self.read(py, offset, PROBE_BYTES)?;
            if start.as_bytes().len() < PROBE_BYTES {
                return Ok(start);
            }
            length = length.min(self.size(py)?.saturating_sub(offset) as usize);
        }
        filled(py, length, |target| self.fill(py, offset, target))
    }

    fn read_into(&self, py: Python<'_>, offset: u64, mut target: Buffer) -> PyResult<usize> {
        self.fill(py, offset, target.writable()?)
    }

    /// Returns where the data ends, which for an append does not follow from `offset`.
    fn write(&self, py: Python<'_>, offset: u64, data: Buffer) -> PyResult<u64> {
        call(py, &self.path, || {
            let mut file = self.file.get()?;
            file.seek(SeekFrom::Start(offset))?;
            write_all(&mut file, data.as_ref())?;
            file.stream_position()
        })
    }

    fn size(&self, py: Python<'_>) -> PyResult<u64> {
        call(py, &self.path, || Ok(self.file.get()?.metadata()?.size))
    }

    fn truncate(&self, py: Python<'_>, size: u64) -> PyResult<()> {
        call(py, &self.path, || Ok(self.file.get()?.set_len(size)?))
    }

    /// A call may still have the handle, if it was interrupted by a signal handler or by a fork.
    fn close(this: &Bound<'_, Self>) {
        if let Ok(mut this) = this.try_borrow_mut() {
            this.file.close(drop);
        }
    }

    /// Gives up this handle, whose file must be empty, for a writer.
    fn start_stream(&mut self) -> PyResult<Writer> {
        let writer = Held::new(dfs_client::blocking::writer::writer(self.file.take()?));
        Ok(Writer { writer, path: self.path.clone() })
    }
}

/// A file that is written from start to end, with several pieces in flight.
#[pyclass(module = "dfs._native")]
pub struct Writer {
    writer: Held<dfs_client::Writer>,
    path: PathBuf,
}

#[pymethods]
impl Writer {
    fn write(&mut self, py: Python<'_>, data: Buffer) -> PyResult<()> {
        call(py, &self.path, || write_all(self.writer.get_mut()?, data.as_ref()))
    }

    fn flush(&mut self, py: Python<'_>) -> PyResult<()> {
        call(py, &self.path, || self.writer.get_mut()?.flush())
    }

    /// Like [`Handle::close`]. It does not flush.
    fn close(this: &Bound<'_, Self>) {
        if let Ok(mut this) = this.try_borrow_mut() {
            this.writer.close(dfs_client::blocking::writer::abandon);
        }
    }

    /// Flushes, and gives up this writer for a handle.
    fn end_stream(&mut self, py: Python<'_>) -> PyResult<Handle> {
        let file =
            call(py, &self.path, || dfs_client::blocking::writer::into_file(self.writer.take()?))?;
        Ok(Handle::new(file, self.path.clone()))
    }
}

/// Keeps the file of an atomic write until it is published or closed.
#[pyclass(module = "dfs._native")]
pub struct Staged {
    pub file: Held<dfs_client::blocking::staged::Staged>,
    pub path: PathBuf,
}

#[pymethods]
impl Staged {
    fn publish(&mut self, py: Python<'_>, replaces: bool) -> PyResult<()> {
        call(py, &self.path, || Ok(self.file.get_mut()?.publish(replaces)?))
    }

    fn close(&mut self) {
        self.file.close(drop);
    }
}

/// [`Write::write_all`] would repeat an interrupted write.
fn write_all(target: &mut impl Write, mut data: &[u8]) -> io::Result<()> {
    while !data.is_empty() {
        data = &data[target.write(data)?..];
    }
    Ok(())
}
