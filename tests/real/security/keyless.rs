//! Commands of users without a key, which go through the mount.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, lchown, symlink};
use std::path::Path;

use dfs_proto::mount_commands;
use dfs_proto::random::Random;
use dfs_test_support::posix::{ACCESS_ACL, User, acl, as_user, errno, set_xattr, xattr};
use dfs_test_support::{Mount, names, require, seed_count, seeds};

use super::site::Site;

const ANN: User = User { uid: 1001, gid: 2001, groups: &[2002], umask: 0o022 };

#[test]
fn commands_work_where_the_user_stands() {
    require!(Fuse, UtilLinux);
    let site = Site::start(Mount::with, "allow_other");
    let other = Mount::with(&["--secret-file", site.key, &site.cluster.addresses()]);
    site.run_isolated(
        r#"cd team; $ADMIN quota . 10MiB --files 100
        ann sh -c 'mkdir -p p/sub; echo old >p/sub/f; touch p/sub/g; ln p/sub/g outside'
        test ! -e copy -a ! -e p/.snap
        ann dfs snapshot ./p v1; ann dfs fork ./p ./copy; ann dfs fork $PWD/p ./p/inner
        ann sh -c 'echo new >p/sub/f'; ann dfs fork /team/p/.snap/v1 /team/kept
        [[ $(cat {copy,kept,p/inner,p/.snap/v1}/sub/f | uniq) == old ]]
        for line in 'du -d2 .' 'du --by-owner ./p ./outside' 'quota ./p' 'quota ..'; do
            [[ $(ann dfs --json $line) == "$($ADMIN --json $line)" ]]
        done
        [[ $(ann dfs status) == "$($ADMIN status | head -1)" ]]
        ann dfs --json df | grep '"available":[1-9]'; (cd /; ann dfs du $M/team)
        DFS_NODES=$(findmnt -no SOURCE $M | sed s/127.0.0.1/localhost/) ann dfs status
        refuses exists ann dfs fork ./p ./copy
        refuses exists ann dfs snapshot ./p v1
        refuses ./copy ann dfs rm -r copy
        refuses key ann dfs quota . none
        refuses 'not empty' ann dfs rm ./copy
        ann mkdir copy/.snap; refuses 'not a snapshot' ann dfs snapshot ./copy v1
        ann touch copy/{1..50}; refuses quota ann dfs fork ./copy ./large
        ann ln -s kept link; refuses 'not a directory' ann dfs rm -r ./link/
        for path in ./kept/. /team/kept/./ /team/kept/sub/..; do
            refuses "directory's name" ann dfs rm -r $path
        done
        ann dfs snapshot ./p v2; ann dfs rm -r ./p/.snap/v1; [[ $(ls p/.snap) == v2 ]]
        ann dfs rm -rf ./p ./copy ./link ./missing; test ! -e p/sub/f"#,
    );
    assert_eq!(site.mount.report().get("unlink"), Some(&1), "each tree takes one call");
    assert_eq!(names(&other.path().join("team")), ["kept", "outside"]);
}

