//! Parses host lists: `--hosts`, and the host files of schedulers and MPI launchers.
//! `src/doc/start/jobs.md` lists the formats.

use std::collections::BTreeSet;

use dfs_proto::limits::NODES_MAX;
use dfs_runtime::{config_file, text};

use super::hosts::{Host, is_user, parse_host};

/// In a host file, `host:N` with `N` below this value is a process count rather than a port.
const PORT_MIN: u16 = 1024;
const LINE_BYTES_MAX: usize = 1 << 20;
/// Enough for the longest DNS name, a user and a port.
const HOST_BYTES_MAX: usize = 320;
/// Limits the names generated from ranges, including duplicates, and so the CPU time.
const EXPANSIONS_MAX: usize = 64 * NODES_MAX;
/// Error messages are truncated to this length, because they quote the input.
const ERROR_CHARS_MAX: usize = 200;
/// Prefixes of InfiniBand adapter names, which MVAPICH accepts directly after a host.
const ADAPTERS: [&str; 5] = ["mlx", "mthca", "hfi", "qib", "hca"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Syntax {
    /// ssh destinations and ranges.
    List,
    /// Also allows process counts, adapters and queues, which are ignored.
    File,
}

#[derive(Debug, Default)]
pub(crate) struct HostList {
    /// In input order, without duplicates.
    pub hosts: Vec<Host>,
    /// Describes the first number that was read as a process count but could be meant as a port.
    pub warning: Option<String>,
}

/// Parses hosts separated by commas or whitespace, and expands ranges such as `node[01-03,07]`.
pub(crate) fn parse(text: &str, syntax: Syntax) -> Result<HostList, String> {
    let mut parser = Parser { is_file: syntax == Syntax::File, ..Parser::default() };
    for (number, line) in config_file::lines(text) {
        parser.line_number = number;
        // With mixed line endings, a comment must not swallow the hosts after a lone CR.
        line.split('\r').try_for_each(|line| parser.line(line)).map_err(|reason| {
            let printable = reason.chars().map(|c| if c.is_control() { '?' } else { c });
            let reason: String = printable.take(ERROR_CHARS_MAX).collect();
            if parser.is_file { format!("line {number}: {reason}") } else { reason }
        })?;
    }
    match parser.open_comment {
        Some(number) => Err(format!("line {number}: comment is not closed with */")),
        None => Ok(parser.list),
    }
}

/// Returns the ssh destinations in a host file. This is the entry point for fuzzing.
pub fn parse_host_file(bytes: &[u8]) -> Result<Vec<String>, String> {
    Ok(parse(&text::decode(bytes), Syntax::File)?.hosts.iter().map(Host::to_string).collect())
}

#[derive(Default)]
struct Parser {
    is_file: bool,
    list: HostList,
    seen: BTreeSet<Host>,
    line_number: usize,
    /// The line on which the current `/* */` comment began.
    open_comment: Option<usize>,
    expansions: usize,
}

impl Parser {
    fn line(&mut self, line: &str) -> Result<(), String> {
        if line.len() > LINE_BYTES_MAX {
            return Err(format!("longer than {LINE_BYTES_MAX} bytes"));
        }
        let mut line = self.without_comments(line);
        if line.contains(char::REPLACEMENT_CHARACTER) {
            return Err("not valid UTF-8".into());
        }
        // Names pasted from web pages may contain zero-width spaces.
        line.retain(|c| c.is_whitespace() || !config_file::is_blank(c));
        let mut columns: Vec<&str> = line.split_whitespace().collect();
        if self.is_file && is_grid_engine(&columns) {
            columns.truncate(1);
        }
        // `slots = 4` is the same as `slots=4`.
        let line = columns.join(" ").replace(" =", "=").replace("= ", "=");
        let is_file = self.is_file;
        let is_option = |word: &str| word.contains('=') || is_file && is_number(word);
        // Each group is a run of hosts, followed by the options that apply to them.
        for group in words(&line)?.chunk_by(|left, right| !is_option(left) || is_option(right)) {
            let (patterns, options) = group.split_at(group.partition_point(|w| !is_option(w)));
            if patterns.is_empty() {
                return Err(format!("expected a host before '{}'", options[0]));
            }
            let login = self.options(options)?;
            for pattern in patterns {
                self.expand(pattern)?.iter().try_for_each(|name| self.add(name, login))?;
            }
        }
        Ok(())
    }

    /// Removes `#` comments, and Open MPI's `//` and `/* */`.
    fn without_comments(&mut self, mut rest: &str) -> String {
        let mut kept = String::new();
        while let Some(next) = rest.chars().next() {
            if self.open_comment.is_some() {
                let Some((_, after)) = rest.split_once("*/") else { break };
                self.open_comment = None;
                rest = after;
            } else if let Some(after) = rest.strip_prefix("/*") {
                self.open_comment = Some(self.line_number);
                kept.push(' ');
                rest = after;
            } else if next == '#' || rest.starts_with("//") && !kept.ends_with(':') {
                break;
            } else {
                kept.push(next);
                rest = &rest[next.len_utf8()..];
            }
        }
        kept
    }

    /// Extracts the user and port. Options that only concern process placement are ignored.
    fn options<'a>(&mut self, options: &[&'a str]) -> Result<Login<'a>, String> {
        let mut login = Login::default();
        for option in options {
            let Some((key, value)) = option.split_once('=') else {
                self.warn_about_count(option);
                continue;
            };
            let value = value.trim_matches('"');
            let invalid = || format!("invalid value in '{option}'");
            match key.to_ascii_lowercase().as_str() {
                "user" | "username" | "user-name" | "user_name" => {
                    if !is_user(value) || value.len() > HOST_BYTES_MAX {
                        return Err(invalid());
                    }
                    login.user = merge("users", login.user, Some(value))?;
                }
                "port" => {
                    let port = value.parse().ok().filter(|&port| port != 0).ok_or_else(invalid)?;
                    login.port = merge("ports", login.port, Some(port))?;
                }
                "slots" if !is_number(value) => return Err(invalid()),
                key if is_number(key) => return Err("rank files are not supported".into()),
                key if ["user", "port", "host"].iter().any(|part| key.contains(part)) => {
                    return Err(format!("unknown option '{key}'; write HOST user=NAME port=N"));
                }
                // The key includes a host, as in Torque's `b:ppn=4`. Ignoring it would drop that
                // host.
                key if key.contains([':', '@', '[']) => {
                    return Err(format!("expected a space between host and option in '{option}'"));
                }
                _ => {}
            }
        }
        Ok(login)
    }

    fn add(&mut self, word: &str, login: Login) -> Result<(), String> {
        let mut host = match parse_host(word) {
            Err(_) if self.is_file => parse_host(without_placement(word))?,
            parsed => parsed?,
        };
        if let Some(count) = host.port.take_if(|port| self.is_file && *port < PORT_MIN) {
            self.warn_about_count(&count.to_string());
        }
        host.user = merge("users", host.user, login.user.map(String::from))?;
        host.port = merge("ports", host.port, login.port)?;
        if self.seen.insert(host.clone()) {
            self.list.hosts.push(host);
        }
        check_count(self.list.hosts.len())
    }

    fn warn_about_count(&mut self, count: &str) {
        let line = self.line_number;
        self.list.warning.get_or_insert_with(|| {
            format!(
                "line {line}: ignoring process counts such as {count}; for an ssh port, write \
                 HOST port=N"
            )
        });
    }

    /// Expands ranges such as `node[01-03,07]`. Brackets around an IPv6 address are preserved.
    fn expand(&mut self, pattern: &str) -> Result<Vec<String>, String> {
        let mut names = vec![String::new()];
        let mut rest = pattern;
        while let Some((before, tail)) = rest.split_once('[')
            && let Some((ranges, after)) = tail.split_once(']')
        {
            let parts =
                if ranges.contains(':') { vec![format!("[{ranges}]")] } else { numbers(ranges)? };
            check_count(names.len() * parts.len())?;
            self.expansions += names.len() * parts.len() - 1;
            if self.expansions > EXPANSIONS_MAX {
                return Err(format!("ranges expand to more than {EXPANSIONS_MAX} names"));
            }
            names = names
                .iter()
                .flat_map(|name| parts.iter().map(move |part| concat(&[name, before, part])))
                .collect::<Result<_, _>>()?;
            rest = after;
        }
        names.iter().map(|name| concat(&[name, rest])).collect()
    }
}

