//! Paths, listings and batches of the library, and what they cost.

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;
use std::time::Duration;

use dfs::FileSystem;
use dfs_client::blocking::bindings::{Settings, connect, errno, remove_all};
use dfs_proto::random::Random;
use dfs_proto::wire::namespace::Source;
use dfs_test_support::http::{get, http_address};
use dfs_test_support::{Cluster, Mount, Options, TempDir, random_bytes, wait_until};

pub fn settings(cluster: &Cluster) -> Settings {
    Settings { nodes: Some(cluster.addresses()), threads: Some(0), ..Settings::default() }
}

pub fn file_system(cluster: &Cluster) -> FileSystem {
    connect(settings(cluster)).unwrap()
}

#[test]
fn paths_resolve_as_in_the_kernel() -> io::Result<()> {
    let cluster = Cluster::start(1);
    let fs = file_system(&cluster);
    let links = [("l", "d"), ("m", "d/m"), ("d/m", "../f"), ("n", "x"), ("o", "o"), ("s", "d/d/")];
    let names = ["d", "d", "f", "l", "l", "m", "n", "o", "s", "x", ".", "..", ""];
    let mut random = Random::new(1);
    for _ in 0..8 {
        // The same path on both sides, and deep enough that `..` never leaves the directory.
        let temp = TempDir::new();
        let top = temp.path().join("1/2/3/4/5/6/7/8");
        fs.create_dir_all(top.join("d/d")).and(std::fs::create_dir_all(top.join("d/d")))?;
        fs.write(top.join("f"), "f").and(std::fs::write(top.join("f"), "f"))?;
        for (link, target) in links {
            fs.symlink(target, top.join(link)).and(symlink(target, top.join(link)))?;
        }
        for step in 0..80 {
            let [path, to] = &[(); 2].map(|()| {
                let count = 1 + random.below(3);
                let mut name = |index| names[random.below(12 + index) as usize];
                top.join(Vec::from_iter((0..count).map(|index| name(index.min(1)))).join("/"))
            });
            let operation = random.below(if step < 40 { 5 } else { 11 });
            let (ours, theirs) = run_on_both(&fs, operation, path, to);
            let what = format!("{operation} on {path:?} and {to:?}: {ours:?}, {theirs:?}");
            // If a change is wrong in several ways, POSIX allows any of the errors.
            let kind = |error: io::Error| (operation < 5).then(|| error.kind());
            assert_eq!(ours.map_err(kind), theirs.map_err(kind), "{what}");
        }
    }
    Ok(())
}

type Shown = io::Result<String>;

fn run_on_both(fs: &FileSystem, operation: u64, path: &Path, to: &Path) -> (Shown, Shown) {
    fn show<T: std::fmt::Debug>(ours: io::Result<T>, theirs: io::Result<T>) -> (Shown, Shown) {
        (ours.map(|it| format!("{it:?}")), theirs.map(|it| format!("{it:?}")))
    }
    let data = to.to_str().unwrap();
    let write = || std::fs::write(path, data);
    match operation {
        0 => show(fs.read_many(&[path]).remove(0), std::fs::read(path)),
        1 => show(fs.open(path).and_then(io::read_to_string), std::fs::read_to_string(path)),
        2 => show(fs.read_dir(path).map(Iterator::count), path.read_dir().map(Iterator::count)),
        3 => show(fs.read_link(path), path.read_link()),
        4 => show(
            fs.metadata(path).map(|it| (it.is_dir(), it.is_file())),
            path.symlink_metadata().map(|it| (it.is_dir(), it.is_file())),
        ),
        5 => show(fs.write_many(&[(path, data)]).remove(0), write()),
        6 => show(fs.create(path).and_then(|mut it| it.write_all(data.as_bytes())), write()),
        7 => show(fs.create_dir(path), std::fs::create_dir(path)),
        8 => show(fs.rename(path, to), std::fs::rename(path, to)),
        9 => show(fs.symlink("f", path), symlink("f", path)),
        _ => {
            show(fs.remove(path), std::fs::remove_file(path).or_else(|_| std::fs::remove_dir(path)))
        }
    }
}

