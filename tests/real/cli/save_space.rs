//! The space that `dfs save` keeps from writers, and the metadata and reads of a restore.

use std::fs::{self, File};
use std::io::{self, Read};
use std::process::Command;
use std::time::Duration;

use dfs_client::Client;
use dfs_test_support::{
    Cluster, Mount, Options, TempDir, program, random_bytes, require, wait_until,
};
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;

use super::fixtures::{describe, is_live, text};

const TIMEOUT: Duration = Duration::from_secs(30);

fn start(memory: &'static str) -> (Cluster, Client) {
    let cluster = Cluster::start_with(1, Options { memory, unix: true, ..Options::default() });
    let address = cluster.addresses().parse().unwrap();
    let client = Client::connect(&[address], Default::default()).unwrap();
    (cluster, client)
}

/// Replaces a file that fills 60 % of the cluster, while a save hangs after writing `percent` of
/// it. Returns whether the save had to give way.
fn gives_way(percent: u64, is_live: bool) -> bool {
    let (saves, (cluster, client)) = (TempDir::new(), start("96MiB"));
    let save = || cluster.dfs(&["--json", "save", text(saves.path())]);
    if is_live {
        cluster.dfs_input(&["put", "-", "/.snap"], b"in the way").ok();
    }
    assert!(save().text().contains(&format!("\"instant\":{}", !is_live)));
    let length = client.space().unwrap().available * 6 / 10;
    let put = |seed| cluster.dfs_input(&["put", "-", "/f"], &random_bytes(seed, length as usize));
    put(0).ok();
    // The save waits for this index until its pack is a pipe too.
    let index = saves.path().join(format!("packs/00/{:064}.list", 0));
    fs::create_dir_all(index.parent().unwrap()).unwrap();
    mkfifo(&index, Mode::S_IRWXU).unwrap();
    std::thread::scope(|scope| {
        let save = scope.spawn(save);
        let stall = File::options().write(true).open(&index).unwrap();
        fs::remove_file(&index).unwrap();
        let work = fs::read_dir(saves.path().join("work")).unwrap().next().unwrap().unwrap().path();
        mkfifo(&work.join("pack"), Mode::S_IRWXU).unwrap();
        drop(stall);
        let pack = File::open(work.join("pack")).unwrap();
        let read = |limit| io::copy(&mut (&pack).take(limit), &mut io::sink()).unwrap();
        let first = read(length * percent / 100);
        cluster.dfs_ok(&["rm", "/f"]);
        wait_until(TIMEOUT, "the release", || {
            percent < 50 || client.space().unwrap().available > length * 4 / 3
        });
        put(1).ok();
        let is_complete = first + read(u64::MAX) >= length;
        // The save fails in any case, because a pipe cannot be synced.
        let has_given_way = save.join().unwrap().stderr().contains("given way");
        assert!(is_complete || has_given_way);
        has_given_way
    })
}

#[test]
fn save_releases_what_it_has_written() {
    assert!(!gives_way(85, false));
}

#[test]
fn hung_save_gives_up_its_pins() {
    assert!(gives_way(1, false));
}

#[test]
fn hung_save_of_the_live_tree_gives_up_its_open_files() {
    assert!(gives_way(1, true));
}

#[test]
fn versions_of_a_directory_share_their_metadata_again() {
    require!(Fuse);
    const FILES: u64 = 100;
    let (saves, [(cluster, before), (other, after)]) = (TempDir::new(), ["64MiB"; 2].map(start));
    let (mount, copy) = (Mount::new(&cluster), Mount::new(&other));
    let at = |name: &str| mount.path().join(name);
    for directory in ["base", "base/deep", "home/0"] {
        fs::create_dir_all(at(directory)).unwrap();
        (0..FILES).for_each(|file| fs::write(at(&format!("{directory}/{file}")), "old").unwrap());
        fs::hard_link(at(directory).join("99"), at(directory).join("link")).unwrap();
    }
    for round in 0..12 {
        fs::remove_file(at(&format!("base/{round}"))).unwrap();
        fs::write(at(&format!("base/deep/{}", round * 7)), random_bytes(round, 5000)).unwrap();
        cluster.dfs_ok(&["fork", "/base", &format!("/{round}")]);
        fs::write(at(&format!("{round}/output")), "added").unwrap();
        fs::write(at(&format!("home/{round}/{round}")), "new").unwrap();
        fs::rename(at(&format!("home/{round}")), at(&format!("home/{}", round + 1))).unwrap();
        cluster.dfs_ok(&["snapshot", "/home", &round.to_string()]);
    }
    // The save's snapshot gives an extended fork its own inodes if its source had hard links.
    let live_files = || {
        let entries = (0..12).flat_map(|fork| fs::read_dir(at(&fork.to_string())).unwrap());
        let paths = entries.map(|entry| entry.unwrap().path());
        paths.filter(|path| path.is_file() && is_live(path)).count() as u64
    };
    let other_inodes = before.space().unwrap().inodes - live_files();
    cluster.dfs_ok(&["save", text(saves.path())]);
    let inodes_max = other_inodes + live_files() + FILES;
    other.dfs_ok(&["restore", text(saves.path())]);
    wait_until(TIMEOUT, "shared inodes", || after.space().unwrap().inodes < inodes_max);
    for path in (0..12).map(|round| format!("home/.snap/{round}")).chain([String::new()]) {
        assert_eq!(describe(&at(&path)), describe(&copy.path().join(&path)));
    }
}

