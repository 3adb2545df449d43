//! Generic mount(8) options, remounts, fstab, bind mounts, ID-mapped mounts and overlayfs.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use dfs_test_support::posix::{errno, id_mapped};
use dfs_test_support::{
    Cluster, Mount, TempDir, detach, install, program, random_bytes, require, wait_until,
};

/// The options of a mount point, from /proc/mounts.
fn options(point: &Path) -> Vec<String> {
    let table = fs::read_to_string("/proc/mounts").expect("mounts");
    let line = table.lines().rev().find(|line| line.split(' ').nth(1) == point.to_str());
    let options = line.and_then(|line| line.split(' ').nth(3)).expect("mounted");
    options.split(',').map(str::to_string).collect()
}

fn has(point: &Path, option: &str) -> bool {
    options(point).iter().any(|found| found == option)
}

fn remount(point: &Path, list: &str) -> Output {
    let mut command = Command::new(program("dfs-mount"));
    command.args(["-o", &format!("remount,{list}")]).arg(point).output().expect("dfs-mount runs")
}

/// Builds a command that runs as the user `nobody`.
fn nobody(program: &Path) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--reuid=65534", "--regid=65534", "--clear-groups"]).arg(program);
    command
}

#[test]
fn generic_options_reach_kernel() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let nodes = cluster.addresses();
    let list = "sync,dirsync,nodiratime,strictatime,lazytime,iversion,silent,nosymfollow,users";
    let mount = Mount::with(&["--nodes", &nodes, "-o", list]);
    for option in ["sync", "dirsync", "nodiratime", "lazytime", "nosymfollow"] {
        assert!(has(mount.path(), option), "{option} in {:?}", options(mount.path()));
    }
    assert!(!has(mount.path(), "relatime"), "strictatime");
    fs::write(mount.path().join("f"), "x").unwrap();
    symlink("f", mount.path().join("link")).unwrap();
    assert_eq!(errno(File::open(mount.path().join("link"))), libc::ELOOP, "nosymfollow");
}

#[test]
fn read_ahead_option_sets_the_kernels_window() {
    require!(Fuse, Root);
    let cluster = Cluster::start(1);
    let nodes = cluster.addresses();
    let window = |mount: &Mount| {
        let device = libc::minor(fs::metadata(mount.path()).unwrap().dev());
        fs::read_to_string(format!("/sys/class/bdi/0:{device}/read_ahead_kb")).unwrap()
    };

    let mount = Mount::with(&["--nodes", &nodes, "-o", "read_ahead=64KiB"]);
    assert_eq!(window(&mount), "64\n");

    let successor = Mount::at(mount.path(), &["--nodes", &nodes, "-o", "replace,read_ahead=1MiB"]);
    assert_eq!(window(&successor), "1024\n");
}

#[test]
fn sync_mount_writes_survive_crash() {
    require!(Fuse);
    let cluster = Cluster::start(2);
    let nodes = cluster.addresses();
    let other = Mount::new(&cluster);
    for remounted in [false, true] {
        let one = Mount::with(&["--nodes", &nodes, "-o", if remounted { "rw" } else { "sync" }]);
        if remounted {
            assert!(remount(one.path(), "sync").status.success());
        }
        // Cover three open modes: read-write (through the page cache), write-only (bypassing the
        // page cache), and append.
        let written = ["+", "w", "a"].map(|how| {
            let name = format!("{how}{remounted}");
            let mut open = OpenOptions::new();
            let open = open.create(true).read(how == "+").write(how != "a").append(how == "a");
            let mut file = open.open(one.path().join(&name)).unwrap();
            let bytes = random_bytes(name.len() as u64, 30_000);
            bytes.chunks(10_000).for_each(|part| file.write_all(part).unwrap());
            (file, name, bytes)
        });
        one.signal(libc::SIGKILL);
        for (_file, name, bytes) in &written {
            assert!(fs::read(other.path().join(name)).unwrap() == *bytes, "{name}");
        }
    }
}

