//! Command-line and startup helpers shared by `dfs`, `dfs-node` and `dfs-mount`: parsers for sizes,
//! durations and address lists, logging setup, memory limits and signal dispositions.
//!
//! Parse errors show the expected syntax.

#[cfg(feature = "programs")]
pub mod log_file;
#[cfg(feature = "programs")]
pub mod log_level;
pub mod logging;
pub mod memory;
#[cfg(feature = "programs")]
mod syslog;
#[cfg(feature = "programs")]
pub mod unused;

use std::io;
use std::str::FromStr;
use std::time::Duration;

use dfs_proto::address;
use dfs_proto::types::Address;

pub use logging::LogFormat;
#[cfg(feature = "programs")]
pub use logging::init_logging;
pub use memory::{cache_memory, memory_default, node_memory};

/// Default node address.
pub const DEFAULT_ADDRESS: &str = "127.0.0.1:7400";

/// Smallest nonzero values of `--memory` and `--cache`. Anything less could not hold a chunk.
const NODE_MEMORY_MIN: &str = "1MiB";
const CACHE_MIN: &str = "1MiB";
/// Smallest nonzero bandwidth limit, per second. Below it, transferring one chunk would exceed the
/// operation timeout.
const RATE_MIN: &str = "128KiB";

/// A number of bytes, for clap's value parsers. See [`parse_size`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Size(pub u64);

impl FromStr for Size {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_size(text).map(Size)
    }
}

/// Parses `4096`, `512MiB`, `2G` (powers of 1024) or `500MB` (powers of 1000). Case does not
/// matter, fractions are allowed.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let invalid = || format!("invalid size '{text}': expected a value such as 4096, 512MiB or 2G");
    let (number, unit) = split_unit(text);
    let (base, power): (u64, u32) = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => (1024, 0),
        "k" | "ki" | "kib" => (1024, 1),
        "m" | "mi" | "mib" => (1024, 2),
        "g" | "gi" | "gib" => (1024, 3),
        "t" | "ti" | "tib" => (1024, 4),
        "kb" => (1000, 1),
        "mb" => (1000, 2),
        "gb" => (1000, 3),
        "tb" => (1000, 4),
        _ => return Err(invalid()),
    };
    let factor = base.pow(power);
    if let Ok(whole) = number.parse::<u64>() {
        return whole.checked_mul(factor).ok_or_else(invalid);
    }
    let fraction = number.parse::<f64>().map_err(|_| invalid())? * factor as f64;
    if !(0.0..1e18).contains(&fraction) {
        return Err(invalid());
    }
    Ok(fraction as u64)
}

/// Parses a node's `--memory`. With 0, the node votes but stores no chunks.
pub fn parse_node_memory(text: &str) -> Result<Size, String> {
    parse_at_least(NODE_MEMORY_MIN, text, "a storage node")
}

/// Parses a mount's cache size; 0 disables the cache.
pub fn parse_cache(text: &str) -> Result<Size, String> {
    parse_at_least(CACHE_MIN, text, "a cache")
}

/// Parses a node's bulk bandwidth limit in bytes per second; 0 means unlimited.
pub fn parse_rate(text: &str) -> Result<Size, String> {
    parse_at_least(RATE_MIN, text, "a node")
}

/// Parses a size that is either 0 or at least `minimum`. A smaller value usually means that the
/// unit was forgotten.
fn parse_at_least(minimum: &str, text: &str, subject: &str) -> Result<Size, String> {
    let bytes = parse_size(text)?;
    if bytes == 0 || bytes >= parse_size(minimum)? {
        return Ok(Size(bytes));
    }
    Err(format!(
        "{bytes} bytes is too small: {subject} needs at least {minimum}; add a unit, as in 8GiB"
    ))
}

/// Parses `10s`, `500ms`, `2m`, `1h`, or plain seconds; fractions are allowed.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("invalid duration '{text}': expected a value such as 10s or 500ms");
    let (number, unit) = split_unit(text);
    let factor = match unit {
        "" | "s" => 1.0,
        "ms" => 1e-3,
        "us" => 1e-6,
        "m" | "min" => 60.0,
        "h" => 3600.0,
        _ => return Err(invalid()),
    };
    let seconds = number.parse::<f64>().map_err(|_| invalid())? * factor;
    if !(0.0..1e9).contains(&seconds) {
        return Err(invalid());
    }
    Ok(Duration::from_secs_f64(seconds))
}

