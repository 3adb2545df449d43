//! A data set that a mount caches through its directories' delegations stays coherent.

use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use dfs_proto::random::Random;
use dfs_test_support::{Cluster, Mount, require};

const DIRECTORIES: u64 = 8;
const FILES: u64 = 8000;

fn sample(number: u64) -> String {
    format!("{}/{number}", number % DIRECTORIES)
}

#[test]
fn changes_reach_a_mount_that_caches_whole_directories() {
    require!(Fuse);
    let cluster = Cluster::start(1);
    let creator = Mount::new(&cluster);
    for directory in 0..DIRECTORIES {
        fs::create_dir(creator.path().join(directory.to_string())).unwrap();
        for number in (directory..FILES).step_by(DIRECTORIES as usize) {
            fs::write(creator.path().join(sample(number)), sample(number)).unwrap();
        }
    }
    // Pages omit the files on which it still has write delegations.
    assert!(creator.unmount().success());
    let writer = Mount::new(&cluster);
    let old = |number| writer.path().join(sample(number));

    // With this little memory, listings cannot serve the lookups.
    let reader = Mount::with(&["--nodes", &cluster.addresses(), "--cache", "4MiB"]);
    let path = |number| reader.path().join(sample(number));
    let mut random = Random::new(1);
    let mut order = Vec::from_iter(0..FILES);
    order.sort_by_cached_key(|_| random.next());
    let read = |number: &u64| {
        assert_eq!(fs::read_to_string(path(*number)).unwrap(), sample(*number));
    };
    let (early, late) = order.split_at(order.len() - 500);
    early.iter().for_each(read);
    let before = reader.report();
    late.iter().for_each(read);
    let after = reader.report();
    assert!(after["control"] - before["control"] < 50, "{before:?} {after:?}");

    for &[rewritten, changed, renamed, unlinked] in late[..32].as_chunks().0 {
        let mut open = File::open(path(unlinked)).unwrap();
        fs::write(old(rewritten), "new").unwrap();
        assert_eq!(fs::read_to_string(path(rewritten)).unwrap(), "new");
        fs::set_permissions(old(changed), Permissions::from_mode(0o400)).unwrap();
        assert_eq!(fs::metadata(path(changed)).unwrap().mode() & 0o777, 0o400);
        fs::rename(old(renamed), old(unlinked)).unwrap();
        assert_eq!(fs::metadata(path(renamed)).unwrap_err().kind(), ErrorKind::NotFound);
        assert_eq!(fs::read_to_string(path(unlinked)).unwrap(), sample(renamed));
        let mut content = String::new();
        open.read_to_string(&mut content).unwrap();
        assert_eq!((content, open.metadata().unwrap().nlink()), (sample(unlinked), 0));
    }
}