#[test]
fn remount_read_only_with_open_files() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let other = Mount::new(&cluster);
    let mount = Mount::with(&["--nodes", &cluster.addresses(), "-o", "ro,noexec"]);
    let path = mount.path().join("f");
    assert_eq!(errno(File::create(&path)), libc::EROFS);
    assert!(remount(mount.path(), "rw,noexec").status.success());
    assert!(has(mount.path(), "rw") && has(mount.path(), "noexec"));
    let mut file = File::create(&path).unwrap();
    file.write_all(b"hello").unwrap();

    let refused = remount(mount.path(), "ro");
    let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(refused.status.code() == Some(1) && stderr.contains("open for writing"));
    file.write_all(b" world").unwrap();
    drop(file);
    let reader = File::open(&path).unwrap();
    // Must succeed immediately, although the kernel releases closed files asynchronously.
    assert!(remount(mount.path(), "ro").status.success());
    assert!(has(mount.path(), "ro") && !has(mount.path(), "noexec"), "omitted flags are cleared");
    assert_eq!(errno(OpenOptions::new().write(true).open(&path)), libc::EROFS);
    assert_eq!(io::read_to_string(reader).unwrap(), "hello world");
    // The remount flushed all dirty data.
    mount.signal(libc::SIGKILL);
    assert_eq!(fs::read_to_string(other.path().join("f")).unwrap(), "hello world");
}

#[test]
fn snapdir_creation_follows_remounts() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    for (before, after) in [("rw", "ro"), ("ro", "rw")] {
        let list = format!("{before},snapdir");
        let mount = Mount::with(&["--nodes", &cluster.addresses(), "-o", &list]);
        assert!(remount(mount.path(), after).status.success());
        let is_created = mount.path().join(".snap").try_exists().unwrap();
        assert_eq!(is_created, after == "rw", "remounted {after}");
    }
}

#[test]
fn remount_errors_are_explained() {
    require!(Fuse, UtilLinux);
    let cluster = Cluster::start(1);
    let mount = Mount::with(&["--nodes", &cluster.addresses(), "-o", "noallow_other"]);
    let stderr = |output: Output| {
        assert_eq!(output.status.code(), Some(1));
        String::from_utf8_lossy(&output.stderr).into_owned()
    };
    let temp = TempDir::new();
    assert!(stderr(remount(temp.path(), "ro")).contains("not a dfs mount"));
    assert!(stderr(remount(mount.path(), "allow_other")).contains("cannot change allow_other"));
    // Copy the binary, because other users may not have access to the build directory.
    let copy = mount.path().parent().expect("a parent").join("dfs-mount");
    install(&program("dfs-mount"), &copy);
    let output = nobody(&copy).args(["-o", "remount,ro"]).arg(mount.path()).output().unwrap();
    assert!(stderr(output).contains("only root"));
}

/// Builds a command that runs `script` in a private mount namespace. `$1` is the path of dfs-mount,
/// followed by the caller's arguments.
fn in_own_namespace(script: &str) -> Command {
    // A mount stays alive while any namespace contains it. Detach other tests' mounts first, and
    // our own on exit, even if the script fails.
    const RELEASE: &str = r#"
        release() { findmnt -rn -o TARGET -t fuse.dfs-mount | xargs -r umount -l || true; }
        release
        trap release EXIT
    "#;
    let mut command = Command::new("timeout");
    command.args(["180", "unshare", "--mount", "bash", "-exc", &format!("{RELEASE}{script}")]);
    command.arg("test").arg(program("dfs-mount"));
    command
}

/// Asserts that the script succeeded, and returns its stdout.
fn checked_stdout(output: io::Result<Output>) -> String {
    let output = output.expect("the script runs");
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    printed
}

