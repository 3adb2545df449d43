//! The identity and controller services: results, idempotency and error codes.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;

use dfs::Client;
use dfs_csi::messages::*;
use dfs_runtime::options::parse_addresses;
use dfs_test_support::{Cluster, Options, TempDir, names, require, run};
use prost::Message;
use tonic::Code;

use crate::driver::{Driver, concurrently};
use crate::machine::{Machine, deploy, errno, run_in_pod};
use crate::requests::*;

pub fn connect(cluster: &Cluster) -> Client {
    Client::connect(&parse_addresses(&cluster.addresses()).unwrap(), Default::default()).unwrap()
}

fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|&(key, value)| (key.into(), value.into())).collect()
}

#[test]
fn describes_itself_without_cluster_or_mount() {
    require!(Root);
    let machine = Machine::without_mount(&[]);
    let node = &machine.driver;
    let controller = &Driver::controller(&format!("unix:{}", machine.target("none").display()));
    let encoded = |driver: &Driver, method| {
        driver.call_method::<CapabilitiesResponse>(method, ()).unwrap().encode_to_vec()
    };
    let rpc = |number| [0x0a, 4, 0x0a, 2, 0x08, number];
    concurrently(4, |number| {
        let driver = [controller, node][number % 2];
        let info: GetPluginInfoResponse = driver.call_method("Identity/GetPluginInfo", ()).unwrap();
        assert_eq!(info.name, "dfs.csi");
        assert!(run("dfs-node", &["--version"], None).text().contains(&info.vendor_version));
        let probe: ProbeResponse = driver.call_method("Identity/Probe", ()).unwrap();
        assert_eq!(probe.ready, Some(true));
        let plugin = [rpc(1), [0x0a, 4, 0x12, 2, 0x08, 1]].concat();
        assert_eq!(encoded(driver, "Identity/GetPluginCapabilities"), plugin);
        let rpcs = [1, 5, 7, 9, 13].map(rpc).concat();
        assert_eq!(encoded(controller, "Controller/ControllerGetCapabilities"), rpcs);
        assert_eq!(encoded(node, "Node/NodeGetCapabilities"), [2, 5].map(rpc).concat());
        let info: NodeGetInfoResponse = node.call_method("Node/NodeGetInfo", ()).unwrap();
        assert_eq!(info.node_id, "machine-1");
        for method in ["Controller/ListVolumes", "Node/NodeStageVolume", "Other/Probe"] {
            assert_eq!(code(&driver.call_method::<()>(method, ())), Code::Unimplemented);
        }
    });
    node.fails(Code::Unimplemented, create("a"));
}

