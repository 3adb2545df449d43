//! `examples/sandboxes/try.sh` runs a job on a fork, and leaves the original alone.

use std::fs;
use std::path::Path;

use dfs_test_support::{Mount, install, require, workspace_root};

use crate::security::site::Site;

/// `unchanged` compares the project with its state at `remember`. `exits STATUS COMMAND` leaves the
/// command's output in `$said`.
const PRELUDE: &str = r#"
    root() { "$@"; }
    state() { (set +x; cd "$P"; find . -printf '%p %M %U %s %T@\n' | grep -v '^\. ' | sort); }
    remember() { state >$T/before; }
    unchanged() { state | diff $T/before -; }
    exits() {
        local status=0
        said=$(set +x; "${@:2}" 2>&1) || status=$?
        [[ $status == "$1" ]]
    }
    export HOME=$T/home-$user P="$M/team/$user's ü/project"
    install -d -o $uid "$HOME"
    $user mkdir -p "$P"
    cd "$P/.."
"#;

#[derive(Clone, Copy)]
enum User {
    Root,
    Ordinary,
}

/// Runs a script in the parent of the empty project `$P`. `$user COMMAND` runs as its owner.
fn run_as(user: User, script: &str) {
    let site = Site::start(Mount::with, "allow_other");
    install(&workspace_root().join("examples/sandboxes/try.sh"), &site.temp.path().join("try.sh"));
    let variables = match user {
        User::Root => "user=root uid=0",
        User::Ordinary => "user=ann uid=1001",
    };
    site.run_isolated(&format!("{variables}{PRELUDE}{script}"));
}

/// Defines a module with two tests, which run a script as root and as an ordinary user.
macro_rules! as_both_users {
    ($name:ident, [$($prerequisite:ident),*], $script:expr) => {
        mod $name {
            use super::*;

            #[test]
            fn as_root() {
                require!(Fuse, Diff, UtilLinux $(, $prerequisite)*);
                run_as(User::Root, &$script);
            }

            #[test]
            fn as_ordinary_user() {
                require!(Fuse, Diff, UtilLinux, UserNamespaces $(, $prerequisite)*);
                run_as(User::Ordinary, &$script);
            }
        }
    };
}

/// Puts Cargo on `PATH`. Its toolchain may be in a home directory that others cannot enter.
fn with_toolchain(script: &str) -> String {
    let toolchain = Path::new(env!("CARGO")).ancestors().nth(2).unwrap().to_str().unwrap();
    let quoted = toolchain.replace('\'', r"'\''");
    format!("mkdir $T/rust; mount --bind '{quoted}' $T/rust; PATH=$T/rust/bin:$PATH\n{script}")
}

const CARGO: &str = r#"
    $user mkdir project/src
    printf '[package]\nname = "p"\nedition = "2021"\n' | $user tee project/Cargo.toml
    echo good | $user tee project/fixture
    $user tee project/src/lib.rs <<'END'
        #[test]
        fn fixture() {
            let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR"));
            std::fs::write(root.join("report"), "ran").unwrap();
            assert_eq!(std::fs::read(root.join("fixture")).unwrap(), b"good\n");
        }
END
    $user env -C project cargo test --offline --lib; rm project/report; remember

    exits 101 $user try.sh project sh -c 'echo broken >fixture; cargo test --offline --lib'
    [[ $said == *'1 failed'* && $said != *Compiling* ]]
    exits 0 $user try.sh project cargo test --offline --lib
    test -f "${said##*$'\n'}/report"; unchanged"#;
as_both_users!(warm_cargo_project, [Compiler], with_toolchain(CARGO));

const CMAKE: &str = r#"
    $user tee project/CMakeLists.txt <<'END'
        cmake_minimum_required(VERSION 3.13)
        project(p C)
        add_executable(p main.c edited.c)
END
    echo 'int answer(void); int main(void) { return answer(); }' | $user tee project/main.c
    echo 'int answer(void) { return 1; }' | $user tee project/edited.c
    $user cmake -S project -B project/build; $user cmake --build project/build; remember

    exits 0 $user try.sh project sh -c 'sed -i s/1/0/ edited.c && cmake --build build && build/p'
    [[ $said == *Building*edited.c.o* && $said != *main.c.o* ]]; unchanged

    # An accepted fork is still warm, and builds its own sources.
    $user mv project old; $user mv "${said##*$'\n'}" project
    $user sed -i s/0/2/ project/edited.c
    exits 0 $user cmake --build project/build; [[ $said != *main.c.o* ]]
    exits 2 project/build/p"#;
as_both_users!(warm_cmake_project, [Cmake, Compiler], CMAKE);

