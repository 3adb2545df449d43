//! `dfs doctor`: checks this machine for setup problems that affect nodes or mounts, and suggests a
//! shell command to fix each one.
//!
//! It changes nothing and needs no cluster. If nodes respond, it also probes every member, and
//! checks their protocol levels and the skew between the local clock and cluster time.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use dfs_proto::cluster::map::MemberState;
use dfs_proto::level::{Level, Unsupported};
use dfs_proto::limits::PROTOCOL_VERSION;
use dfs_proto::types::{Address, ClusterId};
use dfs_proto::wire::frame::{Endpoints, FrameKind, Header};
use dfs_proto::wire::message::{MemberReport, StatusReport};
use dfs_runtime::discovery::host_name::{loopback_warning, resolve_name};
use dfs_runtime::discovery::large_packets::drops_large_packets;
use dfs_runtime::net::connect::is_refusal;
use dfs_runtime::text::read_lossy;
use dfs_runtime::version::version_text;
use dfs_runtime::{clock, options};
use nix::sys::resource::{Resource, getrlimit};

use crate::args::Global;
use crate::commands::job::parallel::{UNLIMITED, parallel};
use crate::commands::{clock_skew, recover};
use crate::failure::{Failure, error_text, short_list};
use crate::host::mount_requirements::{
    Finding, check_fuse_device, check_fusermount, note, problem,
};
use crate::host::{fstab, kernel};
use crate::store::{self, Store};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Recommended minimum for the open file limit. A node keeps two connections to each mount and to
/// each other node.
const OPEN_FILES_MIN: u64 = 4096;
/// Number of paths that are tested at once. Each test needs several descriptors.
const PATH_CHECKS_MAX: usize = 32;

const KERNEL_RELEASE: &str = "/proc/sys/kernel/osrelease";
/// The sysctls that give FUSE requests a timeout, in seconds. 0 means none.
const REQUEST_TIMEOUTS: [&str; 2] =
    ["fs.fuse.default_request_timeout", "fs.fuse.max_request_timeout"];
const UPDATEDB: &str = "/etc/updatedb.conf";

/// Runs all checks. Returns the text to print and the number of problems found.
pub(crate) fn run(global: &Global) -> (String, usize) {
    let mut findings = vec![
        check_fuse_device(),
        check_fusermount(),
        check_allow_other(),
        check_mount_type(),
        check_open_files(),
        check_memory(),
    ];
    for name in REQUEST_TIMEOUTS {
        findings.extend(check_request_timeout(name, &read_sysctl(name)));
    }
    findings.extend(check_updatedb(&read_lossy(UPDATEDB).unwrap_or_default()));
    findings.extend(fstab::check());
    let probe = |address: Address| {
        let response = query_version(&address);
        (address, response)
    };
    let mut responses = parallel(global.nodes.clone(), UNLIMITED, probe);
    let any_compatible = responses.iter().any(|(_, response)| is_same_version(response));
    let members = if any_compatible { members(global) } else { BTreeMap::new() };
    let others = members.keys().filter(|address| !global.nodes.contains(address));
    responses.extend(parallel(others.cloned(), UNLIMITED, probe));
    let responding = responses.iter().filter(|(_, response)| is_same_version(response));
    findings.extend(check_paths(global, responding.map(|(address, _)| address).collect()));
    for (address, response) in responses {
        findings.push(match (members.get(&address), response) {
            (Some(&state), Err(error)) => unreachable_member(&address, state, error),
            (_, response) => check_node(&address, response),
        });
        findings.extend(check_loopback(&address));
    }
    if any_compatible && members.is_empty() {
        let cause = "the key is missing or wrong, or no cluster has formed";
        findings.push(note(format!("no other members were probed: {cause}"), "dfs status"));
    }
    let open = || Store::open(&Global { op_timeout: RESPONSE_TIMEOUT, ..global.clone() }).ok();
    if let Some(store) = any_compatible.then(open).flatten() {
        findings.extend(store.report().ok().as_ref().map(check_levels));
        findings.extend(check_clock(&store));
    }
    findings.extend(super::mount_states::check());
    let problems = findings.iter().filter(|found| found.is_problem()).count();
    let mut report = format!("dfs {}\n", version_text());
    report += &kernel_text(read_lossy(KERNEL_RELEASE).unwrap_or_default().trim());
    report.extend(findings.iter().map(text));
    (report, problems)
}

