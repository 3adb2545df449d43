//! Mounts change a file's owner, mode and ACL while it is being written. Each permission check must
//! use values that were current during it, although Linux discards many replies.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use dfs_client::Call;
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::level::Level;
use dfs_proto::random::Random;
use dfs_proto::types::{InodeId, ROOT};
use dfs_proto::wire::namespace::{NewKind, Op, SetAttributes, SetTime, WriteAt};
use libc::{O_APPEND, O_RDONLY, O_RDWR, O_WRONLY};

use super::busy_directories::cluster::Cluster;
use super::busy_directories::model::Register;
use crate::calls::{minimal_acl, name};
use crate::kernel::Kernel;
use crate::with_seeds;
use crate::world::SECOND;

const MOUNTS: usize = 3;
const CHANGES: usize = 24;

/// What a program does with the file, besides the changes and the checks.
#[derive(Clone, Copy, Debug)]
enum Use {
    Append,
    /// Through the page cache. Linux applies no attributes during such a write.
    Extend,
    Overwrite,
    /// The mount invalidates a file with cached pages whenever it has changed.
    Follow,
    /// Linux applies these replies however late.
    Touch,
}

#[derive(Clone)]
struct Shared {
    ino: InodeId,
    /// The owner and the mode.
    permissions: Rc<RefCell<Register<(u32, u16)>>>,
    changes_left: Rc<Cell<usize>>,
}

impl Shared {
    async fn find(&self, kernel: &Kernel) {
        assert_eq!(kernel.walk(ROOT, &[name("logs"), name("log")]).await, Ok(self.ino));
    }

    async fn keep_using(&self, kernel: &Kernel, how: Use, pause_max: u64, mut random: Random) {
        let flags = match how {
            Use::Append => O_WRONLY | O_APPEND,
            Use::Extend | Use::Overwrite => O_RDWR,
            Use::Follow | Use::Touch => O_RDONLY,
        };
        self.find(kernel).await;
        let file = kernel.open(self.ino, flags).await.expect("an open");

        let line = Bytes::from_static(b"line");
        for turn in (0..400).take_while(|_| self.changes_left.get() > 0) {
            let result = match how {
                Use::Append => kernel.write(file, WriteAt::End, line.clone()).await,
                Use::Extend => kernel.write(file, WriteAt::Offset(40 * turn), line.clone()).await,
                Use::Overwrite => kernel.write(file, WriteAt::Offset(0), line.clone()).await,
                Use::Follow => kernel.read(file, 0..1 << 16).await.map(drop),
                Use::Touch => {
                    let set = SetAttributes { mtime: Some(SetTime::Now), ..Default::default() };
                    kernel.setattr(self.ino, set).await.map(drop)
                }
            };
            result.unwrap_or_else(|status| panic!("{how:?} fails: {status}"));
            kernel.sleep(Duration::from_nanos(random.below(1 + pause_max))).await;
        }
        kernel.close(file).await.expect("a close");
    }

    async fn change(&self, kernel: &Kernel, random: &mut Random) {
        let (mut uid, mut mode) = self.permissions.borrow().get();
        let mut set = SetAttributes::default();
        match random.below(3) {
            0 => set.uid = Some(uid + 1),
            1 => set.mode = Some(mode + 1),
            _ => {}
        }
        if set.uid.is_some() {
            uid += 1
        } else {
            mode += 1
        }

        self.permissions.borrow_mut().begin((uid, mode));
        match set == SetAttributes::default() {
            true => kernel.set_acl(self.ino, minimal_acl(mode)).await.expect("a new ACL"),
            false => _ = kernel.setattr(self.ino, set).await.expect("new attributes"),
        }
        self.permissions.borrow_mut().end();
        self.changes_left.update(|count| count.saturating_sub(1));
    }

    async fn check(&self, kernel: &Kernel) {
        let settled = self.permissions.borrow().settled;
        let found = kernel.permissions(self.ino).await.expect("a check");

        let (found, permissions) = ((found.uid, found.mode), self.permissions.borrow());
        let allowed = permissions.since(settled);
        assert!(allowed.contains(&found), "stale permissions: {found:?} instead of {allowed:?}");
    }