#[test]
fn mount_command_remounts_with_and_without_fstab() {
    require!(Fuse, Fusermount, UtilLinux);
    let cluster = Cluster::start(1);
    let temp = TempDir::new();
    let point = temp.path().join("mnt");
    fs::create_dir(&point).unwrap();
    let point = point.to_str().expect("UTF-8");
    let source = cluster.addresses();
    let listed =
        "noauto,users,_netdev,nofail,x-systemd.automount,nodiratime,sync,allow_other,comment=x";
    let fstab = temp.file("fstab", format!("{source} {point} fuse.dfs-mount {listed}").as_bytes());
    let script = r#"
        mount -t tmpfs none /usr/local/bin
        ln -s "$1" /usr/local/bin/dfs-mount # mount(8) looks where a login shell would.
        tell() { findmnt -n -o OPTIONS "$2"; }
        mount -T "$3" "$2"; tell "$@"
        mount -T "$3" -o remount,ro "$2"; tell "$@"
        if touch "$2/f" 2>/dev/null; then exit 1; fi
        mount -T "$3" -o remount,rw "$2"; tell "$@"
        touch "$2/f"
        umount "$2"
        mount -t fuse.dfs-mount -o noexec "$4" "$2" # The type adds `dev,suid`.
        mount -o remount,ro "$2"; tell "$@"
        umount "$2"
    "#;
    let mut command = in_own_namespace(script);
    let stdout =
        checked_stdout(command.args([point, fstab.to_str().expect("UTF-8"), &source]).output());
    let lines: Vec<Vec<&str>> = stdout.lines().map(|line| line.split(',').collect()).collect();
    let expected: [&[&str]; 4] = [
        &["rw", "noexec", "nodiratime", "sync", "allow_other"],
        &["ro", "noexec", "nodiratime", "sync", "allow_other"],
        &["rw", "noexec", "nodiratime", "sync", "allow_other"],
        &["ro", "nosuid", "nodev", "noexec", "allow_other"],
    ];
    assert_eq!(lines.len(), expected.len(), "{stdout}");
    for (line, expected) in lines.iter().zip(expected) {
        assert!(expected.iter().all(|word| line.contains(word)), "{expected:?} in {line:?}");
    }
}

/// A bind mount that is detached on drop.
struct BindMount<'a>(&'a Path);

impl<'a> BindMount<'a> {
    fn new(from: &Path, to: &'a Path) -> Self {
        let status = Command::new("mount").arg("--bind").args([from, to]).status();
        assert!(status.expect("mount runs").success());
        BindMount(to)
    }
}

impl Drop for BindMount<'_> {
    fn drop(&mut self) {
        detach(self.0);
    }
}

#[test]
fn exit_detaches_bind_mounts() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mut mount = Mount::new(&cluster);
    let temp = TempDir::new();
    let _bound = BindMount::new(mount.path(), temp.path());
    // Must not wait for the daemon to exit, because it still serves the bind mount.
    dfs_test_support::run("dfs", &["umount", mount.path().to_str().unwrap()], None).ok();
    fs::write(temp.path().join("f"), "x").unwrap();
    mount.signal(libc::SIGTERM);
    let status = mount.wait(Duration::from_secs(10));
    let left = fs::read_to_string("/proc/mounts").unwrap().contains(temp.path().to_str().unwrap());
    assert!(status.success() && !left, "{status}, still mounted: {left}");
}

#[test]
fn dfs_umount_does_not_wait_for_bind_mounted_file() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    let temp = TempDir::new();
    let file = mount.path().join("f");
    let place = temp.file("place", b"");
    fs::write(&file, "x").unwrap();
    let _bound = BindMount::new(&file, &place);
    dfs_test_support::run("dfs", &["umount", mount.path().to_str().unwrap()], None).ok();
    assert_eq!(fs::read(&place).unwrap(), b"x");
}

