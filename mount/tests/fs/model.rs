//! Model-based test: sends random requests to two mounts and compares the replies with an in-memory
//! reference file system.
//!
//! It shares its operations and model with the test of two real mounts, but has no kernel.
//! `DFS_SEED=n cargo test -p dfs-mount --test fs model` repeats one run, and `DFS_SEEDS=n` runs n
//! seeds. A failing run is shrunk before it is printed.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use bytes::Bytes;
use dfs_client::Config;
use dfs_mount::fs::requests::{Context, Handle, OpenMode, Reply, Request, WriteKind};
use dfs_proto::types::{Attributes, ByteRange, FileKind, InodeId, ROOT, SessionId, Timestamp};
use dfs_proto::wire::namespace::{NewKind, RenameMode, SetAttributes, SetTime};
use dfs_test_support::fsx::model::{Body, Model, Mtime, Outcome, Output};
use dfs_test_support::fsx::ops::{FDS_MAX, Op, RenameKind, Step, draw, pattern};
use dfs_test_support::fsx::shrink;

use crate::world::World;

const SEEDS: u64 = 60;
const STEPS: usize = 200;
const ROOT_USER: Context = Context { uid: 0, gid: 0, pid: 1 };

/// The system under test.
struct Mounts {
    world: World,
    /// The descriptor table, indexed by the operations' `fd`.
    fds: [Option<Open>; FDS_MAX],
}

#[derive(Clone, Copy)]
struct Open {
    mount: usize,
    ino: InodeId,
    handle: Handle,
    append: bool,
}

impl Mounts {
    fn new(seed: u64) -> Self {
        let config = |session| {
            Config::new(vec!["node:1".parse().expect("a valid address")], SessionId(session))
        };
        let world = World::new(vec![config(42), config(43)], seed);
        Mounts { world, fds: [None; FDS_MAX] }
    }

    /// Sends a request to a mount and returns its reply or errno. Panics on timeout.
    fn call(&mut self, mount: usize, request: Request) -> Result<Reply, i32> {
        let end = self.world.now + Duration::from_secs(15);
        let token = self.world.submit(mount, ROOT_USER, request.clone());
        loop {
            let delivered = self.world.deliver();
            match self.world.replies.remove(&token) {
                Some(Reply::Error(status)) => return Err(status.errno()),
                Some(reply) => return Ok(reply),
                None if delivered => {}
                None => self.world.advance(end, &request),
            }
        }
    }

    /// Sends a request and expects `Reply::Done`.
    fn execute(&mut self, mount: usize, request: Request) -> Result<(), i32> {
        assert_eq!(self.call(mount, request)?, Reply::Done);
        Ok(())
    }

    fn entry(&mut self, mount: usize, request: Request) -> Result<Attributes, i32> {
        match self.call(mount, request)? {
            Reply::Entry(attributes) | Reply::Attributes(attributes) => Ok(attributes),
            Reply::Absent => Err(libc::ENOENT),
            other => panic!("not attributes: {other:?}"),
        }
    }

    /// Resolves a path one component at a time, like a kernel with cold caches.
    fn walk(&mut self, mount: usize, path: &str) -> Result<Attributes, i32> {
        let mut at = self.entry(mount, Request::GetAttributes { ino: ROOT })?;
        for name in path.split('/').filter(|name| !name.is_empty()) {
            if at.kind != FileKind::Directory {
                return Err(libc::ENOTDIR);
            }
            at = self.entry(mount, Request::Lookup { parent: at.ino, name: name.into() })?;
        }
        Ok(at)
    }

    /// Returns the parent directory and the last component of a path.
    fn parent(&mut self, mount: usize, path: &str) -> Result<(InodeId, Vec<u8>), i32> {
        let (above, name) = path.rsplit_once('/').unwrap_or(("", path));
        let directory = self.walk(mount, above)?;
        if directory.kind == FileKind::Directory {
            Ok((directory.ino, name.into()))
        } else {
            Err(libc::ENOTDIR)
        }
    }

    fn file(&mut self, mount: usize, path: &str) -> Result<Attributes, i32> {
        let found = self.walk(mount, path)?;
        if found.kind == FileKind::Directory { Err(libc::EISDIR) } else { Ok(found) }
    }

    fn set(&mut self, mount: usize, ino: InodeId, set: SetAttributes) -> Result<(), i32> {
        self.entry(mount, Request::SetAttributes { ino, set }).map(drop)
    }