/// Lists the members without a session, because the leader may be the one that is unreachable.
fn members(global: &Global) -> BTreeMap<Address, MemberState> {
    let secret = store::secret(global).ok().flatten();
    let reports = recover::survey(&global.nodes, secret.as_ref(), RESPONSE_TIMEOUT);
    let newest = reports.into_iter().map(|(_, report)| report).max_by_key(|report| report.epoch);
    let mut members = newest.map(|report| report.members).unwrap_or_default();
    // A restarted node replaces the dead member at its address.
    members.sort_by_key(|it| it.member.state != MemberState::Dead);
    members.into_iter().map(|it| (it.member.address, it.member.state)).collect()
}

fn check_paths(global: &Global, nodes: Vec<&Address>) -> Vec<Finding> {
    let secret = store::secret(global).ok().flatten();
    let check = |address: &Address| {
        let Address::Tcp { host, .. } = address else { return None };
        // Returns `None` unless the exchange fails after a handshake.
        let stalls = || {
            let began = clock::now();
            let fails = drops_large_packets(address, secret.clone()).ok()?;
            fails.then(|| clock::now() >= began + RESPONSE_TIMEOUT)
        };
        // A node that stops or restarts fails only one exchange. And dropped packets cause
        // silence, whereas a connection that is closed fails at once.
        if [stalls()?, stalls()?].contains(&false) {
            let message = format!(
                "connections to {address} are closed after the handshake, by the node, a proxy or \
                 a firewall"
            );
            return Some(problem(message, "journalctl -u dfs-node # on that host"));
        }
        let message = format!(
            "the path to {address} drops large packets, so reads and writes fail; lower this \
             machine's MTU to that of the path"
        );
        let fix = format!("tracepath {host} # then: sudo ip link set DEVICE mtu BYTES");
        Some(problem(message, fix))
    };
    parallel(nodes, PATH_CHECKS_MAX, check).into_iter().flatten().collect()
}

fn unreachable_member(address: &Address, state: MemberState, error: io::Error) -> Finding {
    match state {
        // The cluster cannot reach it either, so this machine is not at fault.
        MemberState::Dead => {
            note(format!("the node at {} is down", resolved(address)), "dfs status")
        }
        _ if error.kind() == io::ErrorKind::WouldBlock => check_node(address, Err(error)),
        _ => cannot_reach(address, &error_text(&error)),
    }
}

fn check_loopback(address: &Address) -> Option<Finding> {
    let Address::Tcp { port, .. } = address else { return None };
    // A node that listens on all addresses is fine. It occupies every loopback address.
    let other = Address::Tcp { host: "127.0.0.254".into(), port: *port };
    let warning = loopback_warning(address).filter(|_| is_free(&other))?;
    Some(note(warning, format!("dfs-node --listen 0.0.0.0:{port} --advertise {address} ...")))
}

/// The address, followed by what its host name stands for.
fn resolved(address: &Address) -> String {
    resolve_name(address).iter().fold(address.to_string(), |text, ip| format!("{text} ({ip})"))
}

/// Fails if any problems were found.
pub(crate) fn verdict(problems: usize) -> Result<(), Failure> {
    match problems {
        0 => Ok(()),
        1 => Err(Failure::new("found 1 problem; see above")),
        more => Err(Failure::new(format!("found {more} problems; see above"))),
    }
}

fn text(finding: &Finding) -> String {
    match finding {
        Finding::Passed(message) => format!("ok     {message}\n"),
        Finding::Note { message, fix } => format!("note   {message}\n       $ {fix}\n"),
        Finding::Problem { message, fix } => format!("wrong  {message}\n       $ {fix}\n"),
    }
}

/// Lists what the kernel lacks. Unlike a [`Finding`], this has no command that fixes it.
fn kernel_text(release: &str) -> String {
    match kernel::limits(release).as_deref() {
        None => format!("note   cannot read the release of Linux from {KERNEL_RELEASE}\n"),
        Some([]) => format!("ok     Linux {release} has all features that dfs uses\n"),
        Some(limits) => format!(
            "note   Linux {release} has these limits, unless its vendor lifted them:\n       {}\n",
            limits.join("\n       ")
        ),
    }
}

fn check_allow_other() -> Finding {
    let file = read_lossy("/etc/fuse.conf").unwrap_or_default();
    if file.lines().any(|line| line.trim() == "user_allow_other") {
        return Finding::Passed("ordinary users may share their mounts (-o allow_other)".into());
    }
    note(
        "ordinary users cannot share their mounts with others (-o allow_other)",
        "echo user_allow_other | sudo tee -a /etc/fuse.conf",
    )
}

