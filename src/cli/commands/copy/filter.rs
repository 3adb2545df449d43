//! Matches paths against `--exclude` patterns, by the rules of gitignore(5).
//!
//! The `ignore` crate is not used because its dialect differs from Git's: it expands braces, lacks
//! character classes, and only takes UTF-8. With `--delete`, any of these differences could delete
//! files that the user meant to exclude.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use crate::output;

pub(crate) struct Filter(Vec<Pattern>);

impl Filter {
    pub(crate) fn new(patterns: &[OsString]) -> Self {
        let parse = |pattern: &OsString| {
            let parsed = Pattern::parse(pattern.as_bytes());
            if parsed.is_none() {
                let reason = "malformed, so it matches nothing; escape `[` and `\\` with `\\`";
                output::note(format!("--exclude {}: {reason}", pattern.display()));
            }
            parsed
        };
        Filter(patterns.iter().filter_map(parse).collect())
    }

    /// `path` is relative to the root of the copy, which is never excluded. Its ancestors are not
    /// checked, because callers do not descend into excluded directories.
    pub(crate) fn excludes(&self, path: &Path, is_directory: bool) -> bool {
        let Some(name) = path.file_name() else { return false };
        let last_match = self.0.iter().rfind(|pattern| {
            let text = if pattern.is_anchored { path.as_os_str() } else { name };
            (is_directory || !pattern.directories_only) && pattern.matches(text.as_bytes())
        });
        last_match.is_some_and(|pattern| !pattern.is_negated)
    }

    /// Whether a non-directory from the command line is excluded. Only its name is matched.
    pub(crate) fn excludes_file(&self, source: &Path) -> bool {
        source.file_name().is_some_and(|name| self.excludes(Path::new(name), false))
    }
}

struct Pattern {
    tokens: Vec<Token>,
    is_negated: bool,
    /// Whether the pattern applies to the whole path instead of the last component.
    is_anchored: bool,
    directories_only: bool,
}

enum Token {
    /// One of these bytes: a literal, `?` or `[...]`.
    OneOf(Vec<u8>),
    /// `*`: any text without a slash.
    Star,
    /// `**/`: any number of directories.
    Directories,
    /// A final `**`: any text.
    Anything,
}

impl Pattern {
    /// Returns `None` for a malformed pattern, which matches nothing in Git.
    fn parse(line: &[u8]) -> Option<Pattern> {
        // A script may have read the pattern from a file with a byte order mark or CRLF endings.
        let line = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line);
        let mut line = line.strip_suffix(b"\r").unwrap_or(line);
        while let [rest @ .., b' '] = line
            && rest.iter().rev().take_while(|&&byte| byte == b'\\').count() % 2 == 0
        {
            line = rest;
        }
        let is_negated = consume(&mut line, b"!");
        let directories_only = line.ends_with(b"/");
        line = line.strip_suffix(b"/").unwrap_or(line);
        // `./name` is how tar(1) and find(1) write top-level entries.
        let is_anchored =
            consume(&mut line, b"/") || consume(&mut line, b"./") || line.contains(&b'/');
        let mut tokens = Vec::new();
        while let Some(&byte) = line.split_off_first() {
            tokens.push(match byte {
                b'*' => parse_stars(&mut line, tokens.last()),
                b'?' => Token::one_of(|_| true),
                b'[' => parse_brackets(&mut line)?,
                _ => Token::OneOf(vec![unescape(byte, &mut line)?]),
            });
        }
        Some(Pattern { tokens, is_negated, is_anchored, directories_only })
    }

    /// Uses dynamic programming, because backtracking can take exponential time.
    fn matches(&self, text: &[u8]) -> bool {
        // `matched[n]` is whether the tokens so far match the first `n` bytes.
        let mut matched = vec![false; text.len() + 1];
        matched[0] = true;
        for token in &self.tokens {
            let Some(shortest) = matched.iter().position(|&found| found) else { return false };
            let rest = shortest..text.len();
            match token {
                Token::OneOf(bytes) => {
                    rest.rev()
                        .for_each(|n| matched[n + 1] = matched[n] && bytes.contains(&text[n]));
                    matched[shortest] = false;
                }
                Token::Star => rest.for_each(|n| matched[n + 1] |= matched[n] && text[n] != b'/'),
                Token::Directories => rest.for_each(|n| matched[n + 1] |= text[n] == b'/'),
                Token::Anything => matched[shortest..].fill(true),
            }
        }
        matched[text.len()]
    }
}

