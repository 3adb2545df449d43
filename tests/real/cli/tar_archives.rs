//! `dfs put --tar` with repeated names and unusual headers, compared with GNU tar.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

use dfs_proto::random::Random;
use dfs_test_support::posix::tmpfs;
use dfs_test_support::{Cluster, CommandResult, Mount, names, random_bytes, require};
use tar::{EntryType, Header};

use super::fixtures::describe;

/// Offsets of header fields.
const MODE: usize = 100;
const UID: usize = 108;
const GID: usize = 116;
const SIZE: usize = 124;
const MTIME: usize = 136;
const LINK: usize = 157;
const VERSION: usize = 263;
const DEVICE: usize = 329;
const PREFIX: usize = 345;

const SET_ID: (usize, &[u8]) = (MODE, b"0006755\0");

/// Encodes one member. `fields` overwrite parts of its header.
fn member(kind: EntryType, path: &str, content: &[u8], fields: &[(usize, &[u8])]) -> Vec<u8> {
    let mut header = Header::new_ustar();
    header.set_entry_type(kind);
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(1_000_000);
    header.set_size(content.len() as u64);
    for (offset, bytes) in [(0, path.as_bytes())].iter().chain(fields) {
        header.as_mut_bytes()[*offset..][..bytes.len()].copy_from_slice(bytes);
    }
    header.set_cksum();
    let mut bytes = [header.as_bytes(), content].concat();
    bytes.resize(bytes.len().next_multiple_of(512), 0);
    bytes
}

fn file(path: &str, fields: &[(usize, &[u8])]) -> Vec<u8> {
    member(EntryType::Regular, path, path.as_bytes(), fields)
}

/// Encodes a pax header. Each record must be 6 to 95 bytes long, so that its length prefix has two
/// digits.
fn pax(kind: EntryType, records: &[&str]) -> Vec<u8> {
    let records = records.iter().map(|record| format!("{} {record}\n", record.len() + 4));
    member(kind, "pax", records.collect::<String>().as_bytes(), &[])
}

fn base_256(value: i128, length: usize) -> Vec<u8> {
    let mut bytes = value.to_be_bytes()[16 - length..].to_vec();
    bytes[0] |= 0x80;
    bytes
}

fn archive(members: &[Vec<u8>]) -> Vec<u8> {
    [members.concat(), vec![0; 1024]].concat()
}

fn put(cluster: &Cluster, members: &[Vec<u8>]) -> CommandResult {
    cluster.dfs_input(&["put", "--tar", "-", "/in"], &archive(members))
}

/// Asserts that `dfs put --tar` and GNU tar extract the same tree. Returns whether they succeeded.
fn compare_with_gnu_tar(members: &[Vec<u8>]) -> bool {
    let cluster = Cluster::start(1);
    let local = tmpfs();
    let mount = Mount::new(&cluster);
    let path = local.path().join("a.tar");
    let expected = local.path().join("tree");
    fs::write(&path, archive(members)).unwrap();
    fs::create_dir(&expected).unwrap();
    let mut tar = Command::new("tar");
    tar.args(["--numeric-owner", "--delay-directory-restore", "-xpf"]).arg(path);
    let tar = tar.current_dir(&expected).output().unwrap();
    let put = put(&cluster, members);
    let errors = format!("{}{}", put.stderr(), String::from_utf8_lossy(&tar.stderr));
    assert_eq!(put.code(), i32::from(!tar.status.success()), "{errors}");
    let expected = describe(&expected);
    let found = describe(&mount.path().join("in"));
    // The first line is the target itself.
    for (expected, found) in expected.lines().zip(found.lines()).skip(1) {
        assert_eq!(expected, found, "{errors}");
    }
    assert_eq!(expected.lines().count(), found.lines().count(), "{errors}");
    tar.status.success()
}

