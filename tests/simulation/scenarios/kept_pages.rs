//! A file's pages survive changes to its attributes and links, but not to its data.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use dfs_client::{Call, Reply};
use dfs_proto::injected_bug::InjectedBug;
use dfs_proto::types::ROOT;
use dfs_proto::wire::namespace::{NewKind, Op, QueryReply, SetAttributes};

use crate::calls::{name, rename, write};
use crate::kernel::{Kernel, Linux, PAGE};
use crate::plan::Plan;
use crate::run::Run;
use crate::world::network::{Pid, Speed};
use crate::world::{Death, MILLISECOND, SECOND};

/// Runs a process on the mount until it exits.
fn execute(run: &mut Run, mount: Pid, process: impl AsyncFnOnce(Kernel) + 'static) {
    let is_running = Rc::new(Cell::new(true));
    let flag = is_running.clone();
    run.world.mount(mount).start_process(async move |kernel| {
        process(kernel).await;
        flag.set(false);
    });
    run.call(mount, Call::Map).expect("a call that wakes the mount");
    run.run_until(30 * SECOND, "a process", |_| is_running.get().then(|| "it hangs".into()));
}

/// Both mounts cache a file, and one of them changes it. Even seeds keep the file open.
pub fn change_metadata_of_cached_file(seed: u64, bug: Option<InjectedBug>) {
    let speed = Speed { latency_ns: 20_000, jitter_ns: 100_000, ns_per_byte: 1 };
    let (nodes, zones) = (vec![256 << 20; 3], vec![""; 3]);
    let plan = Plan::basic(seed).without_faults();
    let plan = Plan { nodes, zones, clients: 2, mounts: true, older_nodes: 0, speed, ..plan };
    let mut run = Run::new(plan, bug);
    run.world.duplicate_rate = 0;
    run.form();
    let mounts @ [changer, reader] = [run.start_client(0), run.start_client(1)];
    let linux = [Linux::V6_1, Linux::V6_18][seed as usize / 2 % 2];
    mounts.iter().for_each(|mount| run.world.mount(*mount).set_linux(linux));
    run.run_for(5 * SECOND);
    let parent = run.create(changer, ROOT, "packages", NewKind::Directory);
    let ino = run.create(changer, parent, "lib", NewKind::File);
    let page = |byte: u8| vec![byte; PAGE as usize];
    run.call(changer, write(ino, &Bytes::from(page(1)))).expect("a write");
    run.run_for(3 * SECOND);

    let stays_open = seed.is_multiple_of(2);
    // Opens the file, and checks that the open has kept the page or that a read gets a new one.
    let open = move |run: &mut Run, mount, text: &'static str, byte, is_cached: bool| {
        execute(run, mount, async move |kernel| {
            kernel.stat(ROOT, &name("packages")).await.expect("a stat");
            kernel.stat(parent, &name(text)).await.expect("a stat");
            let file = kernel.open(ino, libc::O_RDONLY).await.expect("an open");
            assert!(!is_cached || kernel.first_page(ino).is_some(), "the page was dropped");
            let data = kernel.read(file, 0..PAGE).await.expect("a read");
            assert!(data.bytes == page(byte), "stale page in a read");
            match stays_open {
                true => kernel.leave_open(file),
                false => kernel.close(file).await.expect("a close"),
            }
        });
    };
    open(&mut run, reader, "lib", 1, false);
    run.run_for(3 * SECOND);
    let link = |text| Call::Op(Op::Link { ino, parent, name: name(text) });
    let chmod = |mode| {
        let set = SetAttributes { mode: Some(mode), ..SetAttributes::default() };
        Call::Op(Op::SetAttributes { ino, set, required_owner: None })
    };
    // Changes in quick succession make a mount request write delegations.
    let changes = [
        (link("env"), "lib", 2),
        (link("other"), "lib", 3),
        (Call::Op(Op::Unlink { parent, name: name("env") }), "lib", 2),
        (chmod(0o755), "lib", 2),
        (rename(parent, name("lib"), name("moved")), "moved", 2),
    ];
    let mut own = "lib";
    for (change, text, links) in changes {
        if stays_open {
            open(&mut run, changer, own, 1, false);
        }
        run.call(changer, change.clone()).expect("a change");
        own = text;
        for mount in [changer, reader].into_iter().filter(|_| stays_open) {
            let page = run.world.mount(mount).kernel().first_page(ino);
            assert!(page.is_some(), "seed {seed}: {mount:?} of {mounts:?} lost it to {change:?}");
        }
        execute(&mut run, reader, async move |kernel| {
            let found = kernel.stat(parent, &name(text)).await;
            assert!(matches!(found, Ok(Reply::Query(QueryReply::Attributes(file)))
                if file.links == links));
        });
        open(&mut run, reader, text, 1, true);
        run.run_for(1200 * MILLISECOND);
    }

    run.call(changer, chmod(0o700)).expect("a chmod");
    if seed % 8 >= 4 {
        let (leader, _) = run.world.nodes().find(|(_, node)| node.leader_term().is_some()).unwrap();
        run.world.kill(leader, Death::Killed);
        run.run_for(5 * SECOND);
    }
    run.call(changer, write(ino, &Bytes::from(page(2)))).expect("a write");
    if stays_open {
        let cached = run.world.mount(reader).kernel().first_page(ino);
        assert!(cached != Some(page(1)), "stale page in a mapping");
    }
    open(&mut run, reader, "moved", 2, false);
}

#[test]
fn pages_survive_changes_to_metadata() {
    dfs_test_support::seeds(0..8).for_each(|seed| change_metadata_of_cached_file(seed, None));
}