#[test]
fn commands_follow_links_except_to_delete() -> io::Result<()> {
    let cluster = Cluster::start(1);
    let fs = file_system(&cluster);
    fs.create_dir_all("/models/v1")?;
    fs.write("/models/blob", "weights")?;
    fs.symlink("../blob", "/models/v1/model")?;
    fs.symlink("models/v1", "/latest")?;
    fs.symlink("/mnt/elsewhere", "/absolute")?;
    let local = TempDir::new();
    let directory = local.path().to_str().unwrap();

    assert_eq!(cluster.dfs_ok(&["ls", "/latest/"]), b"model\n");
    assert_eq!(cluster.dfs_ok(&["cat", "/latest/model", "/latest/../blob"]), b"weightsweights");
    fs.symlink("v1", "/models/replaced")?;
    cluster.dfs_ok(&["put", "-r", "--delete", &format!("{directory}/."), "/models/replaced/"]);
    cluster.dfs_ok(&["get", "/latest/model", directory]);
    assert_eq!(std::fs::read(local.path().join("model"))?, b"weights");
    cluster.dfs_ok(&["put", local.file("model", b"new").to_str().unwrap(), "/latest"]);
    assert_eq!(fs.read("/models/blob")?, b"new");
    cluster.dfs_ok(&["mkdir", "-p", "/latest/a/b"]);
    assert!(cluster.dfs(&["cat", "/absolute/file"]).failed().contains("/mnt/elsewhere"));
    assert!(fs.read("/absolute").unwrap_err().to_string().contains("/mnt/elsewhere"));

    for path in ["/latest/", "/latest/.", "/latest/..", "/latest/../.."] {
        cluster.dfs(&["rm", "-r", path]).failed();
        assert!(fs.remove_dir_all(path).is_err() && remove_all(&fs, path).is_err(), "{path}");
    }
    cluster.dfs_ok(&["rm", "-r", "/latest/model", "/latest", "/absolute"]);
    fs.symlink("models", "/link").and_then(|()| fs.remove_dir_all("/link"))?;
    fs.symlink("models", "/link").and_then(|()| remove_all(&fs, "/link"))?;
    assert!(fs.exists("/models/v1/a/b")? && fs.exists("/models/blob")?);
    assert!(remove_all(&fs, "/").is_err());
    remove_all(&fs, "/models")?;
    assert_eq!(fs.read_dir("/")?.count(), 0);
    Ok(())
}

#[test]
fn listings_show_what_a_mount_has_buffered() {
    dfs_test_support::require!(Fuse);
    let cluster = Cluster::start(1);
    let (fs, mount) = (file_system(&cluster), Mount::new(&cluster));
    for count in 1..=5 {
        std::fs::write(mount.path().join(count.to_string()), [1; 70_000]).unwrap();
        let sizes = fs.read_dir("/").unwrap().map(|entry| entry.unwrap().attributes.size);
        assert_eq!(Vec::from_iter(sizes), vec![70_000; count]);
    }
}

#[test]
fn batches_give_each_item_its_own_result() -> io::Result<()> {
    let cluster = Cluster::start(1);
    let fs = connect(Settings { file_mode: Some(0o777), ..settings(&cluster) })?;
    fs.create_dir("/directory")?;
    fs.client().put_with_mode(b"/1", &mut io::empty(), 0o400)?;
    let sizes = [0, 1, 12_000, (1 << 20) - 1, 1 << 20, (2 << 20) + 1].into_iter().chain(100..170);
    let files = Vec::from_iter(sizes.map(|size| (format!("/{size}"), random_bytes(1, size))));
    let bad = [("/missing/a", libc::ENOENT), ("/directory", libc::EISDIR), ("/1/a", libc::ENOTDIR)];
    let mut items = Vec::from_iter(bad.map(|(path, _)| (path.to_string(), vec![1])));
    items.extend([("/100".to_string(), vec![2; 2 << 20]), ("/101".to_string(), vec![3])]);
    items.extend(files.iter().cloned());
    let written = fs.write_many(&items);
    let read = fs.read_many(&Vec::from_iter(items.iter().map(|(path, _)| path)));
    for (index, (written, read)) in written.iter().zip(&read).enumerate() {
        let errors = [written.as_ref().err(), read.as_ref().err()].map(|it| it.map(errno));
        assert_eq!(errors, [bad.get(index).map(|it| it.1); 2], "item {index}");
    }
    assert!(read[5..].iter().flatten().eq(files.iter().map(|(_, data)| data)));
    assert_eq!(fs.read_dir("/")?.count(), files.len() + 1, "a temporary file is left");

    std::fs::create_dir(cluster.temp.path().join("mode"))?;
    let mode = cluster.temp.path().join("mode").metadata()?.mode() as u16 & 0o777;
    drop(fs.create("/created")?);
    let modes = ["/1", "/0", "/100", "/created"].map(|path| fs.metadata(path).unwrap().mode);
    assert_eq!(modes, [0o400, mode, mode, mode]);
    let extents = fs.client().locate(b"/12000")?.extents;
    assert!(matches!(extents[0].source, Source::Chunk { .. }), "data is in the metadata");

    let edges = [0, 5, 1 << 20, (1 << 20) + 6, u64::MAX];
    for (path, data) in &files[..6] {
        let ranges = edges.map(|start| edges.map(|end| (path, start..end))).concat();
        for (found, (_, range)) in fs.read_ranges(&ranges).into_iter().zip(ranges) {
            let expected = data.get(range.start as usize..data.len().min(range.end as usize));
            assert!(found? == expected.unwrap_or_default(), "{range:?} of {path}");
        }
    }
    Ok(())
}

