//! Access to Python's memory while the GIL is released, without copies.
//!
//! As with `os.write` and `readinto`, other threads must leave a buffer alone during the call.

use std::slice;

use pyo3::buffer::PyUntypedBuffer;
use pyo3::exceptions::{PyBufferError, PyTypeError};
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

/// A longer copy releases the GIL.
const LOCKED_COPY_BYTES_MAX: usize = 1 << 20;
/// After each such part of a copy, its source is freed and signals are checked.
const COPY_STEP_BYTES: usize = 4 << 20;

/// A contiguous buffer with any item type. Its owner cannot free or resize it while this exists.
pub struct Buffer(PyUntypedBuffer);

impl FromPyObject<'_, '_> for Buffer {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let buffer = PyUntypedBuffer::get(&object)?;
        if !buffer.is_c_contiguous() {
            return Err(PyBufferError::new_err("the buffer is not C-contiguous"));
        }
        Ok(Buffer(buffer))
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        match self.0.len_bytes() {
            0 => &[], // The pointer may be null.
            // SAFETY: the buffer is contiguous, and stays valid until `self` is dropped.
            length => unsafe { slice::from_raw_parts(self.0.buf_ptr().cast(), length) },
        }
    }
}

impl Buffer {
    pub fn writable(&mut self) -> PyResult<&mut [u8]> {
        if self.0.readonly() {
            return Err(PyTypeError::new_err("the buffer is read-only"));
        }
        Ok(match self.0.len_bytes() {
            0 => &mut [],
            // SAFETY: as in `as_ref`, and the owner allows writes.
            length => unsafe { slice::from_raw_parts_mut(self.0.buf_ptr().cast(), length) },
        })
    }
}

/// Creates `bytes` of at most `capacity`. `fill` returns how many it has written.
pub fn filled(
    py: Python<'_>,
    capacity: usize,
    fill: impl FnOnce(&mut [u8]) -> PyResult<usize>,
) -> PyResult<Bound<'_, PyBytes>> {
    // This uses calloc(3). `PyBytes::new_with` would touch every page while it holds the GIL.
    let bytes = py.get_type::<PyBytes>().call1((capacity,))?.cast_into::<PyBytes>()?;
    // SAFETY: the object has `capacity` zeroed bytes. Unless it is empty, it is new and unshared.
    let contents = unsafe {
        slice::from_raw_parts_mut(ffi::PyBytes_AsString(bytes.as_ptr()).cast(), capacity)
    };
    let length = fill(contents)?;
    Ok(if length == capacity { bytes } else { PyBytes::new(py, &contents[..length]) })
}

pub fn into_bytes(py: Python<'_>, mut data: Vec<u8>) -> PyResult<Bound<'_, PyBytes>> {
    if data.len() <= LOCKED_COPY_BYTES_MAX {
        return Ok(PyBytes::new(py, &data));
    }
    filled(py, data.len(), |target| {
        // From the end, because only that can be freed. The target's pages take no memory before
        // they are written.
        for to in target.rchunks_mut(COPY_STEP_BYTES) {
            py.detach(|| {
                let rest = data.len() - to.len();
                to.copy_from_slice(&data[rest..]);
                data.truncate(rest);
                data.shrink_to_fit();
            });
            py.check_signals()?;
        }
        Ok(target.len())
    })
}