#[test]
fn a_container_stays_within_its_bind_mounts() {
    require!(Fuse, UtilLinux);
    Site::start(Mount::with, "allow_other").run_isolated(
        r#"ann mkdir -p team/{volume/{tree/sub,free},shared/tree,hidden/tree}
        ann touch team/volume/tree/sub/f; ann ln -s ../hidden team/volume/up
        cd $T; mkdir rw ro; mount --bind $M/team/volume rw; mount --bind -o ro $M/team/shared ro
        umount -il $M
        pod() { unshare --net --pid --fork --mount-proc setpriv --reuid=1001 "$@"; }
        pod dfs fork $T/ro/tree $T/rw/copy; pod dfs status; pod dfs df
        cd rw; pod dfs snapshot . v1; pod dfs du .; pod dfs rm -r ./copy
        for path in /team/hidden ../hidden ./up/tree /team/volume/../hidden; do
            refuses outside pod dfs fork $path ./copy
            refuses outside pod dfs rm -r $path
        done
        without_capabilities() { setpriv --bounding-set=-all "$@"; }
        mkdir admin; cp -a tree admin
        says 'other users' without_capabilities dfs fork ./tree ./admin/copy
        [[ -z $(find admin/copy ! -uid 0) ]]
        refuses denied without_capabilities dfs rm -r ./admin/tree
        dfs fork ./admin ./all

        mount --bind -o ro tree/sub tree/sub
        refuses 'mount point' pod dfs rm -r ./tree; test -e tree/sub/f
        mount -t tmpfs none tree/sub; says 'mount point' pod dfs fork ./tree ./visible
        test -d visible/sub -a ! -e visible/sub/f; umount tree/sub
        refuses 'mount point' pod dfs snapshot . v2
        pod dfs snapshot ./free v1; pod dfs rm -r ./free; test ! -e free

        # Without /proc, the command cannot see that a mount is read-only.
        bare() {
            unshare -nm sh -c 'mount -t tmpfs none /proc; exec setpriv --reuid=1001 "$@"' sh "$@"
        }
        umount -i tree/sub; bare dfs fork ./tree ./copy; bare dfs rm -r $PWD/copy
        for line in 'rm -r ../ro/tree' 'snapshot ../ro/tree v1' 'fork ./tree ../ro/copy'; do
            refuses read-only pod dfs $line; refuses read-only bare dfs $line
        done"#,
    );
}

#[test]
fn snapshots_by_root_in_a_container_count_against_the_quota() {
    require!(Fuse, UtilLinux);
    Site::start(Mount::with, "allow_other").run_isolated(
        r#"cd team; $ADMIN quota . --files 25; touch {1..10}
        pod() { setpriv --bounding-set=-sys_admin "$@"; }
        pod dfs snapshot . first
        refuses quota pod dfs snapshot . second; refuses quota pod mkdir .snap/second
        mkdir .snap/second; dfs snapshot . third"#,
    );
}

#[test]
fn mkdir_uncovers_no_files_unless_a_key_created_the_snapshot_directory() {
    require!(Fuse, UtilLinux);
    Site::start(Mount::with, "allow_other").run_isolated(
        r#"cd team; ann mkdir -p {own,given}/covered
        ann dfs snapshot ./own v1; $ADMIN snapshot ./given v1; ann dfs snapshot ./given v2
        mount -t tmpfs none own/covered; mount -t tmpfs none given/covered
        refuses deadlock ann mkdir own/.snap/v3; ann mkdir given/.snap/v3
        mkdir own/.snap/by-root
        umount own/covered; ann mkdir own/.snap/v3; ann mv own/.snap/v3 kept; ls kept/covered"#,
    );
}

#[test]
fn a_restored_snapshot_directory_stays_restricted() {
    require!(Fuse, UtilLinux);
    Site::start(Mount::with, "allow_other").run_isolated(
        r#"ann mkdir -p team/own/covered; ann dfs snapshot ./team/own v1
        $ADMIN quota /team --files 1; $ADMIN save $T/saves; mv team old
        $ADMIN restore $T/saves /team; $ADMIN quota /team --files 100
        cd team; [[ $(ls own/.snap) == v1 ]]; mount -t tmpfs none own/covered
        refuses deadlock ann mkdir own/.snap/v2"#,
    );
}

#[test]
fn root_without_capabilities_promotes_only_what_it_could_fork() {
    require!(Fuse, UtilLinux);
    Site::start(Mount::with, "allow_other").run_isolated(
        r#"pod() { setpriv --bounding-set=-all "$@"; }
        mkdir own given; pod dfs snapshot ./own empty; pod mv own/.snap/empty empty
        for tree in own given; do install -o 1001 -m 4700 /dev/null $tree/program; done
        pod dfs snapshot ./own v1; $ADMIN snapshot ./given v1
        [[ $(stat -c '%u %a' {own,given}/.snap/v1/program | uniq) == '1001 4700' ]]
        refuses 'not permitted' pod mv own/.snap/v1 first; pod mv given/.snap/v1 second
        setpriv --bounding-set=-sys_admin mv own/.snap/v1 first"#,
    );
}

