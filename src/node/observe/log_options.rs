//! `--log-level` and `--log-format`: the filter and the format of the log.

use std::io::{self, Write};

use clap::{Args, ValueEnum};
use serde_json::json;
use tracing::Level;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;

use crate::node::options::LOG;

/// Flags of the log.
#[derive(Clone, Debug, Args)]
pub(crate) struct LogOptions {
    /// Lowest level of log lines: error, warn, info, debug, trace, or off. Parts of the program can have
    /// their own level, such as info,dataplane::proxy=debug.
    #[arg(help_heading = LOG, long = "log-level", value_name = "LEVEL", default_value = "info", value_parser = levels)]
    pub(crate) levels: Targets,
    /// Format of log lines.
    #[arg(help_heading = LOG, long = "log-format", value_name = "FORMAT", value_enum, default_value_t)]
    pub(crate) format: LogFormat,
}

/// Values of `--log-format`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum LogFormat {
    /// Plain text.
    #[default]
    Text,
    /// One JSON object on each line.
    Json,
}

impl LogFormat {
    /// Formats a line for direct output when the logger is unavailable.
    pub(crate) fn line(self, level: Level, message: &str) -> String {
        match self {
            Self::Text => format!("{message}\n"),
            Self::Json => {
                let (timestamp, level) = (jiff::Timestamp::now().to_string(), level.as_str());
                let fields = json!({
                    "timestamp": timestamp,
                    "level": level,
                    "message": message,
                    "target": env!("CARGO_PKG_NAME"),
                });
                format!("{fields}\n")
            }
        }
    }

    /// Installs a panic hook for this format. A panic ends the process before the log thread could
    /// write it.
    pub(crate) fn report_panics(self) {
        if self == Self::Json {
            std::panic::set_hook(Box::new(move |panic| {
                let line = self.line(Level::ERROR, &panic.to_string());
                // There is nowhere else to report it.
                let _ = io::stderr().write_all(line.as_bytes());
            }));
        }
    }
}

/// Parses a default level and per-module levels, in the syntax of `RUST_LOG`.
fn levels(text: &str) -> Result<Targets, String> {
    // The Raft, DNS and Kubernetes libraries log each of their steps. We log what a user has to know.
    let mut levels = ["openraft", "hickory_", "kube_client"]
        .into_iter()
        .fold(Targets::new(), |levels, library| levels.with_target(library, LevelFilter::ERROR));
    let mut has_default = false;
    for part in text.split(',').map(str::trim) {
        let (module, level) = part.split_once('=').unwrap_or(("", part));
        // tracing also accepts numbers and the empty string, which are surely mistakes here.
        let is_word = level.starts_with(|first: char| first.is_ascii_alphabetic());
        let level: LevelFilter = match level.parse() {
            Ok(level) if is_word => level,
            _ => return Err(expected(part)),
        };
        match module {
            "" if part.starts_with('=') => return Err(expected(part)),
            "" => {
                has_default = true;
                levels = levels.with_default(level);
            }
            module => levels = levels.with_target(module, level),
        }
    }
    Ok(if has_default { levels } else { levels.with_default(LevelFilter::INFO) })
}

fn expected(part: &str) -> String {
    format!(
        "expected error, warn, info, debug, trace or off, or MODULE=LEVEL as in \
         dataplane::proxy=debug, not '{part}'"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_and_per_module_levels() {
        for (text, module, max) in [
            ("info", "dataplane", LevelFilter::INFO),
            ("DEBUG", "dataplane", LevelFilter::DEBUG),
            ("off", "dataplane", LevelFilter::OFF),
            ("warn,dataplane::proxy=trace", "dataplane::proxy::connect", LevelFilter::TRACE),
            ("warn, dataplane::proxy=trace", "dataplane::mesh", LevelFilter::WARN),
            ("dataplane=debug", "controlplane", LevelFilter::INFO),
        ] {
            let levels = levels(text).expect(text);
            for level in [Level::ERROR, Level::WARN, Level::INFO, Level::DEBUG, Level::TRACE] {
                assert_eq!(levels.would_enable(module, &level), level <= max, "{text} {level}");
            }
        }
        for bad in ["", "verbose", "info,", "dataplane", "dataplane=", "=info", "3", "a=b=info"] {
            let reason = levels(bad).expect_err(bad);
            assert!(reason.contains("expected error, warn, info, debug, trace or off"), "{reason}");
        }
    }
}
