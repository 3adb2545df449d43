//! The module `dfs._native`, which exposes the blocking client to the Python package in `dfs/`.
//!
//! The client itself handles forks and lost sessions. This crate releases the GIL, delivers
//! signals, and converts buffers and errors. Keep `dfs/_native.pyi` in sync with it.

mod buffers;
mod calls;
mod file;
mod seek;
mod session;

#[pyo3::pymodule]
mod _native {
    use dfs_runtime::options;
    use pyo3::exceptions::PyValueError;
    use pyo3::prelude::*;

    #[pymodule_export]
    use crate::calls::{interrupt_threads, thread_id};
    #[pymodule_export]
    use crate::file::{Handle, Staged, Writer};
    #[pymodule_export]
    use crate::seek::PairedMethod;
    #[pymodule_export]
    use crate::session::Session;

    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");

    #[pyfunction]
    fn parse_size(text: &str) -> PyResult<u64> {
        options::parse_size(text).map_err(PyValueError::new_err)
    }

    #[pyfunction]
    fn default_memory() -> u64 {
        options::memory_default()
    }
}
