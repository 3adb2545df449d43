//! A mapping never shows a write before earlier writes to other files, and simultaneous page faults
//! do not block each other.
//!
//! One mount writes increasing numbers to the pages of several files, in turn. The test is the
//! other mount's kernel: a fault locks its page until the reply, and an invalidation drops its
//! pages in order and waits for their locks.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use dfs_client::{Config, Event};
use dfs_mount::fs::requests::{
    Context, Handle, KernelInvalidation, OpenMode, Reply, Request, WriteKind,
};
use dfs_proto::posix::pages::PAGE_BYTES;
use dfs_proto::random::Random;
use dfs_proto::time::Time;
use dfs_proto::types::{ByteRange, InodeId, ROOT, SessionId};

use crate::world::World;

const USER: Context = Context { uid: 0, gid: 0, pid: 1 };
const WRITER: usize = 0;
const READER: usize = 1;
const FILES: u64 = 3;
const PAGES: u64 = 2 * FILES;
const WRITES: u64 = 100;
/// Far less than the timeouts that would end a deadlock.
const FAULT_TIME_MAX: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
enum Page {
    Locked { token: u64, deadline: Time },
    Present(u64),
}

struct Kernel {
    world: World,
    /// The inode, and each mount's handle.
    files: Vec<(InodeId, [Handle; 2])>,
    /// Page `n` belongs to file `n % FILES`, and receives the numbers `n`, `n + PAGES` and so on.
    pages: BTreeMap<u64, Page>,
    /// The highest number that each file has shown.
    shown: [u64; FILES as usize],
}

impl Kernel {
    fn new(seed: u64) -> Self {
        let config = |session| {
            let nodes = vec!["node:1".parse().unwrap()];
            Config { caches: true, writeback: true, ..Config::new(nodes, SessionId(session)) }
        };
        let world = World::new(vec![config(42), config(43)], seed);
        let mut kernel =
            Kernel { world, files: Vec::new(), pages: BTreeMap::new(), shown: Default::default() };
        let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
        for file in 0..FILES {
            let (parent, name) = (ROOT, format!("{file}").into_bytes());
            let create =
                Request::Create { parent, name: name.clone(), permissions: 0o644, umask: 0, mode };
            let Reply::Created(handle, file) = kernel.call(WRITER, create) else { panic!() };
            let (ino, bytes) = (file.ino, vec![0; (PAGES / FILES * PAGE_BYTES) as usize].into());
            let kind = WriteKind::At;
            kernel.call(WRITER, Request::Write { ino, handle, offset: 0, bytes, kind, sync: true });
            kernel.call(READER, Request::Lookup { parent, name });
            let open = Request::Open { ino, mode };
            let Reply::Opened(other) = kernel.call(READER, open) else { panic!() };
            kernel.files.push((ino, [handle, other]));
        }
        kernel.world.running_invalidations = Some(Vec::new());
        kernel
    }

    fn call(&mut self, mount: usize, request: Request) -> Reply {
        let end = self.world.now + Duration::from_secs(10);
        let token = self.world.submit(mount, USER, request);
        loop {
            let delivered = self.world.deliver();
            match self.world.replies.remove(&token) {
                Some(reply) => return reply,
                None if delivered => {}
                None => self.world.advance(end, "a reply"),
            }
        }
    }

    fn locate(&self, mount: usize, number: u64) -> (InodeId, Handle, u64) {
        let (ino, handles) = self.files[(number % FILES) as usize];
        (ino, handles[mount], number % PAGES / FILES * PAGE_BYTES)
    }

    fn write(&mut self, number: u64) -> u64 {
        let (ino, handle, offset) = self.locate(WRITER, number);
        let (bytes, kind) = (Bytes::copy_from_slice(&number.to_le_bytes()), WriteKind::At);
        let write = Request::Write { ino, handle, offset, bytes, kind, sync: false };
        self.world.submit(WRITER, USER, write)
    }

    fn fault(&mut self, page: u64) {
        if !self.pages.contains_key(&page) {
            let (ino, handle, offset) = self.locate(READER, page);
            let range = ByteRange { offset, length: PAGE_BYTES };
            let read = Request::Read { ino, handle, range, paged: true };
            let token = self.world.submit(READER, USER, read);
            let deadline = self.world.now + FAULT_TIME_MAX;
            self.pages.insert(page, Page::Locked { token, deadline });
        }
    }

