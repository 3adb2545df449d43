//! The snapshot list of `dfs snapshot`.

use dfs::Client;
use dfs_proto::types::Name;
use dfs_test_support::http::{get, http_address};
use dfs_test_support::{Cluster, Options};

const COUNT: u64 = 100;

#[test]
fn listing_takes_fewer_requests_than_there_are_snapshots() {
    let extra = vec!["--http", "127.0.0.1:0"];
    let cluster = Cluster::start_with(1, Options { extra, ..Options::default() });
    let client =
        Client::connect(&[cluster.addresses().parse().unwrap()], Default::default()).unwrap();
    let put =
        |index, byte| client.put(format!("/{index}/f").as_bytes(), &mut &[byte; 512][..]).unwrap();
    for index in 0..COUNT {
        client.mkdir(format!("/{index}").as_bytes(), 0o755).unwrap();
        put(index, 1);
    }
    for index in 0..COUNT {
        client.snapshot(b"/", Name::new(format!("{index:03}")).unwrap()).unwrap();
        put(index, 2);
    }
    drop(client);
    let requests = || -> u64 {
        let metrics = get(&http_address(&cluster.nodes[0]), "/metrics", &[]).2;
        let counts = metrics
            .lines()
            .filter(|line| line.starts_with("dfs_node_request_duration_seconds_count"));
        counts.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    };
    let before = requests();
    let rows = cluster.dfs_json(&["snapshot", "/"]);
    let sent = requests() - before;
    assert!((1..COUNT / 2).contains(&sent), "{sent} requests");
    for index in 0..COUNT {
        let row = &rows[index as usize];
        assert_eq!(row["only_there"], 512 * (COUNT - index), "{row}");
        assert!(row["metadata_bytes"].as_u64() > Some(1000), "{row}");
    }
    cluster.dfs_ok(&["mv", "/.snap/001", "/.snap/two\nlines"]);
    let table = String::from_utf8(cluster.dfs_ok(&["snapshot"])).unwrap();
    let lines: Vec<&str> = table.lines().collect();
    assert!(lines[0].contains("metadata") && lines.len() as u64 == COUNT + 1, "{table}");
    assert_eq!(lines[1].split_whitespace().skip(3).collect::<Vec<_>>(), ["/.snap/000"]);
    for path in ["/typo", "/0/f"] {
        assert!(cluster.dfs(&["snapshot", path]).failed().contains(path));
    }
}
