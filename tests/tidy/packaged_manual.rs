//! The manual, as the packages install it.

use std::fs;
use std::process::Command;

use dfs_test_support::TempDir;

use super::{assert_none, collect, document, files, relative, root};

/// Whether the page has a heading to which GitHub gives this anchor.
fn has_anchor(page: &str, anchor: &str) -> bool {
    let is_dropped = |letter: char| !letter.is_alphanumeric() && !" -_".contains(letter);
    let mut headings = page.lines().filter(|line| line.starts_with('#'));
    headings.any(|it| it.replace(is_dropped, "").trim().replace(' ', "-").to_lowercase() == anchor)
}

#[test]
fn has_no_dead_links() {
    let manual = TempDir::new();
    let mut install = Command::new(root().join("examples/deploy/package/manual"));
    assert!(install.arg(manual.path()).status().unwrap().success());
    for file in ["README.md", "examples/read_save.py", "examples/deploy/monitoring/alerts.yml"] {
        assert!(manual.path().join(file).exists(), "{file}");
    }
    let (mut installed, mut findings) = (Vec::new(), Vec::new());
    collect(manual.path(), &mut installed);
    for page in installed.iter().filter(|path| path.extension().is_some_and(|it| it == "md")) {
        let text = fs::read_to_string(page).unwrap();
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains(':')) {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if path.is_empty() { page.clone() } else { page.with_file_name(path) };
            let is_alive = match anchor {
                "" => target.exists(),
                _ => fs::read_to_string(target).is_ok_and(|text| has_anchor(&text, anchor)),
            };
            if !is_alive {
                findings.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert_none(findings, "dead links in the packaged manual");
}

/// mdBook and the packages leave out a page that the contents do not list.
#[test]
fn contents_list_every_page() {
    let contents = document("src/doc/SUMMARY.md");
    let paths = Vec::from_iter(files().iter().map(|path| relative(path)));

    let pages = paths.iter().filter_map(|path| path.strip_prefix("src/doc/"));
    let missing = pages
        .filter(|page| page.ends_with(".md") && *page != "SUMMARY.md")
        .filter(|page| !contents.contains(&format!("]({page})")));

    assert_none(missing.map(String::from).collect(), "these pages are not in src/doc/SUMMARY.md");
}
