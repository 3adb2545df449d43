//! Operations on paths.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use dfs_client::blocking::bindings::Settings;
use dfs_client::blocking::links::LastLink::{self, Follow, Keep};
use dfs_client::{FileSystem, OpenOptions, Options};
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind, Name, Timestamp};
use pyo3::exceptions::{PyOSError, PyValueError};
use pyo3::prelude::*;

use crate::buffers::{Buffer, into_bytes};
use crate::calls::{Held, call, exception, wait};
use crate::file::{Handle, Staged};

/// Becomes a dictionary with the keys of fsspec's `LocalFileSystem.info`.
#[derive(IntoPyObject)]
struct Info {
    name: OsString,
    size: u64,
    #[pyo3(item("type"))]
    kind: &'static str,
    islink: bool,
    mode: u32,
    uid: u32,
    gid: u32,
    ino: u64,
    nlink: u32,
    mtime: f64,
    created: f64,
}

impl Info {
    fn new(path: PathBuf, found: &Attributes) -> Self {
        let seconds = |time: Timestamp| time.seconds as f64 + f64::from(time.nanos) * 1e-9;
        let (kind, format) = match found.kind {
            FileKind::File => ("file", libc::S_IFREG),
            FileKind::Directory => ("directory", libc::S_IFDIR),
            FileKind::Symlink => ("other", libc::S_IFLNK),
            FileKind::Fifo => ("other", libc::S_IFIFO),
            FileKind::Socket => ("other", libc::S_IFSOCK),
            FileKind::CharDevice => ("other", libc::S_IFCHR),
            FileKind::BlockDevice => ("other", libc::S_IFBLK),
        };
        Info {
            name: path.into(),
            size: found.size,
            kind,
            islink: found.kind == FileKind::Symlink,
            mode: format | u32::from(found.mode),
            uid: found.uid,
            gid: found.gid,
            ino: found.ino.0,
            nlink: found.links,
            mtime: seconds(found.mtime),
            created: seconds(found.ctime),
        }
    }
}

/// The methods of `Client` do not follow links themselves.
fn resolve(fs: &FileSystem, path: &Path, last: LastLink) -> io::Result<Vec<u8>> {
    Ok(dfs_client::blocking::links::real_path(fs.client(), path.as_os_str().as_bytes(), last)?)
}

/// The contents, or the exception, of one file in a batch.
fn outcome(py: Python<'_>, path: &Path, read: io::Result<Vec<u8>>) -> PyResult<Py<PyAny>> {
    Ok(match read {
        Ok(data) => into_bytes(py, data)?.into_any().unbind(),
        Err(error) => exception(&error, path).into_value(py).into_any(),
    })
}

fn without_path(error: io::Error) -> PyErr {
    // The usual text assumes that there is a cluster.
    let text = error.to_string().replace(&Status::Unavailable.to_string(), "no cluster responds");
    PyOSError::new_err((dfs_client::blocking::bindings::errno(&error), text))
}

/// A connection to a cluster.
#[pyclass(frozen, module = "dfs._native")]
pub struct Session(Held<FileSystem>);

impl Session {
    fn run<T: Send>(
        &self,
        py: Python<'_>,
        path: &Path,
        work: impl FnOnce(&FileSystem) -> io::Result<T> + Send,
    ) -> PyResult<T> {
        call(py, path, || work(self.0.get()?))
    }
}

#[pymethods]
impl Session {
    #[new]
    fn new(
        py: Python<'_>,
        nodes: Option<String>,
        secret_file: Option<PathBuf>,
        cache_bytes: usize,
        timeout: f64,
        compress: bool,
    ) -> PyResult<Self> {
        let op_timeout = Duration::try_from_secs_f64(timeout)
            .map_err(|error| PyValueError::new_err(format!("timeout: {error}")))?;
        let settings = Settings {
            nodes,
            secret_file,
            options: Options { op_timeout, cache_bytes, secret: None },
            compress,
            // Python programs usually run one process per core.
            threads: Some(0),
            file_mode: Some(0o666),
        };
        let fs = wait(py, || dfs_client::blocking::bindings::connect(settings))?
            .map_err(without_path)?;
        Ok(Session(Held::new(fs)))
    }

    fn is_responsive(&self) -> PyResult<bool> {
        Ok(dfs_client::blocking::bindings::is_responsive(self.0.get()?))
    }

    fn may_replace(&self, old: &Session) -> PyResult<bool> {
        Ok(dfs_client::blocking::bindings::may_replace(old.0.get()?, self.0.get()?))
    }

    fn probe(&self, py: Python<'_>) -> PyResult<bool> {
        let fs = self.0.get()?;
        Ok(!dfs_client::blocking::bindings::needs_probe(fs)
            || wait(py, || dfs_client::blocking::bindings::probe(fs))?.map_err(without_path)?)
    }

    fn open(&self, py: Python<'_>, path: PathBuf, mode: &str) -> PyResult<Handle> {
        let mut options = OpenOptions::new();
        options.read(mode.contains(['r', '+'])).write(mode.contains(['w', 'x', '+']));
        options.append(mode.contains('a')).truncate(mode.contains('w'));
        options.create(mode.contains(['w', 'a'])).create_new(mode.contains('x'));
        let file = self.run(py, &path, |fs| fs.open_with(&path, &options))?;
        Ok(Handle::new(file, path))
    }