    fn opened(&mut self, mount: usize, ino: InodeId, mode: OpenMode) -> Result<Handle, i32> {
        match self.call(mount, Request::Open { ino, mode })? {
            Reply::Opened(handle) => Ok(handle),
            other => panic!("not opened: {other:?}"),
        }
    }

    fn write(
        &mut self,
        open: Open,
        offset: u64,
        bytes: Vec<u8>,
        kind: WriteKind,
    ) -> Result<(), i32> {
        if bytes.is_empty() {
            return Ok(());
        }
        let length = bytes.len() as u32;
        let reply = self.call(
            open.mount,
            Request::Write {
                ino: open.ino,
                handle: open.handle,
                offset,
                bytes: Bytes::from(bytes),
                kind,
                sync: false,
            },
        )?;
        assert_eq!(reply, Reply::Written(length), "a write must not be short");
        Ok(())
    }

    fn read(&mut self, open: Open, offset: u64, length: u64) -> Result<Vec<u8>, i32> {
        match self.call(
            open.mount,
            Request::Read {
                ino: open.ino,
                handle: open.handle,
                range: ByteRange { offset, length },
                paged: false,
            },
        )? {
            Reply::Bytes(bytes) => Ok(bytes.to_vec()),
            other => panic!("not bytes: {other:?}"),
        }
    }

    fn release(&mut self, open: Open) {
        self.execute(open.mount, Request::Release { handle: open.handle })
            .expect("releasing an open handle succeeds");
    }

    /// Lists a directory. With `changing`, consumes one entry per request and modifies the
    /// directory in between.
    fn names(&mut self, mount: usize, ino: InodeId, changing: bool) -> Result<Vec<String>, i32> {
        let Reply::Opened(handle) = self.call(mount, Request::OpenDirectory { ino })? else {
            panic!("not opened")
        };
        let mut names = Vec::new();
        let mut offset = 0;
        loop {
            let plus = offset == 0 || changing;
            let Reply::Listing(listing) =
                self.call(mount, Request::ReadDirectory { handle, offset, plus })?
            else {
                panic!("not a listing")
            };
            let lines: Vec<_> = listing
                .iter()
                .map(|line| (String::from_utf8_lossy(line.name).into_owned(), line.next))
                .take(if changing { 1 } else { usize::MAX })
                .collect();
            let Some((last, next)) = lines.last() else { break };
            offset = *next;
            if changing && !last.starts_with('.') {
                self.move_and_create(ino, last, names.len())?;
            }
            assert!(names.len() < 1_000, "endless listing");
            names.extend(
                lines.into_iter().map(|(name, _)| name).filter(|name| !name.starts_with('.')),
            );
        }
        self.execute(mount, Request::ReleaseDirectory { handle })?;
        names.sort();
        Ok(names)
    }

    /// Lists a directory while both mounts change it. Then restores it.
    fn list_while_changing(&mut self, mount: usize, found: Attributes) -> Result<Vec<String>, i32> {
        let names = self.names(mount, found.ino, true)?;
        for number in 0..names.len() {
            let name = format!("new{number}").into_bytes();
            self.execute(mount, Request::Unlink { parent: found.ino, name })?;
        }
        let mtime = Some(SetTime::At(found.mtime));
        self.set(mount, found.ino, SetAttributes { mtime, ..SetAttributes::default() })?;
        Ok(names)
    }

    /// Renames an entry and renames it back, which moves the entry to the end of the listing. Then
    /// creates another entry.
    fn move_and_create(&mut self, parent: InodeId, name: &str, number: usize) -> Result<(), i32> {
        let name = name.as_bytes().to_vec();
        let aside = b"aside".to_vec();
        for (from_name, to_name) in [(name.clone(), aside.clone()), (aside, name)] {
            let from_parent = parent;
            let to_parent = parent;
            let mode = RenameMode::NoReplace;
            let rename = Request::Rename {
                from_parent,
                from_name,
                to_parent,
                to_name,
                mode,
                leaves_whiteout: false,
            };
            self.execute(number % 2, rename)?;
        }
        let name = format!("new{number}").into_bytes();
        let kind = NewKind::Fifo;
        self.call(1 - number % 2, Request::MakeNode { parent, name, kind, mode: 0o600, umask: 0 })?;
        Ok(())
    }

