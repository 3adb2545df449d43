//! `dfs stat`: shows the attributes of a file or directory, and who holds locks on it.

use dfs_proto::types::Attributes;
use serde_json::Value;

use crate::commands::sessions::{holder_text, lock_json, session_json};
use crate::failure::Failure;
use crate::host::accounts::Accounts;
use crate::names::shown;
use crate::output::format::{attributes_json, kind_text, mode_text, size_text, time_text};
use crate::output::{date, print_either};
use crate::store::{Store, TreePath};

pub(crate) fn run(store: &Store, path: &TreePath, json: bool) -> Result<(), Failure> {
    let found = store.find(path)?;
    // The lookup has recalled any write delegation, so the leader knows the locks granted under it,
    // unless its holder is silent.
    let holders = store
        .sessions(Some(found.ino))
        .map_err(|status| Failure::status(path.display(), status))?;
    let locks: Vec<_> = holders
        .iter()
        .flat_map(|holder| holder.locks.iter().map(move |lock| (holder, lock)))
        .collect();
    let as_json = || {
        let locks = locks.iter().map(|(holder, lock)| {
            let mut value = lock_json(lock);
            value["holder"] = session_json(holder);
            value
        });
        let mut value = stat_json(path.display(), &found);
        value["locks"] = locks.collect::<Value>();
        let silent = holders.iter().filter(|holder| !holder.is_reachable);
        value["silent"] = silent.map(session_json).collect();
        value
    };
    let as_text = || {
        let mut text = stat_text(&shown(path.display()), &found, &mut Accounts::default());
        for (holder, lock) in &locks {
            text += &format!("lock   {}\n", holder_text(holder, lock));
        }
        text
    };
    print_either(json, as_json, as_text)
}

/// Formats one attribute per line.
fn stat_text(path: &str, attributes: &Attributes, accounts: &mut Accounts) -> String {
    let a = attributes;
    let size = if a.size < 1024 { String::new() } else { format!(" ({})", size_text(a.size)) };
    let mut out = format!(
        "path   {path}\nkind   {}\nsize   {}{size}\nino    {}\n",
        kind_text(a.kind),
        a.size,
        a.ino.0
    );
    let owner = format!("{}:{}", accounts.user(a.uid), accounts.group(a.gid));
    out += &format!(
        "mode   {:04o} ({})\nowner  {}:{} ({owner})\nlinks  {}\nblocks {}\n",
        a.mode,
        mode_text(a),
        a.uid,
        a.gid,
        a.links,
        a.blocks
    );
    out += &format!(
        "atime  {}\nmtime  {}\nctime  {}\n",
        date::full(a.atime),
        date::full(a.mtime),
        date::full(a.ctime)
    );
    out
}

fn stat_json(path: &str, attributes: &Attributes) -> Value {
    let mut value = attributes_json(attributes);
    value["path"] = path.into();
    value["blocks"] = attributes.blocks.into();
    value["atime"] = time_text(attributes.atime).into();
    value["ctime"] = time_text(attributes.ctime).into();
    value
}
