//! Keeps a `seek` together with the `read` or `write` that native code calls right after it.
//!
//! DuckDB's threads share one file, and rely on the GIL between the two calls, as `io.BytesIO`
//! allows. But a method in Python can lose the GIL at any instruction. So `seek` records its result
//! in the file after its last instruction, and the next method takes that before its first.

use std::{mem, thread};

use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyString, PyTuple, PyType};

/// A proxy for a method of `File`. To `inspect` and `mock`, it is still a function.
#[pyclass(module = "dfs._native", frozen, dict, weakref)]
pub struct PairedMethod {
    method: Py<PyAny>,
    /// Takes a position, `method` and its arguments. `seek` itself has none.
    call_at: Option<Py<PyAny>>,
    // These are not statics, because PyO3 releases the GIL when it initializes one.
    record: Py<PyString>,
    method_type: Py<PyAny>,
}

#[pymethods]
impl PairedMethod {
    #[new]
    fn new(py: Python<'_>, method: Py<PyAny>, call_at: Option<Py<PyAny>>) -> PyResult<Self> {
        let record = PyString::intern(py, "_sought").unbind();
        let method_type = py.import("types")?.getattr("MethodType")?.unbind();
        Ok(PairedMethod { method, call_at, record, method_type })
    }

    #[getter(__class__)]
    fn class<'py>(&self, py: Python<'py>) -> Bound<'py, PyType> {
        self.method.bind(py).get_type()
    }

    fn __getattr__<'py>(&self, name: &Bound<'py, PyString>) -> PyResult<Bound<'py, PyAny>> {
        self.method.bind(name.py()).getattr(name)
    }

    /// Pickles it by name, like a function.
    fn __reduce__(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.method.getattr(py, "__qualname__")
    }

    fn __get__<'py>(
        this: Bound<'py, Self>,
        file: Option<Bound<'py, PyAny>>,
        _class: Option<Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        match file {
            Some(file) => this.get().method_type.bind(this.py()).call1((&this, file)),
            None => Ok(this.into_any()),
        }
    }

    #[pyo3(signature = (*arguments))]
    fn __call__<'py>(&self, arguments: &Bound<'py, PyTuple>) -> PyResult<Bound<'py, PyAny>> {
        let (py, file) = (arguments.py(), arguments.get_item(0)?);
        let Some(call_at) = &self.call_at else {
            // Other threads' calls outdate a position that is relative to the last one or the end.
            let is_absolute = arguments.len() < 3 || arguments.get_item(2)?.eq(libc::SEEK_SET)?;
            let position = call_python(&self.method, arguments)?;
            file.setattr(&self.record, is_absolute.then_some(&position))?;
            return Ok(position);
        };

        let position = file.getattr(&self.record)?;
        if position.is_none() {
            return call_python(&self.method, arguments);
        }
        file.setattr(&self.record, py.None())?;
        call_python(call_at, &(position, &self.method, arguments).into_pyobject(py)?)
    }
}

/// Before 3.14, Python ends a daemon thread with pthread_exit(3) if it asks for the GIL during
/// finalization. Unwinding through PyO3 would abort the process, so this parks the thread instead,
/// as PyO3 does where it asks for the GIL itself.
fn call_python<'py>(
    function: &Py<PyAny>,
    arguments: &Bound<'py, PyTuple>,
) -> PyResult<Bound<'py, PyAny>> {
    // Not `PyObject_Call`: PyO3 uses that, and its declaration tells LLVM that it cannot unwind.
    unsafe extern "C-unwind" {
        fn PyObject_CallObject(
            function: *mut ffi::PyObject,
            arguments: *mut ffi::PyObject,
        ) -> *mut ffi::PyObject;
    }

    struct ParkForever;
    impl Drop for ParkForever {
        fn drop(&mut self) {
            loop {
                thread::park();
            }
        }
    }

    let guard = ParkForever;
    // SAFETY: this thread has the GIL, and both objects outlive the call.
    let result = unsafe { PyObject_CallObject(function.as_ptr(), arguments.as_ptr()) };
    mem::forget(guard);

    // SAFETY: the call returns a new reference, or null with an exception set.
    unsafe { Bound::from_owned_ptr_or_err(arguments.py(), result) }
}