/// The user and port given as options.
#[derive(Clone, Copy, Default)]
struct Login<'a> {
    user: Option<&'a str>,
    port: Option<u16>,
}

fn merge<T: PartialEq>(what: &str, old: Option<T>, new: Option<T>) -> Result<Option<T>, String> {
    if old.is_some() && new.is_some() && old != new {
        return Err(format!("conflicting {what} for one host"));
    }
    Ok(old.or(new))
}

/// Whether the columns are Grid Engine's `HOST SLOTS QUEUE [BINDING]`, as opposed to LSF's
/// `HOST SLOTS HOST SLOTS`.
fn is_grid_engine(columns: &[&str]) -> bool {
    let (host, slots, queue, binding) = match *columns {
        [host, slots, queue] => (host, slots, queue, ""),
        [host, slots, queue, binding] => (host, slots, queue, binding),
        _ => return false,
    };
    let (queue, queue_host) = queue.split_once('@').unwrap_or((queue, ""));
    let is_queue = queue.ends_with(".q") || queue_host.split('.').next() == host.split('.').next();
    let lists_cores = binding.chars().all(|c| c.is_ascii_digit() || ",:-".contains(c));
    is_number(slots)
        && (["UNDEFINED", "<NULL>"].contains(&binding)
            || lists_cores && (is_queue || binding.contains(',')))
}

