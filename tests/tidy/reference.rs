//! Generates the command reference from the clap definitions, and checks that the page is current.
//! After changing a command, an option or a health code, run:
//!
//!     DFS_FREEZE=1 cargo test --test tidy reference
//!
//! The output of `--help` is no substitute: it depends on the terminal and the environment.

use std::fs;

use clap::{Arg, Command};
use dfs_proto::health::Code;

use super::{COLUMNS_MAX, document, root};

const PAGE: &str = "src/doc/reference/commands.md";
const REGENERATE: &str = "DFS_FREEZE=1 cargo test --test tidy reference";

const INTRODUCTION: &str = "\
This page lists the commands and options of [`dfs`](#dfs), [`dfs-node`](#dfs-node) and
[`dfs-mount`](#dfs-mount), and the [health codes](#health-codes) of `dfs status`. The programs print
the same descriptions with `--help`. [Mount options](mount-options.md) lists the options for `-o`.

In a mount, `.`, `./NAME`, `../NAME` and paths through a mount point mean what they mean to `ls`.
Other paths start at the root of the cluster. So does a bare `NAME`, but it is refused where it
could mean `./NAME`. [The `dfs` command](../start/command.md) has the details, and explains how it
finds a cluster.";

/// The start of a paragraph in the help of every command on files. The introduction replaces it.
const PATH_RULE: &str = "In a mount, `.`, `./NAME`";

/// A Markdown page, as a list of headings, paragraphs, tables and code blocks.
#[derive(Default)]
struct Page(Vec<String>);

impl Page {
    /// Adds a section for the command, and one for each of its subcommands.
    fn add_command(&mut self, name: &str, command: &Command) {
        let depth = name.split(' ').count();
        self.0.push(format!("#{} {name}", "#".repeat(depth)));
        if let Some(about) = command.get_long_about().or(command.get_about()) {
            self.add_help(&about.to_string());
        }

        let mut built = command.clone().bin_name(name);
        built.build();
        let usage = built.render_usage().to_string();
        self.0.push(format!("    {}", usage.trim_start_matches("Usage: ")));

        let subcommands: Vec<(String, &Command)> = command
            .get_subcommands()
            .filter(|subcommand| !subcommand.is_hide_set())
            .map(|subcommand| (format!("{name} {}", subcommand.get_name()), subcommand))
            .collect();
        let links = subcommands.iter().map(|(name, subcommand)| {
            let about = subcommand.get_about().expect("a description").to_string();
            format!("[`{name}`](#{}) | {}", name.replace(' ', "-"), cell(&about))
        });
        self.add_table(&["command", "purpose"], links);
        self.add_table(&["argument", "meaning"], built.get_arguments().filter_map(argument_row));
        if let Some(help) = command.get_after_long_help().or(command.get_after_help()) {
            self.add_help(&help.to_string());
        }

        for (name, subcommand) in subcommands {
            self.add_command(&name, subcommand);
        }
    }

    /// Adds help text. Its indented lines are examples or aligned columns, and become code blocks.
    fn add_help(&mut self, text: &str) {
        let is_indented = |line: &str| line.starts_with("  ");
        for paragraph in text.split("\n\n").filter(|it| !it.starts_with(PATH_RULE)) {
            let lines: Vec<&str> = paragraph.lines().collect();
            for block in lines.chunk_by(|a, b| is_indented(a) == is_indented(b)) {
                if is_indented(block[0]) {
                    let code: Vec<&str> = block.iter().map(|line| &line[2..]).collect();
                    self.0.push(format!("```\n{}\n```", code.join("\n")));
                } else {
                    self.0.push(wrap(&prose(&block.join(" "))));
                }
            }
        }
    }

    fn add_table(&mut self, columns: &[&str], rows: impl Iterator<Item = String>) {
        let rows: String = rows.map(|row| format!("\n| {row} |")).collect();
        if !rows.is_empty() {
            let rule = " --- |".repeat(columns.len());
            self.0.push(format!("| {} |\n|{rule}{rows}", columns.join(" | ")));
        }
    }
}

/// Returns `None` for an argument that is hidden, or that the usage line describes fully.
fn argument_row(argument: &Arg) -> Option<String> {
    if argument.is_hide_set() || argument.get_long() == Some("help") {
        return None;
    }
    let help = argument.get_long_help().or(argument.get_help());
    if help.is_none() && argument.is_positional() {
        return None;
    }

    // An argument displays its short form only if it has no long one.
    let mut names = String::new();
    if argument.get_long().is_some() {
        for short in argument.get_short_and_visible_aliases().unwrap_or_default() {
            names += &format!("`-{short}`, ");
        }
    }
    names += &format!("`{argument}`");

    let mut meaning = help.map(ToString::to_string).unwrap_or_default();
    if argument.get_action().takes_values() && !argument.is_hide_default_value_set() {
        for default in argument.get_default_values() {
            meaning += &format!(" [default: {}]", default.display());
        }
    }
    if let Some(variable) = argument.get_env() {
        meaning += &format!(" [environment: {}]", variable.display());
    }
    Some(format!("{} | {}", names.replace('|', "\\|"), cell(&meaning)))
}

/// Escapes what Markdown would take for markup, and restores the period that clap removes.
fn prose(text: &str) -> String {
    let mut escaped = String::new();
    let mut is_code = false;
    for letter in text.trim().chars() {
        match letter {
            '`' => is_code = !is_code,
            '*' | '<' | '\\' if !is_code => escaped.push('\\'),
            _ => {}
        }
        escaped.push(letter);
    }

    if !escaped.ends_with(['.', ':', ']']) {
        escaped.push('.');
    }
    escaped
}

fn cell(text: &str) -> String {
    prose(text).replace('|', "\\|").replace('\n', " ")
}

fn wrap(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= COLUMNS_MAX => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.into()),
        }
    }
    lines.join("\n")
}

fn generate() -> String {
    let mut page = Page::default();
    page.0.push("# Command reference".into());
    page.0.push(format!("<!-- Generated by `{REGENERATE}`. Do not edit. -->"));
    page.0.push(INTRODUCTION.into());

    page.add_command("dfs", &dfs_cli::definition());
    page.add_command("dfs-node", &dfs_node::args::command());
    page.add_command("dfs-mount", &dfs_mount::process::args::definition());

    page.0.push("## Health codes".into());
    page.add_help(
        "`dfs --json status` and the metrics identify each problem by one of these codes. A \
         cluster that has only notes is healthy. \
         [Failures and recovery](../operations/failures.md) says what to do.",
    );
    let codes = Code::ALL.iter().map(|code| {
        format!("`{}` | {} | {}", code.name(), code.severity().name(), cell(code.meaning()))
    });
    page.add_table(&["code", "severity", "meaning"], codes);

    page.0.join("\n\n") + "\n"
}

#[test]
fn page_is_current() {
    let generated = generate();
    if std::env::var_os("DFS_FREEZE").is_some() {
        fs::write(root().join(PAGE), &generated).expect("a writable project");
    }

    assert!(document(PAGE) == generated, "{PAGE} is out of date; run `{REGENERATE}`");
}
