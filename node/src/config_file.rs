//! `--config FILE`: reads command-line options from a file. See [`dfs_runtime::config_file`] for
//! the syntax.
//!
//! The file may contain any option that `--help` lists, except those in `NOT_IN_FILES`. The command
//! line overrides the file. Errors include the line number, and never show secret keys.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Command, FromArgMatches};
use dfs_runtime::config_file::{Setting, settings};
use dfs_runtime::job_secret::secret_for;
use dfs_runtime::options::unused::{UnusedOptions, means_off};
use dfs_runtime::options::without_empty_variables;
use dfs_runtime::secret::without_keys;
use dfs_runtime::text;

use crate::args::{self, Args};

/// Options that make sense on the command line only.
const NOT_IN_FILES: [&str; 4] = ["config", "memory-limit", "help", "version"];

/// Parses the command line and the `--config` file, if any.
pub fn parse(words: Vec<OsString>) -> Result<Args, clap::Error> {
    let matches = matches(words)?;
    let mut args = to_args(&matches)?;
    let mut unused = UnusedOptions::new(&matches);
    // An existing directory may hold the saves of an earlier release, which took `off` as a path.
    if args.saves.take_if(|path| means_off(path) && !path.exists()).is_some() {
        unused.add(&["saves"], "unless it names a directory; nothing is saved");
    }
    match args.saves {
        Some(_) => unused.check_path("saves"),
        None => unused.add(&["save_every", "save_keep"], "without --saves; nothing is saved"),
    }
    Ok(Args { is_replicas_given: unused.is_given("replicas"), warnings: unused.warnings, ..args })
}

/// Decides which secret applies. clap's own check for conflicts would count an inherited one.
fn to_args(matches: &ArgMatches) -> Result<Args, clap::Error> {
    let mut args = Args::from_arg_matches(matches)?;
    if matches.value_source("secret_file") == Some(ValueSource::EnvVariable) {
        let inherited = args.secret_file.filter(|_| !args.insecure);
        args.secret_file = inherited.and_then(|file| secret_for(&args.join.concat(), file));
    }
    if args.insecure && args.secret_file.is_some() {
        let text = "the argument '--secret-file <FILE>' cannot be used with '--insecure'";
        return Err(definition().error(ErrorKind::ArgumentConflict, text));
    }
    Ok(args)
}

fn matches(mut words: Vec<OsString>) -> Result<ArgMatches, clap::Error> {
    let command_line = definition().try_get_matches_from(&words)?;
    let Some(path) = command_line.get_one::<PathBuf>("config") else {
        return Ok(command_line);
    };
    let refuse = |text: String| definition().error(ErrorKind::ValueValidation, text);
    let text = text::read_file(path)
        .map_err(|error| refuse(format!("cannot read {}: {error}", path.display())))?;
    let from_file = options(&text, path).map_err(refuse)?;
    let added = from_file.into_iter().filter(|(id, _)| {
        command_line.value_source(id).is_none_or(|source| source != ValueSource::CommandLine)
    });
    words.splice(1..1, added.map(|(_, word)| word.into()));
    definition().try_get_matches_from(words)
}

fn definition() -> Command {
    without_empty_variables(args::command())
}

/// Returns clap's ID and the equivalent command-line argument for each option in the file.
fn options(text: &str, path: &Path) -> Result<Vec<(String, String)>, String> {
    let command = definition();
    let mut arguments = Vec::new();
    let mut seen = BTreeSet::new();
    for setting in settings(text) {
        let option = option(setting, &command).and_then(|option| {
            let is_new = seen.insert(option.0.clone());
            if is_new { Ok(option) } else { Err("duplicate option".into()) }
        });
        match option {
            Ok((id, Some(word))) => arguments.push((id, word)),
            Ok((_, None)) => {}
            Err(why) => {
                let why = without_keys(&why);
                return Err(format!("{}:{}: {why}", path.display(), setting.line));
            }
        }
    }
    Ok(arguments)
}

/// Converts one setting to clap's ID and an argument, which is `None` for a disabled flag.
fn option(setting: Setting, command: &Command) -> Result<(String, Option<String>), String> {
    let Setting { name, value, .. } = setting;
    if value.is_some_and(|value| value.contains(char::REPLACEMENT_CHARACTER)) {
        return Err(format!("the value of {name} is not valid UTF-8; save the file as UTF-8"));
    }
    let argument = command.get_arguments().find_map(|argument| {
        let long =
            argument.get_long().filter(|long| setting.is(long) && !NOT_IN_FILES.contains(long));
        long.map(|long| (argument, long))
    });
    let Some((argument, name)) = argument else {
        return Err(format!("unknown option '{name}'; `dfs-node --help` lists them, without `--`"));
    };
    let id = argument.get_id().to_string();
    let word = if argument.get_action().takes_values() {
        let value = value.ok_or_else(|| format!("{name} needs a value: {name} = ..."))?;
        format!("--{name}={value}")
    } else {
        match value.map(str::to_ascii_lowercase).as_deref() {
            None | Some("true" | "yes" | "on" | "1") => format!("--{name}"),
            Some("false" | "no" | "off" | "0") => return Ok((id, None)),
            Some(value) => return Err(format!("{name} = {value}: expected true or false")),
        }
    };
    match command.clone().try_get_matches_from(["dfs-node", &word]) {
        Ok(_) => Ok((id, Some(word))),
        Err(error) => {
            let text = error.to_string();
            let line = text.lines().next().unwrap_or_default();
            Err(line.trim_start_matches("error: ").to_string())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(text: &str) -> String {
        options(text, Path::new("node.conf")).unwrap_err()
    }

    #[test]
    fn settings_map_to_flags() {
        let text = "# a node\n\npeers = a:1,b:1\n memory=2GiB\nzone = \"rack7\"\ninsecure\n\
            debug-faults = no\n";
        let arguments = options(text, Path::new("node.conf")).unwrap();
        let words: Vec<&str> = arguments.iter().map(|(_, word)| word.as_str()).collect();
        assert_eq!(words, ["--peers=a:1,b:1", "--memory=2GiB", "--zone=rack7", "--insecure"]);
    }

    #[test]
    fn errors_name_the_line() {
        assert!(refusal("insecure\nmemroy = 1G").starts_with("node.conf:2: unknown option 'memro"));
        assert!(refusal("memory = much").starts_with("node.conf:1: invalid value 'much'"));
        for text in [
            "memory",
            "insecure = maybe",
            "config = x",
            "--memory = 1G",
            "help",
            "log-file = /gr\u{fffd}n",
            "log = a\nlog = b",
        ] {
            assert!(refusal(text).starts_with("node.conf:"), "{text}");
        }
    }

    #[test]
    fn command_line_overrides_the_file() {
        let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(&path, b"# gr\xfcn\nmemory = 1GiB\nreplicas = 3\n").unwrap();
        let file = path.to_str().unwrap();
        let parsed =
            parse(["dfs-node", "--config", file, "--memory", "2GiB"].map(OsString::from).to_vec());
        let args = parsed.unwrap();
        assert_eq!((args.memory.unwrap().0, args.replicas), (2 << 30, 3));
        let missing = parse(["dfs-node", "--config", "/no/such"].map(OsString::from).to_vec());
        assert!(missing.unwrap_err().to_string().contains("/no/such"));
    }
}
