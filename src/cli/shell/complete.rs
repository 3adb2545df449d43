//! Tab completion for `dfs shell`: commands, options, cluster paths, local paths and nodes.

use std::ffi::OsStr;
use std::rc::Rc;

use clap::{Command, CommandFactory, ValueHint};
use dfs_client::blocking::links::LastLink;
use dfs_proto::types::FileKind;
use rustyline::completion::{Completer, FilenameCompleter, Pair};
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::validate::Validator;
use rustyline::{Context, Helper};

use super::session::{Line, Session};
use crate::names::is_unsafe;

/// Maximum number of directory entries to read for one completion. A directory can have millions.
const ENTRIES_MAX: usize = 10_000;

/// Completes words for the line editor.
pub(crate) struct Completion {
    session: Rc<Session>,
    commands: Command,
    files: FilenameCompleter,
}

impl Completion {
    pub(crate) fn new(session: Rc<Session>) -> Self {
        Completion { session, commands: Line::command(), files: FilenameCompleter::new() }
    }

    /// Returns the cluster paths that start with `text`, or none if the cluster does not respond.
    fn paths(&self, text: &str) -> Vec<Pair> {
        let (directory, prefix) = text.split_at(text.rfind('/').map_or(0, |slash| slash + 1));
        let found = || {
            let (store, cwd) = (self.session.store().ok()?, self.session.directory.borrow());
            let at = store.resolve(&cwd, OsStr::new(directory), LastLink::Follow).ok()?;
            store.first_entries(store.lookup(&at).ok()?.ino, ENTRIES_MAX).ok()
        };
        let pair = |name: &str, kind: FileKind| {
            let slash = if kind == FileKind::Directory { "/" } else { "" };
            let display = format!("{name}{slash}");
            // Fails only for a NUL byte, which no name contains.
            let replacement = shlex::try_quote(&format!("{directory}{display}")).ok()?.into();
            Some(Pair { display, replacement })
        };
        let mut pairs: Vec<Pair> = found()
            .unwrap_or_default()
            .iter()
            .filter_map(|entry| {
                let name = std::str::from_utf8(entry.name.as_bytes()).ok()?;
                // Offer dotfiles only after a dot was typed, and never names with control
                // characters.
                let hidden = name.starts_with('.') && prefix.is_empty();
                let is_offered = name.starts_with(prefix) && !hidden && !name.contains(is_unsafe);
                is_offered.then(|| pair(name, entry.attributes.kind)).flatten()
            })
            .collect();
        pairs.sort_by(|a, b| a.display.cmp(&b.display));
        pairs
    }

    /// Returns the addresses of live nodes that start with `text`.
    fn nodes(&self, text: &str) -> Vec<Pair> {
        let map = self.session.store().and_then(|store| store.map()).unwrap_or_default();
        let members = map.members.iter().filter(|member| map.is_live(member.id));
        starting_with(text, members.map(|member| member.address.to_string()))
    }
}

impl Completer for Completion {
    type Candidate = Pair;

    fn complete(
        &self,
        line: &str,
        cursor: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<Pair>)> {
        let (mut before, text, start) = words(&line[..cursor]);
        if before.first().is_some_and(|word| word == "dfs") {
            before.remove(0);
        }
        let Some(name) = before.first() else {
            let visible = self.commands.get_subcommands().filter(|command| !command.is_hide_set());
            let names = visible.map(|command| command.get_name().to_string());
            return Ok((start, starting_with(&text, names)));
        };
        let Some(command) = self.commands.find_subcommand(name) else {
            return Ok((start, Vec::new()));
        };
        if text.starts_with('-') {
            let visible = command.get_arguments().filter(|option| !option.is_hide_set());
            let options = visible.filter_map(|option| Some(format!("--{}", option.get_long()?)));
            return Ok((start, starting_with(&text, options)));
        }
        let index = before[1..].iter().filter(|word| !word.starts_with('-')).count();
        let arguments: Vec<_> = command.get_positionals().collect();
        Ok(match arguments.get(index).or(arguments.last()).map(|one| one.get_value_hint()) {
            None => (start, Vec::new()),
            Some(ValueHint::Hostname) => (start, self.nodes(&text)),
            // clap gives this hint to all arguments of type `PathBuf`, which are local files.
            Some(ValueHint::AnyPath) => self.files.complete_path(line, cursor)?,
            Some(_) => (start, self.paths(&text)),
        })
    }
}

impl Helper for Completion {}

impl Highlighter for Completion {}

impl Validator for Completion {}

impl Hinter for Completion {
    type Hint = String;
}

fn starting_with(text: &str, words: impl Iterator<Item = String>) -> Vec<Pair> {
    words
        .filter(|word| word.starts_with(text))
        .map(|word| Pair { display: word.clone(), replacement: format!("{word} ") })
        .collect()
}

/// Splits the text before the cursor like a shell, but allows an unterminated quote. Returns the
/// complete words, the partial word at the cursor, and that word's start offset.
fn words(line: &str) -> (Vec<String>, String, usize) {
    let mut before = Vec::new();
    let mut word = String::new();
    let mut start = line.len();
    let mut quote = None;
    let mut characters = line.char_indices();
    while let Some((at, character)) = characters.next() {
        if quote.is_none() && character.is_whitespace() {
            if start < at {
                before.push(std::mem::take(&mut word));
            }
            start = line.len();
            continue;
        }
        start = start.min(at);
        match (quote, character) {
            (None, '\'' | '"') => quote = Some(character),
            (Some(open), _) if open == character => quote = None,
            (None | Some('"'), '\\') => word.extend(characters.next().map(|(_, next)| next)),
            _ => word.push(character),
        }
    }
    (before, word, start)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_word_at_cursor() {
        for (line, before, word, start) in [
            ("", vec![], "", 0),
            ("l", vec![], "l", 0),
            ("ls ", vec!["ls"], "", 3),
            ("ls -l 'a b", vec!["ls", "-l"], "a b", 6),
            (r"ls a\ b/c", vec!["ls"], "a b/c", 3),
            ("ls 'a b/'c", vec!["ls"], "a b/c", 3),
            ("ls \"it's\" \"x\\\"y", vec!["ls", "it's"], "x\"y", 10),
        ] {
            let (words, last, at) = words(line);
            assert_eq!(
                (words, &last[..], at),
                (before.iter().map(|w| w.to_string()).collect(), word, start),
                "{line}"
            );
        }
    }

    #[test]
    fn splitting_matches_shlex() {
        for line in [r#"put 'a b' c\ d "e\"f" g'h'i"#, "ls  /x\t-l"] {
            let (mut before, last, _) = words(line);
            before.push(last);
            assert_eq!(Some(before), shlex::split(line));
        }
    }
}
