//! Streams a single file to or from the cluster, for non-recursive `dfs put` and `dfs get`.

use std::io::{self, Read, Write};

use super::{Store, TreePath};
use crate::failure::Failure;
use crate::interrupt;

impl Store {
    /// Atomically stores a stream as a file, and waits until it is replicated. A new file gets
    /// `mode`, less the umask.
    pub fn put(
        &self,
        path: &TreePath,
        mode: u16,
        source: &mut dyn Read,
        source_name: &str,
    ) -> Result<(), Failure> {
        // Check the parent directory first, so that an error names the directory, not the file.
        self.parent_and_name(path)?;
        let mut source = LocalStream { inner: source, error: None };
        let result = self.client.put_with_mode(&path.bytes(), &mut source, mode);
        match (result, source.error) {
            (Ok(_), _) => Ok(()),
            (Err(_), Some(error)) => {
                Err(Failure::local(format!("cannot read {source_name}"), &error))
            }
            (Err(error), None) => {
                Err(Failure::status(format!("cannot write {}", path.display()), error.status))
            }
        }
    }

    /// Writes a file's contents to a stream.
    pub fn fetch(
        &self,
        path: &TreePath,
        target: &mut dyn Write,
        target_name: &str,
    ) -> Result<(), Failure> {
        let mut target = LocalStream { inner: target, error: None };
        let result = self.client.get(&path.bytes(), &mut target);
        let flushed = if result.is_ok() { target.flush() } else { Ok(()) };
        match (result, target.error.or(flushed.err())) {
            (_, Some(error)) => Err(Failure::local(format!("cannot write {target_name}"), &error)),
            (Err(error), None) => {
                Err(Failure::status(format!("cannot read {}", path.display()), error.status))
            }
            (Ok(_), None) => Ok(()),
        }
    }
}

/// Wraps a local stream and records its error, to distinguish it from a cluster error. Fails after
/// Ctrl-C.
struct LocalStream<S> {
    inner: S,
    error: Option<io::Error>,
}

impl<S> LocalStream<S> {
    /// Passes `result` through, recording any error.
    fn record_error<T>(&mut self, result: io::Result<T>) -> io::Result<T> {
        result.inspect_err(|error| {
            // Do not record `EINTR`, because the caller retries after that error.
            if error.kind() != io::ErrorKind::Interrupted {
                self.error = Some(io::Error::new(error.kind(), error.to_string()));
            }
        })
    }
}

impl Read for LocalStream<&mut dyn Read> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let result = interrupt::check_io().and_then(|()| self.inner.read(buffer));
        self.record_error(result)
    }
}

impl Write for LocalStream<&mut dyn Write> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let result = interrupt::check_io().and_then(|()| self.inner.write(bytes));
        self.record_error(result)
    }

    fn flush(&mut self) -> io::Result<()> {
        let result = self.inner.flush();
        self.record_error(result)
    }
}

#[cfg(test)]
mod tests {
    use dfs_proto::status::Status;

    use super::*;

    #[test]
    fn local_stream_records_its_error() {
        let mut stream = LocalStream { inner: (), error: None };
        let result: io::Result<()> = Err(io::Error::other(Status::Interrupted));
        assert!(stream.record_error(result).is_err());
        let error = stream.error.expect("the error is recorded");
        assert_eq!(Failure::local("x", &error).to_string(), "x: interrupted");
    }
}