/// Tests the umount(8) helper that the packages install.
#[test]
fn umount_helper_reports_data_loss() {
    require!(Fuse);
    const HELPER: &str = "examples/deploy/package/umount.fuse.dfs-mount";
    let umount = |mount: &Mount| {
        let helper = Path::new(env!("CARGO_MANIFEST_DIR")).join(HELPER);
        let output = Command::new("sh").arg(helper).arg(mount.path()).output().unwrap();
        assert!(!mount.is_mounted());
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let mut cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    let mut killed = Mount::new(&cluster);
    fs::write(mount.path().join("f"), b"flushed").unwrap();
    assert_eq!(umount(&mount), (Some(0), String::new()));
    killed.signal(libc::SIGKILL);
    killed.wait(Duration::from_secs(20));
    assert_eq!(umount(&killed), (Some(0), String::new()), "a dead mount is removed silently");
    let last = Mount::new(&cluster);
    let mut file = File::create(last.path().join("new")).unwrap();
    // This gives the mount a space reservation, so it can buffer the next write.
    file.write_all(b"stored").unwrap();
    file.sync_all().unwrap();
    cluster.nodes[0].kill();
    file.write_all(b"lost").unwrap();
    drop(file);
    let (code, stderr) = umount(&last);
    assert!(code == Some(1) && stderr.contains("may be lost"), "{code:?}: {stderr}");
}

#[test]
fn mount_options_take_effect() {
    require!(Fuse, UtilLinux);
    let cluster = Cluster::start(1);
    let nodes = cluster.addresses();
    let plain = Mount::with(&["--nodes", &nodes]);
    let with = |list: &str| Mount::with(&["--nodes", &nodes, "-o", list]);
    let strict = with("noexec,noatime,fsname=some where,subtype=kind");
    let open = with("allow_other,suid,dev");
    fs::set_permissions(plain.path(), Permissions::from_mode(0o777)).unwrap();

    install(Path::new("/usr/bin/id"), &plain.path().join("id"));
    fs::set_permissions(plain.path().join("id"), Permissions::from_mode(0o4755)).unwrap();
    let effective = |mount: &Mount| {
        let output = nobody(&mount.path().join("id")).arg("-u").output().expect("setpriv runs");
        (output.status.code(), String::from_utf8_lossy(&output.stdout).trim().to_string())
    };
    assert_eq!(effective(&plain), (Some(0), "65534".into()), "nosuid is the default");
    assert_eq!(effective(&open), (Some(0), "0".into()), "suid");
    assert_eq!(errno(Command::new(strict.path().join("id")).output()), libc::EACCES, "noexec");

    let device = plain.path().join("null");
    dfs_test_support::posix::mknod(&device, libc::S_IFCHR | 0o666, libc::makedev(1, 3)).unwrap();
    assert_eq!(errno(File::open(device)), libc::EACCES, "nodev is the default");
    assert_eq!(fs::read(open.path().join("null")).unwrap(), b"", "dev");

    fs::write(plain.path().join("f"), b"x").unwrap();
    let atime = |mount: &Mount| {
        let metadata = fs::metadata(mount.path().join("f")).unwrap();
        (metadata.atime(), metadata.atime_nsec())
    };
    let before = atime(&strict);
    assert_eq!(fs::read(strict.path().join("f")).unwrap(), b"x");
    assert_eq!(atime(&strict), before, "noatime");

    let by_nobody = |mount: &Mount| {
        nobody(Path::new("cat"))
            .arg(mount.path().join("f"))
            .output()
            .expect("cat runs")
            .status
            .success()
    };
    assert!(by_nobody(&plain), "allow_other is the default for root");
    assert!(!by_nobody(&with("noallow_other")), "noallow_other");
    let suid_mount = with("suid");
    assert!(!by_nobody(&suid_mount), "suid disables the implicit allow_other");
    assert!(suid_mount.log_text().contains("only root can use this mount"));
    fs::set_permissions(plain.path().join("f"), Permissions::from_mode(0o600)).unwrap();
    assert!(!by_nobody(&plain), "default_permissions is always on");
    let table = fs::read_to_string("/proc/mounts").unwrap();
    let line = table
        .lines()
        .find(|line| line.contains(strict.path().to_str().expect("UTF-8")))
        .expect("mounted");
    assert!(line.starts_with("some\\040where ") && line.contains(" fuse.kind "), "{line}");
    for option in ["noexec", "noatime", "nosuid", "nodev", "default_permissions", "allow_other"] {
        assert!(line.contains(option), "{option} in {line}");
    }
}

/// Kubernetes uses ID-mapped mounts for pods with `hostUsers: false`.
#[test]
fn idmap_translates_container_ids() {
    require!(Fuse, Idmap, UtilLinux);
    check_idmap("idmap");
    check_idmap("idmap,noacl");
}

fn check_idmap(options: &str) {
    const FIRST: u32 = 100_000;
    let cluster = Cluster::start(1);
    let mount = Mount::with(&["--nodes", &cluster.addresses(), "-o", options]);
    let mut holder = Command::new("unshare");
    let mut holder = holder.args(["--user", "cat"]).stdin(Stdio::piped()).spawn().unwrap();
    let proc_path = |name: &str| PathBuf::from(format!("/proc/{}/{name}", holder.id()));
    let own = fs::read_link("/proc/self/ns/user").unwrap();
    wait_until(Duration::from_secs(20), "the namespace", || {
        fs::read_link(proc_path("ns/user")).is_ok_and(|current| current != own)
    });
    for map in ["uid_map", "gid_map"] {
        fs::write(proc_path(map), format!("0 {FIRST} 65536")).unwrap();
    }
    fs::write(mount.path().join("old"), b"old").unwrap();
    let namespace = File::open(proc_path("ns/user")).unwrap();
    let volume = id_mapped(mount.path(), &namespace).unwrap();
    let volume = PathBuf::from(format!("/proc/{}/fd/{}", std::process::id(), volume.as_raw_fd()));
    assert_eq!(fs::metadata(volume.join("old")).unwrap().uid(), FIRST);

    let as_user = |id: u32, script: &str| {
        let mut command = Command::new("setpriv");
        command.args([format!("--reuid={id}"), format!("--regid={id}"), "--clear-groups".into()]);
        // Only root can resolve the path in /proc, so enter it before `setpriv` changes the user.
        command.args(["sh", "-ec", script]).current_dir(&volume).status().unwrap().success()
    };
    assert!(as_user(FIRST, "echo new >new; chmod 640 new; touch -d @5 new; mkdir d; rm old"));
    let new = fs::metadata(mount.path().join("new")).unwrap();
    assert_eq!((new.uid(), new.gid(), new.mode(), new.mtime()), (0, 0, 0o100640, 5));
    assert!(as_user(FIRST + 7, "! chmod 666 new && ! cat new && ! touch d/file"));
    assert!(!mount.path().join("old").exists());
    // The option does not affect the original mount.
    let path = mount.path().join("new");
    std::os::unix::fs::chown(&path, Some(7), Some(7)).unwrap();
    fs::set_permissions(&path, Permissions::from_mode(0o2755)).unwrap();
    assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, 0o2755);
    assert!(as_user(FIRST + 7, "chmod 600 new"), "UID 7 in the container owns the file");
    drop(holder.stdin.take());
    holder.wait().unwrap();
}