#[test]
fn full_cluster_with_versions_of_small_directories_fits_again() {
    require!(Fuse);
    let (saves, (cluster, _)) = (TempDir::new(), start("32MiB"));
    let mount = Mount::new(&cluster);
    for round in 0..12 {
        for directory in (0..40).map(|name| mount.path().join(format!("base/{name}"))) {
            fs::create_dir_all(&directory).unwrap();
            for file in 0..if round == 0 { 8 } else { 1 } {
                fs::write(directory.join(file.to_string()), random_bytes(round, 900)).unwrap();
            }
        }
        cluster.dfs_ok(&["fork", "/base", &format!("/{round}")]);
    }
    let put =
        |seed| cluster.dfs_input(&["put", "-", &format!("/f{seed}")], &random_bytes(seed, 1 << 20));
    assert!((0..32).any(|seed| put(seed).code() != 0));

    assert!(!cluster.dfs(&["save", text(saves.path())]).text().contains("may not fit"));
    let (other, _) = start("32MiB");
    other.dfs_ok(&["restore", text(saves.path())]);
    assert_eq!(other.dfs_ok(&["cat", "/7/39/0"]), random_bytes(7, 900));
}

#[test]
fn restore_needs_space_only_for_what_the_cluster_lacks() {
    let (saves, (cluster, client)) = (TempDir::new(), start("64MiB"));
    let length = client.space().unwrap().available as usize * 9 / 10;
    let put = |seed| cluster.dfs_input(&["put", "-", "/p/file"], &random_bytes(seed, length)).ok();
    let restore = |words: &[&str]| cluster.dfs(&[&["restore", text(saves.path())], words].concat());
    cluster.dfs_ok(&["mkdir", "/p"]);
    put(0);
    cluster.dfs_ok(&["snapshot", "/p", "monday"]);
    cluster.dfs_ok(&["save", text(saves.path())]);
    cluster.dfs_ok(&["rm", "-r", "/p/.snap/monday"]);

    restore(&["/p", "--to", "/old"]).ok();
    restore(&["/p/.snap/monday"]).ok();
    assert!(cluster.dfs_ok(&["cat", "/old/file"]) == random_bytes(0, length));

    cluster.dfs_ok(&["rm", "-r", "/old", "/p"]);
    wait_until(TIMEOUT, "the space", || client.space().unwrap().available > length as u64);
    cluster.dfs_ok(&["mkdir", "/p"]);
    put(1);
    assert!(restore(&["/p", "--to", "/old"]).failed().contains("start more nodes"));
    assert_eq!(cluster.dfs(&["ls", "/"]).text().lines().count(), 1);
}

/// The bytes that a first save, a second one and a restore read. Also returns the restored cluster.
fn bytes_read(cluster: &Cluster) -> ([u64; 3], Cluster) {
    let (saves, (other, _)) = (TempDir::new(), start("64MiB"));
    let steps = [(cluster, "save"), (cluster, "save"), (&other, "restore")];
    let bytes = steps.map(|(cluster, command)| {
        // The shell's counters include its finished children.
        let mut shell = Command::new("sh");
        shell.args(["-ec", r#""$@" >&2; cat /proc/$$/io"#, "sh"]).arg(program("dfs"));
        shell.args(["--nodes", &cluster.addresses(), command, text(saves.path())]);
        let output = shell.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let counters = String::from_utf8(output.stdout).unwrap();
        counters.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap()
    });
    (bytes, other)
}

#[test]
fn untouched_forks_and_snapshots_add_few_reads() {
    let (files, (cluster, _)) = (TempDir::new(), start("64MiB"));
    (0..1000).for_each(|name| _ = files.file(&name.to_string(), &[b'x'; 200]));
    cluster.dfs_ok(&["put", "-r", text(files.path()), "/source"]);
    let (alone, _) = bytes_read(&cluster);
    for name in (0..24).map(|number| number.to_string()) {
        cluster.dfs_ok(&["fork", "/source", &name]);
        cluster.dfs_ok(&["snapshot", "/source", &name]);
    }
    let (shared, _) = bytes_read(&cluster);
    assert!((0..3).all(|at| shared[at] <= 2 * alone[at] + 48 * 1024), "{alone:?}, {shared:?}");
}

#[test]
fn versions_of_a_large_directory_add_few_reads_and_keep_their_differences() {
    require!(Fuse);
    let (cluster, _) = start("64MiB");
    let mount = Mount::new(&cluster);
    let at = |name: usize| mount.path().join(format!("flat/{name:04}"));
    fs::create_dir_all(at(901)).unwrap();
    (0..1100).for_each(|name| fs::write(at(2 * name), [b'x'; 900]).unwrap());
    let (alone, _) = bytes_read(&cluster);
    // The first changes are at the end of a page and of the directory.
    let changes: [&dyn Fn() -> io::Result<()>; 5] = [
        &|| fs::write(at(1022), [b'y'; 900]),
        &|| fs::remove_file(at(2198)),
        &|| fs::rename(at(600), at(601)),
        &|| fs::write(at(901).join("below"), "new"),
        &|| fs::hard_link(at(1500), at(1501)),
    ];
    for (number, change) in changes.iter().enumerate() {
        cluster.dfs_ok(&["snapshot", "/flat", &number.to_string()]);
        change().unwrap();
    }
    let (shared, _) = bytes_read(&cluster);
    // A first save reads the live files and the oldest snapshot, and lists the others.
    assert!((0..3).all(|at| shared[at] <= [3, 2, 2][at] * alone[at]), "{alone:?}, {shared:?}");
    cluster.dfs_ok(&["fork", "/flat", "/fork"]);
    let (_, other) = bytes_read(&cluster);
    let copy = Mount::new(&other);
    for path in (0..5).map(|number| format!("flat/.snap/{number}")).chain([String::new()]) {
        assert_eq!(describe(&mount.path().join(&path)), describe(&copy.path().join(&path)));
    }
}
