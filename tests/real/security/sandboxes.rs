//! A team without keys uses forks and snapshots as sandboxes.

use std::fs;

use dfs_test_support::{Mount, require, workspace_root};

use super::site::Site;

/// A command of the tutorial, and the output that it shows.
struct Step {
    user: String,
    command: String,
    output: String,
}

fn tutorial() -> Vec<Step> {
    let read = |path: &str| fs::read_to_string(workspace_root().join(path)).unwrap();
    let page = read("src/doc/guides/forks.md") + &read("src/doc/operations/space.md");
    let examples = page.split("\n\n").filter(|it| it.starts_with("    ") && it.contains("$ "));

    let mut steps: Vec<Step> = Vec::new();
    for line in examples.flat_map(str::lines).map(|line| &line[4..]) {
        if let Some((user, command)) = line.split_once("$ ") {
            steps.push(Step { user: user.into(), command: command.into(), output: String::new() });
        } else if line.starts_with(' ') {
            steps.last_mut().unwrap().command += &format!("\n{line}");
        } else {
            steps.last_mut().unwrap().output += &format!("{line}\n");
        }
    }
    steps
}

#[test]
fn the_tutorial_works_as_written() {
    require!(Fuse, UtilLinux);
    let site = Site::start(Mount::with, "allow_other");
    site.run("chmod 1777 team").ok();
    let run = |user: &str, command: &str| {
        let quoted = command.replace('\'', r"'\''");
        site.run(&format!("root() {{ \"$@\"; }}; cd team; {user} sh -c 'exec 2>&1; {quoted}'"))
    };

    let steps = tutorial();
    for Step { user, command, output } in &steps {
        let result = run(user, command);
        let code = i32::from(command.starts_with("dfs diff"));
        assert_eq!((result.code(), &result.stdout()), (code, output), "{command}");
    }
    assert_eq!(run("ann", "ls -A").text(), "accepted\nproject\nsandbox\ntemplate\n");
    assert_eq!(run("ann", "cat project/notes; ls project/.snap").text(), "one\nbase\nv1\n");

    let purge = steps.iter().find(|step| step.user == "root").unwrap();
    run("root", &purge.command.replace("-ctime -7", "-newerct tomorrow")).ok();
    assert_eq!(run("ann", "ls -A").text(), "");
}

/// Runs a script in which Ann has a project, and `roll_back` is her command from the tutorial.
fn with_rollback(script: &str) {
    let is_rollback = |step: &Step| step.command.contains("mv -t project");
    let recipe = tutorial().into_iter().find(is_rollback).unwrap().command.replace('\'', r"'\''");

    let script = format!(
        r#"roll_back() {{ ann sh -c '{recipe}'; }}
        contents() {{ (cd $1; find . -printf '%p %M\n' -type f -exec cksum {{}} \; | sort); }}
        cd team; install -d -o 1001 -g 2002 -m 2775 project
        {script}"#
    );
    Site::start(Mount::with, "allow_other").run(&script).ok();
}

#[test]
fn a_rollback_under_a_quota_finishes_or_changes_nothing() {
    require!(Fuse, UtilLinux);
    with_rollback(
        r#"$ADMIN quota /team/project 9MiB; ann mkdir project/data; ann mkdir -m 555 project/locked
        for n in 1 2 3 4; do ann dd if=/dev/urandom of=project/data/$n bs=1M count=1; done
        ann dfs snapshot ./project base; ann rm -d project/data/{1,2} project/locked

        before=$(contents project); refuses quota roll_back
        [[ $(contents project) == "$before" ]]

        $ADMIN quota /team/project 11MiB; roll_back; diff -r project project/.snap/base
        says 11534336 $ADMIN --json quota /team/project"#,
    );
}

#[test]
fn a_rollback_with_a_teammates_directory_finishes_or_changes_nothing() {
    require!(Fuse, UtilLinux);
    with_rollback(
        r#"ann touch project/{a,.hidden,'z z'}; bob mkdir -m 755 project/bob{,/deep}
        bob touch project/bob/deep/old; ann dfs snapshot ./project base
        ann rm project/a; bob touch project/bob/deep/new; bob dfs snapshot ./project/bob mine

        before=$(contents project); refuses project/bob roll_back
        [[ $(contents project) == "$before" ]]

        bob chmod g+w project/bob; roll_back; diff -r project project/.snap/base
        ls before-rollback/bob/{,.snap/mine/}deep/new"#,
    );
}

