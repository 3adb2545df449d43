//! The library's open files, and how it finds a cluster.

use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::sync::Barrier;
use std::time::Duration;

use dfs::FileSystem;
use dfs::client::{Client, Error, OpenOptions, Options};
use dfs::status::Status;
use dfs_proto::random::Random;
use dfs_test_support::{Cluster, TempDir, random_bytes};

fn connect(cluster: &Cluster) -> Client {
    Client::connect(&[cluster.addresses().parse().unwrap()], Options::default()).unwrap()
}

/// Makes a random call, and returns what an application could observe.
fn step(
    file: &mut (impl Read + Write + Seek + FileExt),
    random: &mut Random,
) -> Result<(Vec<u8>, u64), ErrorKind> {
    let scale = [1, 100, 40_000, 3 << 20][random.below(4) as usize];
    let (length, offset) = (random.below(scale), random.below(scale));
    let mut bytes = random.bytes(length as usize);
    let delta = offset as i64 - length as i64;
    let result = match random.below(7) {
        0 => file.write_all(&bytes),
        1 => file.write_all_at(&bytes, offset),
        2 => file.take(length).read_to_end(&mut bytes).map(drop),
        3 => file.read_exact_at(&mut bytes, offset),
        4 => file.seek(SeekFrom::Start(offset)).map(drop),
        5 => file.seek(SeekFrom::Current(delta)).map(drop),
        _ => file.seek(SeekFrom::End(delta)).map(drop),
    };
    result.map(|()| (bytes, file.stream_position().unwrap())).map_err(|error| error.kind())
}

#[test]
fn files_behave_like_those_of_the_standard_library() {
    let (cluster, temp) = (Cluster::start(1), TempDir::new());
    let client = connect(&cluster);
    let local = temp.path().join("file");
    let mut random = Random::new(1);
    for round in 0..128 {
        let [read, write, append, truncate, create, create_new] =
            std::array::from_fn(|bit| round >> bit & 1 == 1);
        if round < 64 && std::fs::remove_file(&local).is_ok() {
            client.remove(b"/file").unwrap();
        }
        let (mut ours, mut theirs) = (OpenOptions::new(), std::fs::OpenOptions::new());
        ours.read(read).write(write).append(append).truncate(truncate);
        theirs.read(read).write(write).append(append).truncate(truncate);
        let ours = ours.create(create).create_new(create_new).open(&client, b"/file");
        let theirs = theirs.create(create).create_new(create_new).open(&local);
        let (mut ours, mut theirs) = match (ours.map_err(io::Error::from), theirs) {
            (Ok(ours), Ok(theirs)) => (ours, theirs),
            (ours, theirs) => {
                let kind = |error: io::Error| error.kind();
                assert_eq!(ours.err().map(kind), theirs.err().map(kind), "round {round}");
                continue;
            }
        };
        for _ in 0..8 {
            let seed = random.next();
            let found = step(&mut ours, &mut Random::new(seed));
            assert!(found == step(&mut theirs, &mut Random::new(seed)), "round {round}, {seed}");
        }
        let size = random.below(100_000);
        assert_eq!(ours.set_len(size).is_ok(), theirs.set_len(size).is_ok());
        ours.sync_all().unwrap();
        let mut content = Vec::new();
        client.get(b"/file", &mut content).unwrap();
        assert!(content == std::fs::read(&local).unwrap(), "round {round}");
    }
}

#[test]
fn open_file_outlives_its_name_and_other_handles() {
    let cluster = Cluster::start(1);
    let (client, other) = (connect(&cluster), connect(&cluster));
    client.put(b"/file", &mut &b"content"[..]).unwrap();
    let file = client.open(b"/file").unwrap();
    drop(client.open(b"/file").unwrap());
    other.remove(b"/file").unwrap();
    // Orphans are freed in order, so this one would be gone by the end of the wait.
    other.put(b"/later", &mut io::empty()).unwrap();
    let inodes = other.status().unwrap().inodes;
    other.remove(b"/later").unwrap();
    let is_freed = || other.status().unwrap().inodes < inodes;
    dfs_test_support::wait_until(Duration::from_secs(30), "freeing", is_freed);
    assert_eq!(io::read_to_string(&file).unwrap(), "content");

    let error = io::Error::from(client.open(b"/file").unwrap_err());
    assert_eq!(error.kind(), ErrorKind::NotFound);
    assert_eq!(error.to_string(), "open /file: no such file or directory");
    assert_eq!(error.downcast::<Error>().unwrap().status, Status::NotFound);
    assert_eq!(client.create(b"/").unwrap_err().status, Status::IsDirectory);
}

#[test]
fn a_trailing_slash_never_names_a_file() {
    let cluster = Cluster::start(1);
    let client = connect(&cluster);
    client.put(b"/file", &mut &b"content"[..]).unwrap();
    client.put(b"/other", &mut io::empty()).unwrap();
    for path in [&b"/file/"[..], b"/file/.", b"/new//"] {
        assert_eq!(client.create(path).unwrap_err().status, Status::IsDirectory);
        assert_eq!(client.put(path, &mut io::empty()).unwrap_err().status, Status::IsDirectory);
        assert_eq!(client.rename(b"/other", path).unwrap_err().status, Status::NotDirectory);
    }
    assert_eq!(client.open(b"/file/").unwrap_err().status, Status::NotDirectory);
    assert_eq!(client.remove(b"/file/").unwrap_err().status, Status::NotDirectory);
    assert_eq!(client.rename(b"/file/", b"/new").unwrap_err().status, Status::NotDirectory);
    assert_eq!(io::read_to_string(client.open(b"/file").unwrap()).unwrap(), "content");
    client.mkdir(b"/a/", 0o755).unwrap();
    client.rename(b"/a/", b"/b/").unwrap();
    client.remove(b"/b/").unwrap();
}