#[test]
fn modes_on_a_read_only_mount_bind_the_owner() {
    require!(Fuse, UtilLinux);
    Site::start(Mount::with, "allow_other").run_isolated(
        r#"cd team; ann mkdir -p source/sub; ann touch source/sub/{{1..1100},last}
        mkdir $T/ro; mount --bind -o ro source $T/ro
        for change in '000 source/sub/last' '300 source/sub' '600 source/sub' '600 source'; do
            chmod $change; refuses denied ann dfs fork $T/ro ./copy; chmod 700 ${change#* }
        done
        chmod 0 source/sub; refuses denied ann dfs du $T/ro; dfs fork $T/ro ./by-root
        chmod 500 source/sub; silent ann dfs fork $T/ro ./copy; test -f copy/sub/last
        chmod 0 {source,copy}/sub/last; refuses denied ann dfs fork $T/ro/sub ./inner
        silent ann dfs fork ./copy ./unrelated"#,
    );
}

#[test]
fn the_mount_table_of_a_user_namespace_is_not_trusted() {
    require!(Fuse, UtilLinux);
    Site::start(Mount::with, "allow_other").run_isolated(
        r#"mkdir -p tree/sub; dfs snapshot ./tree v1
        rootless() { unshare --user --map-root-user --mount "$@"; }
        says 'user namespace' rootless dfs fork ./tree ./copy
        refuses 'user namespace' rootless dfs snapshot ./tree v2
        refuses 'No such device' rootless mkdir tree/.snap/v2
        rootless dfs du ./tree; rootless dfs rm -r ./tree; test ! -e tree"#,
    );
}

const UNKNOWN_CALLER: &str = "cd team; ann mkdir -p tree/sub
    says 'cannot identify' ann dfs fork ./tree ./copy; ann rmdir copy/sub copy
    refuses 'cannot identify' ann dfs snapshot ./tree v1
    mkdir tree/sub/{root,root/file}; refuses denied ann dfs rm -r ./tree; [[ $(ls) == tree ]]";

#[test]
fn a_mount_with_idmap_refuses_subtree_operations() {
    require!(Fuse, Idmap, UtilLinux);
    Site::start(Mount::with, "allow_other,idmap").run(UNKNOWN_CALLER).ok();
}

#[test]
fn a_mount_that_cannot_see_the_caller_refuses_subtree_operations() {
    require!(Fuse, UtilLinux);
    Site::start(Mount::blind, "allow_other").run(UNKNOWN_CALLER).ok();
}

#[test]
fn the_mount_does_not_rely_on_the_command() {
    require!(Fuse, UtilLinux);
    let site = Site::start(Mount::with, "allow_other");
    site.run("ann mkdir team/tree; mkdir -m 700 team/tree/private; touch team/tree/private/f").ok();
    let team = site.mount.path().join("team");
    as_user(ANN, || {
        let tree = team.join("tree");
        assert_eq!(errno(xattr(&tree, mount_commands::TOTALS)), libc::EPERM);
        set_xattr(&team, mount_commands::REMOVE, b"tree", 0).unwrap();
        assert_eq!(errno(fs::remove_dir(&tree)), libc::EPERM);
        assert_eq!(errno(set_xattr(&team, mount_commands::REMOVE, b"../x", 0)), libc::EINVAL);
        set_xattr(&team, mount_commands::FORK, b"copy", 0).unwrap();
        assert_eq!(errno(fs::read_dir(tree.join("private"))), libc::EACCES);
        assert_eq!(errno(fs::create_dir(team.join("copy"))), libc::EXDEV);
    });
}

/// One in `rarity` of the owners, modes and ACLs is random.
fn populate(path: &Path, depth: u32, rarity: u64, random: &mut Random) {
    if depth > 1 || depth > 0 && random.chance(2, 3) {
        fs::create_dir(path).unwrap();
        for name in ["a", "b"] {
            populate(&path.join(name), depth - 1, rarity, random);
        }
    } else if random.chance(1, 5) {
        symlink("../../b", path).unwrap();
    } else {
        fs::write(path, vec![1; random.below(100) as usize]).unwrap();
    }
    let owner = if random.chance(1, rarity) { 1002 } else { ANN.uid };
    lchown(path, Some(owner), Some(2001 + random.below(3) as u32)).unwrap();
    if !path.is_symlink() && random.chance(1, rarity) {
        fs::set_permissions(path, Permissions::from_mode(random.below(0o2000) as u32)).unwrap();
    }
    if !path.is_symlink() && random.chance(1, rarity) {
        let entries = [(1, !0), (2, ANN.uid), (4, !0), (8, 2002), (16, !0), (32, !0)];
        let entries =
            entries.map(|(tag, id)| (tag, (random.below(8) | random.below(8)) as u16, id));
        set_xattr(path, ACCESS_ACL, &acl(&entries), 0).unwrap();
    }
}

/// Each file's owner, and a line with its path, permissions and size.
fn describe(root: &Path, path: &Path) -> Vec<(u32, String)> {
    let full = root.join(path).components().as_path().to_owned();
    let found = full.symlink_metadata().unwrap();
    let (acl, size) = (xattr(&full, ACCESS_ACL).ok(), found.is_file().then_some(found.len()));
    let mut all = vec![(found.uid(), format!("{path:?} {:o} {acl:?} {size:?}", found.mode()))];
    if found.is_dir() {
        all.extend(names(&full).iter().flat_map(|name| describe(root, &path.join(name))));
    }
    all
}

#[test]
fn random_permissions_allow_no_more_than_ordinary_tools() {
    require!(Fuse, UtilLinux);
    let site = Site::start(Mount::with, "allow_other");
    for seed in seeds(0..seed_count(40).max(12)) {
        let [ours, theirs] = ["ours", "theirs"].map(|side| format!("./{side}{seed}"));
        let list = |path: &str| describe(&site.mount.path().join(path), Path::new(""));
        for side in [&ours, &theirs] {
            let rarity = [3, 8, 30][seed as usize % 3];
            populate(&site.mount.path().join(side), 3, rarity, &mut Random::new(seed));
        }
        let ann = |line: String| site.run(&format!("ann {line}"));
        let source = list(&format!("{ours}/a"));
        let owns_all = source.iter().all(|(owner, _)| *owner == ANN.uid);

        let (usage, du) =
            (ann(format!("dfs --json du {ours}/a")), ann(format!("du -a {theirs}/a")));
        // An owner who cannot read a subdirectory could change its mode.
        assert!(usage.code() == du.code() || owns_all && usage.code() == 0, "seed {seed}");
        if let Ok(rows) = serde_json::from_str::<serde_json::Value>(&usage.stdout()) {
            let count = |key| rows[0][key].as_u64().unwrap() as usize;
            let visible =
                if usage.code() == 0 { source.len() } else { du.stdout().lines().count() };
            assert_eq!(1 + count("files") + count("directories"), visible, "seed {seed}");
        }

        let removed = [format!("dfs rm -r {ours}/b/a"), format!("rm -r {theirs}/b/a")].map(ann);
        assert_eq!(removed[0].code(), removed[1].code(), "seed {seed}: {}", removed[0].stderr());
        assert_eq!(list(&ours), list(&theirs), "seed {seed}");

        let is_forked = ann(format!("dfs fork {ours}/a {ours}/b/new")).code() == 0;
        let is_copied = ann(format!("cp -a {theirs}/a {theirs}/b/new")).code() == 0;
        assert!(is_forked == is_copied || is_forked && owns_all, "seed {seed}");
        assert_eq!(site.mount.path().join(&ours).join("b/new").exists(), is_forked);
        if is_forked && !owns_all {
            let [fork, copy] = [&ours, &theirs].map(|side| list(&format!("{side}/b/new")));
            assert_eq!(fork, copy, "seed {seed}");
        } else if is_forked {
            assert!(!list(&format!("{theirs}/b/new")).is_empty(), "seed {seed}");
            assert_eq!(list(&format!("{ours}/b/new")), source, "seed {seed}");
        }
        site.run(&format!("rm -rf {ours}/b/new {theirs}/b/new")).ok();

        let removed = [format!("dfs rm -r {ours}/a"), format!("rm -r {theirs}/a")].map(ann);
        assert_eq!(removed[0].code(), removed[1].code(), "seed {seed}: {}", removed[0].stderr());
        assert_eq!(list(&ours), list(&theirs), "seed {seed}");
    }
}