#[test]
fn a_rollback_through_a_symbolic_link_keeps_the_old_contents() {
    require!(Fuse, UtilLinux);
    with_rollback(
        r#"mv project real; ann ln -s real project; echo old | ann tee real/notes
        ann dfs snapshot ./real base; echo new | ann tee real/notes

        roll_back; says old cat real/notes; says new cat before-rollback/notes
        refuses before-rollback roll_back; [[ $(ls -A real) == notes ]]"#,
    );
}

#[test]
fn an_inherited_key_changes_nothing_for_local_paths() {
    require!(Fuse, UtilLinux);
    Site::start(Mount::with, "allow_other").run_isolated(
        r#"mkdir -m 1777 run; cd run; bob mkdir -m 700 box-1; bob touch box-1/work
        bob mkdir shared; bob touch shared/file
        for role in monitor reader client; do
            dfs keygen --secret-file $T/key --role $role $T/$role; chown 1001 $T/$role
            export DFS_SECRET_FILE=$T/$role DFS_NODES=$(findmnt -no SOURCE $M)
            says 'other users' ann dfs fork ./shared ./box-2
            silent ann dfs snapshot ./box-2 v1; silent ann dfs fork $PWD/box-2 /run/box-3
            [[ $role == monitor ]] || ann dfs shell <<<'fork ./box-2 ./box-4'
            refuses denied ann dfs rm -r ./box-*; [[ $(echo box-*) == box-1 ]]
            refuses denied ann dfs rm -rf /missing $PWD/box-1
        done
        refuses denied ann dfs shell <<<'rm -r ./box-1'
        test -e box-1/work; ann dfs --secret-file $T/client rm -r ./box-1; test ! -e box-1"#,
    );
}

#[test]
fn a_copied_fork_is_complete_or_absent() {
    require!(Fuse, UtilLinux);
    Site::start(Mount::with, "allow_other").run_isolated(
        r#"cd team; mkdir -p source/{locked,sub}; head -c 8M /dev/urandom >source/locked/data
        truncate -s 1G source/sparse; echo end >>source/sparse; mkfifo source/fifo
        ln -s missing source/link; install -m 4755 /dev/null program; chmod 555 source/locked
        used() { $ADMIN sync; df --output=used -k . | tail -1; }
        describe() { find $1 -printf '%P %M %T@ %l\n' -type f -printf '%P %s\n' | sort; }

        before=$(used); says 'point in time' ann dfs fork ./source ./copy/
        (($(used) - before < 1024)); cmp {source,copy}/locked/data
        [[ $(describe source) == "$(describe copy)" && -z $(find copy ! -uid 1001) ]]
        silent ann dfs fork ./copy ./second; refuses exists ann dfs fork ./source ./copy

        mv program copy; says 'other users' ann dfs fork ./copy ./copy/sub/inner
        [[ -z $(ls -A copy/sub/inner/sub) && $(stat -c %a copy/sub/inner/program) == 755 ]]

        install -m 600 /dev/null source/sub/secret
        refuses 'source/sub/secret: permission denied' ann dfs fork ./source ./partial
        [[ $(ls -A | xargs) == 'copy second source' ]]"#,
    );
}

#[test]
fn an_interrupted_copy_leaves_nothing() {
    require!(Fuse, UtilLinux);
    Site::start(Mount::with, "allow_other").run_isolated(
        r#"mkdir 0; touch 0/{1..10}
        for n in {1..16}; do mkdir $n; $ADMIN fork /$((n - 1)) /$n/a; mv $((n - 1)) $n/b; done
        setpriv --reuid=1001 dfs fork ./16 ./team/copy &
        until compgen -G 'team/.dfs-fork-*/*'; do kill -0 $!; sleep 0.05; done
        kill $!; wait $! || [[ $? == 143 ]]; [[ -z $(ls -A team) ]]"#,
    );
}