    fn apply(&mut self, step: &Step, model: &Model) -> Outcome {
        let mount = step.mount;
        match &step.op {
            Op::Open { fd, .. } if self.fds[*fd].is_some() => return Ok(Output::Skipped),
            Op::Open { fd, path, how } => {
                let mode = OpenMode {
                    truncate: how.truncate,
                    exclusive: how.exclusive,
                    read: true,
                    write: true,
                    ..OpenMode::default()
                };
                let (parent, name) = self.parent(mount, path)?;
                let found = self.entry(mount, Request::Lookup { parent, name: name.clone() });
                // Depending on its caches, the kernel sends either `Open` or `Create` for an
                // existing file. To cover both, send `Create` if the append or exclusive flag is
                // set.
                let create =
                    how.create && (found == Err(libc::ENOENT) || how.append || how.exclusive);
                let (ino, handle) = match found {
                    Ok(found) if found.kind != FileKind::File && !how.exclusive => {
                        return Err(if found.kind == FileKind::Directory {
                            libc::EISDIR
                        } else {
                            libc::ELOOP
                        });
                    }
                    _ if create => match self.call(
                        mount,
                        Request::Create { parent, name, permissions: 0o644, umask: 0, mode },
                    ) {
                        Ok(Reply::Created(handle, attributes)) => (attributes.ino, handle),
                        Ok(other) => panic!("not created: {other:?}"),
                        // Linux retries the open and finds the file by lookup.
                        Err(libc::ESTALE) => {
                            let ino = found?.ino;
                            (ino, self.opened(mount, ino, mode)?)
                        }
                        Err(errno) => return Err(errno),
                    },
                    found => {
                        let ino = found?.ino;
                        (ino, self.opened(mount, ino, mode)?)
                    }
                };
                self.fds[*fd] = Some(Open { mount, ino, handle, append: how.append });
            }
            Op::Close { fd } => match self.fds[*fd].take() {
                Some(open) => self.release(open),
                None => return Ok(Output::Skipped),
            },
            Op::Write { fd, .. }
            | Op::Read { fd, .. }
            | Op::SetLength { fd, .. }
            | Op::MapWrite { fd, .. }
            | Op::MapRead { fd }
            | Op::Sync { fd } => {
                let Some(open) = self.fds[*fd] else { return Ok(Output::Skipped) };
                let ino = model.fds[*fd].expect("the descriptor is open in the model too").ino;
                return self.on_fd(open, &step.op, ino, model);
            }
            op => return self.on_name(mount, op),
        }
        Ok(Output::Done)
    }

    fn on_fd(&mut self, open: Open, op: &Op, ino: usize, model: &Model) -> Outcome {
        match op {
            Op::Write { offset, length, seed, .. } => {
                let kind = if open.append { WriteKind::Append } else { WriteKind::At };
                self.write(open, *offset, pattern(*seed, *length), kind)?;
            }
            Op::Read { offset, length, .. } => {
                return Ok(Output::Bytes(self.read(open, *offset, *length as u64)?));
            }
            Op::SetLength { length, .. } => {
                self.set(
                    open.mount,
                    open.ino,
                    SetAttributes { size: Some(*length), ..SetAttributes::default() },
                )?;
            }
            Op::MapWrite { offset, length, seed, .. } => {
                match model.mapped_part(ino, *offset, *length) {
                    Some((offset, length)) => {
                        self.write(open, offset, pattern(*seed, length), WriteKind::Mapped)?
                    }
                    None => return Ok(Output::Skipped),
                }
            }
            Op::MapRead { .. } if model.bytes(ino).is_empty() => return Ok(Output::Skipped),
            Op::MapRead { .. } => {
                return Ok(Output::Bytes(self.read(open, 0, model.bytes(ino).len() as u64)?));
            }
            _ => {
                let sync = Request::Sync { ino: open.ino, handle: None, directory: false };
                self.execute(open.mount, sync)?;
            }
        }
        Ok(Output::Done)
    }