const VIRTUAL_ENVIRONMENT: &str = r#"
    python3 - $T/tool-1-py3-none-any.whl <<'END'
import sys, zipfile
with zipfile.ZipFile(sys.argv[1], "w") as wheel:
    wheel.writestr("tool.py", "def main(): print('first')")
    for name, text in {
        "METADATA": "Metadata-Version: 2.1\nName: tool\nVersion: 1\n",
        "WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "entry_points.txt": "[console_scripts]\ntool = tool:main\n",
        "RECORD": "",
    }.items():
        wheel.writestr(f"tool-1.dist-info/{name}", text)
END
    chmod 644 $T/*.whl
    # Scripts in a virtual environment do not quote every character of its path.
    P=$M/team/project; cd $M/team; $user mkdir project
    $user python3 -m venv project/env
    $user project/env/bin/pip install --no-index $T/*.whl; remember

    # One job does it all, because each comparison of the two environments takes seconds.
    exits 0 $user try.sh project sh -ec 'sed -i s/first/forked/ env/lib/*/site-packages/tool.py
        env/bin/tool; (. env/bin/activate; tool); env/bin/pip uninstall --yes tool'
    [[ $said == $'forked\nforked\n'* ]]
    test ! -e "${said##*$'\n'}/env/bin/tool"
    unchanged; says first project/env/bin/tool"#;
as_both_users!(virtual_environment, [Venv], VIRTUAL_ENVIRONMENT);

const COPIES: &str = r#"
    echo first | $user tee project/text; remember
    # With shared propagation, a careless bind would reach the host and the other copies.
    mount --make-shared $M; mounts=$(findmnt)

    job='echo $TRY >>"$P/text"; touch ~/$TRY
        until [ -e ~/1 -a -e ~/2 -a -e ~/3 ]; do sleep 0.05; done; echo $TRY >>"$P/text"'
    COPIES=3 exits 0 $user try.sh project sh -c "$job"
    unchanged; [[ $(findmnt) == "$mounts" && $(wc -l <<<"$said") == 6 ]]
    for n in 1 2 3; do
        printf 'first\n%s\n%s\n' $n $n | diff - "$(grep "^/.*-$n$" <<<"$said")/text"
    done

    COPIES=2 exits 3 $user try.sh project sh -c 'rm text; exit 3'
    unchanged; [[ $(ls | wc -l) == 4 && -z $(ls project/.snap) ]]"#;
as_both_users!(copies_are_independent, [], COPIES);

const NOTHING_IS_LEFT: &str = r#"
    echo first | $user tee project/text; remember
    nothing_is_left() { unchanged; [[ $(ls) == project && -z $(ls project/.snap) ]]; }

    KEEP=0 exits 0 $user try.sh project rm text; nothing_is_left

    # A CI runner may signal the script alone, or its whole process group.
    job='echo $$ >~/job-$TRY; exec sleep 600'
    for group in '' -; do
        COPIES=2 $user setsid -w bash -c 'echo $$ >~/script; exec "$@"' - \
            try.sh project sh -c "$job" &
        until [[ -s ~/job-1 && -s ~/job-2 ]]; do sleep 0.05; done
        kill -- "$group$(<~/script)"
        status=0; wait $! || status=$?; [[ $status == 143 ]]

        nothing_is_left
        for pid in $(cat ~/job-?); do
            while grep -qs '^State:.[RSD]' /proc/$pid/status; do sleep 0.05; done
        done
        rm ~/job-?
    done"#;
as_both_users!(canceled_and_discarded_jobs_leave_nothing, [], NOTHING_IS_LEFT);

const SURROUNDINGS: &str = r#"
    printf '#!/bin/sh\nprintf "<%%s>" "$@"\n' | $user tee project/show; chmod +x project/show
    $user mkdir project/sub; $user ln -s project link; remember

    says "<a b><><--><\$HOME>" $user try.sh ./link/ ./show 'a b' '' -- '$HOME'
    exits 0 $user try.sh link printenv PWD; [[ ${said%%$'\n'*} == "$P" ]]
    exits 127 $user try.sh project no-such-command
    exits 143 $user try.sh project sh -c 'kill $$'

    identity='id -u; id -g; grep -E "^(CapEff|NoNewPrivs)" /proc/self/status'
    exits 0 $user try.sh project sh -c "$identity; touch ../link/new"
    [[ $said == "$($user sh -c "$identity")"* ]]
    [[ $(stat -c %u "${said##*$'\n'}/new") == "$uid" ]]

    # Local paths in dfs commands lead to the fork, with and without a key.
    install -m 600 -o $uid $T/key ~/key
    for dfs in dfs "${ADMIN% *} $HOME/key"; do
        exits 0 $user try.sh project sh -c "$dfs"' fork "$P/sub" ./copy && '"$dfs"' rm -r "$P/sub"'
        [[ $(ls "${said##*$'\n'}") == $'copy\nshow' ]]
    done
    exits 0 $user try.sh project $dfs snapshot ./sub v1
    test -d "${said##*$'\n'}/sub/.snap/v1"; test ! -e project/sub/.snap; unchanged"#;