/// Whether mount(8) knows the type `dfs`.
fn check_mount_type() -> Finding {
    if ["/sbin/mount.dfs", "/usr/sbin/mount.dfs"].iter().any(|path| Path::new(path).exists()) {
        return Finding::Passed("`mount -t dfs` and fstab entries work".into());
    }
    note(
        "`mount -t dfs` does not find dfs-mount",
        "sudo ln -s \"$(command -v dfs-mount)\" /usr/sbin/mount.dfs",
    )
}

fn check_open_files() -> Finding {
    let (soft_limit, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE).unwrap_or_default();
    if soft_limit >= OPEN_FILES_MIN {
        return Finding::Passed(format!("the open file limit is {}", soft_limit));
    }
    note(
        format!("the open file limit is {}, too low for hundreds of mounts", soft_limit),
        format!("ulimit -n {}", hard_limit.min(65536)),
    )
}

fn check_memory() -> Finding {
    let table = read_lossy("/proc/meminfo").unwrap_or_default();
    let field = table.lines().find_map(|line| line.strip_prefix("MemAvailable:"));
    let free = field.and_then(|field| field.split_whitespace().next()?.parse::<u64>().ok());
    let free = free.unwrap_or(0) >> 10;
    let default = options::memory_default() >> 20;
    if free > default {
        return Finding::Passed(format!("{free} MiB are free; a node uses up to {default} MiB"));
    }
    problem(
        format!("a node uses up to {default} MiB of RAM, but only {free} MiB are free"),
        format!("dfs-node --memory {}MiB", free / 2),
    )
}

/// Returns an empty string if this kernel lacks the sysctl.
fn read_sysctl(name: &str) -> String {
    read_lossy(format!("/proc/sys/{}", name.replace('.', "/"))).unwrap_or_default()
}

/// Warns if the sysctl `name` sets a timeout. Either of [`REQUEST_TIMEOUTS`] does so by itself, for
/// every later mount, and a mount cannot opt out.
fn check_request_timeout(name: &str, value: &str) -> Option<Finding> {
    let seconds: u32 = value.trim().parse().ok()?;
    if seconds == 0 {
        return None;
    }

    Some(note(
        format!(
            "{name} is {seconds} s, so Linux aborts a mount if a call waits longer, as for a lock \
             or in an outage"
        ),
        format!("sudo sysctl {name}=0 # also in /etc/sysctl.d; then unmount and mount again"),
    ))
}

/// Warns if `updatedb`, the indexer of locate(1), would scan dfs mounts.
fn check_updatedb(settings: &str) -> Option<Finding> {
    let pruned = settings.lines().find(|line| line.trim_start().starts_with("PRUNEFS"))?;
    (!pruned.contains("fuse.dfs-mount")).then(|| {
        note(
            "`updatedb` scans all files on dfs mounts every day",
            format!("sudo sed -i '/^ *PRUNEFS/s/\"/\"fuse.dfs-mount /' {UPDATEDB}"),
        )
    })
}

/// Compares this program's protocol level with the cluster's. Different levels work together, but
/// without the features of the newer one.
fn check_levels(report: &StatusReport) -> Finding {
    let (own, cluster) = (Level::OWN.number(), report.metadata.level.number());
    // Only the leader knows the members' levels.
    let is_older = |member: &&MemberReport| {
        report.from_leader
            && member.member.state != MemberState::Dead
            && member.silent_ms.is_some()
            && member.metadata.level < Level::OWN
    };
    let older = report.members.iter().filter(is_older);
    let older: Vec<String> = older.map(|member| member.member.address.to_string()).collect();
    let levels = format!("the cluster uses protocol level {cluster}");
    if report.metadata.level < Level::OLDEST {
        problem(format!("the cluster {}", Unsupported(report.metadata.level)), "dfs status")
    } else if cluster > own {
        note(format!("{levels}, but this program only {own}; upgrade it"), "dfs --version")
    } else if !older.is_empty() {
        let message = format!("{levels}, not {own}; upgrade {}", short_list(&older));
        note(message, "dfs-node --version # on that host")
    } else if cluster < own {
        note(
            format!("{levels}, not {own}; it rises shortly after the last node is upgraded"),
            "dfs status",
        )
    } else {
        Finding::Passed(format!("{levels}, like this program"))
    }
}

/// Warns if the local clock differs from cluster time.
fn check_clock(store: &Store) -> Option<Finding> {
    Some(note(clock_skew::warning(store.cluster_time().ok()?)?, "sudo timedatectl set-ntp true"))
}

fn is_same_version(response: &io::Result<Option<u16>>) -> bool {
    matches!(response, Ok(Some(PROTOCOL_VERSION)))
}