#[test]
fn files_in_snapshots_open_only_for_reading() {
    let options = dfs_test_support::Options { extra: vec!["--one-release"], ..Default::default() };
    let cluster = Cluster::start_with(1, options);
    let client = connect(&cluster);
    client.mkdir(b"/d", 0o755).unwrap();
    client.put(b"/d/f", &mut &b"content"[..]).unwrap();
    client.snapshot(b"/d", dfs::types::Name::new("s").unwrap()).unwrap();
    let open = |path: &[u8]| OpenOptions::new().write(true).open(&client, path).map(drop);
    assert_eq!(open(b"/d/.snap/s/f").unwrap_err().status, Status::ReadOnly);
    assert_eq!(io::read_to_string(client.open(b"/d/.snap/s/f").unwrap()).unwrap(), "content");
    open(b"/d/f").unwrap();
}

/// More than the client's write buffer holds, and then through the one position of the file.
#[test]
fn concurrent_writers_wait_their_turn_and_time_out_together() {
    const WRITERS: u64 = 300;
    let cluster = Cluster::start(1);
    let options = Options { op_timeout: Duration::from_secs(2), ..Options::default() };
    let client = Client::connect(&[cluster.addresses().parse().unwrap()], options).unwrap();
    let (file, piece) = (client.create(b"/file").unwrap(), vec![1; 1 << 20]);
    cluster.nodes[0].pause();
    let start = Barrier::new(2 * WRITERS as usize);
    let write = |index: u64| {
        start.wait();
        match index < WRITERS {
            true => file.write_at(&piece, index << 20),
            false => (&file).write(b"x"),
        }
    };
    // One timeout after another would take ten minutes.
    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..2 * WRITERS).map(|n| scope.spawn(move || write(n))).collect();
        for writer in writers {
            let error = writer.join().unwrap().unwrap_err().downcast::<Error>().unwrap();
            assert!(matches!(error.status, Status::TimedOut | Status::Unavailable), "{error}");
        }
    });
    cluster.nodes[0].resume();
}

#[test]
fn file_system_mirrors_the_standard_library() -> io::Result<()> {
    let cluster = Cluster::start(1);
    let fs = FileSystem::from(connect(&cluster));
    let directory = Path::new("/a/b");
    assert!(!fs.exists(directory)?);
    fs.create_dir_all(directory)?;
    fs.create_dir_all("a/b/")?;
    assert!(fs.exists(directory)? && fs.metadata(directory)?.is_dir());
    let shown = format!("{fs:?} {:?}", fs.read_dir(directory)?);
    assert!(shown.starts_with("FileSystem {") && shown.contains("ReadDir {"), "{shown}");

    for length in [0, 100, (2 << 20) + 1] {
        let data = random_bytes(1, length);
        fs.write("/a/b/file", &data)?;
        assert_eq!(fs.copy("/a/b/file", directory.join("copy"))?, length as u64);
        assert!(fs.read("/a/b/copy")? == data);
        for entry in fs.read_dir(directory)? {
            let found = fs.metadata(directory.join(entry?.name))?;
            assert!(found.is_file() && found.len() == length as u64);
            assert!(found.modified()? > std::time::UNIX_EPOCH);
        }
    }
    assert_eq!(fs.read_dir(directory)?.count(), 2);
    assert_eq!(fs.create_dir_all("/a/b/file").unwrap_err().kind(), ErrorKind::AlreadyExists);
    assert_eq!(fs.create_dir_all("/a/b/file/c").unwrap_err().kind(), ErrorKind::NotADirectory);
    assert_eq!(fs.copy(directory, "/c").unwrap_err().kind(), ErrorKind::IsADirectory);

    // An open file keeps the session alive.
    fs.write("/text", "content")?;
    fs.copy("/text", "/text")?;
    let file = fs.open("/text")?;
    drop(fs);
    let reader = std::thread::Builder::new().spawn(move || io::read_to_string(file))?;
    assert_eq!(reader.join().unwrap()?, "content");
    Ok(())
}

#[test]
fn writer_commits_large_pieces_and_reports_errors() -> io::Result<()> {
    let cluster = Cluster::start(1);
    let fs = FileSystem::from(connect(&cluster));
    let data = random_bytes(2, (3 << 20) + 5);
    let mut writer = fs.create("/file")?;
    writer.write_all(&data[..5])?;
    writer.flush()?;
    assert_eq!(fs.read("/file")?, data[..5]);
    data[5..].chunks(3000).try_for_each(|part| writer.write_all(part))?;
    drop(writer);
    assert!(fs.read("/file")? == data);
    assert!(fs.metadata("/file")?.data_version < 100, "a thousand writes were not combined");

    let mut writer = fs.create("/file")?;
    cluster.dfs_ok(&["shutdown", "--yes"]);
    writer.write_all(b"buffered")?;
    assert!(writer.flush().is_err() && writer.flush().is_err() && writer.write(b"x").is_err());
    Ok(())
}

#[test]
fn discovery_uses_the_environment() {
    const NAME: &str = "cluster::files::discovery_uses_the_environment";
    if std::env::var_os("DFS_IS_CHILD").is_some() {
        return drop(Client::discover(Options::default()).unwrap().create(b"/found").unwrap());
    }
    let cluster = Cluster::start(1);
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args([NAME, "--exact"]).env("DFS_IS_CHILD", "1").env("DFS_NODES", cluster.addresses());
    let output = child.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    connect(&cluster).metadata(b"/found").unwrap();
}
