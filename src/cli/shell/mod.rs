//! `dfs shell`: a read-eval-print loop that runs dfs commands in a single cluster session.
//!
//! On a terminal, a failure or Ctrl-C aborts only the current command. Otherwise stdin is run as a
//! script that stops at the first failure.

mod complete;
mod session;

use std::fs::DirBuilder;
use std::io::{self, BufRead, BufReader, IsTerminal, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use rustyline::error::ReadlineError;
use rustyline::history::FileHistory;
use rustyline::{CompletionType, Config, Editor};

use crate::args::Global;
use crate::failure::Failure;
use crate::interrupt::{self, Input};
use crate::names::printable;

use complete::Completion;
use session::{Next, Session};

const HISTORY_LINES_MAX: usize = 1000;

/// Runs commands until EOF or `exit`.
pub(crate) fn run(global: &Global) -> Result<(), Failure> {
    let session = Rc::new(Session::open(global)?);
    if io::stdin().is_terminal() { run_interactive(&session) } else { run_script(&session) }
}

fn run_script(session: &Session) -> Result<(), Failure> {
    let failed = |error: io::Error| Failure::local("standard input", &error);
    // Read through `Input`. Once a command has installed the signal handler, Ctrl-C cannot
    // interrupt `io::stdin`.
    let input = Input::open(Path::new("-")).map_err(failed)?;
    for (number, bytes) in (1u64..).zip(BufReader::new(input).split(b'\n')) {
        let bytes = bytes.map_err(failed)?;
        // Allow invalid UTF-8 only in comments. In an argument, the lossy conversion below could
        // change which file is meant.
        let words = shlex::bytes::split(&bytes).unwrap_or_default();
        if words.iter().any(|word| str::from_utf8(word).is_err()) {
            let message = format!("line {number} is not valid UTF-8; save the script as UTF-8");
            return Err(Failure::new(message));
        }
        let line = String::from_utf8_lossy(&bytes);
        if session.run(line.trim_start_matches('\u{feff}').trim_end_matches('\r'))? == Next::Exit {
            break;
        }
    }
    Ok(())
}

fn run_interactive(session: &Rc<Session>) -> Result<(), Failure> {
    let failed = |error: ReadlineError| Failure::new(format!("cannot use the terminal: {error}"));
    let config = Config::builder()
        .max_history_size(HISTORY_LINES_MAX)
        .map_err(failed)?
        .auto_add_history(true)
        .completion_type(CompletionType::List)
        .build();
    let mut editor: Editor<Completion, FileHistory> =
        Editor::with_config(config).map_err(failed)?;
    // This must come after creating the editor, which installs its own SIGINT handler.
    interrupt::catch_ctrl_c().map_err(|error| Failure::local("cannot handle signals", &error))?;
    editor.set_helper(Some(Completion::new(session.clone())));
    let history = history_file();
    if let Some(path) = &history {
        // The file does not exist on first use.
        let _ = editor.load_history(path);
    }
    loop {
        // Clear the previous command's Ctrl-C, which would otherwise cancel every completion.
        interrupt::begin_command();
        if interrupt::has_deferred_signal() {
            return Ok(());
        }
        let prompt = format!("dfs:{}> ", printable(session.directory.borrow().display()));
        let line = match editor.readline(&prompt) {
            Ok(line) => line,
            // `Signal` is left over from the Ctrl-C that canceled the previous command.
            Err(ReadlineError::Interrupted | ReadlineError::Signal(_)) => continue,
            Err(ReadlineError::Eof) => return Ok(()),
            Err(error) => return Err(failed(error)),
        };
        // Save after every line, in case the shell is killed.
        if let Some(Err(error)) = history.as_ref().map(|path| editor.append_history(path)) {
            tracing::warn!(%error, "cannot write the history");
        }
        interrupt::begin_command();
        match run_lines(session, &line) {
            Ok(Next::Continue) => {}
            Ok(Next::Exit) => return Ok(()),
            // Start a new line after the echoed ^C. `println!` would panic if the terminal is gone.
            Err(_) if interrupt::check().is_err() => _ = writeln!(io::stdout()),
            Err(failure) => _ = failure.report(),
        }
    }
}

/// Runs each command of a paste, up to the first failure. A quoted or escaped newline ends none.
fn run_lines(session: &Session, text: &str) -> Result<Next, Failure> {
    let mut command = String::new();
    for line in text.split_inclusive('\n') {
        command += line;
        if !line.ends_with('\n') || shlex::split(&command).is_none() {
            continue;
        }

        if shlex::split(&command[..command.len() - 1]).is_none() {
            // Left in, an escaped newline would start a word, even before a space or a comment.
            command.truncate(command.len() - "\\\n".len());
        } else if session.run(&std::mem::take(&mut command))? == Next::Exit {
            return Ok(Next::Exit);
        }
        interrupt::check_io().map_err(|error| Failure::local("standard input", &error))?;
    }
    session.run(&command)
}

/// Returns the path of the history file under `$XDG_STATE_HOME` or `~/.local/state`, and creates
/// its directory.
fn history_file() -> Option<PathBuf> {
    let directory = |name| std::env::var_os(name).map(PathBuf::from).filter(|at| at.is_absolute());
    let state =
        directory("XDG_STATE_HOME").or_else(|| Some(directory("HOME")?.join(".local/state")))?;
    let dfs_state = state.join("dfs");
    DirBuilder::new().recursive(true).mode(0o700).create(&dfs_state).ok()?;
    Some(dfs_state.join("history"))
}
