//! Parses and runs one line of `dfs shell`, and holds the state shared between lines.

use std::cell::{Cell, RefCell};
use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::path::Path;
use std::process;
use std::rc::Rc;

use clap::{Parser, Subcommand};
use dfs_runtime::options::LogFormat;

use crate::args::{self, ClusterCommand, Global, LocalCommand};
use crate::commands::operands::Operands;
use crate::commands::{self, slips};
use crate::failure::Failure;
use crate::names::shown;
use crate::output::print;
use crate::store::{Store, TreePath, require_directory};

/// A parsed input line.
#[derive(Debug, Parser)]
#[command(name = "dfs", about = "Shell commands", max_term_width = 100)]
#[command(no_binary_name = true, subcommand_required = true)]
pub(crate) struct Line {
    /// Print JSON (ls, stat, locate, df, du, quota, diff, snapshot, status, top, fsck, put -r,
    /// put --tar, get -r, save, restore, bench)
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: ShellCommand,
}

/// The shell's built-in commands, plus the regular `dfs` commands.
#[derive(Debug, Subcommand)]
pub(crate) enum ShellCommand {
    /// Change the current directory
    Cd {
        /// [default: the root]
        path: Option<OsString>,
    },
    /// Print the current directory
    Pwd,
    /// Exit the shell (same as Ctrl-D)
    #[command(visible_alias = "quit")]
    Exit,
    #[command(flatten)]
    Cluster(ClusterCommand),
    #[command(flatten)]
    Local(LocalCommand),
}

/// Whether the shell continues after a line.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Continue,
    Exit,
}

/// The session that all commands share, and the current directory.
pub(crate) struct Session {
    global: Global,
    store: RefCell<Rc<Store>>,
    /// The current directory in the cluster.
    pub directory: RefCell<TreePath>,
    /// Whether `cd` has made clear where relative paths start.
    has_changed_directory: Cell<bool>,
    /// Whether a `cd` to an absolute path has made clear which cluster they are in.
    has_chosen_cluster: Cell<bool>,
}

impl Session {
    /// Connects to the cluster.
    pub(crate) fn open(global: &Global) -> Result<Self, Failure> {
        Ok(Session {
            global: global.clone(),
            store: RefCell::new(Rc::new(Store::open(global)?)),
            directory: RefCell::new(TreePath::root()),
            has_changed_directory: Cell::new(false),
            has_chosen_cluster: Cell::new(false),
        })
    }

    /// Returns the cluster connection. Reconnects if the session has ended, for example because the
    /// machine was suspended or the cluster was replaced.
    pub(crate) fn store(&self) -> Result<Rc<Store>, Failure> {
        if self.store.borrow().is_over() {
            *self.store.borrow_mut() = Rc::new(Store::open(&self.global)?);
        }
        let store = self.store.borrow().clone();
        // `cd` and completion must not revoke anything. Each command makes its own choice.
        store.client().set_inspecting(true);
        Ok(store)
    }

    /// Parses and runs one line.
    pub(crate) fn run(&self, line: &str) -> Result<Next, Failure> {
        let Some(mut words) = shlex::split(line) else {
            return Err(Failure::Usage("unterminated quote".to_string()));
        };
        // Accept a leading `dfs`, as in commands pasted from documentation.
        if words.first().is_some_and(|word| word == "dfs") {
            words.remove(0);
        }
        if words.is_empty() {
            return Ok(Next::Continue);
        }
        let Line { json, command } = match args::parse(&words) {
            Ok(line) => line,
            Err(error) => {
                let printed = error.print();
                printed.map_err(|error| Failure::local("standard output", &error))?;
                return match error.exit_code() {
                    0 => Ok(Next::Continue), // `--help`
                    code => Err(Failure::Reported(code as u8)),
                };
            }
        };
        match command {
            ShellCommand::Exit => return Ok(Next::Exit),
            ShellCommand::Pwd => {
                print(format!("{}\n", shown(self.directory.borrow().display())).as_bytes())?
            }
            ShellCommand::Cd { path } => self.change_directory(path)?,
            ShellCommand::Cluster(command) => {
                if takes_standard_input(&command) && !io::stdin().is_terminal() {
                    let message = "`-`: standard input is the script; specify a file";
                    return Err(Failure::Usage(message.to_string()));
                }
                let json = json || self.global.json && command.supports_json();
                let global = Global { json, ..self.global.clone() };
                let store = self.store()?;
                let operands = self.operands(&store, &command)?;
                if !self.has_chosen_cluster.get() {
                    slips::check_variable(&global, &store, &operands)?;
                }
                if !self.has_changed_directory.get() {
                    slips::refuse_ambiguous(&store, &operands)?;
                }
                commands::run_in_session(&global, &store, &operands)?
            }
            ShellCommand::Local(command) => {
                // Add `--json` only if the line lacks it, because clap rejects a repeated flag.
                let adds_json = self.global.json && command.supports_json() && !json;
                run_process(local_command(&self.global, adds_json, &words))?
            }
        }
        Ok(Next::Continue)
    }

