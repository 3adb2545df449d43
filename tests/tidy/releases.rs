//! Checks that `tests/releases.txt` is complete, and that each release in it has its records.

use dfs_proto::level::Level;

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
    assert_eq!(levels[0], Level::FIRST.number());
    let previous = Level::OWN.number() - 1;
    assert!(levels.contains(&previous), "tests/releases.txt has no release of level {previous}");
}

#[test]
fn every_release_has_its_records() {
    let exists = |path: String| root().join(path).exists();
    let notes = document("src/doc/operations/upgrading.md")
        + &document("src/doc/operations/older-releases.md");

    let mut findings = Vec::new();
    for Release { version, level, commit } in releases() {
        let is_frozen = |extension: &str| exists(format!("tests/frozen/{level}.{extension}"));
        for (record, is_present) in [
            ("log entries", is_frozen("logs") || is_frozen("entries")),
            ("messages", is_frozen("bodies") || is_frozen("messages")),
            (
                "save",
                exists(format!("tests/saves/{level}{}", if level < 22 { "" } else { "-full" })),
            ),
            ("upgrade notes", notes.contains(&format!("\n## {version} "))),
        ] {
            if !is_present {
                findings.push(format!("{version} ({commit}): {record}"));
            }
        }
    }
    assert_none(findings, "records are missing; see the checklist in .github/CONTRIBUTING.md");
}
