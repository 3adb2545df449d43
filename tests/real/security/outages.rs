//! An outage or a wrong key may make a command fail, but never makes it use another cluster.

use dfs_test_support::{Cluster, Mount, program, require};

use super::site::Site;

/// Every command that takes a path, with `$P` for a directory, and those that report on a cluster.
const COMMANDS: &str = "ls $P|stat $P|cat $P/f|locate $P/f|du $P|quota $P|quota $P 1GiB|\
    get $P/f -|get -r $P $T/copy|get --tar $P -|put /dev/null $P/f|put -r --delete $T/empty/. $P|\
    mkdir $P/new|mkdir -p $P/new/deep|mv $P/f $P/g|fork $P $P.fork|snapshot $P|snapshot $P v1|\
    diff $P $P|save $T/new $P|restore $T/saves /out --to $P/restored|rm $P/f|rm -rf $P|\
    rm -rf /out|du /out|snapshot|status|df|sessions";

/// Checks that all commands fail after `setup`, and leave the `standing` cluster as it is.
fn assert_all_fail(standing: &Site, setup: &str) {
    let mut script = format!("P=$M/out; cd /; before=$(find $M -printf '%p %C@\n'); {setup}\n");
    for command in COMMANDS.split('|') {
        let advice = if command.contains("$P") { "\"write /.$P\"" } else { "dfs:" };
        script += &format!("refuses {advice} $AS dfs --op-timeout 300ms {command}\n");
    }
    standing.run(&(script + "[[ $(find $M -printf '%p %C@\n') == \"$before\" ]]")).ok();
}

#[test]
fn no_command_falls_back_from_a_named_cluster() {
    require!(Fuse, UtilLinux);
    let [standing, mut job] = [(); 2].map(|()| Site::start(Mount::with, "allow_other"));
    let (nodes, point) = (job.cluster.addresses(), job.mount.path().display().to_string());
    let in_job = format!("export DFS_NODES={nodes} DFS_SECRET_FILE={}", job.key);
    let healthy = format!(
        "mkdir -m 777 out $T/empty; echo standing >out/f; $ADMIN save $T/saves
        (cd {point}; ann dfs du $M/out); cd /; {in_job}
        says 'not the one in DFS_NODES' dfs cat $M/out/f
        dfs mkdir -p /.$M/out; echo job | dfs put - /.$M/out/f; [[ $(dfs cat $M/out/f) == job ]]
        cd {point}; unset DFS_NODES; refuses 'current directory' ann dfs rm -r $M/out"
    );
    standing.run(&healthy).ok();

    assert_all_fail(&standing, &format!("{in_job} DFS_SECRET_FILE=$T/key"));
    assert_all_fail(&standing, &format!("export DFS_NODES={nodes}; AS=ann; cd $M"));
    job.mount.unmount_in_place();
    job.cluster.nodes[0].kill();
    assert_all_fail(&standing, &in_job);

    standing.run(&format!("{in_job}; dfs cat ./out/f; dfs rm -r ./out; test ! -e out")).ok();
}

#[test]
fn the_variable_may_name_any_node_of_the_mounted_cluster() {
    require!(Fuse, UtilLinux);
    let mut site = Site::start(Mount::with, "allow_other");
    site.cluster.add();
    let addresses = site.cluster.addresses();
    let (_, unlisted) = addresses.split_once(',').unwrap();

    site.run_isolated(&format!(
        "export DFS_NODES={unlisted}; ann mkdir team/a; cd /
        silent ann dfs fork $M/team/a $M/team/b; silent ann dfs rm -r $M/team/a; ann dfs status"
    ));
}

#[test]
fn a_mount_need_not_list_its_nodes() {
    require!(Fuse, UtilLinux);
    let [here, there] = [(); 2].map(|()| Site::start(Mount::with, "allow_other,fsname=shared"));

    here.run(&format!(
        "O={}/team; ann mkdir $O/a; silent ann dfs fork $O/a $O/b; ann dfs rm -r $O/a; test -d $O/b
        install -o 1001 -m 600 $T/key $T/own; says team ann dfs --secret-file $T/own ls .
        cd $O; refuses 'rejects the key' ann dfs --secret-file $T/own ls .
        refuses 'needs a key; pass one' ann dfs ls .",
        there.mount.path().display()
    ))
    .ok();
}

#[test]
fn the_search_for_a_cluster_changes_nothing_while_another_is_down() {
    require!(Fuse, UtilLinux);
    let site = Site::start(Mount::with, "allow_other");
    let clusters = [(); 2].map(|()| Cluster::start(1));
    let ([up, down], pid) =
        (clusters.each_ref().map(Cluster::addresses), clusters[1].nodes[0].pid());

    site.run_isolated(&format!(
        "cd $T; mkdir up down; trap 'umount -l up down' EXIT
        {0} {up} up; {0} {down} down; mkdir up/out; sync up
        refuses 'clusters are in use' dfs rm -r /out

        kill -9 {pid}; until dfs ls /; do ((SECONDS < 60)); done
        refuses 'is down' dfs rm -r /out; says 'is down' dfs stat /out",
        program("dfs-mount").display()
    ));
}