    /// Keeps checking, and sometimes makes the next change.
    async fn take_part(&self, kernel: &Kernel, pause_max: u64, mut random: Random) {
        self.find(kernel).await;
        while self.changes_left.get() > 0 {
            if random.chance(1, 4) {
                self.find(kernel).await;
            }
            if random.chance(1, 6) && !self.permissions.borrow().is_changing() {
                self.change(kernel, &mut random).await;
            }
            self.check(kernel).await;
            kernel.sleep(Duration::from_nanos(1000 + random.below(pause_max))).await;
        }
        self.check(kernel).await;
    }
}

pub fn restrict_a_busy_file(seed: u64, bug: Option<InjectedBug>) {
    let mut cluster = Cluster::new(seed, bug, Level::OWN, 256 << 20);
    let mounts = Vec::from_iter((0..MOUNTS).map(|client| cluster.start_mount(client)));
    let library = cluster.run.start_client(MOUNTS);
    let directory = cluster.run.create(library, ROOT, "logs", NewKind::Directory);
    let ino = cluster.run.create(library, directory, "log", NewKind::File);
    cluster.run.call_ok(library, Call::Flush);
    cluster.run.run_for(15 * SECOND);

    let initial = cluster.run.namespace().attributes(ino).expect("it exists");
    let permissions = Rc::new(RefCell::new(Register::new((initial.uid, initial.mode))));
    let shared = Shared { ino, permissions, changes_left: Rc::new(Cell::new(CHANGES)) };
    for &mount in &mounts {
        cluster.run.world.mount(mount).ask_for_capabilities();
        for how in [Use::Append, Use::Extend, Use::Overwrite, Use::Follow, Use::Touch] {
            if !cluster.random.chance(1, 3) {
                continue;
            }
            let pause_max = (SECOND / 20) >> cluster.random.below(12);
            let (shared, random) = (shared.clone(), cluster.random.fork());
            cluster.spawn(mount, async move |kernel| {
                shared.keep_using(&kernel, how, pause_max, random).await
            });
        }
        for _ in 0..2 {
            let pause_max = (SECOND / 5) >> cluster.random.below(6);
            let (shared, random) = (shared.clone(), cluster.random.fork());
            cluster.spawn(mount, async move |it| shared.take_part(&it, pause_max, random).await);
        }
    }

    let mut next_fault = if seed.is_multiple_of(4) { 0 } else { u64::MAX };
    while cluster.has_threads() {
        if cluster.now() >= next_fault {
            next_fault = cluster.now() + cluster.random.below(4 * SECOND);
            cluster.disturb(&mounts);
        }
        cluster.step();
    }
    cluster.run.checks.check_all_invariants(&cluster.run.world);
}

#[test]
fn new_permissions_hold_while_a_file_is_written() {
    with_seeds(96, |seed| restrict_a_busy_file(seed, None));
}

#[test]
fn link_into_the_root_does_not_block_the_update_of_its_file() {
    with_seeds(24, |seed| {
        let mut cluster = Cluster::new(seed, None, Level::OWN, 256 << 20);
        let mount = cluster.start_mount(0);
        let library = cluster.run.start_client(1);
        let ino = cluster.run.create(library, ROOT, "file", NewKind::File);

        for mode in 0o600..0o604 {
            let set = SetAttributes { mode: Some(mode), ..Default::default() };
            cluster
                .run
                .call_ok(library, Call::Op(Op::SetAttributes { ino, set, required_owner: None }));
            cluster.run.call_ok(library, Call::Flush);
            cluster.run.run_for(15 * SECOND);

            let started = cluster.now();
            cluster.spawn(mount, async move |kernel| {
                if mode == 0o600 {
                    assert_eq!(kernel.walk(ROOT, &[name("file")]).await, Ok(ino));
                }
                assert_eq!(kernel.permissions_for_link(ino, ROOT).await.unwrap().mode, mode);
            });
            while cluster.has_threads() {
                cluster.step();
            }
            let can_use_handles = !cluster.run.world.mount(mount).kernel().hides_threads();
            assert!(cluster.now() - started < SECOND || !can_use_handles, "the visit was blocked");
        }
    });
}
