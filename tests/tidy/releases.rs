//! Checks that `tests/releases.txt` is complete, and that each release in it has its records.

use dfs_proto::level::{Level, OLDEST_RELEASE};

use super::{assert_none, document, root};

struct Release {
    version: String,
    level: u16,
    commit: String,
}

fn releases() -> Vec<Release> {
    let parse = |line: &str| {
        let [version, level, commit] = line.split(' ').collect::<Vec<_>>()[..] else {
            panic!("expected a version, a level and a commit: {line:?}")
        };
        let level = level.parse().expect("a protocol level");
        Release { version: version.into(), level, commit: commit.into() }
    };
    // Scripts read the last line, so comments may appear only at the top.
    let list = document("tests/releases.txt");
    list.lines().skip_while(|line| line.starts_with('#')).map(parse).collect()
}

#[test]
fn only_the_newest_level_can_be_unreleased() {
    let levels: Vec<u16> = releases().iter().map(|release| release.level).collect();

    assert!(levels.is_sorted(), "{levels:?}");
    let last = levels.last().copied();
    let is_supported =
        last == Some(Level::OLDEST.number()) && Level::OWN.number() == Level::OLDEST.number() + 1;
    assert!(
        is_supported,
        "the levels must be the last release's and the next; see CONTRIBUTING.md"
    );
}

#[test]
fn the_oldest_supported_release_is_named_alike_everywhere() {
    let Release { version, level, .. } = releases().pop().expect("a release");

    assert_eq!(version, OLDEST_RELEASE);
    let settings = format!("\noldest_level={level}\noldest_release={version}\n");
    assert!(document("examples/deploy/package/preinst").contains(&settings));
}

#[test]
fn every_release_has_its_records() {
    let mut findings = Vec::new();
    for Release { version, level, commit } in releases() {
        let mut records =
            vec![format!("tests/saves/{level}{}", if level < 22 { "" } else { "-full" })];
        if level >= Level::OLDEST.number() {
            records.extend(["logs", "bodies"].map(|kind| format!("tests/frozen/{level}.{kind}")));
        }
        let missing = records.into_iter().filter(|path| !root().join(path).exists());
        findings.extend(missing.map(|path| format!("{version} ({commit}): {path}")));
    }
    assert_none(findings, "records are missing; see the checklist in .github/CONTRIBUTING.md");
}