as_both_users!(command_keeps_its_arguments_and_identity, [], SURROUNDINGS);

const BIND_MOUNTS: &str = r#"
    mkdir $T/outer "$T/in ner"; mount --bind . $T/outer; mount --bind project "$T/in ner"
    export PATHS=$P:$T/outer/project:"$T/in ner"
    try() {
        exits 0 $user try.sh "$1" sh -c 'IFS=:; for path in $PATHS; do echo >>"$path/new"; done'
        kept=${said##*$'\n'}
        [[ $(ls "$kept") == new && $(wc -l <"$kept/new") == "$2" && ! -e $1/new ]]
    }

    try "$P" 3; try $T/outer/project 3; try "$T/in ner" 3
    [[ $(ls | wc -l) == 4 && -z $(ls project) ]]

    # Detach the other mounts, to imitate a container that sees only the project.
    cd /; umount -l $T/outer $M; PATHS="$T/in ner"
    try "$T/in ner" 1; try "$T/in ner" 1
    [[ $(ls "$T/in ner" | wc -l) == 2 ]]"#;
as_both_users!(fork_covers_every_bind_mount, [], BIND_MOUNTS);

const DETACHED: &str = r#"
    job='touch ~/started; until [ -e ~/go ]; do sleep 0.05; done'
    exits 125 $user try.sh project sh -c "$job" && [[ $said == *'no longer mounted'* ]] &
    until [[ -e ~/started ]]; do sleep 0.05; done

    # Removing a directory detaches the mounts that other namespaces have on it.
    $ADMIN rm -r "${P#$M}"; $user mkdir project; touch ~/go
    wait $!; [[ $(ls) == project ]]"#;
as_both_users!(lost_bind_is_not_a_success, [], DETACHED);

#[test]
fn root_keeps_its_privileges_in_the_root_of_a_mount() {
    require!(Fuse, Diff, UtilLinux);
    run_as(
        User::Root,
        r#"ann mkdir -m 700 $M/team/private
        exits 0 try.sh $M sh -c 'touch $M/team/private/new && chown 1002 $M/team/private/new'
        [[ $(stat -c %u "${said##*$'\n'}/team/private/new") == 1002 ]]
        test ! -e $M/team/private/new"#,
    );
}

#[test]
fn refuses_before_it_creates_anything() {
    require!(Fuse, Diff, UtilLinux, UserNamespaces);
    run_as(
        User::Ordinary,
        r#"refused() {
            exits 125 "${@:2}" try.sh project touch ~/ran
            [[ $said == *"$1"* && $(ls) == project && ! -e project/.snap && ! -e ~/ran ]]
        }
        without() { (tool=$(command -v $1); mount --bind /dev/null $tool; "${@:2}"; umount $tool); }

        refused CAP_SYS_ADMIN setpriv --bounding-set=-sys_admin
        # This limit applies only inside the new user namespace.
        refused 'needs user namespaces' ann unshare --map-current-user --keep-caps sh -c \
            'echo 0 >/proc/sys/user/max_user_namespaces && exec "$@"' sh
        without unshare refused unshare ann
        without mount refused mount ann
        refused COPIES ann env COPIES=many"#,
    );
}

/// The recipes of the guide's first section, on a project whose `make test` uses an absolute path.
fn guide() -> String {
    let page = fs::read_to_string(workspace_root().join("src/doc/guides/forks.md")).unwrap();
    let section = page.split("\n## ").nth(1).unwrap();
    let recipes =
        section.split("```sh\n").skip(1).map(|block| block.split("\n```").next().unwrap());
    let [with_script, by_hand] = recipes.collect::<Vec<_>>()[..] else { panic!("{section}") };

    format!(
        r#"printf 'test:\n\ttouch "$$P/ran"\n' | $user tee project/Makefile; remember
        $user dfs fork ./project ./fork
        recipe=$(cat <<'END'
{with_script} && {by_hand}
END
        )
        [[ $user != root ]] || recipe=${{recipe/-c --keep-caps/}}
        $user sh -c "$recipe"; ls project.try-*/ran fork/ran; unchanged"#
    )
}
as_both_users!(guide_works_as_written, [Compiler], guide());