#[test]
fn a_file_that_is_not_open_is_not_read_after_its_unlink() -> io::Result<()> {
    let cluster = Cluster::start(1);
    let fs = file_system(&cluster);
    fs.write("/file", "old")?;
    let old = fs.open("/file")?;
    fs.write("/file", "new")?;
    let (ino, range) = (old.metadata()?.ino, dfs::types::ByteRange { offset: 0, length: 3 });
    let read = fs.client().submit(dfs_client::Call::ReadLinked { ino, range })?.wait();
    assert_eq!(io::Error::from(read.unwrap_err()).kind(), ErrorKind::StaleNetworkFileHandle);
    Ok(())
}

#[test]
fn requests_per_file_are_few() {
    const FILES: usize = 64;
    let extra = vec!["--http", "127.0.0.1:0"];
    let cluster = Cluster::start_with(1, Options { extra, ..Options::default() });
    let (fs, address) = (file_system(&cluster), http_address(&cluster.nodes[0]));
    let requests = || -> usize {
        let metrics = get(&address, "/metrics", &[]).2;
        let counts = metrics.lines().filter(|line| {
            line.starts_with("dfs_node_request_duration_seconds_count")
                && !["fetch", "store", "session"].iter().any(|kind| line.contains(kind))
        });
        counts.map(|line| line.rsplit(' ').next().unwrap().parse::<usize>().unwrap()).sum()
    };
    let costs = |what: &str, each: usize, work: &dyn Fn() -> bool| {
        let before = requests();
        assert!(work(), "{what}");
        // Closing a file does not wait for its request.
        wait_until(Duration::from_secs(30), what, || requests() - before >= each * FILES);
        let count = requests() - before;
        assert_eq!((count + FILES / 2) / FILES, each, "{what}: {count} requests");
    };
    let data = random_bytes(1, 150_000);
    let paths = Vec::from_iter((0..FILES).map(|index| format!("/{index}")));
    let files = Vec::from_iter(paths.iter().map(|path| (format!("{path}.small"), &data[..4096])));
    let ranges = Vec::from_iter((0..FILES as u64).map(|at| ("/0", at * 2000..at * 2000 + 4096)));
    let read_to_end = |path| fs.open(path)?.read_to_end(&mut Vec::new());
    costs("create", 4, &|| paths.iter().all(|it| fs.create(it).unwrap().write_all(&data).is_ok()));
    costs("read", 2, &|| paths.iter().all(|path| fs.read(path).is_ok()));
    costs("read_to_end", 4, &|| paths.iter().all(|path| read_to_end(path).is_ok()));
    costs("read_many", 2, &|| fs.read_many(&paths).iter().all(Result::is_ok));
    costs("read_ranges", 1, &|| fs.read_ranges(&ranges).iter().all(Result::is_ok));
    for what in ["write_many", "replacing"] {
        costs(what, 4, &|| fs.write_many(&files).iter().all(Result::is_ok));
    }
}

#[test]
fn unfinished_writes_are_invisible_and_fsck_lists_those_of_older_releases() -> io::Result<()> {
    let cluster = Cluster::start(1);
    let fs = file_system(&cluster);
    fs.create_dir("/out")?;
    fs.write("/out/.not.put-temporary", "")?;
    let listed = || cluster.dfs_json(&["fsck"])["temporary_files"].as_array().unwrap().clone();
    fs.client().put_with(b"/out/part", 0o644, |_| {
        cluster.dfs_ok(&["snapshot", "/out", "s"]);
        assert!(listed().is_empty());
        for directory in ["/out", "/out/.snap/s"] {
            assert_eq!(fs.read_dir(directory).unwrap().count(), 1);
        }
        Ok(0)
    })?;
    let path = "/out/.part.put-0123456789abcdef";
    fs.write(path, "")?;
    cluster.dfs_ok(&["snapshot", "/out", "t"]);
    assert!(matches!(&listed()[..], [file] if file["path"] == path));
    assert!(cluster.dfs(&["fsck"]).text().contains(path));
    Ok(())
}
