//! The records of pax extended headers, such as `18 path=some/name\n`. The number is the length of
//! the record.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use dfs_proto::types::Timestamp;

use super::header::{bad_number, invalid};

/// Maximum number of distinct keys in a header. No inode can have this many extended attributes.
const KEYS_MAX: usize = 1 << 15;

pub(crate) type RecordMap = BTreeMap<Vec<u8>, Vec<u8>>;

/// The records that apply to one member.
#[derive(Default)]
pub(crate) struct Records {
    pub local: RecordMap,
    pub global: Rc<RecordMap>,
}

impl Records {
    /// An empty value counts as absent: it is how a member cancels a global record.
    pub(crate) fn get(&self, key: &str) -> Option<&[u8]> {
        let value = self.local.get(key.as_bytes()).or_else(|| self.global.get(key.as_bytes()))?;
        Some(&value[..]).filter(|value| !value.is_empty())
    }

    pub(crate) fn number<T: TryFrom<i128>>(&self, key: &str) -> io::Result<Option<T>> {
        self.get(key).map(|text| decimal(text).ok_or_else(|| bad_number(key))).transpose()
    }

    pub(crate) fn time(&self, key: &str) -> io::Result<Option<Timestamp>> {
        let parse = |text| parse_time(std::str::from_utf8(text).ok()?);
        self.get(key).map(|text| parse(text).ok_or_else(|| bad_number(key))).transpose()
    }

    /// Returns the records whose keys start with `prefix`, with the prefix removed from each key.
    pub(crate) fn with_prefix(&self, prefix: &str) -> BTreeMap<&[u8], &[u8]> {
        let all = self.global.iter().chain(&self.local);
        all.filter_map(|(key, value)| Some((key.strip_prefix(prefix.as_bytes())?, &value[..])))
            .collect()
    }
}

pub(crate) fn decimal<T: TryFrom<i128>>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse::<i128>().ok()?.try_into().ok()
}

/// Adds the records in `text` to `records`, up to the first malformed one.
pub(crate) fn parse(mut text: &[u8], records: &mut RecordMap) -> io::Result<()> {
    // Some writers include padding in the size of the header.
    while text.first().is_some_and(|byte| *byte != 0) {
        let (key, value) = take_record(&mut text).ok_or_else(|| invalid("malformed pax header"))?;
        if records.len() == KEYS_MAX {
            return Err(invalid("too many pax records"));
        }
        if matches!(key, b"GNU.sparse.offset" | b"GNU.sparse.numbytes") {
            // Sparse format 0.0 repeats these keys for each data range. Convert them to format 0.1,
            // which lists all the numbers in one record.
            let map = records.entry(b"GNU.sparse.map".to_vec()).or_default();
            map.extend((!map.is_empty()).then_some(b','));
            map.extend(value);
        } else {
            records.insert(key.to_vec(), value.to_vec());
        }
    }
    Ok(())
}

/// Removes the first record from `text`, and returns its key and value.
fn take_record<'t>(text: &mut &'t [u8]) -> Option<(&'t [u8], &'t [u8])> {
    let digits = text.trim_ascii_start();
    let space = text.len() - digits.len() + digits.iter().position(u8::is_ascii_whitespace)?;
    let length: usize = decimal(text[..space].trim_ascii_start())?;
    let record = text.get(space..length)?.strip_suffix(b"\n")?.trim_ascii_start();
    let equals = record.iter().position(|&byte| byte == b'=')?;
    *text = &text[length..];
    Some((&record[..equals], &record[equals + 1..]))
}

/// Encodes a pax record. Its length prefix counts its own digits.
pub(crate) fn encode(key: &[u8], value: &[u8]) -> Vec<u8> {
    let rest = key.len() + value.len() + " =\n".len();
    let mut length = rest;
    while length != rest + length.to_string().len() {
        length = rest + length.to_string().len();
    }
    [length.to_string().as_bytes(), b" ", key, b"=", value, b"\n"].concat()
}

/// Parses a Unix time with an optional decimal fraction, rounding down. Like GNU tar, ignores what
/// follows the number, such as the exponent that Python writes for extreme values.
fn parse_time(text: &str) -> Option<Timestamp> {
    const NANOS: i128 = 1_000_000_000;
    let number = text.split(|c: char| !c.is_ascii_digit() && c != '-' && c != '.').next()?;
    let (whole, decimals) = number.split_once('.').unwrap_or((number, ""));
    let seconds: i64 = whole.parse().ok()?;
    let mut fraction = i128::from(format!("{decimals:0<9.9}").parse::<u32>().ok()?);
    if whole.starts_with('-') {
        fraction = -fraction - i128::from(decimals.bytes().skip(9).any(|digit| digit != b'0'));
    }
    let nanos = i128::from(seconds) * NANOS + fraction;
    let seconds = nanos.div_euclid(NANOS).try_into().ok()?;
    Some(Timestamp { seconds, nanos: nanos.rem_euclid(NANOS) as u32 })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &[u8]) -> io::Result<RecordMap> {
        let mut records = RecordMap::new();
        parse(text, &mut records).map(|()| records)
    }

    #[test]
    fn pax_records_may_contain_newlines() {
        let records = parsed(b"12 path=a\nb\n21 SCHILY.xattr.u=\n=\n\0\0").unwrap();
        assert_eq!(records[&b"path"[..]], b"a\nb");
        assert_eq!(records[&b"SCHILY.xattr.u"[..]], b"\n=");
        for malformed in
            [&b"12 path=a\n"[..], b"x", b"5 a\n", b"99999999999999999999999 a=b\n", b"2 a=b\n"]
        {
            assert!(parsed(malformed).is_err(), "{malformed:?}");
        }
    }

    #[test]
    fn number_of_keys_is_limited() {
        for count in [KEYS_MAX - 1, KEYS_MAX, KEYS_MAX + 1] {
            let text = (0..count).flat_map(|key| encode(key.to_string().as_bytes(), b""));
            assert_eq!(parsed(&text.collect::<Vec<_>>()).is_ok(), count <= KEYS_MAX);
        }
    }

    #[test]
    fn record_length_includes_its_digits() {
        for length in [0, 1, 85, 90, 91, 92, 93, 94, 95, 985, 990, 991, 992, 9990] {
            let record = encode(b"key", &vec![b'x'; length]);
            let text = String::from_utf8(record).unwrap();
            assert_eq!(text.split_once(' ').unwrap().0, text.len().to_string());
        }
    }

    #[test]
    fn parses_fractional_times() {
        let at = |seconds, nanos| Some(Timestamp { seconds, nanos });
        assert_eq!(parse_time("12"), at(12, 0));
        assert_eq!(parse_time("12.5"), at(12, 500_000_000));
        assert_eq!(parse_time("-1.5"), at(-2, 500_000_000));
        assert_eq!(parse_time("1.0000000019"), at(1, 1));
        assert_eq!(parse_time("x"), None);
    }
}