impl Token {
    /// A wildcard for one byte. It never matches a slash.
    fn one_of(accepts: impl Fn(&u8) -> bool) -> Token {
        Token::OneOf((0..=u8::MAX).filter(|byte| *byte != b'/' && accepts(byte)).collect())
    }
}

/// Removes `prefix` from the input, and returns whether it was there.
fn consume(input: &mut &[u8], prefix: &[u8]) -> bool {
    input.strip_prefix(prefix).map(|rest| *input = rest).is_some()
}

/// Returns `byte`, or the next input byte if `byte` is a backslash.
fn unescape(byte: u8, input: &mut &[u8]) -> Option<u8> {
    if byte == b'\\' { input.split_off_first().copied() } else { Some(byte) }
}

/// Parses what follows a `*`. Several stars are special only as a whole path component.
fn parse_stars(input: &mut &[u8], previous: Option<&Token>) -> Token {
    let starts_component = match previous {
        Some(Token::OneOf(bytes)) => bytes == b"/",
        _ => true,
    };
    let is_recursive = starts_component && input.starts_with(b"*");
    while consume(input, b"*") {}
    if is_recursive && consume(input, b"/") {
        Token::Directories
    } else if is_recursive && (input.is_empty() || input.starts_with(b"\\/")) {
        Token::Anything
    } else {
        Token::Star
    }
}

/// Parses what follows a `[`.
fn parse_brackets(input: &mut &[u8]) -> Option<Token> {
    let is_negated = consume(input, b"!") || consume(input, b"^");
    let mut members = Vec::new();
    // A `]` in first position is a literal, and does not close the set.
    while members.is_empty() || !consume(input, b"]") {
        let end = input.iter().position(|&byte| byte == b']')?;
        if let [b'[', b':', name @ .., b':'] = &input[..end] {
            members.extend((0..=u8::MAX).filter(character_class(name)?));
            *input = &input[end + 1..];
            continue;
        }
        let first = unescape(*input.split_off_first()?, input)?;
        members.push(first);
        if !input.starts_with(b"-]") && consume(input, b"-") {
            members.extend(first..=unescape(*input.split_off_first()?, input)?);
        }
    }
    Some(Token::one_of(|byte| members.contains(byte) != is_negated))
}

