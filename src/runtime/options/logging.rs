//! Sets up logging from `--log`, `--log-format`, `--log-file` and `RUST_LOG`.

use std::str::FromStr;

#[cfg(feature = "programs")]
use tracing_subscriber::fmt::writer::{BoxMakeWriter, MakeWriterExt};

#[cfg(feature = "programs")]
use super::{log_file::LogFile, log_level, syslog::Syslog};

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl FromStr for LogFormat {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "text" => Ok(LogFormat::Text),
            "json" => Ok(LogFormat::Json),
            _ => Err(format!("invalid log format '{text}': expected text or json")),
        }
    }
}

/// Sets up logging to `file`, or to stderr. `RUST_LOG` overrides `level`. Call this once, from
/// `main`.
#[cfg(feature = "programs")]
pub fn init_logging(
    level: &str,
    format: LogFormat,
    file: Option<&std::path::Path>,
) -> Result<(), String> {
    let writer = match file {
        Some(path) => {
            let file = LogFile::open(path).map_err(|error| {
                format!("cannot write the log file {}: {error}", path.display())
            })?;
            BoxMakeWriter::new(std::sync::Mutex::new(file))
        }
        None => BoxMakeWriter::new(std::io::stderr),
    };
    install(level, format, writer)
}

/// Like [`init_logging`], but logs to syslog as well as stderr. Each line names `mount_point`,
/// which tells several processes of one program apart.
#[cfg(feature = "programs")]
pub fn init_syslog(
    level: &str,
    format: LogFormat,
    program: &str,
    mount_point: &str,
) -> Result<(), String> {
    let tag = format!("{program}[{}]", std::process::id());
    let syslog = match format {
        LogFormat::Text => Syslog::for_text("/dev/log".into(), &tag, mount_point),
        LogFormat::Json => Syslog::for_json("/dev/log".into(), &tag, mount_point),
    };
    let syslog = syslog.map_err(|error| format!("cannot create a socket for syslog: {error}"))?;
    install(level, format, BoxMakeWriter::new(syslog.and(std::io::stderr)))
}

#[cfg(feature = "programs")]
fn install(level: &str, format: LogFormat, writer: BoxMakeWriter) -> Result<(), String> {
    use tracing_subscriber::EnvFilter;

    let parse = |text: &str| EnvFilter::try_new(log_level::normalize(text));
    let filter = match log_level::from_environment() {
        Some(text) => parse(&text).map_err(|error| format!("RUST_LOG='{text}': {error}"))?,
        None => parse(level).map_err(|error| {
            format!("--log '{level}': {error}; expected a level such as info or debug")
        })?,
    };
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(writer)
        .with_ansi(false)
        // Ignore write errors. By default they are reported with `eprintln!`. That would panic and
        // kill the node if stderr is a file on a full disk or a broken pipe.
        .log_internal_errors(false);
    let done = match format {
        LogFormat::Text => builder.try_init(),
        LogFormat::Json => builder.json().try_init(),
    };
    done.map_err(|error| format!("cannot start logging: {error}"))
}