#[test]
fn rejects_invalid_and_conflicting_requests() {
    require!(Root);
    let cluster = Cluster::start(1);
    let controller = Driver::controller(&cluster.addresses());
    controller.ok(create("a"));
    controller.ok(create("b"));
    controller.ok(snapshot("s", "a"));
    let block = VolumeCapability { access_type: Some(AccessType::Block(())), ..shared() };
    let with = |volume_capabilities| CreateVolumeRequest { volume_capabilities, ..create("new") };
    for request in [
        create(""),
        with(vec![]),
        with(vec![VolumeCapability::default()]),
        with(vec![shared(), block.clone()]),
        with(vec![capability(Mode::Unknown, &[])]),
        with(vec![capability(Mode::SingleNodeWriter, &["ro,key=hidden"])]),
        clone("new", SourceKind::Volume, ""),
        CreateVolumeRequest { capacity_range: at_least(-1), ..create("new") },
        CreateVolumeRequest { parameters: map(&[("x", "1")]), ..create("new") },
        CreateVolumeRequest { mutable_parameters: map(&[("uid", "1")]), ..create("new") },
    ] {
        assert!(!controller.fails(Code::InvalidArgument, request).contains("hidden"));
    }
    controller.fails(Code::InvalidArgument, delete(""));
    controller.fails(Code::InvalidArgument, delete_snapshot(""));
    controller.fails(Code::InvalidArgument, snapshot("", "a"));
    controller.fails(Code::InvalidArgument, snapshot("new", ""));
    controller.fails(Code::InvalidArgument, expand("", SIZE));
    controller.fails(Code::InvalidArgument, expand("a", 0));
    controller.fails(Code::InvalidArgument, validate("", shared()));
    controller.fails(Code::InvalidArgument, validate("a", VolumeCapability::default()));
    for request in [
        CreateVolumeRequest { capacity_range: at_least(SIZE + 1), ..create("a") },
        CreateVolumeRequest { parameters: map(&[("uid", "1")]), ..create("a") },
        clone("a", SourceKind::Volume, "b"),
    ] {
        controller.fails(Code::AlreadyExists, request);
    }
    controller.fails(Code::AlreadyExists, snapshot("s", "b"));

    let capacity_range = Some(CapacityRange { required_bytes: 1, limit_bytes: SIZE - 1 });
    let small = CreateVolumeRequest { capacity_range, ..clone("new", SourceKind::Snapshot, "s") };
    controller.fails(Code::OutOfRange, small);
    let shrink = ControllerExpandVolumeRequest { capacity_range, ..expand("a", 0) };
    controller.fails(Code::OutOfRange, shrink);
    assert!(controller.call(&create(&"a".repeat(1 << 20))).is_err());

    let confirmed = controller.ok(validate("a", shared())).confirmed.unwrap();
    assert_eq!(confirmed.volume_capabilities, [shared()]);
    let reply = controller.ok(validate("a", block));
    assert!(reply.confirmed.is_none() && reply.message.contains("block"));
    assert_eq!(connect(&cluster).read_dir(b"/csi/volumes").unwrap().len(), 2);
}

#[test]
fn names_and_ids_are_not_paths() {
    require!(Fuse);
    let (_cluster, controller, machine) = deploy();
    controller.ok(create("a"));
    controller.ok(snapshot("s", "a"));
    let target = machine.target("pod");
    let long = "x".repeat(300);
    for text in ["absent", ".", "..", "/", "a/", "a/data", "../snapshots/s", "a\0", "é", &long] {
        controller.ok(delete(text));
        controller.ok(delete_snapshot(text));
        controller.fails(Code::NotFound, expand(text, SIZE));
        controller.fails(Code::NotFound, validate(text, shared()));
        controller.fails(Code::NotFound, snapshot("new", text));
        controller.fails(Code::NotFound, clone("new", SourceKind::Volume, text));
        controller.fails(Code::NotFound, clone("new", SourceKind::Snapshot, text));
        machine.driver.fails(Code::NotFound, publish(text, &target));
        machine.driver.ok(unpublish(text, &target));
        let id = controller.ok(create(text)).volume.unwrap().volume_id;
        assert!(id.len() <= 128 && names(&machine.publish(&id)).is_empty());
        controller.ok(delete(&id));
    }
    machine.driver.fails(Code::NotFound, publish("s", &target));
    assert_eq!(names(&machine.mount_point()), ["csi"]);
    assert_eq!(names(&machine.mount_point().join("csi/volumes")), ["a"]);
    assert_eq!(names(&machine.mount_point().join("csi/snapshots")), ["s"]);
}

#[test]
fn clones_and_snapshots_are_independent_of_their_sources() {
    require!(Fuse);
    let (_cluster, controller, machine) = deploy();
    controller.ok(create("a"));
    let a = machine.publish("a");
    run_in_pod(&a, "printf first > file").unwrap();
    let taken = controller.ok(snapshot("s", "a")).snapshot.unwrap();
    assert!(taken.ready_to_use && taken.size_bytes == SIZE && taken.source_volume_id == "a");
    fs::write(a.join("file"), "second").unwrap();
    let b = clone("b", SourceKind::Volume, "a");
    assert_eq!(controller.ok(b.clone()).volume.unwrap().content_source, b.volume_content_source);
    fs::write(a.join("file"), "third").unwrap();
    controller.ok(delete("a"));
    assert_eq!(controller.ok(snapshot("s", "a")).snapshot.unwrap(), taken);
    let capacity_range = at_least(2 * SIZE);
    let c = CreateVolumeRequest { capacity_range, ..clone("c", SourceKind::Snapshot, "s") };
    controller.ok(c.clone());
    controller.ok(delete_snapshot("s"));
    for (request, text, size) in [(b, "second", SIZE), (c, "first", 2 * SIZE)] {
        let id = controller.ok(request).volume.unwrap().volume_id;
        let target = machine.publish(&id);
        assert_eq!(fs::read_to_string(target.join("file")).unwrap(), text);
        assert_eq!(machine.driver.call(&stats(&id, &target)).unwrap().usage[0].total, size);
        run_in_pod(&target, "echo more >> file").unwrap();
    }
}

