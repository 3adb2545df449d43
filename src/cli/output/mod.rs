//! Writes results to standard output.

pub(crate) mod date;
pub(crate) mod format;
pub(crate) mod locations;
pub(crate) mod progress;

use std::io::{self, IsTerminal, Write};

use crate::failure::Failure;
use crate::names;

/// Writes a complete result to stdout. Fails if not all of it can be written.
pub(crate) fn print(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    out.write_all(bytes)
        .and_then(|()| out.flush())
        .map_err(|error| Failure::local("standard output", &error))
}

/// Like [`print`], but on a terminal replaces control characters with `?`, as `ls` does. This
/// prevents escape sequence injection through file names. Line breaks remain, so each name must
/// also pass through [`names::shown`].
pub(crate) fn print_text(text: &[u8]) -> Result<(), Failure> {
    if !io::stdout().is_terminal() {
        return print(text);
    }
    let is_unsafe =
        |character: char| names::is_unsafe(character) && !matches!(character, '\n' | '\t');
    print(String::from_utf8_lossy(text).replace(is_unsafe, "?").as_bytes())
}

/// Prints a warning to stderr, in the format of a failure.
pub(crate) fn warn(line: String) {
    note(format!("warning: {line}"));
}

/// Prints one line to stderr. A closed stderr does not fail the command.
pub(crate) fn note(line: String) {
    Failure::new(line).report();
}

/// Prints a result as JSON if `json` is set, and as text otherwise.
pub(crate) fn print_either<T: AsRef<[u8]>>(
    json: bool,
    value: impl FnOnce() -> serde_json::Value,
    text: impl FnOnce() -> T,
) -> Result<(), Failure> {
    if json { print_json(value()) } else { print_text(text().as_ref()) }
}

/// Also escapes the unsafe characters that JSON permits in strings.
pub(crate) fn print_json(value: serde_json::Value) -> Result<(), Failure> {
    let mut line = String::new();
    for letter in value.to_string().chars() {
        match names::is_unsafe(letter) {
            true => line += &format!("\\u{:04x}", u32::from(letter)),
            false => line.push(letter),
        }
    }
    print((line + "\n").as_bytes())
}