fn character_class(name: &[u8]) -> Option<fn(&u8) -> bool> {
    Some(match name {
        b"alnum" => u8::is_ascii_alphanumeric,
        b"alpha" => u8::is_ascii_alphabetic,
        b"blank" => |byte| b" \t".contains(byte),
        b"cntrl" => u8::is_ascii_control,
        b"digit" => u8::is_ascii_digit,
        b"graph" => u8::is_ascii_graphic,
        b"lower" => u8::is_ascii_lowercase,
        b"print" => |byte| (b' '..=b'~').contains(byte),
        b"punct" => u8::is_ascii_punctuation,
        b"space" => |byte| b" \t\n\r".contains(byte),
        b"upper" => u8::is_ascii_uppercase,
        b"xdigit" => u8::is_ascii_hexdigit,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::fs;
    use std::os::unix::ffi::OsStringExt;
    use std::path::PathBuf;
    use std::process::Command;

    use dfs_proto::random::Random;
    use dfs_test_support::{env_number, require};

    use super::*;

    #[test]
    fn patterns_follow_gitignore() {
        let lines = ["*.o\r", "./build", "cache/", "#a", "src/*.tmp", "odd?"].map(OsString::from);
        let filter = Filter::new(&lines);
        let excludes = |path: &str, is_directory| filter.excludes(Path::new(path), is_directory);
        for path in ["a.o", "deep/a.o", "build", "#a", "src/x.tmp"] {
            assert!(excludes(path, false), "{path}");
        }
        assert!(excludes("deep/cache", true) && !excludes("deep/cache", false));
        for path in ["a.c", "deep/build", "src/deep/x.tmp", "cached"] {
            assert!(!excludes(path, false), "{path}");
        }
        assert!(filter.excludes(Path::new(OsStr::from_bytes(b"deep/odd\xff")), false));
        assert!(!Filter::new(&[]).excludes(Path::new("a"), false));
    }

    /// Concatenates up to `count_max` of the `|`-separated `parts`.
    fn random_text(random: &mut Random, parts: &[u8], count_max: u64) -> Vec<u8> {
        let parts: Vec<_> = parts.split(|&byte| byte == b'|').collect();
        let count = 1 + random.below(count_max);
        (0..count).flat_map(|_| parts[random.below(parts.len() as u64) as usize]).copied().collect()
    }

    fn random_pattern(random: &mut Random) -> Vec<u8> {
        const GLOB: &[u8] = b"a|a|b|*|*|*|?|**|/|/|**/|/**|!|\\| |\t|{a,b}|{|[|]|\xff|\xc3\xa9|@|@";
        const SET: &[u8] = b"a|b|1|-|-|!|^|]|[|\\|/|:|[:|\xff|\xc3\xa9|[:alpha:]|[:digit:]|\
            [:space:]|[:punct:]|[:upper:]|[:print:]|[:blank:]|[:cntrl:]|[:none:]";
        let expand = random_text(random, GLOB, 4).into_iter().flat_map(|byte| match byte {
            b'@' => [b"[", &random_text(random, SET, 4)[..], b"]"].concat(),
            _ => vec![byte],
        });
        let mut pattern: Vec<u8> = expand.collect();
        // Contrary to gitignore(5), some Git versions let `**` span directories in `a**/b`.
        if let Some(at @ 1..) = pattern.iter().position(|byte| b"*?[\\".contains(byte))
            && pattern[at..].starts_with(b"**")
        {
            pattern.insert(at, b'/');
        }
        if random.chance(1, 5) { [b"!", &pattern[..]].concat() } else { pattern }
    }

    #[test]
    fn random_patterns_match_git() {
        require!(Git);
        const NAME: &[u8] = b"a|a|a|a|b|b|B|1|-|!|^|:|[|]|\\|*| |\t|\n|{a,b}|{|\xff|\xc3\xa9";
        let mut random = Random::new(dfs_test_support::seeds(1..2).start);
        let root = tempfile::tempdir().unwrap();
        let git = |arguments: &[&str]| {
            let mut git = Command::new("git");
            git.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
            let output = git.args(arguments).current_dir(&root).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            output.stdout
        };
        git(&["init"]);
        let mut files = Vec::new();
        for _ in 0..120 {
            let names = (0..=random.below(4)).map(|_| random_text(&mut random, NAME, 2));
            let path: PathBuf = names.map(OsString::from_vec).collect();
            let file = root.path().join(&path);
            let created = fs::create_dir_all(file.parent().unwrap());
            files.extend(created.and_then(|()| fs::write(file, "")).ok().map(|()| path));
        }
        for _ in 0..env_number("DFS_STEPS").unwrap_or(300) {
            let lines: Vec<_> = (0..3).map(|_| random_pattern(&mut random)).collect();
            fs::write(root.path().join(".git/patterns"), lines.join(&b'\n')).unwrap();
            let kept = git(&["ls-files", "-z", "--others", "--exclude-from=.git/patterns"]);
            let kept: Vec<_> = kept.split(|&byte| byte == 0).map(OsStr::from_bytes).collect();
            let filter = Filter(lines.iter().filter_map(|line| Pattern::parse(line)).collect());
            let lines: Vec<_> = lines.into_iter().map(OsString::from_vec).collect();
            for file in &files {
                let is_excluded = file.ancestors().any(|path| filter.excludes(path, path != file));
                assert_eq!(is_excluded, !kept.contains(&file.as_os_str()), "{lines:?} {file:?}");
            }
        }
    }
}
