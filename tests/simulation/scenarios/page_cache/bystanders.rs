//! What a lock costs for files that are merely open or unchanged, and that it still covers them.

use std::time::Duration;

use dfs_proto::types::ROOT;
use dfs_proto::wire::namespace::WriteAt;
use libc::{O_APPEND, O_DIRECT, O_RDONLY, O_RDWR, O_WRONLY};

use super::jobs::{Job, create_with, locked, log_entries, open, run_job};
use super::verdict::Verdict;
use super::{for_seeds, start};
use crate::calls::{create_file, name};
use crate::kernel::{Kernel, Linux, Load, PAGE};
use crate::run::Run;
use crate::world::SECOND;
use crate::world::network::Pid;

/// A seed with which mounts cache and buffer.
pub(super) const CACHING_SEED: u64 = 1;

#[test]
fn unlock_keeps_unchanged_pages_and_flushes_the_first_store() {
    for_seeds(10, |seed, linux, load| {
        let (mut run, mounts) = start(CACHING_SEED + 6 * seed, linux);
        let ino = create_with(&mut run, mounts[0], "data", &[1; 3 * PAGE as usize]);
        create_file(&mut run, mounts[0], "lock");
        let users = mounts.map(|mount| {
            run_job(&mut run, mount, async |kernel| {
                let file = open(&kernel, "data", O_RDWR).await?;
                let mapping = kernel.map(file).await.expect("a mapping");
                Ok((open(&kernel, "lock", O_RDONLY).await?, mapping))
            })
        });
        for round in 0..8 {
            for (mount, (lock, mapping)) in mounts.into_iter().zip(users) {
                let is_cached = run_job(&mut run, mount, async move |kernel| {
                    locked(&kernel, lock, kernel.load(mapping, 0..3 * PAGE)).await?;
                    Ok(kernel.first_page(ino).is_some())
                });
                assert!(is_cached || round == 0, "the pages were dropped in round {round}");
            }
        }
        run.world.mount(mounts[0]).set_load(if load == Load::Light { load } else { Load::Heavy });
        let [writer, reader] = users;
        let store = Job::start(&mut run, mounts[0], async move |kernel| {
            locked(&kernel, writer.0, kernel.store(writer.1, PAGE, &[2])).await
        });
        store.join(&mut run);
        let found = run_job(&mut run, mounts[1], async move |kernel| {
            locked(&kernel, reader.0, kernel.load(reader.1, PAGE..PAGE + 2)).await
        });
        assert_eq!(found, [2, 1]);
        Verdict::Correct
    });
}

/// Appends 4,000 records in about two seconds.
fn start_logging(run: &mut Run, mount: Pid) -> Job<()> {
    Job::start(run, mount, async |kernel| {
        let log = open(&kernel, "log", O_WRONLY | O_APPEND).await?;
        for _ in 0..4000 {
            kernel.write(log, WriteAt::End, "record".into()).await?;
            kernel.sleep(Duration::from_micros(300)).await;
        }
        Ok(())
    })
}

#[test]
fn idle_file_is_checked_only_when_a_lock_changes_mounts() {
    let (mut run, [writer, reader]) = start(CACHING_SEED, Linux::V6_18);
    create_with(&mut run, writer, "log", b"header");
    create_file(&mut run, reader, "lock");
    let (lock, mapping) = run_job(&mut run, reader, async |kernel| {
        let log = open(&kernel, "log", O_RDWR).await?;
        kernel.read(log, 0..PAGE).await?;
        Ok((open(&kernel, "lock", O_RDONLY).await?, kernel.map(log).await.expect("a mapping")))
    });
    let logging = start_logging(&mut run, writer);
    let recalls = [(); 2].map(|()| {
        run.world.traffic.clear();
        run_job(&mut run, reader, async move |kernel| {
            for _ in 0..20 {
                locked(&kernel, lock, async { Ok(()) }).await?;
                kernel.sleep(Duration::from_millis(30)).await;
            }
            Ok(())
        });
        run.world.traffic.keys().any(|(_, kind)| *kind == "recall notice")
    });
    assert_eq!(recalls, [true, false]);
    logging.join(&mut run);
    run_job(&mut run, writer, async |kernel| {
        locked(&kernel, open(&kernel, "lock", O_RDONLY).await?, async { Ok(()) }).await
    });
    let last = run_job(&mut run, reader, async move |kernel| {
        locked(&kernel, lock, kernel.load(mapping, 24_000..24_006)).await
    });
    assert_eq!(last, b"record");
}

/// The ways in which a lock can pass from the writer of two idle files to their reader.
#[derive(Clone, Copy, Debug)]
enum Handover {
    AtTheLeader,
    UnderADelegation,
    /// The lock is on the other idle file, whose delegation was returned before.
    OnAnIdleFile,
    ByRemovingAName,
}