    fn on_name(&mut self, mount: usize, op: &Op) -> Outcome {
        match op {
            Op::Truncate { path, length } => {
                let ino = self.file(mount, path)?.ino;
                self.set(
                    mount,
                    ino,
                    SetAttributes { size: Some(*length), ..SetAttributes::default() },
                )?;
            }
            Op::OverwriteSilently { path, seed } => {
                let found = self.file(mount, path)?;
                let handle =
                    self.opened(mount, found.ino, OpenMode { write: true, ..OpenMode::default() })?;
                let open = Open { mount, ino: found.ino, handle, append: false };
                self.write(open, 0, pattern(*seed, found.size as usize), WriteKind::At)?;
                let mtime = Some(SetTime::At(found.mtime));
                self.set(mount, found.ino, SetAttributes { mtime, ..SetAttributes::default() })?;
                self.release(open);
            }
            Op::Append { path, length, seed } => {
                let found = self.file(mount, path)?;
                let handle =
                    self.opened(mount, found.ino, OpenMode { write: true, ..OpenMode::default() })?;
                let open = Open { mount, ino: found.ino, handle, append: true };
                self.write(open, found.size, pattern(*seed, *length), WriteKind::Append)?;
                self.release(open);
            }
            Op::Rename { from, to, how } => {
                let (from_parent, from_name) = self.parent(mount, from)?;
                let (to_parent, to_name) = self.parent(mount, to)?;
                let mode = match how {
                    RenameKind::Replace => RenameMode::Replace,
                    RenameKind::NoReplace => RenameMode::NoReplace,
                    RenameKind::Exchange => RenameMode::Exchange,
                };
                let rename = Request::Rename {
                    from_parent,
                    from_name,
                    to_parent,
                    to_name,
                    mode,
                    leaves_whiteout: false,
                };
                self.execute(mount, rename)?;
            }
            Op::Link { from, to } => {
                let ino = self.walk(mount, from)?.ino;
                let (parent, name) = self.parent(mount, to)?;
                let linked = self.entry(mount, Request::Link { ino, parent, name })?;
                assert_eq!(linked.ino, ino);
            }
            Op::Unlink { path } => {
                let (parent, name) = self.parent(mount, path)?;
                self.execute(mount, Request::Unlink { parent, name })?;
            }
            Op::Rmdir { path } => {
                let (parent, name) = self.parent(mount, path)?;
                self.execute(mount, Request::RemoveDirectory { parent, name })?;
            }
            Op::Mkdir { path } => self.make(mount, path, NewKind::Directory, 0o755)?,
            Op::Symlink { path, target } => {
                self.make(mount, path, NewKind::Symlink { target: target.clone().into() }, 0o777)?
            }
            Op::ReadLink { path } => {
                let found = self.walk(mount, path)?;
                return Ok(Output::Target(self.target(mount, found.ino)?));
            }
            Op::ReadDir { path } => {
                let found = self.walk(mount, path)?;
                return match found.kind {
                    // Modify the directory during about one listing in three.
                    FileKind::Directory if self.world.last_token.is_multiple_of(3) => {
                        Ok(Output::Names(self.list_while_changing(mount, found)?))
                    }
                    FileKind::Directory => Ok(Output::Names(self.names(mount, found.ino, false)?)),
                    _ => Err(libc::ENOTDIR),
                };
            }
            Op::Chmod { path, mode } => {
                let ino = self.walk(mount, path)?.ino;
                self.set(
                    mount,
                    ino,
                    SetAttributes { mode: Some(*mode as u16), ..SetAttributes::default() },
                )?;
            }
            Op::SetTimes { path, seconds, nanos } => {
                let ino = self.walk(mount, path)?.ino;
                let mtime =
                    Some(SetTime::At(Timestamp { seconds: *seconds, nanos: *nanos as u32 }));
                self.set(mount, ino, SetAttributes { mtime, ..SetAttributes::default() })?;
            }
            Op::SyncDir { path } => {
                let found = self.walk(mount, path)?;
                if found.kind != FileKind::Directory {
                    return Err(libc::ENOTDIR);
                }
                let sync = Request::Sync { ino: found.ino, handle: None, directory: true };
                self.execute(mount, sync)?;
            }
            op => panic!("unsupported operation: {op:?}"),
        }
        Ok(Output::Done)
    }

    fn make(&mut self, mount: usize, path: &str, kind: NewKind, mode: u16) -> Result<(), i32> {
        let (parent, name) = self.parent(mount, path)?;
        self.entry(mount, Request::MakeNode { parent, name, kind, mode, umask: 0 }).map(drop)
    }

    fn target(&mut self, mount: usize, ino: InodeId) -> Result<String, i32> {
        match self.call(mount, Request::ReadLink { ino })? {
            Reply::Target(target) => Ok(String::from_utf8_lossy(&target).into_owned()),
            other => panic!("not a target: {other:?}"),
        }
    }

