//! Makes names safe to display. Any user can choose a name, and must not be able to add rows,
//! reorder columns or send escape sequences to the terminal of another.

use std::io::{self, IsTerminal};
use std::sync::LazyLock;

static IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());

/// Whether this is a control character, a line separator or a bidirectional control.
pub(crate) fn is_unsafe(letter: char) -> bool {
    letter.is_control()
        || matches!(letter, '\u{61c}' | '\u{200e}' | '\u{200f}')
        || matches!(letter, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces unsafe characters with `?`.
pub(crate) fn printable(text: &str) -> String {
    text.replace(is_unsafe, "?")
}

/// Prepares a name for standard output. As with ls(1), a script gets the exact name.
pub(crate) fn shown(name: &str) -> String {
    if *IS_TERMINAL { printable(name) } else { name.into() }
}

/// Like [`shown`], for a name that need not be UTF-8.
pub(crate) fn shown_bytes(name: &[u8]) -> Vec<u8> {
    if *IS_TERMINAL { printable(&String::from_utf8_lossy(name)).into() } else { name.into() }
}