/// Container engines store each container's changes in an overlayfs upper layer.
#[test]
fn works_as_overlayfs_upper_layer() {
    require!(Fuse, UtilLinux);
    let cluster = Cluster::start(1);
    let image = TempDir::new();
    let point = TempDir::new();
    let script = r#"
        "$1" --nodes "$4" "$3"
        cd "$2"
        mkdir directory
        for name in changed moved removed directory/file; do echo old >$name; done
        cd "$3"
        mkdir layer work merged
        layers="lowerdir=$2,upperdir=layer,workdir=work"
        mount -t overlay -o "$layers" overlay merged
        echo new >merged/changed
        mv merged/moved merged/elsewhere
        rm merged/removed
        mv merged/directory/file merged/file
        umount merged
        mount -t overlay -o "$layers" overlay merged
        (cd merged && find . -type f | sort | xargs grep .)
        umount merged
        cd /
        umount "$3"
    "#;
    let mut command = in_own_namespace(script);
    command.args([image.path(), point.path()]).arg(cluster.addresses());
    let stdout = checked_stdout(command.output());
    assert_eq!(stdout, "./changed:new\n./elsewhere:old\n./file:old\n");
    assert_eq!(fs::read(image.path().join("removed")).unwrap(), b"old\n");
}

/// If copy-up cleared these bits, a container image built on dfs would contain a broken `su`.
#[test]
fn overlayfs_copy_up_preserves_setuid_and_setgid() {
    require!(Fuse, UtilLinux);
    let cluster = Cluster::start(1);
    let image = TempDir::new();
    let point = TempDir::new();
    let script = r#"
        "$1" --nodes "$4" "$3"
        install -m 4755 /dev/null "$2/su"
        install -m 2755 -g 42 /dev/null "$2/chage"
        cd "$3"
        mkdir layer work merged
        mount -t overlay -o "lowerdir=$2,upperdir=layer,workdir=work" overlay merged
        touch merged/*
        umount merged
        stat -c %a layer/*
        chown 0:0 layer/*
        stat -c %a layer/*
        cd /
        umount "$3"
    "#;
    let mut command = in_own_namespace(script);
    command.args([image.path(), point.path()]).arg(cluster.addresses());
    assert_eq!(
        checked_stdout(command.output()),
        "2755\n4755\n755\n755\n",
        "copy-up keeps setuid and setgid, and chown(2) clears them"
    );
}

/// The packages support the type `dfs` in mount(8) and fstab through a `mount.dfs` symlink.
#[test]
fn fstab_mount_waits_for_cluster() {
    require!(Fuse, UtilLinux);
    let temp = TempDir::new();
    let point = temp.path().join("mnt");
    fs::create_dir(&point).unwrap();
    let address = format!("127.0.0.1:{}", dfs_test_support::free_port());
    let point = point.to_str().expect("UTF-8");
    let line = format!("{address},{address} {point} dfs _netdev,nofail,noatime,cache=64MiB 0 0\n");
    let fstab = temp.file("fstab", line.as_bytes());
    let waiting = temp.path().join("waiting");
    let script = r#"
        mkdir "$4/sbin"
        cp -a /usr/sbin/. "$4/sbin"
        ln -s "$1" "$4/sbin/mount.dfs"
        mount --bind "$4/sbin" /usr/sbin
        mount -T "$3" "$2" 2>"$4/waiting"
        echo hello >"$2/f"
        findmnt -n -o FSTYPE,SOURCE,OPTIONS "$2"
        setpriv --reuid=65534 --regid=65534 --clear-groups touch "$2/by nobody"
        mount -T "$3" -o remount,ro "$2"
        if touch "$2/g" 2>/dev/null; then exit 1; fi
        umount "$2"
        mount -f -t dfs "$5" "$2"
        mount -t dfs -o ro "$5" "$2"
        cat "$2/f"
        "${1%-mount}" umount "$2"
        if findmnt "$2"; then exit 1; fi
        unshare --mount sleep 60 & other=$!
        until [ "$(readlink /proc/$other/ns/mnt)" != "$(readlink /proc/self/ns/mnt)" ]; do :; done
        mount -N $other -t dfs "$5" "$2"
        if findmnt "$2"; then exit 1; fi
        nsenter --target $other --mount umount "$2"
        kill $other
    "#;
    let started = in_own_namespace(script)
        .args([point, fstab.to_str().unwrap(), temp.path().to_str().unwrap(), &address])
        .stdout(std::process::Stdio::piped())
        .stderr(std::process::Stdio::piped())
        .spawn()
        .expect("the script runs");
    wait_until(Duration::from_secs(30), "mount says that it waits", || {
        fs::read_to_string(&waiting).is_ok_and(|text| text.contains("waiting for a node"))
    });
    let _node =
        dfs_test_support::StartingNode::spawn(&["--listen", &address], &temp.path().join("log"))
            .ready();
    let stdout = checked_stdout(started.wait_with_output());
    let lines: Vec<&str> = stdout.lines().collect();
    assert!(lines[0].starts_with("fuse.dfs-mount") && lines[0].contains("noatime"), "{stdout}");
    assert!(lines[0].contains(&address) && lines[1] == "hello", "{stdout}");
}

#[test]
fn failed_mount_reports_what_a_responding_node_waits_for() {
    require!(Fuse);
    let temp = TempDir::new();
    let alone = format!("127.0.0.1:{}", dfs_test_support::free_port());
    let nobody = format!("unix:{}/nobody", temp.path().display());
    let arguments = ["--listen", &alone, "--join", &nobody, "--memory", "64MiB"];
    let _node = dfs_test_support::StartingNode::spawn(&arguments, &temp.path().join("log"));
    wait_until(Duration::from_secs(30), "the node listens", || {
        std::net::TcpStream::connect(&alone).is_ok()
    });
    let point = temp.path().join("point");
    fs::create_dir(&point).unwrap();
    let mut mount = dfs_test_support::command("dfs-mount");
    let output = mount.args(["--nodes", &alone]).arg(point).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && text.contains("no cluster yet: waiting for"), "{text}");
}