#[test]
fn parameters_set_owner_mode_and_file_limit() {
    require!(Fuse);
    let (_cluster, controller, machine) = deploy();
    let parameters = map(&[("uid", "7"), ("gid", "8"), ("mode", "2770"), ("maxFiles", "1")]);
    controller.ok(CreateVolumeRequest { parameters, ..create("a") });
    controller.ok(expand("a", i64::MAX));
    let target = machine.publish("a");
    let root = fs::metadata(&target).unwrap();
    assert_eq!((root.uid(), root.gid(), root.mode() & 0o7777), (7, 8, 0o2770));
    fs::write(target.join("1"), "").unwrap();
    assert_eq!(errno(fs::write(target.join("2"), "")), Some(libc::EDQUOT));
}

#[test]
fn expansion_never_lowers_the_file_limit() {
    require!(Root);
    let cluster = Cluster::start(1);
    let controller = Driver::controller(&cluster.addresses());
    controller.ok(create("a"));
    cluster.dfs_ok(&["quota", "/csi/volumes/a/data", "8MiB", "--files", "5000"]);
    for (bytes, files) in [(2 * SIZE, 5000), (4 * SIZE, 8192)] {
        controller.ok(expand("a", bytes));
        let quota = connect(&cluster).quota(b"/csi/volumes/a/data").unwrap().unwrap();
        assert_eq!(quota.limits.files, Some(files));
    }
}

#[test]
fn refuses_an_unsuitable_root_directory() {
    require!(Root);
    let cluster = Cluster::start(1);
    let controller = Driver::controller(&cluster.addresses());
    let client = connect(&cluster);
    client.mkdir(b"/csi", 0o700).unwrap();
    client.set_owner(b"/csi", Some(1000), None).unwrap();
    assert!(controller.fails(Code::FailedPrecondition, create("a")).contains("owned by root"));
    client.set_owner(b"/csi", Some(0), None).unwrap();
    cluster.dfs_ok(&["quota", "/csi", "1GiB"]);
    assert!(controller.fails(Code::FailedPrecondition, create("a")).contains("quota"));
}

#[test]
fn client_key_is_sufficient() {
    require!(Root);
    let temp = TempDir::new();
    let path = |name| &*temp.path().join(name).display().to_string().leak();
    let [root, key] = ["secret", "key"].map(path);
    dfs_test_support::program("dfs-node"); // Also builds `dfs`.
    run("dfs", &["keygen", root], None).ok();
    run("dfs", &["keygen", "--role", "client", "--secret-file", root, key], None).ok();
    let options = Options { extra: vec!["--secret-file", root], ..Options::default() };
    let cluster = Cluster::start_with(1, options);
    let nodes = cluster.addresses();
    let refusal = Driver::controller(&nodes).fails(Code::Unavailable, create("a"));
    assert!(refusal.contains("--secret-file"), "{refusal}");
    let arguments = ["controller", "--nodes", &nodes, "--secret-file", key];
    let controller = Driver::start(|command| command.args(arguments));
    controller.ok(create("a"));
    controller.ok(expand("a", 2 * SIZE));
    controller.ok(snapshot("s", "a"));
    // The commands of the chart's backup examples.
    let backup = path("backup");
    cluster.dfs_ok(&["--secret-file", key, "save", backup, "--keep=6", "--every=10m"]);
    controller.ok(delete("a"));
    cluster.dfs_ok(&["--secret-file", key, "restore", backup, "/csi/volumes"]);
    assert_eq!(controller.ok(expand("a", 1)).capacity_bytes, 2 * SIZE);
}