    /// The shell stays with its cluster, so local paths must be in that one.
    fn operands<'a>(
        &self,
        store: &Store,
        command: &'a ClusterCommand,
    ) -> Result<Operands<'a>, Failure> {
        let directory = self.has_changed_directory.get().then(|| self.directory.borrow().clone());
        let mut operands = Operands::of(command, directory)?;
        operands.settle(Some(store))?;
        operands.require_cluster(store)?;
        Ok(operands)
    }

    fn change_directory(&self, path: Option<OsString>) -> Result<(), Failure> {
        let path = path.unwrap_or_else(|| "/".into());
        let is_absolute = Path::new(&path).is_absolute();
        let store = self.store()?;
        // `cd` reads its path as this command does.
        let command = ClusterCommand::Locate { path };
        let operands = self.operands(&store, &command)?;
        let path = operands.resolve(&store, operands.list[0].text)?;
        require_directory(&path, store.find(&path)?)?;
        *self.directory.borrow_mut() = path.absolute();
        self.has_changed_directory.set(true);
        self.has_chosen_cluster.set(self.has_chosen_cluster.get() || is_absolute);
        Ok(())
    }
}

/// Builds a child process for a command that needs no session, so that Ctrl-C can simply kill it.
/// The child gets the shell's global options, but `--json` only if `adds_json` is set.
fn local_command(global: &Global, adds_json: bool, words: &[String]) -> process::Command {
    let Global { named: _, nodes, json: _, op_timeout, log, log_format, log_file, .. } = global;
    let Global { secret_file, insecure, .. } = global;
    let nodes = crate::store::list(nodes);
    let log_format = match log_format {
        LogFormat::Text => "text",
        LogFormat::Json => "json",
    };
    let mut command = process::Command::new("/proc/self/exe");
    command.args(["--from-shell", "--nodes", &nodes, "--log", log, "--log-format", log_format]);
    command.arg("--op-timeout").arg(format!("{}ms", op_timeout.as_millis()));
    for (option, file) in [("--log-file", log_file), ("--secret-file", secret_file)] {
        if let Some(file) = file {
            command.arg(option).arg(file);
        }
    }
    if *insecure {
        command.arg("--insecure");
    }
    if adds_json {
        command.arg("--json");
    }
    command.args(words);
    command
}

fn run_process(mut command: process::Command) -> Result<(), Failure> {
    let status = command.status();
    let status = status.map_err(|error| Failure::local("cannot start a process", &error))?;
    match status.code() {
        Some(0) => Ok(()),
        code => Err(Failure::Reported(code.map_or(1, |code| code as u8))),
    }
}

fn takes_standard_input(command: &ClusterCommand) -> bool {
    let ClusterCommand::Put { src, .. } = command else { return false };
    src.iter().any(|src| src.as_os_str() == "-")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Cli;

    #[test]
    fn local_commands_inherit_shell_options() {
        let options = "dfs --json --log-format json --log-file f shell";
        let mut shell = Cli::parse_from(options.split(' '));
        shell.global.nodes = vec!["n:1".parse().unwrap()];
        for line in ["bench", "bench --json", "--json bench"] {
            let words: Vec<String> = line.split(' ').map(String::from).collect();
            let command = local_command(&shell.global, !line.contains("--json"), &words);
            let arguments = [command.get_program()].into_iter().chain(command.get_args());
            let Global { named, json, log_format, log_file, .. } =
                Cli::try_parse_from(arguments).expect(line).global;
            assert_eq!((json, log_format, log_file), (true, LogFormat::Json, Some("f".into())));
            assert_eq!(named.concat(), shell.global.nodes);
        }
    }
}
