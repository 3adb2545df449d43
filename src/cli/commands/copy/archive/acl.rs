//! POSIX ACLs in the Linux xattr encoding and in the text form used in tar archives, such as
//! `user::rw-,user:1000:r--,group::r--,mask::r--`.

use bytes::Bytes;

use super::accounts::{Account, Accounts};

const VERSION: u32 = 2;
const UNDEFINED_ID: u32 = u32::MAX;
/// The longest ACL text accepted. Enough for the 511 ACL entries that an inode can have.
const TEXT_BYTES_MAX: usize = 64 << 10;

/// Entry tags, in the order that Linux requires.
const OWNER: u16 = 0x01;
const USER: u16 = 0x02;
const OWNING_GROUP: u16 = 0x04;
const GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHER: u16 = 0x20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Entry {
    tag: u16,
    id: u32,
    bits: u16,
}

/// A list of ACL entries. It is not validated here: the cluster does that when the ACL is set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acl(Vec<Entry>);

impl Acl {
    pub fn from_xattr(value: &[u8]) -> Option<Acl> {
        let (entries, []) = value.strip_prefix(&VERSION.to_le_bytes())?.as_chunks::<8>() else {
            return None;
        };
        let entries = entries.iter().map(|&[tag, _, bits, _, id @ ..]| Entry {
            tag: tag.into(),
            id: u32::from_le_bytes(id),
            bits: bits.into(),
        });
        Some(Acl(entries.collect()))
    }

    pub fn to_xattr(&self) -> Bytes {
        let mut value = VERSION.to_le_bytes().to_vec();
        for Entry { tag, id, bits } in &self.0 {
            value.extend(tag.to_le_bytes());
            value.extend(bits.to_le_bytes());
            value.extend(id.to_le_bytes());
        }
        value.into()
    }

    /// Returns the ACL and the names of unknown accounts, whose entries are left out. Returns
    /// `None` on invalid syntax.
    pub fn from_text(text: &[u8], accounts: &mut Accounts) -> Option<(Acl, Vec<String>)> {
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
                let named = name.parse().ok().or_else(|| accounts.id(kind, &unquote(name)));
                named.or(number.parse().ok())
            };
            let (tag, id) = match (word, name) {
                ("user" | "u", "") => (OWNER, Some(UNDEFINED_ID)),
                ("user" | "u", _) => (USER, id(Account::User)),
                ("group" | "g", "") => (OWNING_GROUP, Some(UNDEFINED_ID)),
                ("group" | "g", _) => (GROUP, id(Account::Group)),
                ("mask" | "m", "") => (MASK, Some(UNDEFINED_ID)),
                ("other" | "o", "") => (OTHER, Some(UNDEFINED_ID)),
                _ => return None,
            };
            let mut letters = letters.chars().filter(|letter| *letter != '-');
            let bits = letters.try_fold(0, |bits, letter| Some(bits | 1 << "xwr".find(letter)?))?;
            match id {
                Some(id) => entries.push(Entry { tag, id, bits }),
                None => unknown.push(name.to_string()),
            }
        }
        entries.sort_unstable();
        Some((Acl(entries), unknown))
    }

    pub fn to_text(&self) -> String {
        let entries = self.0.iter().map(|&Entry { tag, id, bits }| {
            let word = match tag {
                OWNER | USER => "user",
                OWNING_GROUP | GROUP => "group",
                MASK => "mask",
                _ => "other",
            };
            let id = if matches!(tag, USER | GROUP) { id.to_string() } else { String::new() };
            let bit = |bit: u16, letter: char| if bits & bit != 0 { letter } else { '-' };
            format!("{word}:{id}:{}{}{}", bit(4, 'r'), bit(2, 'w'), bit(1, 'x'))
        });
        entries.collect::<Vec<_>>().join(",")
    }

    /// The permission bits that correspond to this ACL.
    pub fn mode(&self) -> u16 {
        self.0.iter().filter_map(|entry| Some(entry.bits << self.shift(entry.tag)?)).sum()
    }

    /// Returns the ACL as chmod(2) would leave it.
    pub fn with_mode(&self, mode: u16) -> Acl {
        let entries = self.0.iter().map(|&entry| match self.shift(entry.tag) {
            Some(shift) => Entry { bits: mode >> shift & 0o7, ..entry },
            None => entry,
        });
        Acl(entries.collect())
    }

    /// The position of an entry's bits in the mode, if they appear there.
    fn shift(&self, tag: u16) -> Option<u16> {
        match tag {
            OWNER => Some(6),
            MASK => Some(3),
            OWNING_GROUP if self.0.iter().all(|entry| entry.tag != MASK) => Some(3),
            OTHER => Some(0),
            _ => None,
        }
    }
}

/// Decodes libacl's escapes, as in `CORP\\domain\040users`.
fn unquote(name: &str) -> Vec<u8> {
    let mut rest = name.as_bytes();
    let mut bytes = Vec::new();
    loop {
        let (byte, length) = match *rest {
            [] => return bytes,
            [b'\\', b'\\', ..] => (b'\\', 2),
            [b'\\', a @ b'0'..=b'3', b @ b'0'..=b'7', c @ b'0'..=b'7', ..] => {
                ((a & 7) << 6 | (b & 7) << 3 | c & 7, 4)
            }
            [byte, ..] => (byte, 1),
        };
        bytes.push(byte);
        rest = &rest[length..];
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Option<(Acl, Vec<String>)> {
        Acl::from_text(text.as_bytes(), &mut Accounts::default())
    }

    #[test]
    fn parses_and_formats_tar_acls() {
        let text = "user::rw-,user:1000:r--,group::r-x,group:5:---,mask::rwx,other::---";
        let (acl, _) = parse(text).unwrap();
        let value = acl.to_xattr();
        assert_eq!(value.len(), 4 + 6 * 8);
        assert_eq!(value[4..20], [1, 0, 6, 0, 255, 255, 255, 255, 2, 0, 4, 0, 0xe8, 3, 0, 0]);
        assert_eq!(Acl::from_xattr(&value).unwrap().to_text(), text);
        for same in [
            "other::---\nmask::rwx\ngroup:5:---\ngroup::r-x\nuser:1000:r-- # a, b\nuser::rw-\n",
            "user::rw-,user:unknown:r--:1000,group::r-x,group:x:---:5,mask::rwx,other::---",
            "u::rw,u:1000:r,g::rx,g:5:-,mask:rwx,other:---",
        ] {
            assert_eq!(parse(same), Some((acl.clone(), Vec::new())), "{same}");
        }
        assert_eq!(parse(r"user:r\157ot:rwx:7").unwrap().0.to_text(), "user:0:rwx");
        let unknown = parse(&format!("{text},user:no-such-name:rwx"));
        assert_eq!(unknown, Some((acl, vec!["no-such-name".to_string()])));
        assert!(parse("nonsense").is_none() && parse("user:root").is_none());
        assert!(Acl::from_xattr(b"x").is_none());
    }
}
