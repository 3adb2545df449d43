//! POSIX ACLs in the text form used in tar archives, such as
//! `user::rw-,user:1000:r--,group::r--,mask::r--`.

use bytes::Bytes;
use dfs_proto::posix::acl::{Acl, Entry, Tag, UNDEFINED_ID};
use dfs_runtime::escapes::unescape;

use super::accounts::{Account, Accounts};

/// The longest ACL text accepted. Enough for the 511 ACL entries that an inode can have.
const TEXT_BYTES_MAX: usize = 64 << 10;

/// Returns the value of the ACL's extended attribute, and the names of unknown accounts, whose
/// entries are left out. Returns `None` on invalid syntax. The cluster validates the rest.
pub(crate) fn from_text(text: &[u8], accounts: &mut Accounts) -> Option<(Bytes, Vec<String>)> {
    if text.len() > TEXT_BYTES_MAX {
        return None;
    }
    let text = String::from_utf8_lossy(text);
    let lines = text.split(['\n', '\0']).filter_map(|line| line.split('#').next());
    let mut entries = Vec::new();
    let mut unknown = Vec::new();
    for entry in lines.flat_map(|line| line.split(',')) {
        let fields: Vec<&str> = entry.split(':').map(str::trim).collect();
        // Solaris omits the empty name of `mask` and `other`. star and bsdtar append the ID.
        let (word, name, letters, number) = match fields[..] {
            [""] => continue,
            [word, letters] | [word, letters, ""] => (word, "", letters, ""),
            [word, name, letters] => (word, name, letters, name),
            [word, name, letters, number] => (word, name, letters, number),
            _ => return None,
        };
        let mut id = |kind| {
            let named = name.parse().ok().or_else(|| accounts.id(kind, &unescape(name.as_bytes())));
            named.or(number.parse().ok())
        };
        let (tag, id) = match (word, name) {
            ("user" | "u", "") => (Tag::Owner, Some(UNDEFINED_ID)),
            ("user" | "u", _) => (Tag::User, id(Account::User)),
            ("group" | "g", "") => (Tag::OwningGroup, Some(UNDEFINED_ID)),
            ("group" | "g", _) => (Tag::Group, id(Account::Group)),
            ("mask" | "m", "") => (Tag::Mask, Some(UNDEFINED_ID)),
            ("other" | "o", "") => (Tag::Other, Some(UNDEFINED_ID)),
            _ => return None,
        };
        let mut letters = letters.chars().filter(|letter| *letter != '-');
        let bits = letters.try_fold(0, |bits, letter| Some(bits | 1 << "xwr".find(letter)?))?;
        match id {
            Some(id) => entries.push(Entry { tag, id, permissions: bits }),
            None => unknown.push(name.to_string()),
        }
    }

    entries.sort_unstable_by_key(|entry| (entry.tag as u16, entry.id, entry.permissions));
    Some((Acl::encode(&entries).into(), unknown))
}

pub(crate) fn to_text(acl: &Acl) -> String {
    let entries = acl.entries().iter().map(|&Entry { tag, id, permissions }| {
        let word = match tag {
            Tag::Owner | Tag::User => "user",
            Tag::OwningGroup | Tag::Group => "group",
            Tag::Mask => "mask",
            Tag::Other => "other",
        };
        let id = if tag.is_named() { id.to_string() } else { String::new() };
        let bit = |bit: u16, letter: char| if permissions & bit != 0 { letter } else { '-' };
        format!("{word}:{id}:{}{}{}", bit(4, 'r'), bit(2, 'w'), bit(1, 'x'))
    });
    entries.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Option<(Bytes, Vec<String>)> {
        from_text(text.as_bytes(), &mut Accounts::default())
    }

    #[test]
    fn parses_and_formats_tar_acls() {
        let text = "user::rw-,user:1000:r--,group::r-x,group:5:---,mask::rwx,other::---";
        let (acl, _) = parse(text).unwrap();
        assert_eq!(acl.len(), 4 + 6 * 8);
        assert_eq!(acl[4..20], [1, 0, 6, 0, 255, 255, 255, 255, 2, 0, 4, 0, 0xe8, 3, 0, 0]);
        assert_eq!(to_text(&Acl::parse(&acl).unwrap().unwrap()), text);
        for same in [
            "other::---\nmask::rwx\ngroup:5:---\ngroup::r-x\nuser:1000:r-- # a, b\nuser::rw-\n",
            "user::rw-,user:unknown:r--:1000,group::r-x,group:x:---:5,mask::rwx,other::---",
            "u::rw,u:1000:r,g::rx,g:5:-,mask:rwx,other:---",
        ] {
            assert_eq!(parse(same), Some((acl.clone(), Vec::new())), "{same}");
        }
        assert_eq!(parse(r"user:r\157ot:rwx:7").unwrap().0[4..], [2, 0, 7, 0, 0, 0, 0, 0]);
        let unknown = parse(&format!("{text},user:no-such-name:rwx"));
        assert_eq!(unknown, Some((acl, vec!["no-such-name".to_string()])));
        assert!(parse("nonsense").is_none() && parse("user:root").is_none());
    }
}
