//! Formatting helpers shared by the commands: file attributes, sizes, durations and tables.

use std::ops::Range;
use std::time::Duration;

use dfs_proto::types::{Attributes, FileKind, Timestamp};
use serde_json::{Value, json};

/// Adds a name to a JSON object. Names may be any bytes, but JSON is UTF-8. A name that is not
/// UTF-8 gets replacement characters, and its exact bytes are added as `<key>_hex`.
pub(crate) fn put_name(value: &mut Value, key: &str, name: &[u8]) {
    value[key] = String::from_utf8_lossy(name).into();
    if std::str::from_utf8(name).is_err() {
        value[format!("{key}_hex")] =
            name.iter().map(|byte| format!("{byte:02x}")).collect::<String>().into();
    }
}

pub(crate) fn attributes_json(attributes: &Attributes) -> Value {
    json!({
        "kind": kind_text(attributes.kind),
        "ino": attributes.ino.0,
        "mode": format!("{:04o}", attributes.mode),
        "uid": attributes.uid,
        "gid": attributes.gid,
        "links": attributes.links,
        "size": attributes.size,
        "mtime": time_text(attributes.mtime),
    })
}

pub(crate) fn kind_text(kind: FileKind) -> &'static str {
    match kind {
        FileKind::File => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "symlink",
        FileKind::Fifo => "fifo",
        FileKind::Socket => "socket",
        FileKind::CharDevice => "char-device",
        FileKind::BlockDevice => "block-device",
    }
}

/// Formats the file type and permissions like `ls -l`.
pub(crate) fn mode_text(attributes: &Attributes) -> String {
    let mut text = String::from(match attributes.kind {
        FileKind::File => "-",
        FileKind::Directory => "d",
        FileKind::Symlink => "l",
        FileKind::Fifo => "p",
        FileKind::Socket => "s",
        FileKind::CharDevice => "c",
        FileKind::BlockDevice => "b",
    });
    let has = |bit: u16| attributes.mode & bit != 0;
    for (shift, special, mark) in [(6, 0o4000, 's'), (3, 0o2000, 's'), (0, 0o1000, 't')] {
        text.push(if has(4 << shift) { 'r' } else { '-' });
        text.push(if has(2 << shift) { 'w' } else { '-' });
        text.push(match (has(1 << shift), has(special)) {
            (true, true) => mark,
            (false, true) => mark.to_ascii_uppercase(),
            (true, false) => 'x',
            (false, false) => '-',
        });
    }
    text
}

/// Seconds since 1970 with nanoseconds, as `stat -c %.Y` prints them.
pub(crate) fn time_text(time: Timestamp) -> String {
    // `time.nanos` counts forward even before 1970: -0.5 s is stored as -1 s plus 0.5 s.
    let nanos = i128::from(time.seconds) * 1_000_000_000 + i128::from(time.nanos);
    let sign = if nanos < 0 { "-" } else { "" };
    format!("{sign}{}.{:09}", nanos.abs() / 1_000_000_000, nanos.abs() % 1_000_000_000)
}

/// Formats a size with a binary unit: `980B`, `1.5KiB`.
pub(crate) fn size_text(bytes: u64) -> String {
    const UNITS: [&str; 5] = ["KiB", "MiB", "GiB", "TiB", "PiB"];
    if bytes < 1024 {
        return format!("{bytes}B");
    }
    let mut value = bytes as f64 / 1024.0;
    let mut unit = 0;
    while value >= 1024.0 && unit + 1 < UNITS.len() {
        value /= 1024.0;
        unit += 1;
    }
    format!("{value:.1}{}", UNITS[unit])
}

/// Formats a file count and total size: `2 files (1.5KiB)`.
pub(crate) fn files_text(files: u64, bytes: u64) -> String {
    let noun = if files == 1 { "file" } else { "files" };
    format!("{files} {noun} ({})", size_text(bytes))
}

/// Formats a size like `ls -h`, rounding up: `980`, `1.5K`, `12M`.
pub(crate) fn short_size_text(bytes: u64) -> String {
    if bytes < 1024 {
        return bytes.to_string();
    }
    let mut unit = 1;
    while bytes.div_ceil(1 << (10 * unit)) >= 1024 {
        unit += 1;
    }
    let character = char::from(b"BKMGTPE"[unit]);
    let tenths = (u128::from(bytes) * 10).div_ceil(1 << (10 * unit));
    if tenths < 100 {
        format!("{}.{}{character}", tenths / 10, tenths % 10)
    } else {
        format!("{}{character}", bytes.div_ceil(1 << (10 * unit)))
    }
}

