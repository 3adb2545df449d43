//! Asks for confirmation before a command discards everything.

use std::io::{self, BufRead, BufReader, IsTerminal, Write};
use std::path::Path;

use crate::failure::Failure;
use crate::interrupt::Input;
use crate::names::printable;

/// Returns whether to continue. Asks only if standard input and standard error are terminals, so
/// that scripts never wait for an answer. EOF means no.
pub(crate) fn confirm(warning: &str) -> Result<bool, Failure> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(true);
    }
    let failed = |error| Failure::local("cannot prompt for confirmation", &error);
    write!(io::stderr(), "{} Continue? [y/N] ", printable(warning)).map_err(failed)?;
    let mut answer = String::new();
    // Unlike `io::stdin`, this can be interrupted by Ctrl-C in `dfs shell`.
    let input = Input::open(Path::new("-")).map_err(failed)?;
    if BufReader::new(input).read_line(&mut answer).map_err(failed)? == 0 {
        let _ = writeln!(io::stderr());
    }
    Ok(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
}