#[test]
fn last_duplicate_member_wins() {
    require!(Fuse, Tar);
    use EntryType::{Directory, Fifo, Link, Regular, Symlink};
    let mut random = Random::new(1);
    let mut members = Vec::new();
    for group in 0..60 {
        members.push(member(Directory, &group.to_string(), b"", &[]));
        let mut linkable: Vec<String> = Vec::new();
        for _ in 0..10 {
            let path = format!("{group}/{}", random.below(3));
            let owner = format!("{:07o}", members.len());
            let kind = [Regular, Regular, Link, Link, Symlink, Fifo, Directory];
            let kind = kind[random.below(7) as usize];
            let target = match kind {
                Link if linkable.is_empty() => continue,
                Link => &linkable[random.below(linkable.len() as u64) as usize],
                _ => &owner,
            };
            let sizes = [0, 7, 7, 900, 5000, 5000, 70_000, (1 << 20) + 1];
            let size = if kind == Regular { sizes[random.below(8) as usize] } else { 0 };
            let fields = [(UID, owner.as_bytes()), (LINK, target.as_bytes())];
            members.push(member(kind, &path, &random_bytes(random.next(), size), &fields));
            linkable.retain(|other| *other != path);
            linkable.extend((kind != Directory).then_some(path));
        }
    }
    assert!(compare_with_gnu_tar(&members));
}

#[test]
fn conflicting_member_does_not_affect_others() {
    require!(Fuse, Tar);
    let link = |path, target: &str| member(EntryType::Link, path, b"", &[(LINK, target.as_ref())]);
    assert!(!compare_with_gnu_tar(&[
        file("directory", &[]),
        member(EntryType::Directory, "directory", b"", &[]),
        file("directory/inside", &[]),
        file("directory", &[]),
        link("to-directory", "directory"),
        link("to-nothing", "nothing"),
        file("file", &[]),
        file("file/below/it", &[]),
        file("last", &[]),
    ]));
}

#[test]
fn parses_all_numeric_encodings() {
    require!(Fuse, Tar);
    use EntryType::{Char, Directory, Link, Regular, XGlobalHeader, XHeader};
    let sparse = ["size=2000", "numblocks=1", "offset=1994", "numbytes=6"];
    let sparse = sparse.map(|record| format!("GNU.sparse.{record}"));
    assert!(compare_with_gnu_tar(&[
        file("blank", &[(MODE, &[0; 24]), (MTIME, &[0; 12])]),
        member(Regular, "blank-size", b"", &[(SIZE, &[0; 12])]),
        member(Char, "blank-device", b"", &[(DEVICE, &[0; 16])]),
        file("padded", &[(MODE, b"   644 \0"), (UID, b"\x00000017\0"), (GID, b"12 junk\0")]),
        file("unterminated", &[(UID, b"77777777"), (MTIME, b"100000000000")]),
        file("binary", &[SET_ID, (UID, &base_256(4_000_000_000, 8)), (SIZE, &base_256(6, 12))]),
        file("old", &[(MODE, &base_256(0o640, 8)), (MTIME, &base_256(-5, 12))]),
        // Hard link and directory members have no data, regardless of their size field.
        member(Link, "link", b"", &[(LINK, b"old"), (SIZE, b"00000002000")]),
        file("after-link", &[]),
        member(Directory, "directory", b"", &[(SIZE, b"00000002000")]),
        file("BZh-is-not-bzip2", &[]),
        pax(XHeader, &sparse.each_ref().map(String::as_str)),
        file("sparse", &[]),
        pax(XGlobalHeader, &["uid=3000000", "gid=3000001"]),
        file("global", &[SET_ID]),
        pax(XHeader, &["uid=1500200300"]),
        file("local", &[SET_ID]),
        file("global-again", &[SET_ID]),
    ]));
}

#[test]
fn invalid_owner_clears_setuid_and_setgid() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    for (key, field, mode) in [("uid", UID, 0o2755), ("gid", GID, 0o4755)] {
        let in_header = |bytes: &[u8]| vec![file("f", &[SET_ID, (field, bytes)])];
        let in_record = |value: &str| {
            vec![pax(EntryType::XHeader, &[&format!("{key}={value}")]), file("f", &[SET_ID])]
        };
        for (members, code) in [
            (in_record("4294967296"), 1),
            (in_record("4294967295"), 1),
            (in_record("18446744073709551616"), 1),
            (in_record("-2"), 1),
            (in_record("bob"), 1),
            (in_header(&base_256(1 << 32, 8)), 1),
            (in_header(&base_256(-1, 8)), 1),
            (in_header(b"0000009\0"), 1),
            (in_header(&base_256(u32::MAX.into(), 8)), 0),
            (in_header(&[0; 8]), 0),
            (in_header(&[b' '; 8]), 0),
        ] {
            let put = put(&cluster, &members);
            assert_eq!(put.code(), code, "{}", put.stderr());
            let path = mount.path().join("in/f");
            assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, mode);
            fs::remove_file(path).unwrap();
        }
    }
}

