//! `dfs ls`: lists a directory, optionally with attributes and the nodes that store each file.

use dfs_proto::cluster::map::ClusterMap;
use dfs_proto::status::Status;
use dfs_proto::types::{Attributes, FileKind};
use serde_json::Value;

use crate::failure::Failure;
use crate::host::accounts::Accounts;
use crate::names::shown_bytes;
use crate::output::format::{attributes_json, mode_text, put_name, short_size_text};
use crate::output::locations::{Holder, Locations};
use crate::output::{date, print_either};
use crate::store::{Store, TreePath};

/// One line of `ls`.
#[derive(Clone, Debug)]
struct Entry {
    name: Vec<u8>,
    attributes: Attributes,
    /// Set only with `--where`.
    locations: Option<Locations>,
}

pub(crate) fn run(
    store: &Store,
    path: &TreePath,
    with_holders: bool,
    long: bool,
    json: bool,
) -> Result<(), Failure> {
    let attributes = store.find(path)?;
    let map = if with_holders { Some(store.map()?) } else { None };
    let failed = |status| Failure::status(path.display(), status);
    let found: Vec<(Vec<u8>, Attributes)> = if attributes.kind == FileKind::Directory {
        // Current attributes may have to come from the mounts that are writing the files. Skip that
        // when only names are printed.
        let entries = if long || with_holders || json {
            store.current_entries(attributes.ino)
        } else {
            store.entries(attributes.ino)
        };
        entries
            .map_err(failed)?
            .into_iter()
            .map(|entry| (entry.name.as_bytes().to_vec(), entry.attributes))
            .collect()
    } else {
        vec![(path.display().as_bytes().to_vec(), attributes)]
    };
    let mut listing = Vec::with_capacity(found.len());
    for (name, attributes) in found {
        let locations = match &map {
            Some(map) => match locations(store, &attributes, map) {
                // The entry was removed after the directory was read.
                Err(Status::NotFound | Status::Stale) => continue,
                result => Some(result.map_err(failed)?),
            },
            None => None,
        };
        listing.push(Entry { name, attributes, locations });
    }
    listing.sort_by(|a, b| a.name.cmp(&b.name));
    let text = || {
        if long {
            long_listing_text(&listing, &mut Accounts::default())
        } else {
            listing_text(&listing)
        }
    };
    print_either(json, || listing_json(&listing), text)
}

fn locations(
    store: &Store,
    attributes: &Attributes,
    map: &ClusterMap,
) -> Result<Locations, Status> {
    if attributes.kind != FileKind::File {
        return Ok(Locations::default());
    }
    store.locate(attributes, map).map(|extents| Locations::of(&extents))
}

/// Formats one name per line. With `--where`, a tab and the holders follow the name.
fn listing_text(entries: &[Entry]) -> Vec<u8> {
    let mut out = Vec::new();
    entries.iter().for_each(|entry| write_entry(&mut out, entry));
    out
}

fn write_entry(out: &mut Vec<u8>, entry: &Entry) {
    out.extend(shown_bytes(&entry.name));
    if let Some(locations) = &entry.locations {
        out.push(b'\t');
        out.extend_from_slice(locations.text().as_bytes());
    }
    out.push(b'\n');
}

/// Like [`listing_text`], with the columns of `ls -lh` before each name.
fn long_listing_text(entries: &[Entry], accounts: &mut Accounts) -> Vec<u8> {
    let now = date::now();
    let columns = |entry: &Entry| {
        let a = &entry.attributes;
        let size = match a.kind {
            FileKind::CharDevice | FileKind::BlockDevice => {
                format!("{}, {}", libc::major(a.rdev.into()), libc::minor(a.rdev.into()))
            }
            _ => short_size_text(a.size),
        };
        [a.links.to_string(), accounts.user(a.uid), accounts.group(a.gid), size]
    };
    let rows: Vec<[String; 4]> = entries.iter().map(columns).collect();
    let [links, user, group, size] =
        std::array::from_fn(|at| rows.iter().map(|row| row[at].len()).max().unwrap_or(0));
    let mut out = Vec::new();
    for (entry, row) in entries.iter().zip(&rows) {
        let line = format!(
            "{} {:>links$} {:user$} {:group$} {:>size$} {} ",
            mode_text(&entry.attributes),
            row[0],
            row[1],
            row[2],
            row[3],
            date::short(entry.attributes.mtime, now)
        );
        out.extend_from_slice(line.as_bytes());
        write_entry(&mut out, entry);
    }
    out
}

fn listing_json(entries: &[Entry]) -> Value {
    let to_json = |entry: &Entry| {
        let mut value = attributes_json(&entry.attributes);
        put_name(&mut value, "name", &entry.name);
        if let Some(locations) = &entry.locations {
            value["holders"] = locations.holders.iter().map(Holder::json).collect();
            value["lost"] = locations.is_lost.into();
        }
        value
    };
    entries.iter().map(to_json).collect()
}