    /// Compares the entire file system, as seen by one mount, with the model.
    fn check(&mut self, mount: usize, model: &Model) {
        let mut all = Vec::new();
        model.walk(0, "", &mut |path, ino| all.push((path.to_string(), ino)));
        for (path, ino) in all {
            let inode = &model.inodes[ino];
            let found = self
                .walk(mount, &path)
                .unwrap_or_else(|errno| panic!("mount {mount}: {path:?}: errno {errno}"));
            let content = match &inode.body {
                Body::File(bytes) => {
                    assert_eq!(
                        (found.kind, found.size),
                        (FileKind::File, bytes.len() as u64),
                        "mount {mount}: {path:?}"
                    );
                    let handle = self
                        .opened(mount, found.ino, OpenMode::default())
                        .expect("the file can be opened");
                    let open = Open { mount, ino: found.ino, handle, append: false };
                    let seen = self.read(open, 0, 2 << 20);
                    self.release(open);
                    seen.as_ref() == Ok(bytes)
                }
                Body::Directory(entries) => {
                    self.names(mount, found.ino, false) == Ok(entries.keys().cloned().collect())
                }
                Body::Link(target) => self.target(mount, found.ino).as_ref() == Ok(target),
            };
            assert!(content, "mount {mount}: the content of {path:?} differs");
            let mode = u32::from(found.mode);
            assert_eq!(
                (mode, u64::from(found.links)),
                (inode.mode, inode.links),
                "mount {mount}: mode and links of {path:?}"
            );
            if let Mtime::Set(seconds, nanos) = inode.mtime {
                assert_eq!(
                    (found.mtime.seconds, i64::from(found.mtime.nanos)),
                    (seconds, nanos),
                    "mount {mount}: mtime of {path:?}"
                );
            }
        }
        for (fd, handle) in model.fds.iter().enumerate() {
            let (Some(open), Some(handle)) = (self.fds[fd], handle) else { continue };
            let bytes = model.bytes(handle.ino);
            let found = self
                .entry(open.mount, Request::GetAttributes { ino: open.ino })
                .expect("GETATTR of an open file succeeds");
            assert_eq!(
                (found.size, u64::from(found.links)),
                (bytes.len() as u64, model.inodes[handle.ino].links),
                "fd {fd}"
            );
            assert!(
                self.read(open, 0, 2 << 20).as_deref() == Ok(bytes),
                "fd {fd}: the content differs"
            );
        }
    }
}

/// Whether this test supports the operation. A new operation needs an arm in `on_fd` or
/// `on_name`.
fn is_supported(op: &Op) -> bool {
    !matches!(
        op,
        Op::Copy { .. }
            | Op::Allocate { .. }
            | Op::Lock { .. }
            | Op::SetXattr { .. }
            | Op::GetXattr { .. }
            | Op::RemoveXattr { .. }
    )
}

fn run(seed: u64, steps: &[Step]) -> Result<(), (usize, String)> {
    let mut at = 0;
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut mounts = Mounts::new(seed);
        let mut model = Model::new();
        let root = SetAttributes { mode: Some(0o755), ..SetAttributes::default() };
        mounts.set(0, ROOT, root).expect("chmod of the root succeeds");
        for (index, step) in steps.iter().enumerate() {
            at = index;
            let seen = mounts.apply(step, &model);
            let expected = model.apply(step);
            assert!(
                seen == expected,
                "got {:.200}, expected {:.200}",
                format!("{seen:?}"),
                format!("{expected:?}")
            );
            if step.check {
                mounts.check(1 - step.mount, &model);
            }
        }
        at = steps.len();
        mounts.check(0, &model);
        mounts.check(1, &model);
    }));
    outcome.map_err(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|text| text.to_string()));
        (at, text.unwrap_or_default())
    })
}

#[test]
fn replies_match_model() {
    for seed in dfs_test_support::seeds(0..SEEDS) {
        let mut steps = draw(seed, STEPS);
        steps.retain(|step| is_supported(&step.op));
        let Err((index, _)) = run(seed, &steps) else { continue };
        steps.truncate(index + 1);
        let steps = shrink(steps, Duration::from_secs(60), |steps| {
            run(seed, steps).err().map(|(index, _)| index)
        });
        let log: Vec<String> = steps
            .iter()
            .enumerate()
            .map(|(index, step)| format!("{index:4} mount {} {:?}", step.mount, step.op))
            .collect();
        panic!("seed {seed}\n{}\n{:?}", log.join("\n"), run(seed, &steps));
    }
}