    /// Lets an invalidation run until it completes or meets a locked page. Returns whether it did.
    fn invalidate(&mut self, index: usize) -> bool {
        let running = self.world.running_invalidations.as_mut().unwrap();
        let Some((id, invalidation)) = running.get_mut(index) else { return false };
        if let KernelInvalidation::Inode { ino } = *invalidation {
            *invalidation = KernelInvalidation::Pages { ino, first: 0, end: u64::MAX };
        }
        if let KernelInvalidation::Pages { ino, first, end } = invalidation {
            let file = self.files.iter().position(|(file, _)| file == ino);
            while let Some(file) = file.filter(|_| *first < (*end).min(PAGES / FILES)) {
                let page = *first * FILES + file as u64;
                if let Some(Page::Locked { .. }) = self.pages.get(&page) {
                    return false;
                }
                self.pages.remove(&page);
                *first += 1;
            }
        }
        let id = *id;
        running.remove(index);
        self.world.mounts[READER].on_invalidated(self.world.now, id);
        true
    }

    /// Fills the pages whose reads were answered, and checks all that a mapping would show.
    fn check(&mut self, seed: u64) {
        for (number, page) in &mut self.pages {
            let Page::Locked { token, deadline } = *page else { continue };
            assert!(self.world.now < deadline, "seed {seed}: the fault on page {number} is stuck");
            let Some(reply) = self.world.replies.remove(&token) else { continue };
            let Reply::Bytes(bytes) = reply else { panic!("seed {seed}: {reply:?}") };
            let value = u64::from_le_bytes(*bytes.first_chunk().unwrap());
            let shown = &mut self.shown[(number % FILES) as usize];
            (*page, *shown) = (Page::Present(value), value.max(*shown));
        }
        for (number, page) in &self.pages {
            let Page::Present(value) = *page else { continue };
            let others = (0..FILES).filter(|file| *file != number % FILES);
            let shown = others.map(|file| self.shown[file as usize]).max().unwrap();
            let next = value.max(*number) + PAGES;
            assert!(shown < next, "seed {seed}: page {number} has {value} after {shown}");
        }
    }
}

impl Kernel {
    /// Takes random steps until the last write, or until `stops` holds.
    fn run(&mut self, seed: u64, stops: impl Fn(&Kernel) -> bool) {
        let mut random = Random::new(seed);
        let mut number = PAGES;
        let mut write = self.write(number);
        while number < WRITES && !stops(self) {
            match random.below(8) {
                0 => self.fault(random.below(PAGES)),
                1 => _ = self.invalidate(random.below(4) as usize),
                2 if random.below(8) == 0 => {
                    let is_busy = self.step();
                    self.check(seed);
                    if !is_busy && !self.world.replies.contains_key(&write) {
                        self.world.advance(self.world.now + FAULT_TIME_MAX, "a deadline");
                    }
                }
                _ => _ = self.world.deliver(),
            }
            self.check(seed);
            if let Some(reply) = self.world.replies.remove(&write) {
                assert_eq!(reply, Reply::Written(8));
                number += 1;
                write = self.write(number);
            }
        }
    }

    /// Delivers the messages, or else completes an invalidation. Returns whether there were any.
    fn step(&mut self) -> bool {
        let running = self.world.running_invalidations.as_ref().unwrap().len();
        self.world.deliver() || (0..running).any(|index| self.invalidate(index))
    }

    fn has_faults(&self) -> bool {
        self.pages.values().any(|page| matches!(page, Page::Locked { .. }))
    }

    /// Whether the mount is dropping only some pages of a file, because others are locked.
    fn is_dropping_parts(&self) -> bool {
        let mut running = self.world.running_invalidations.iter().flatten();
        running
            .any(|(_, it)| matches!(it, KernelInvalidation::Pages { end, .. } if *end < u64::MAX))
    }
}

#[test]
fn faults_show_writes_in_order() {
    for seed in dfs_test_support::seeds(0..100) {
        Kernel::new(seed).run(seed, |_| false);
    }
}

#[test]
fn faults_end_when_the_session_is_lost() {
    let mut interrupted = 0;
    for seed in dfs_test_support::seeds(0..100) {
        let mut kernel = Kernel::new(seed);
        kernel.run(seed, Kernel::is_dropping_parts);
        if !kernel.is_dropping_parts() {
            continue;
        }
        interrupted += 1;

        // The invalidations are slow, so the mount learns of the loss first.
        let world = &mut kernel.world;
        world.end_session_of(READER);
        world.run_until("the loss", |world| world.events.contains(&Event::SessionLost));

        let end = kernel.world.now + 10 * FAULT_TIME_MAX;
        while kernel.has_faults() {
            let Kernel { pages, world, .. } = &mut kernel;
            let count = pages.len();
            pages.retain(|_, page| {
                !matches!(page, Page::Locked { token, .. } if world.replies.contains_key(token))
            });
            if pages.len() == count && !kernel.step() {
                kernel.world.advance(end, format!("the page faults of seed {seed}"));
            }
        }
    }
    assert!(interrupted > 0);
}