#[test]
fn large_uid_survives_without_pax_support() {
    let cluster = Cluster::start(1);
    put(&cluster, &[file("f", &[SET_ID, (UID, &base_256(1_500_200_300, 8))])]).ok();
    let packed = cluster.dfs_ok(&["get", "--tar", "/in/f", "-"]);
    let mut blocks = packed.chunks(512).map(Header::from_byte_slice);
    let header = blocks.find(|header| header.mode().ok() == Some(0o6755)).unwrap();
    assert_eq!(header.uid().unwrap(), 1_500_200_300);
}

#[test]
fn invalid_member_is_reported() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let mount = Mount::new(&cluster);
    let link = member(EntryType::Link, "link", b"", &[(LINK, b"bad")]);
    for bad in [
        file("bad", &[(MODE, b"rwxr-xr-")]),
        file("bad", &[(MTIME, &base_256(1 << 70, 12))]),
        member(EntryType::new(b'M'), "bad", b"the end of a file from another volume", &[]),
    ] {
        let put = put(&cluster, &[file("bad", &[]), bad, link.clone(), file("good", &[])]);
        assert!(put.code() == 1 && put.stderr().contains("/in/bad: "), "{}", put.stderr());
        let target = mount.path().join("in");
        assert_eq!(
            names(&target),
            ["bad", "good"],
            "a link to the invalid member must not use an earlier member of that name"
        );
        fs::remove_dir_all(target).unwrap();
    }
    for damaged in [
        vec![file(".", &[])],
        vec![file("f", &[(SIZE, &base_256(-1, 12))])],
        vec![pax(EntryType::XHeader, &["size=many"]), file("f", &[])],
        vec![file("f", &[]), pax(EntryType::XHeader, &["path=missing"])],
    ] {
        assert_eq!(put(&cluster, &damaged).code(), 1);
    }
}

fn directory(path: &str) -> Vec<u8> {
    member(EntryType::Directory, path, b"", &[])
}

fn link(kind: EntryType, path: &str, target: &str) -> Vec<u8> {
    member(kind, path, b"", &[(LINK, target.as_bytes())])
}

#[test]
fn resolves_paths_through_every_type() {
    require!(Fuse, Tar);
    use EntryType::{Fifo, Link, Symlink};
    assert!(!compare_with_gnu_tar(&[
        directory("d"),
        link(Symlink, "one", "./d/"),
        link(Symlink, "two", "one"),
        link(Link, "three", "two"),
        file("three/f", &[]),
        link(Link, "one/hard", "/two/f"),
        file("d/f", &[]),
        directory("one"),
        file("two/moved", &[]),
        directory("two/sub"),
        member(Fifo, "fifo", b"", &[]),
        link(Symlink, "loop", "loop"),
        link(Symlink, "dangling", "nothing"),
        link(Symlink, "empty", ""),
        file("fifo/f", &[]),
        file("loop/f", &[]),
        file("dangling/f", &[]),
        file("last", &[]),
    ]));
}