/// Splits a quantity such as `1.5 GiB` into its number and its unit. Either may be empty.
fn split_unit(text: &str) -> (&str, &str) {
    let text = text.trim();
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    (&text[..end], text[end..].trim())
}

/// Parses a non-empty, comma-separated address list. Empty items are ignored, because generated
/// lists often have a trailing comma.
pub fn parse_addresses(text: &str) -> Result<Vec<Address>, String> {
    let words = text.split(',').filter(|word| !word.trim().is_empty());
    let addresses: Vec<Address> = words.map(str::parse).collect::<Result<_, _>>()?;
    if addresses.is_empty() {
        return Err("empty address list: expected host:port or unix:/path".into());
    }
    Ok(addresses)
}

/// Parses an HTTP listen address. The port is required, because the default port belongs to the
/// node protocol.
pub fn parse_http_address(text: &str) -> Result<Address, String> {
    address::parse(text, None)
}

/// Makes clap treat empty environment variables as unset.
#[cfg(feature = "programs")]
pub fn without_empty_variables(definition: clap::Command) -> clap::Command {
    definition.mut_args(|option| {
        let value = option.get_env().and_then(std::env::var_os);
        if value.is_some_and(|value| value.is_empty()) {
            option.env(clap::builder::Resettable::Reset)
        } else {
            option
        }
    })
}

/// Formats an I/O error in lower case, without the "(os error 2)" suffix.
pub fn error_text(error: &io::Error) -> String {
    let text = error.to_string();
    let end = text.find(" (os error").unwrap_or(text.len());
    text[..end].to_lowercase()
}

/// Whether the signal's disposition is `SIG_IGN`, as for SIGHUP under `nohup`.
#[expect(unsafe_code, reason = "system calls")]
pub fn is_ignored(signal: i32) -> bool {
    // SAFETY: with a null new action, the call only stores the current one through a valid pointer.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &mut action) == 0
            && action.sa_sigaction == libc::SIG_IGN
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_sizes() {
        for (text, bytes) in [
            ("0", 0),
            ("4096", 4096),
            ("4096B", 4096),
            ("512MiB", 512 << 20),
            ("2g", 2 << 30),
            ("1.5K", 1536),
            ("3MB", 3_000_000),
        ] {
            assert_eq!(parse_size(text), Ok(bytes), "{text}");
        }
        for text in ["", "MiB", "-1", "1X", "1e3", "99999999999T", "1.2.3M"] {
            assert!(parse_size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn rejects_sizes_below_minimum() {
        for (parse, minimum) in [
            (parse_node_memory as fn(&str) -> Result<Size, String>, NODE_MEMORY_MIN),
            (parse_cache, CACHE_MIN),
            (parse_rate, RATE_MIN),
        ] {
            for text in ["8", "512", "8192", "8KiB"] {
                let refusal = parse(text).unwrap_err();
                assert!(refusal.contains(&format!("at least {minimum}; add a unit")), "{refusal}");
            }
            assert_eq!(parse("0"), Ok(Size(0)));
            assert_eq!(parse(minimum), parse_size(minimum).map(Size));
        }
    }

    #[test]
    fn parses_address_lists() {
        let both = parse_addresses("10.0.0.1:7400,b:7400").unwrap();
        for text in ["10.0.0.1,b", "10.0.0.1:7400, b:7400", " 10.0.0.1,,b, ", "10.0.0.1\t,b,\n"] {
            assert_eq!(parse_addresses(text), Ok(both.clone()), "{text:?}");
        }
        for text in ["", " ", ",", "10.0.0.1 b", "10.0.0.1;b"] {
            assert!(parse_addresses(text).is_err(), "{text:?}");
        }
        assert_eq!(DEFAULT_ADDRESS.parse(), "127.0.0.1".parse::<Address>());
        assert!(parse_http_address("10.0.0.1").unwrap_err().contains("10.0.0.1:7480"));
    }

    #[test]
    fn parses_durations() {
        for (text, millis) in
            [("10s", 10_000), ("500ms", 500), ("3", 3000), ("0.5s", 500), ("2m", 120_000)]
        {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for text in ["", "s", "-1s", "1w"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }
}