/// Returns the host in Slurm's `HOST*N`, LSF's `N*HOST` and MVAPICH's `HOST[:N]:ADAPTER[:PORT]`,
/// where the port is that of the adapter. Returns any other word unchanged.
fn without_placement(word: &str) -> &str {
    match word.split_once('*') {
        Some((host, count)) | Some((count, host)) if is_number(count) => return host,
        _ => {}
    }
    match word.split(':').collect::<Vec<_>>()[..] {
        [host, count, adapter] | [host, count, adapter, _]
            if count.parse().is_ok_and(|count: u16| count < PORT_MIN)
                && adapter.starts_with(char::is_alphabetic) =>
        {
            host
        }
        [host, adapter] | [host, adapter, _]
            if ADAPTERS.iter().any(|prefix| adapter.starts_with(prefix)) =>
        {
            host
        }
        _ => word,
    }
}

/// Splits at spaces and commas that are not in brackets.
fn words(line: &str) -> Result<Vec<&str>, String> {
    let mut depth = 0;
    let mut is_balanced = true;
    let words = line.split(|c| {
        depth += i32::from(c == '[') - i32::from(c == ']');
        is_balanced &= matches!(depth, 0 | 1);
        depth == 0 && matches!(c, ' ' | ',')
    });
    let words = words.filter(|word| !word.is_empty()).collect();
    if is_balanced && depth == 0 {
        return Ok(words);
    }
    Err(format!("unbalanced brackets in '{line}': expected a range such as node[01-16]"))
}

/// Expands `01-03,07`, preserving zero padding.
fn numbers(ranges: &str) -> Result<Vec<String>, String> {
    let mut numbers = Vec::new();
    for range in ranges.split(',').map(str::trim) {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let value = |text: &str| {
            text.parse::<u128>().ok().filter(|_| is_number(text) && text.len() <= HOST_BYTES_MAX)
        };
        let Some((from, to)) = value(first).zip(value(last)).filter(|(from, to)| from <= to) else {
            return Err(format!("invalid range '{range}': expected a form like node[01-03,07]"));
        };
        for number in from..=to {
            numbers.push(format!("{number:0width$}", width = first.len()));
            check_count(numbers.len())?;
        }
    }
    Ok(numbers)
}

fn concat(parts: &[&str]) -> Result<String, String> {
    if parts.iter().map(|part| part.len()).sum::<usize>() > HOST_BYTES_MAX {
        return Err(format!("host name is longer than {HOST_BYTES_MAX} bytes"));
    }
    Ok(parts.concat())
}