/// Formats a duration: `80ms`, `2.5s`, `3m20s`, `4h05m`.
pub(crate) fn duration_text(duration: Duration) -> String {
    let seconds = duration.as_secs();
    match seconds {
        0 => format!("{}ms", duration.as_millis()),
        1..60 => format!("{:.1}s", duration.as_secs_f64()),
        60..3600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        _ => format!("{}h{:02}m", seconds / 3600, seconds / 60 % 60),
    }
}

/// Formats rows as left-aligned columns, separated by two spaces.
pub(crate) fn table(rows: &[Vec<String>]) -> String {
    aligned_table(rows, 0..0)
}

/// Like [`table`], but right-aligns the given range of columns.
pub(crate) fn aligned_table(rows: &[Vec<String>], right_aligned: Range<usize>) -> String {
    let widths: Vec<usize> = (0..rows.first().map_or(0, Vec::len))
        .map(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0))
        .collect();
    let mut text = String::new();
    for row in rows {
        let mut line = String::new();
        for (column, (cell, width)) in row.iter().zip(&widths).enumerate() {
            let cell = crate::names::shown(cell);
            if right_aligned.contains(&column) {
                line += &format!("{cell:>width$}  ");
            } else {
                line += &format!("{cell:width$}  ");
            }
        }
        text += line.trim_end();
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_use_the_largest_fitting_unit() {
        for (bytes, text) in [
            (0, "0B"),
            (1023, "1023B"),
            (1024, "1.0KiB"),
            (1536 << 10, "1.5MiB"),
            (3 << 40, "3.0TiB"),
        ] {
            assert_eq!(size_text(bytes), text);
        }
    }

    #[test]
    fn short_sizes_match_ls() {
        // Expected: `truncate -s SIZE f; ls -lh f`.
        for (bytes, text) in [
            (0, "0"),
            (1023, "1023"),
            (1024, "1.0K"),
            (1025, "1.1K"),
            (10_137, "9.9K"),
            (10_200, "10K"),
            (1_047_552, "1023K"),
            (1_047_553, "1.0M"),
            (1 << 40, "1.0T"),
            (u64::MAX, "16E"),
        ] {
            assert_eq!(short_size_text(bytes), text, "{bytes}");
        }
    }

    #[test]
    fn durations_use_two_units_at_most() {
        for (millis, text) in
            [(80, "80ms"), (2500, "2.5s"), (200_000, "3m20s"), (14_700_000, "4h05m")]
        {
            assert_eq!(duration_text(Duration::from_millis(millis)), text);
        }
    }

    #[test]
    fn times_are_signed_decimals() {
        for (seconds, nanos, text) in [
            (0, 0, "0.000000000"),
            (1, 5, "1.000000005"),
            (-1, 0, "-1.000000000"),
            (-1, 500_000_000, "-0.500000000"),
            (-2, 750_000_000, "-1.250000000"),
            (i64::MIN, 0, "-9223372036854775808.000000000"),
        ] {
            assert_eq!(time_text(Timestamp { seconds, nanos }), text);
        }
    }

    #[test]
    fn tables_line_up() {
        let rows = [
            vec!["A".to_string(), "LONG".to_string()],
            vec!["wide cell".to_string(), "x".to_string()],
        ];
        assert_eq!(table(&rows), "A          LONG\nwide cell  x\n");
    }

    #[test]
    fn names_that_are_not_utf8_survive_json() {
        let mut value = json!({});
        put_name(&mut value, "name", b"a\xffb");
        assert_eq!(value["name_hex"], "61ff62");
        put_name(&mut value, "plain", b"ab");
        assert!(value.get("plain_hex").is_none());
    }

    #[test]
    fn modes_match_ls() {
        let attributes = |kind, mode| {
            let time = Timestamp { seconds: 0, nanos: 0 };
            Attributes {
                ino: dfs_proto::types::InodeId(1),
                kind,
                mode,
                uid: 0,
                gid: 0,
                links: 1,
                size: 0,
                blocks: 0,
                atime: time,
                mtime: time,
                ctime: time,
                rdev: 0,
                version: 0,
                data_version: 0,
                parent: dfs_proto::types::InodeId(0),
                xattrs: Default::default(),
                replicas: Default::default(),
            }
        };
        for (kind, mode, text) in [
            (FileKind::File, 0o644, "-rw-r--r--"),
            (FileKind::Directory, 0o1777, "drwxrwxrwt"),
            (FileKind::File, 0o6745, "-rwsr-Sr-x"),
        ] {
            assert_eq!(mode_text(&attributes(kind, mode)), text);
        }
    }
}