#[test]
fn idle_files_are_recalled_only_after_their_writer_has_released_something() {
    use Handover::*;
    for handover in [AtTheLeader, UnderADelegation, OnAnIdleFile, ByRemovingAName] {
        let (mut run, [writer, reader]) = start(CACHING_SEED, Linux::V6_18);
        let [log, _] = ["log", "index"].map(|text| create_with(&mut run, writer, text, b"header"));
        create_file(&mut run, reader, "lock");
        create_file(&mut run, writer, "held");
        let target = create_file(&mut run, reader, "target");
        let mapping = run_job(&mut run, reader, async |kernel| {
            open(&kernel, "index", O_RDONLY).await?;
            Ok(kernel.map(open(&kernel, "log", O_RDWR).await?).await.expect("a mapping"))
        });
        // The root directory is never delegated, so each link goes through the leader.
        let link = move |run: &mut Run, text: String| {
            run_job(run, reader, async move |kernel| kernel.link(target, ROOT, &name(&text)).await)
        };
        for round in 0..6 {
            ["log", "index"].into_iter().for_each(|text| append(&mut run, writer, text));
            assert!(run.namespace().writer(log).is_some(), "the appends are not buffered");
            link(&mut run, format!("link{round}"));
            assert!(round < 3 || run.namespace().writer(log).is_some(), "recall in round {round}");
        }
        let lock = if let OnAnIdleFile = handover { "index" } else { "lock" };
        if let UnderADelegation = handover {
            append(&mut run, writer, lock);
        }
        append(&mut run, writer, "log");
        let cycle = async move |kernel: Kernel| {
            locked(&kernel, open(&kernel, lock, O_RDONLY).await?, async { Ok(()) }).await
        };
        if let ByRemovingAName = handover {
            run_job(&mut run, writer, async |kernel| kernel.unlink(ROOT, &name("held")).await);
            link(&mut run, "held".into());
        } else {
            [writer, reader].into_iter().for_each(|mount| run_job(&mut run, mount, cycle));
        }
        let end = 6 + 7 * APPENDED_BYTES;
        let load = async move |kernel: Kernel| kernel.load(mapping, end - 6..end).await;
        assert_eq!(run_job(&mut run, reader, load), b"xxxxxx", "{handover:?}");
    }
}

const APPENDED_BYTES: u64 = 100 * 100;

/// Appends enough records to get the write delegation, and leaves the last ones in the buffer.
pub(super) fn append(run: &mut Run, mount: Pid, text: &'static str) {
    run_job(run, mount, async move |kernel| {
        let file = open(&kernel, text, O_WRONLY | O_APPEND).await?;
        for _ in 0..100 {
            kernel.write(file, WriteAt::End, vec![b'x'; 100].into()).await?;
            kernel.sleep(Duration::from_micros(1500)).await;
        }
        Ok(())
    })
}

#[test]
fn lock_takes_nothing_from_a_paused_writer_and_its_size_follows() {
    let (mut run, [writer, reader]) = start(CACHING_SEED, Linux::V6_18);
    create_with(&mut run, writer, "log", b"header");
    create_with(&mut run, writer, "lock", b"-");
    let (log, lock) = run_job(&mut run, reader, async |kernel| {
        let log = open(&kernel, "log", O_RDONLY).await?;
        kernel.read(log, 0..PAGE).await?;
        Ok((log, open(&kernel, "lock", O_RDONLY).await?))
    });
    append(&mut run, writer, "log");
    run.world.pause(writer);
    run_job(&mut run, reader, async move |kernel| locked(&kernel, lock, async { Ok(()) }).await);
    run.run_for(30 * SECOND);
    run.world.resume(writer);
    run.run_for(SECOND);
    // This call does not ask for the size.
    let sent = run_job(&mut run, reader, async move |it| it.send_file(log, 0..1 << 20).await);
    assert_eq!(sent.bytes.len() as u64, 6 + APPENDED_BYTES);
}

#[test]
fn occasional_reader_does_not_stop_a_writer_from_buffering() {
    let (mut run, [writer, reader]) = start(CACHING_SEED, Linux::V6_18);
    create_with(&mut run, writer, "log", b"header");
    let before = log_entries(&run);
    let logging = start_logging(&mut run, writer);
    run_job(&mut run, reader, async |kernel| {
        let log = open(&kernel, "log", O_RDONLY | O_DIRECT).await?;
        for _ in 0..25 {
            kernel.sleep(Duration::from_millis(80)).await;
            kernel.read(log, 0..1).await?;
        }
        Ok(())
    });
    logging.join(&mut run);
    let entries = log_entries(&run) - before;
    assert!(entries < 1000, "{entries} log entries");
}