fn check_count(count: usize) -> Result<(), String> {
    if count <= NODES_MAX {
        return Ok(());
    }
    Err(format!("too many hosts: a cluster supports at most {NODES_MAX} hosts"))
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn display(text: &str) -> Result<String, String> {
        let hosts = parse(text, Syntax::List)?.hosts;
        Ok(hosts.iter().map(Host::to_string).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn parses_host_lists() {
        for (text, expected) in [
            ("a,b,c", "a b c"),
            (" a, b ,,c,\n", "a b c"),
            ("a b\tc", "a b c"),
            ("a,b,a", "a b"),
            ("", ""),
            ("# all of them\r\na\r\n\r\nb # the fast one\r\n", "a b"),
            ("# all\ra # the fast one\rb\r", "a b"),
            ("\u{feff}a\nb\u{200b}\u{a0}c", "a b c"),
            ("node01.\u{200b}example.org", "node01.example.org"),
            ("ann@a:2222,bob@b", "ann@a:2222 bob@b"),
            ("node[08-11]", "node08 node09 node10 node11"),
            ("node[1-2,07],b", "node1 node2 node07 b"),
            (
                "r[1-2]n[1-2]-ib.example.org",
                "r1n1-ib.example.org r1n2-ib.example.org \
                r2n1-ib.example.org r2n2-ib.example.org",
            ),
            ("10.0.0.[1-2]", "10.0.0.1 10.0.0.2"),
            ("ann@n[1-2]:22", "ann@n1:22 ann@n2:22"),
            // PBS and Open MPI host files.
            ("n1\nn1\nn2\nn2\n", "n1 n2"),
            ("a slots=4 max_slots=8\nb slots = 4\n", "a b"),
            (
                "::1,[fd00::2],ann@[fd00::3]:22,fe80::1%eth0",
                "::1 fd00::2 ann@[fd00::3]:22 \
                fe80::1%eth0",
            ),
        ] {
            assert_eq!(display(text).as_deref(), Ok(expected), "{text:?}");
        }
    }

    #[test]
    fn rejects_invalid_hosts() {
        for text in [
            "a;b",
            "a/b",
            "-oProxyCommand=x",
            "-v",
            "a:b",
            "a:0",
            "a:70000",
            "4",
            "a 4",
            "@a",
            "node[1-",
            "node1]",
            "node[[1]]",
            "node[]",
            "node[a-b]",
            "node[3-1]",
            "[::1]x",
            "a@-b",
            "-a@b",
            "node[1-1025]",
            "n[1-99999999999]",
            "a[1-999]b[1-999]",
        ] {
            assert!(display(text).is_err(), "{text}");
        }
        assert!(display("n[1-99999999999]").unwrap_err().contains("1024 hosts"));
    }

    #[test]
    fn parses_host_files() {
        for (text, expected) in [
            ("n1:4\nn2:4\nn1:8\nn3:2222", "n1 n2 n3:2222"),
            ("a 4 all.q@a UNDEFINED\nb.x 2 long@b 0,0:0,1\nc 1 q <NULL>\nd 1 q@d", "a b.x c d"),
            ("a 4 b 4\nc 4 ann@d 4\n2*e f*2", "a b c ann@d e f"),
            ("a:4:mlx5_0\nb:mlx5_0\nc:2:rocep1:1\nfd00::a", "a b c fd00::a"),
            ("a slots=4 username=ann port=22\nb:4 user=bob ifhn=b-ib", "ann@a:22 bob@b"),
            ("ann@corp.test@a\nb user=bob@corp.test", "ann@corp.test@a bob@corp.test@b"),
            ("a,b port=22 c", "a:22 b:22 c"),
            ("a // x\n/* y\n# z */ b # /*\rc\n", "a b c"),
        ] {
            assert_eq!(parse_host_file(text.as_bytes()).unwrap().join(" "), expected);
        }
        assert_eq!(parse_host_file(b"# gr\xfcn\na").unwrap(), ["a"]);
        assert!(parse("a\nb:222", Syntax::File).unwrap().warning.unwrap().starts_with("line 2"));
        assert_eq!(parse_host_file(b"n[1-1024]").unwrap().len(), NODES_MAX);
    }

    #[test]
    fn errors_name_the_line_and_reason() {
        for (line, reason) in [
            ("NodeName=b", "expected a host"),
            ("b ansible_port=22", "unknown option"),
            ("rank 0=b slot=1", "rank files"),
            ("b slots= c", "invalid value"),
            ("ann@b user=bob", "conflicting users"),
            ("b:2222 port=22", "conflicting ports"),
            ("b c:ppn=4", "expected a space"),
            ("b:c", "invalid host"),
            ("b:2222:4", "invalid host"),
            ("ssh://b", "invalid host"),
            ("gr\u{fffd}n", "UTF-8"),
            ("/* b\nc", "not closed"),
            ("n[1-1024]", "too many hosts"),
            (&"n[1-999],".repeat(999), "ranges expand"),
            (&format!("n[{}1-999]", "0".repeat(99_999)), "invalid range"),
            (&format!("n[1-999]{}", "x".repeat(99_999)), "longer than"),
        ] {
            let error = parse(&format!("a\n{line}"), Syntax::File).unwrap_err();
            assert!(error.starts_with("line 2: ") && error.contains(reason), "{error}");
        }
    }
}
