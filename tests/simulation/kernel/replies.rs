//! Converts replies of the `Fs` to the parts that the kernel model uses.

use std::time::Duration;

use bytes::Bytes;
use dfs_mount::fs::requests::{CachePolicy, ContentCache, Handle, Listing, Reply};
use dfs_proto::status::Status;
use dfs_proto::types::Attributes;

/// The result of a lookup.
pub struct LookupResult {
    /// `None` if the directory has no entry with this name.
    pub attributes: Option<Attributes>,
    /// How long the kernel may cache the name.
    pub name_lifetime: Duration,
    /// How long the kernel may cache the attributes.
    pub attributes_lifetime: Duration,
}

pub struct Opened {
    pub handle: Handle,
    /// Reads and writes bypass the page cache.
    pub direct: bool,
    /// The kernel keeps the pages that it has cached.
    pub keep: bool,
}

/// An entry of a listing.
pub struct ListedEntry {
    pub name: Vec<u8>,
    /// The position after this entry.
    pub next: u64,
    /// `None` for `.` and `..`, which the kernel does not cache.
    pub found: Option<LookupResult>,
}

pub fn entry((reply, policy): (Reply, CachePolicy)) -> Result<LookupResult, Status> {
    match reply {
        Reply::Entry(attributes) => Ok(LookupResult {
            attributes: Some(attributes),
            name_lifetime: policy.entry,
            attributes_lifetime: policy.attributes,
        }),
        Reply::Absent => Ok(LookupResult {
            attributes: None,
            name_lifetime: policy.entry,
            attributes_lifetime: Duration::ZERO,
        }),
        Reply::Error(status) => Err(status),
        other => panic!("expected an entry, got {other:?}"),
    }
}

pub fn attributes((reply, policy): (Reply, CachePolicy)) -> Result<(Attributes, Duration), Status> {
    match reply {
        Reply::Attributes(attributes) => Ok((attributes, policy.attributes)),
        Reply::Error(status) => Err(status),
        other => panic!("expected attributes, got {other:?}"),
    }
}

pub fn data(reply: Reply) -> Result<Bytes, Status> {
    match reply {
        Reply::Bytes(bytes) => Ok(bytes),
        Reply::Error(status) => Err(status),
        other => panic!("expected data, got {other:?}"),
    }
}

fn to_opened(handle: Handle, policy: &CachePolicy) -> Opened {
    Opened {
        handle,
        direct: policy.content == ContentCache::Bypass,
        keep: policy.content == ContentCache::Keep,
    }
}

pub fn opened((reply, policy): (Reply, CachePolicy)) -> Result<Opened, Status> {
    match reply {
        Reply::Opened(handle) => Ok(to_opened(handle, &policy)),
        Reply::Error(status) => Err(status),
        other => panic!("expected a handle, got {other:?}"),
    }
}

pub fn created((reply, policy): (Reply, CachePolicy)) -> Result<(LookupResult, Opened), Status> {
    match reply {
        Reply::Created(handle, attributes) => {
            // The `fuser` crate's create reply has a single cache lifetime for the dentry and the
            // attributes.
            let lifetime = policy.entry.min(policy.attributes);
            let found = LookupResult {
                attributes: Some(attributes),
                name_lifetime: lifetime,
                attributes_lifetime: lifetime,
            };
            Ok((found, to_opened(handle, &policy)))
        }
        Reply::Error(status) => Err(status),
        other => panic!("expected a created file, got {other:?}"),
    }
}

pub fn listed(listing: &Listing, policy: &CachePolicy) -> Vec<ListedEntry> {
    let mut lifetimes = policy.entries.iter().copied();
    let convert = |entry: dfs_mount::fs::requests::ListingEntry<'_>| {
        let found = (!entry.dot).then(|| {
            let lifetime = lifetimes.next().unwrap_or_default();
            LookupResult {
                attributes: Some(entry.attributes),
                name_lifetime: lifetime,
                attributes_lifetime: lifetime,
            }
        });
        ListedEntry { name: entry.name.to_vec(), next: entry.next, found }
    };
    listing.iter().map(convert).collect()
}
