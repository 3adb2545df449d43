//! Known-answer tests for values that processes compute independently: session IDs, keys, chunk
//! placement, socket paths and frame headers. All releases must compute the same values.

use dfs_proto::cluster::map::{ClusterMap, Member, MemberState};
use dfs_proto::cluster::placement::{group_in, group_of, owners};
use dfs_proto::types::{ChunkHash, ClusterId, NodeId};
use dfs_proto::wire::frame::{EncryptedPrefix, Endpoints, FrameKind, Header};
use dfs_proto::wire::handshake::SessionToken;
use dfs_runtime::secret::Secret;

#[test]
fn frozen_session_id_derivation() {
    let token = SessionToken::new(7);
    assert_eq!(token.session().0, 16487548717408742966);
    assert_eq!(token.next().session().0, 12110117614996100771);
}

#[test]
fn frozen_role_key_derivation() {
    let secret = Secret::parse(&format!("dfs-root-secure-{}", "07".repeat(32))).unwrap();
    let keys = secret.accepted().iter().map(|key| key.line().to_string());
    let frozen = [
        "dfs-root-secure-c9be895913cc26f6429d9a00d1349d2e1429d05607624a64a261ac6b977e3a3e",
        "dfs-admin-secure-dd692edf9903dbe09382be4bacaf90856d016035af08c0206a8588d29c275f9b",
        "dfs-client-secure-484412daf88d19b645d2a9238ffc11deb36e615b946992b57494814eeba91b80",
        "dfs-reader-secure-7db820ce70a10f62a6bb7fec0c7d22d86c46ad8eec6a89d043efb7cd1dd841eb",
    ];
    assert_eq!(keys.collect::<Vec<_>>(), frozen);
}

#[test]
fn frozen_chunk_placement() {
    let member = |(id, memory, zone): (u64, u64, &str)| Member {
        id: NodeId(id),
        address: format!("node-{id}:7400").parse().unwrap(),
        memory,
        zone: zone.into(),
        state: MemberState::Live,
    };
    let members = [(1, 4, "a"), (2, 4, "a"), (3, 1, "b"), (4, 2, ""), (5, 3, "")];
    let members = members.into_iter().map(member).collect();
    let map = ClusterMap { replicas: 2, members, ..ClusterMap::default() };
    let owners = |content: &str| owners(&map, group_of(&ChunkHash::of(content.as_bytes())));
    let all: Vec<Vec<u64>> = ["a", "b", "c", "d", "e", "f"]
        .iter()
        .map(|content| owners(content).iter().map(|node| node.0).collect())
        .collect();
    assert_eq!(all, [[5, 4], [5, 2], [2, 5], [5, 2], [2, 5], [5, 4]]);

    let many = ClusterMap { has_many_groups: true, ..map.clone() };
    let mut hash = ChunkHash::of(b"");
    hash.0[..3].copy_from_slice(&[0x21, 0x43, 0x65]);
    assert_eq!([&map, &many].map(|map| group_in(map, &hash).0), [0x321, 0x4321]);
}

#[test]
fn frozen_socket_path() {
    let uid = nix::unistd::geteuid();
    assert_eq!(
        dfs_runtime::net::private_socket::node().to_string(),
        format!("unix:/tmp/dfs-{uid}/node")
    );
}

#[test]
fn frozen_header_layout() {
    let names = Endpoints { cluster: ClusterId(6), sender: 7, receiver: 8 };
    for (kind, number) in [
        (FrameKind::Hello, 1),
        (FrameKind::Message, 2),
        (FrameKind::Handshake, 3),
        (FrameKind::Refusal, 4),
    ] {
        let header = Header { kind, body_bytes: 3, payload_bytes: 4, request: 5, names };
        let expected = [
            &b"dfs\x1a"[..],
            &[12, 0, number, 0],
            &3_u32.to_le_bytes(),
            &4_u32.to_le_bytes(),
            &5_u64.to_le_bytes(),
            &6_u128.to_le_bytes(),
            &7_u64.to_le_bytes(),
            &8_u64.to_le_bytes(),
        ];
        assert_eq!(header.to_bytes()[..], expected.concat());
    }
    let head = EncryptedPrefix { header_and_body_bytes: 60, payload_bytes: 4, clear_payload: true };
    assert_eq!(head.to_bytes(), [60, 0, 0, 0, 4, 0, 0, 0x80]);
}
