//! Compares the dfs entries of `/etc/fstab` with the manual's, for `dfs doctor`.

use std::path::Path;

use dfs_runtime::text::read_lossy;

use super::mount_requirements::{Finding, note};

/// The options of the manual's entry, and what happens without each.
const OPTIONS: [(&str, &str); 3] = [
    ("_netdev", "it is not ordered after the network"),
    ("nofail", "logins can wait for the cluster"),
    ("x-systemd.automount", "programs can write to the disk beneath it"),
];

pub(crate) fn check() -> Vec<Finding> {
    let table = read_lossy("/etc/fstab").unwrap_or_default();
    let mut findings = Vec::from_iter(table.lines().filter_map(check_entry));
    let generated = Path::new("/run/systemd/generator");
    if !findings.is_empty() && generated.exists() && !generated.join("dfs-mounts.service").exists()
    {
        findings.push(note(
            "a shutdown can stop dfs before its users; without the package, first copy \
             dfs-fstab-generator to /etc/systemd/system-generators",
            "sudo systemctl daemon-reload && sudo systemctl start dfs-stop-order",
        ));
    }
    findings
}

fn check_entry(line: &str) -> Option<Finding> {
    let fields = Vec::from_iter(line.split_ascii_whitespace());
    let [source, point, kind @ ("dfs" | "fuse.dfs-mount"), ref rest @ ..] = fields[..] else {
        return None;
    };
    let options = Vec::from_iter(rest.first().unwrap_or(&"defaults").split(','));
    let is_manual = options.contains(&"noauto") && !options.contains(&"x-systemd.automount");
    if source.starts_with('#') || is_manual {
        return None;
    }
    let risk = if let Some((_, risk)) = OPTIONS.iter().find(|(it, _)| !options.contains(it)) {
        risk
    } else if options.iter().any(|option| mounts_on_demand(option)) {
        "it may be unmounted when a shutdown begins, and programs then cannot save to it"
    } else {
        return Some(Finding::Passed(format!("the fstab entry for {point} is as recommended")));
    };
    let recommended = OPTIONS.map(|(option, _)| option);
    let others =
        options.into_iter().filter(|it| !recommended.contains(it) && !mounts_on_demand(it));
    let options = Vec::from_iter(recommended.into_iter().chain(others)).join(",");
    let better = format!("{source} {point} {kind} {options} 0 0");
    Some(note(
        format!("with the fstab entry for {point}, {risk}; change it to:\n       {better}"),
        "sudoedit /etc/fstab && sudo systemctl daemon-reload",
    ))
}

/// With these, `dfs-fstab-generator` does not mount at boot, and systemd starts no automount during
/// a shutdown.
fn mounts_on_demand(option: &str) -> bool {
    option == "noauto" || option.starts_with("x-systemd.idle-timeout=")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn better(line: &str) -> Option<String> {
        let Finding::Note { message, .. } = check_entry(line)? else { return None };
        Some(message.lines().last()?.trim().to_string())
    }

    #[test]
    fn suggests_the_entry_of_the_manual() {
        let mut manual = include_str!("../../doc/start/mount.md").lines();
        let entry = manual.find(|line| line.contains(" /mnt/dfs dfs ")).unwrap().trim();
        assert_eq!(better(&entry.replace(",x-systemd.automount", "")).unwrap(), entry);
        assert_eq!(
            better("a\t/my\\040data  fuse.dfs-mount").unwrap(),
            "a /my\\040data fuse.dfs-mount _netdev,nofail,x-systemd.automount,defaults 0 0"
        );
        for option in ["noauto", "x-systemd.idle-timeout=60", "x-systemd.idle-timeout=1h,noauto"] {
            let line = entry.replace("nofail", &format!("{option},nofail"));
            assert_eq!(better(&line).as_deref(), Some(entry), "{option}");
        }
        for fine in [entry, "", " #a /x dfs ro", "a /x dfs user,noauto", "a:/ /dfs nfs ro"] {
            assert_eq!(better(fine), None, "{fine}");
        }
    }
}