#[test]
fn accepts_quirks_of_old_writers() {
    require!(Fuse, Tar);
    let mut signed = file("signed-\u{fc}", &[]);
    let sum = Header::from_byte_slice(&signed[..512]).cksum().unwrap() - 2 * 256;
    signed[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    assert!(compare_with_gnu_tar(&[
        signed,
        member(EntryType::Regular, "d/", b"", &[(SIZE, b"00000002000")]),
        file("blank-version", &[(VERSION, b"\0\0"), (PREFIX, b"d")]),
        file("type-in-mode", &[(MODE, b"0100644\0")]),
        member(EntryType::Continuous, "contiguous", b"data", &[]),
        member(EntryType::new(b'Z'), "unknown-type", b"data", &[]),
        pax(EntryType::XHeader, &["uid=1234"]),
        pax(EntryType::new(b'X'), &["path=solaris"]),
        file("renamed", &[]),
    ]));
}

#[test]
fn continues_after_damaged_header() {
    require!(Fuse, Tar);
    let mut damaged = file("damaged", &[]);
    damaged[0] ^= 1;
    assert!(!compare_with_gnu_tar(&[file("before", &[]), damaged, file("after", &[])]));
}

#[test]
fn nothing_is_written_outside_the_target() {
    use EntryType::{Link, Symlink};
    let cluster = Cluster::start(1);
    cluster.dfs_input(&["put", "-", "/outside"], b"unchanged").ok();
    let links = [("up", ".."), ("root", "/"), ("d/deep", "../.."), ("f", "../outside")];
    put(&cluster, &links.map(|(path, target)| link(Symlink, path, target))).ok();
    for path in ["../outside", "up/outside", "root/outside", "d/deep/outside"] {
        for escaping in [file(path, &[]), link(Link, "hard", path)] {
            let put = put(&cluster, &[escaping, file("f", &[])]);
            assert!(put.code() == 1 && put.stderr().contains(path), "{}", put.stderr());
        }
    }
    assert_eq!(cluster.dfs_ok(&["cat", "/outside", "/in/f"]), b"unchangedf");
}

#[test]
fn extracts_over_an_earlier_run() {
    let cluster = Cluster::start(1);
    let first = [directory("empty"), file("full/f", &[]), file("cut", &[])].concat();
    let error = cluster.dfs_input(&["put", "--tar", "-", "/in"], &first[..2049]).failed();
    assert!(error.contains("/in/cut"), "{error}");
    cluster.dfs(&["stat", "/in/cut"]).failed();
    let second = [file("full", &[]), file("empty", &[]), link(EntryType::Link, "hard", "full/f")];
    let put = cluster.dfs_input(&["--json", "put", "--tar", "-", "/in"], &archive(&second));
    let report: serde_json::Value = serde_json::from_str(&put.stdout()).unwrap();
    assert_eq!((put.code(), report["copied"].as_u64()), (1, Some(2)));
    assert_eq!(report["failed"][0], "/in/full: a non-empty directory has this name");
    assert_eq!(cluster.dfs_ok(&["cat", "/in/empty", "/in/hard"]), b"emptyfull/f");
}

#[test]
fn file_is_extracted_without_its_invalid_attributes() {
    let cluster = Cluster::start(1);
    for (record, code) in [
        ("SCHILY.acl.access=u::rw,u:no-such-user:r,g::r,m::r,o::r", 1),
        ("SCHILY.acl.access=u::rw", 1),
        ("SCHILY.acl.access=nonsense", 1),
        ("mtime=yesterday", 1),
        ("SCHILY.xattr.com.apple.provenance=1", 0),
    ] {
        let put = put(&cluster, &[pax(EntryType::XHeader, &[record]), file("f", &[])]);
        assert!(put.code() == code && put.stdout().contains("/in/f"), "{record}: {}", put.stdout());
        assert_eq!(cluster.dfs_ok(&["cat", "/in/f"]), b"f");
        cluster.dfs_ok(&["rm", "/in/f"]);
    }
}

#[test]
fn members_after_the_end_marker_are_reported() {
    let cluster = Cluster::start(1);
    let first = archive(&[file("a", &[])]);
    put(&cluster, &[first.clone(), vec![b'x'; 700]]).ok();
    let put = put(&cluster, &[first, file("b", &[])]);
    assert!(put.code() == 1 && put.stderr().contains("concatenated"), "{}", put.stderr());
}

#[test]
fn members_refer_to_earlier_batches() {
    require!(Fuse, Tar);
    let mut members = vec![directory("d"), file("d/first", &[]), file("d/second", &[])];
    members.extend((0..4200).map(|index| member(EntryType::Fifo, &index.to_string(), b"", &[])));
    members.extend([
        link(EntryType::Link, "d/hard", "d/first"),
        directory("d/first"),
        file("d/second", &[SET_ID]),
    ]);
    assert!(compare_with_gnu_tar(&members));
}