#[test]
fn unrelated_mounts_make_no_command_visit_the_tree() {
    require!(Fuse, UtilLinux);
    let site = Site::start(Mount::with, "allow_other");
    site.run(
        r#"cd team; ann mkdir -p 0/sub data/covered; ann touch 0/sub/file
        for n in {1..11}; do
            ann mkdir $n; $ADMIN fork ./$((n - 1)) ./$n/a; mv $((n - 1)) $n/b
        done"#,
    )
    .ok();
    let lookups = || {
        let report = site.mount.report();
        ["lookup", "opendir", "rmdir"].iter().filter_map(|key| report.get(*key)).sum::<u64>()
    };

    let before = lookups();
    site.run_isolated(
        r#"cd team; mkdir $T/ro; mount --bind -o ro data $T/ro; mount -t tmpfs none data/covered
        ann dfs snapshot ./11 v1; silent ann dfs fork ./11/.snap/v1 ./fork; ann dfs du ./fork
        ann touch fork/a/new; refuses 'A a/new' ann dfs diff ./11/.snap/v1 ./fork
        ann dfs rm -r ./fork ./11; [[ $(ls) == data ]]"#,
    );
    let calls = lookups() - before;
    assert!((1..200).contains(&calls), "{calls} calls for 6,000 directories");
}

#[test]
fn reports_agree_with_those_for_a_key() {
    require!(Fuse, UtilLinux);
    Site::start(Mount::with, "allow_other").run_isolated(
        r#"cd team; ann mkdir -p p/{same,gone,sub/deep}; ann ln -s a p/link
        for file in same/f sub/deep/f mode type rewritten; do ann sh -c "echo 1 >p/$file"; done
        ann dfs snapshot ./p v1; for fork in a b; do ann dfs fork ./p/.snap/v1 ./$fork; done
        silent bob dfs diff ./a ./b

        for fork in a b; do echo $fork >$fork/sub/deep/f; touch -r {p,$fork}/sub/deep/f; done
        rm -r a/{gone,type}; mkdir -p a/{type,new/sub}; ln -sf b a/link; chmod +x a/mode
        echo 1 >a/rewritten; chmod g+w a
        for pair in './a ./b' './p/.snap/v1 ./a' './b ./p' './a/mode ./b/mode'; do
            refuses modified bob dfs --json diff $pair
            [[ $said == "$($ADMIN --json diff $pair)" ]]
        done

        known() { "$@" --json snapshot ./p | grep -oE '"(path|bytes|files|complete)":[^,}]*'; }
        says /team/p/.snap/v1 ann dfs snapshot ./p; [[ $(known ann dfs) == "$(known $ADMIN)" ]]
        ann mkdir -m 700 q; ann dfs snapshot ./q private; chmod 755 q
        says /q/.snap/private bob dfs snapshot ./q; refuses 'must own' bob dfs snapshot ./q mine
        refuses 'not empty' ann dfs rm ./p/.snap/v1
        for line in 'mkdir ./new' 'quota ./p 1GiB' 'ls /'; do
            refuses 'needs a key' ann dfs $line
        done"#,
    );
}

#[test]
fn shared_data_and_holes_are_not_read() {
    require!(Fuse, UtilLinux);
    let site = Site::start(Mount::with, "allow_other");
    let nodes = site.cluster.addresses();
    let other = Mount::with(&["--secret-file", site.key, "-o", "allow_other", &nodes]);

    site.run(&format!(
        r#"cd team; mkdir -p p/sub; echo a >p/notes; truncate -s 1G p/large; echo 1 >>p/large
        truncate -s 2G p/large; chown -R 1001:2001 p; ann dfs snapshot ./p v1
        ann dfs fork ./p/.snap/v1 ./f; echo b >f/notes
        refuses notes ann dfs diff ./p/.snap/v1 ./f; [[ $said == 'M notes' ]]
        printf x 1<>f/large; refuses 'M large' ann dfs diff ./p/.snap/v1 ./f

        umask 277; says 'different mounts' ann dfs fork ./p {}/team/copy
        [[ $(stat -c %s copy/large) == $((2 << 30)) ]]; cmp -i 1G -n 9 p/large copy/large"#,
        other.path().display()
    ))
    .ok();

    let reads = site.mount.report()["read"];
    assert!(reads < 100, "{reads} reads");
}