/// Interprets the result of [`query_version`] for one node address.
fn check_node(address: &Address, response: io::Result<Option<u16>>) -> Finding {
    match response {
        Ok(Some(PROTOCOL_VERSION)) => Finding::Passed(format!("the node at {address} responds")),
        Ok(Some(other)) => problem(
            format!(
                "the node at {address} uses protocol version {other}, but this program uses \
                {PROTOCOL_VERSION}; install the same version on both machines"
            ),
            "dfs --version",
        ),
        Ok(None) => problem(
            format!("a program other than dfs is listening on {address}"),
            show_listener(address),
        ),
        // Something is listening, but did not respond in time.
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => problem(
            format!(
                "the process listening on {address} does not respond; it may be a suspended or \
                 overloaded node, or another program"
            ),
            show_listener(address),
        ),
        Err(error) if is_refusal(&error) => {
            if is_free(address) {
                return Finding::Passed(format!(
                    "no node is running at {address}; the address is free"
                ));
            }
            problem(
                format!("no node is running at {}", resolved(address)),
                "systemctl start dfs-node # on that host",
            )
        }
        Err(error) => cannot_reach(address, &error_text(&error)),
    }
}

fn cannot_reach(address: &Address, reason: &str) -> Finding {
    match address {
        Address::Tcp { port, .. } => problem(
            format!(
                "{} cannot be reached ({reason}): is the machine up, and does its firewall \
                allow port {port}?",
                resolved(address)
            ),
            format!("sudo nft add rule inet filter input tcp dport {port} accept"),
        ),
        Address::Unix(path) => problem(
            format!("{address} cannot be reached ({reason}): does it belong to another account?"),
            format!("sudo namei -l '{}'", path.display()),
        ),
    }
}

/// Returns a shell command that shows which process listens on `address`.
fn show_listener(address: &Address) -> String {
    match address {
        Address::Tcp { port, .. } => format!("sudo ss -ltnp 'sport = :{port}'"),
        Address::Unix(path) => format!("sudo ss -lxp | grep -F '{}'", path.display()),
    }
}

/// Whether a node on this machine could listen on `address`.
fn is_free(address: &Address) -> bool {
    match address {
        Address::Tcp { host, port } => TcpListener::bind((host.as_str(), *port)).is_ok(),
        Address::Unix(_) => true,
    }
}

/// Queries a node's protocol version. Returns `None` if the peer is not a dfs node, and
/// `WouldBlock` if it is listening but does not respond.
fn query_version(address: &Address) -> io::Result<Option<u16>> {
    match address {
        Address::Tcp { host, port } => {
            let stream = connect((host.as_str(), *port).to_socket_addrs()?)?;
            stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
            exchange_versions(stream)
        }
        Address::Unix(path) => {
            // A blocking connect hangs when the listen backlog is full, which happens if the node
            // is suspended. mio's non-blocking connect returns `WouldBlock` instead.
            let stream = UnixStream::from(mio::net::UnixStream::connect(path)?);
            stream.set_nonblocking(false)?;
            stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
            exchange_versions(stream)
        }
    }
}

/// Tries each address in turn, as nodes and mounts do. For example, the node may not listen on the
/// first address that `localhost` resolves to.
fn connect(addresses: impl Iterator<Item = SocketAddr>) -> io::Result<TcpStream> {
    let mut connected = Err(io::ErrorKind::NotFound.into());
    for address in addresses {
        connected = TcpStream::connect_timeout(&address, RESPONSE_TIMEOUT);
        if connected.is_ok() {
            break;
        }
    }
    connected
}

