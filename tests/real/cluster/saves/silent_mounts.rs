//! The final save, while a mount with buffered changes does not respond.

use super::*;

/// A cluster with a saver, and a stopped mount that has just written `/out/result`.
fn fleet_with_stalled_writer() -> (Fleet, Mount) {
    let fleet = Fleet::start(["--saves $/a", "", ""]);
    let nodes = fleet.addresses.join(",");
    let words = fleet.words(&format!("--nodes {nodes} --secret-file $/secret -o revoke_after=6s"));
    let mount = Mount::with(&Vec::from_iter(words.iter().map(String::as_str)));

    fs::create_dir(mount.path().join("out")).unwrap();
    fs::write(mount.path().join("out/result"), "done").unwrap();
    mount.signal(libc::SIGSTOP);
    (fleet, mount)
}

#[test]
fn shutdown_refuses_a_partial_save() {
    require!(Fuse);
    let (mut fleet, mount) = fleet_with_stalled_writer();

    let refused = fleet.dfs("shutdown --yes");
    mount.signal(libc::SIGCONT);
    let names_mount = refused.stderr().contains("keeps running, because the mount on");
    assert!(refused.code() == 1 && names_mount, "{}", refused.stderr());

    wait_until(TIMEOUT, "the mount is back", || !fleet.dfs("sessions").text().contains("silent"));
    fleet.dfs("shutdown --yes").ok();
    fleet.await_exit(&ALL);
    fleet.boot(&ALL);
    fleet.await_healthy();
    assert_eq!(fleet.dfs("cat /out/result").text(), "done");
}

#[test]
fn signalled_nodes_mark_their_save_as_partial() {
    require!(Fuse);
    let (mut fleet, mount) = fleet_with_stalled_writer();

    fleet.stop(&ALL);
    mount.signal(libc::SIGKILL);
    fleet.await_log(&ALL, "the final save is partial");

    fleet.boot(&ALL);
    let status = fleet.await_status("the restore", |it| it["saver"]["restored_from"].is_string());
    assert!(status["saver"]["restored_warning"].as_str().unwrap().starts_with("is partial"));
    assert!(fleet.dfs("restore --check $/a").stderr().contains("is partial"));
    fleet.dfs("save --now").ok();
    fleet.await_healthy();
}
