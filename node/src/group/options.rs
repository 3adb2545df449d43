//! Derives each node's options from those of its group.

use dfs_node::args::{Args, Options};
use dfs_node::node::Start;
use dfs_proto::types::Address;
use dfs_runtime::options::parse_node_memory;

/// Checks that there are enough ports and memory for `count` nodes.
pub fn check_usage(args: &Args) -> Result<(), String> {
    let count = args.count;
    let addresses =
        [("--listen", &args.listen), ("--advertise", &args.advertise), ("--http", &args.http)];
    for (option, address) in addresses {
        if let Some(address @ Address::Tcp { port, .. }) = address
            && port.checked_add(count - 1).is_none()
        {
            return Err(format!(
                "--count {count} needs consecutive ports from {option} {address}, but the highest \
                 port is 65535"
            ));
        }
    }
    let share = args.memory.map_or(0, |size| size.0) / u64::from(count);
    parse_node_memory(&share.to_string()).map(drop).map_err(|_| {
        format!("--memory is the total for --count {count}, and leaves only {share} bytes per node")
    })
}

/// Like [`Args::memory_limit`], for all nodes together.
pub fn memory_limit(args: &Args) -> Option<u64> {
    Some(args.memory_limit()? + u64::from(args.count - 1) * dfs_node::args::LIMIT_HEADROOM)
}

/// The options of the node at `index`. Only the first node bootstraps, and only nodes listed in
/// `--peers` take part in cluster formation. The others join, so machines can differ in `count`.
pub fn of_node(group: &Options, index: u16) -> Options {
    let listen = nth_address(&group.listen, index);
    let advertise = group.advertise.as_ref().map(|first| nth_address(first, index));
    let own_address = advertise.as_ref().unwrap_or(&listen);
    let start = match &group.start {
        Start::Bootstrap { .. } if index == 0 => group.start.clone(),
        Start::Peers { peers, .. } if peers.contains(own_address) => group.start.clone(),
        start => Start::Join(seeds(start).to_vec()),
    };
    Options {
        listen,
        advertise,
        start,
        memory: group.memory / u64::from(group.count),
        // Only the first node saves, which is the one that `--peers` lists.
        saves: group.saves.clone().filter(|_| index == 0),
        http: group.http.as_ref().map(|first| nth_address(first, index)),
        // A group that forms a cluster by itself has no node of the previous release to wait for.
        one_release: group.one_release || matches!(group.start, Start::Bootstrap { .. }),
        // Only the supervisor talks to systemd.
        watchdog: None,
        on_progress: None,
        ..group.clone()
    }
}

/// The addresses at which a node looks for its cluster.
pub fn seeds(start: &Start) -> &[Address] {
    match start {
        Start::Bootstrap { .. } => &[],
        Start::Join(nodes) | Start::Peers { peers: nodes, .. } => nodes,
    }
}

fn nth_address(first: &Address, index: u16) -> Address {
    let mut address = first.clone();
    match &mut address {
        Address::Tcp { port, .. } if *port != 0 => *port += index,
        Address::Unix(path) if index > 0 => path.as_mut_os_string().push(format!(".{}", index + 1)),
        _ => {}
    }
    address
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn args(count: u16, line: &str) -> Args {
        Args::parse_from(
            ["dfs-node", "--insecure", &format!("--count={count}")]
                .into_iter()
                .chain(line.split(' ')),
        )
    }

    fn three_nodes(line: &str) -> [Options; 3] {
        [0, 1, 2].map(|index| of_node(&args(3, line).options().unwrap(), index))
    }

    #[test]
    fn ports_are_consecutive_and_memory_is_divided() {
        let [.., last] =
            three_nodes("--listen 0.0.0.0 --advertise a:10 --http a:80 --join b --memory 96MiB");
        let addresses = [last.listen, last.advertise.unwrap(), last.http.unwrap()];
        assert_eq!(addresses.map(|at| at.to_string()), ["0.0.0.0:7402", "a:12", "a:82"]);
        assert_eq!(last.memory, 32 << 20);
        let listen = |line| three_nodes(line).map(|node| node.listen.to_string());
        assert_eq!(listen("--listen 127.0.0.1:0"), ["127.0.0.1:0"; 3]);
        assert_eq!(listen("--listen unix:/n"), ["unix:/n", "unix:/n.2", "unix:/n.3"]);
    }

    #[test]
    fn unlisted_nodes_only_join() {
        let joins = |line| three_nodes(line).map(|node| matches!(node.start, Start::Join(_)));
        assert_eq!(joins("--listen a --bootstrap"), [false, true, true]);
        assert_eq!(joins("--listen a --peers a,b"), [false, true, true]);
        assert_eq!(joins("--listen a:1 --peers a:1,a:2,a:3,b"), [false; 3]);
        assert_eq!(joins("--listen a --join b"), [true; 3]);
    }

    #[test]
    fn ports_and_memory_must_suffice() {
        for line in ["--listen a:65533", "--advertise a:65533", "--http a:65533", "--memory 3M"] {
            assert_eq!(check_usage(&args(3, line)), Ok(()));
            assert!(check_usage(&args(4, line)).unwrap_err().contains(&line[..6]), "{line}");
        }
    }

    #[test]
    fn memory_limit_has_headroom_for_each_node() {
        assert_eq!(memory_limit(&args(4, "--memory 1GiB")), Some((1280 + 4 * 128) << 20));
        assert_eq!(memory_limit(&args(4, "--memory 0")), None);
    }
}