fn exchange_versions(mut stream: impl Read + Write) -> io::Result<Option<u16>> {
    let names = Endpoints { cluster: ClusterId(0), sender: 0, receiver: 0 };
    let kind = FrameKind::VersionQuestion;
    // Every protocol version starts a frame with the same four bytes, then a two-byte version.
    let request = Header { kind, body_bytes: 0, payload_bytes: 0, request: 0, names }.to_bytes();
    let mut response = [0; 6];
    match stream.write_all(&request).and_then(|()| stream.read_exact(&mut response)) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(error),
        Ok(()) if response[..4] == request[..4] => {
            Ok(Some(u16::from_le_bytes([response[4], response[5]])))
        }
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;
    use std::sync::mpsc;

    use nix::sys::socket::{Backlog, listen};

    use super::*;

    fn check_node(address: &Address) -> Finding {
        super::check_node(address, query_version(address))
    }

    #[test]
    #[allow(clippy::disallowed_methods)]
    fn foreign_listener_is_reported_with_fix() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let mail_server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            stream.write_all(b"220 mail.example.org").unwrap();
            // Closing is not enough while another test's child process has a copy of the socket.
            let socket = std::os::fd::AsRawFd::as_raw_fd(&listener);
            nix::sys::socket::shutdown(socket, nix::sys::socket::Shutdown::Both).unwrap();
        });
        let address: Address = format!("127.0.0.1:{port}").parse().unwrap();
        let found = check_node(&address);
        mail_server.join().unwrap();
        assert!(matches!(found, Finding::Problem { .. }), "{found:?}");
        assert!(text(&found).contains(&format!("$ sudo ss -ltnp 'sport = :{port}'")));
        assert!(
            matches!(check_node(&address), Finding::Passed(_)),
            "the port must be reported as free after the listener exits"
        );
        assert!(verdict(0).is_ok() && verdict(2).is_err());
    }

    #[test]
    fn suggests_excluding_mounts_from_updatedb() {
        let found = check_updatedb("PRUNEPATHS=\"/tmp\"\nPRUNEFS=\"NFS fuse.sshfs\"\n").unwrap();
        assert!(text(&found).contains("fuse.dfs-mount /' /etc/updatedb.conf"), "{found:?}");
        assert_eq!(check_updatedb("PRUNEFS=\"fuse.dfs-mount NFS\""), None);
        assert_eq!(check_updatedb(""), None);
    }

    #[test]
    fn warns_of_a_request_timeout_without_failing() {
        for name in REQUEST_TIMEOUTS {
            let found = check_request_timeout(name, "60\n").unwrap();
            let shown = text(&found);
            assert!(!found.is_problem(), "{shown}");
            assert!(shown.contains(&format!("{name} is 60 s")), "{shown}");
            assert!(shown.contains(&format!("$ sudo sysctl {name}=0")), "{shown}");

            assert_eq!(check_request_timeout(name, "0\n"), None);
        }

        let missing = "fs.fuse.no_such_timeout";
        assert_eq!(check_request_timeout(missing, &read_sysctl(missing)), None);
        assert_eq!(read_sysctl("kernel.ostype"), "Linux\n");
    }

    #[test]
    fn reports_what_the_kernel_lacks() {
        let old = kernel_text("6.1.0-18-amd64");
        assert!(old.starts_with("note ") && old.contains("before 6.6, shared mappings"), "{old}");
        assert!(kernel_text("6.16.0").starts_with("ok "));
    }

    #[test]
    fn compares_protocol_levels() {
        let at = |level: u16| {
            let mut report = StatusReport::default();
            report.metadata.level = Level::new(level);
            text(&check_levels(&report))
        };
        let own = Level::OWN.number();
        assert!(at(own).starts_with("ok "), "{}", at(own));
        assert!(at(own + 1).contains("upgrade it"), "{}", at(own + 1));
        assert!(at(own - 1).contains(&format!(", not {own}")), "{}", at(own - 1));
        assert!(at(12).contains("has protocol level 12, but"), "{}", at(12));
    }

    #[test]
    fn connect_tries_all_addresses() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let open = listener.local_addr().unwrap();
        let closed = SocketAddr::from(([127, 0, 0, 2], open.port()));
        assert!(connect([closed, open].into_iter()).is_ok());
    }

    #[test]
    fn diagnoses_unresponsive_node_and_inaccessible_socket() {
        // The kernel accepts the connection but nothing responds, as with a suspended node.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let silent = check_node(&listener.local_addr().unwrap().to_string().parse().unwrap());
        assert!(text(&silent).contains("does not respond"), "{silent:?}");
        let closed = check_node(&Address::Unix("/dev/null/node".into()));
        assert!(text(&closed).contains("$ sudo namei -l '/dev/null/node'"), "{closed:?}");
    }

    #[test]
    #[allow(clippy::disallowed_methods)]
    fn full_listen_backlog_does_not_block() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let listener = UnixListener::bind(&path).unwrap();
        // A backlog of 0 admits one connection.
        listen(&listener, Backlog::new(0).unwrap()).unwrap();
        let _first = UnixStream::connect(&path).unwrap();
        let address = Address::Unix(path.clone());
        let (sender, found) = mpsc::channel();
        std::thread::spawn(move || sender.send(check_node(&address)));
        let found = found.recv_timeout(10 * RESPONSE_TIMEOUT);
        assert!(text(&found.expect("check must not block")).contains("does not respond"));
    }
}