    fn stage(&self, py: Python<'_>, path: PathBuf) -> PyResult<(Staged, Handle)> {
        let (staged, file) =
            self.run(py, &path, |fs| dfs_client::blocking::bindings::stage(fs, &path))?;
        Ok((Staged { file: Held::new(staged), path: path.clone() }, Handle::new(file, path)))
    }

    fn read_many(&self, py: Python<'_>, paths: Vec<PathBuf>) -> PyResult<Vec<Py<PyAny>>> {
        let fs = self.0.get()?;
        let results = wait(py, || fs.read_many(&paths))?;
        paths.iter().zip(results).map(|(path, read)| outcome(py, path, read)).collect()
    }

    fn read_ranges(
        &self,
        py: Python<'_>,
        ranges: Vec<(PathBuf, u64, u64)>,
    ) -> PyResult<Vec<Py<PyAny>>> {
        let fs = self.0.get()?;
        let ranges: Vec<_> = ranges.iter().map(|(path, start, end)| (path, *start..*end)).collect();
        let results = wait(py, || fs.read_ranges(&ranges))?;
        ranges.iter().zip(results).map(|((path, _), read)| outcome(py, path, read)).collect()
    }

    /// Returns the exceptions of the files that failed.
    fn write_many(&self, py: Python<'_>, files: Vec<(PathBuf, Buffer)>) -> PyResult<Vec<PyErr>> {
        let fs = self.0.get()?;
        let results = files.iter().zip(wait(py, || fs.write_many(&files))?);
        Ok(results
            .filter_map(|((path, _), result)| Some(exception(&result.err()?, path)))
            .collect())
    }

    fn stat(&self, py: Python<'_>, path: PathBuf) -> PyResult<Info> {
        self.run(py, &path, |fs| fs.target_metadata(&path)).map(|found| Info::new(path, &found))
    }

    fn lstat(&self, py: Python<'_>, path: PathBuf) -> PyResult<Info> {
        self.run(py, &path, |fs| fs.metadata(&path)).map(|found| Info::new(path, &found))
    }

    fn read_dir(&self, py: Python<'_>, path: PathBuf) -> PyResult<Vec<Info>> {
        self.run(py, &path, |fs| {
            let entries = fs.read_dir(&path)?.map(|entry| match entry {
                Ok(entry) => {
                    let name = OsStr::from_bytes(entry.name.as_bytes());
                    Ok(Info::new(path.join(name), &entry.attributes))
                }
                // The directory was removed during the listing.
                Err(Status::Stale) => Err(Status::NotFound.into()),
                Err(status) => Err(status.into()),
            });
            entries.collect()
        })
    }

    fn read_link(&self, py: Python<'_>, path: PathBuf) -> PyResult<OsString> {
        self.run(py, &path, |fs| fs.read_link(&path)).map(Into::into)
    }

    fn symlink(&self, py: Python<'_>, target: PathBuf, path: PathBuf) -> PyResult<()> {
        self.run(py, &path, |fs| fs.symlink(&target, &path))
    }

    fn mkdir(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        self.run(py, &path, |fs| fs.create_dir(&path))
    }

    fn makedirs(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        self.run(py, &path, |fs| fs.create_dir_all(&path))
    }

    fn remove(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        self.run(py, &path, |fs| fs.remove(&path))
    }

    fn remove_all(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        self.run(py, &path, |fs| dfs_client::blocking::bindings::remove_all(fs, &path))
    }

    fn rename(&self, py: Python<'_>, path: PathBuf, to: PathBuf) -> PyResult<()> {
        self.run(py, &path, |fs| fs.rename(&path, &to))
    }

    fn copy(&self, py: Python<'_>, path: PathBuf, to: PathBuf) -> PyResult<()> {
        self.run(py, &path, |fs| fs.copy(&path, &to)).map(drop)
    }

    fn touch(&self, py: Python<'_>, path: PathBuf) -> PyResult<()> {
        self.run(py, &path, |fs| dfs_client::blocking::bindings::touch(fs, &path))
    }

    fn chmod(&self, py: Python<'_>, path: PathBuf, mode: u16) -> PyResult<()> {
        self.run(py, &path, |fs| Ok(fs.client().set_mode(&resolve(fs, &path, Follow)?, mode)?))
    }

    fn fork(&self, py: Python<'_>, path: PathBuf, to: PathBuf) -> PyResult<()> {
        self.run(py, &path, |fs| {
            Ok(fs.client().fork(&resolve(fs, &path, Follow)?, &resolve(fs, &to, Keep)?)?)
        })
        .map(drop)
    }

    fn snapshot(&self, py: Python<'_>, path: PathBuf, name: OsString) -> PyResult<()> {
        self.run(py, &path, |fs| {
            fs.client()
                .snapshot(&resolve(fs, &path, Follow)?, Name::new(name.as_bytes().to_vec())?)?;
            Ok(())
        })
    }

    fn total_bytes(&self, py: Python<'_>, path: PathBuf) -> PyResult<u64> {
        self.run(py, &path, |fs| Ok(fs.client().totals(&resolve(fs, &path, Follow)?)?.bytes))
    }
}
