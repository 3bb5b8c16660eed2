//! The command line of `corelane redis-server`, which is that of Redis and not parsed by clap.

use std::ffi::OsString;
use std::ops::ControlFlow;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use clap::{Args, FromArgMatches};
use shards::command::REDIS_VERSION;

use crate::node::options::ServeOptions;
use crate::node::redis_server::directives::Directives;
use crate::node::redis_server::process::is_detached;
use crate::node::redis_server::translate::Translation;
use crate::stdout::print_text;

const USAGE: &str = "\
Runs a cache from the configuration and the data files of Redis or Valkey.

Usage: corelane redis-server [FILE] [--DIRECTIVE VALUE...] [-]

Directives on the command line follow those of FILE. - reads further ones from standard input.
A binary that is called redis-server or valkey-server needs no subcommand.

Examples:
  corelane redis-server /etc/redis/redis.conf
  corelane redis-server --port 7777 --appendonly yes --requirepass secret
";

/// The arguments after `redis-server`, if that is the name of the program or its subcommand.
pub(crate) fn arguments() -> Option<Vec<OsString>> {
    let is_server = |name: &std::ffi::OsStr| name == "redis-server" || name == "valkey-server";
    let mut args = std::env::args_os();
    let program = args.next()?;
    (Path::new(&program).file_name().is_some_and(is_server) || is_server(&args.next()?))
        .then(|| args.collect())
}

/// The options of the node to run, or the exit status if this process has nothing more to do.
///
/// # Errors
/// One line that names the invalid directive.
pub(crate) fn prepare(args: &[OsString]) -> Result<ControlFlow<ExitCode, ServeOptions>, String> {
    let text = match args.first().and_then(|first| first.to_str()) {
        Some("-h" | "--help") => Some(USAGE.to_owned()),
        Some("-v" | "--version") => Some(format!(
            "Redis server v={REDIS_VERSION} bits=64 corelane={}\n",
            env!("CARGO_PKG_VERSION")
        )),
        _ => None,
    };
    if let Some(text) = text {
        return print_text(&text).map(|()| ControlFlow::Break(ExitCode::SUCCESS));
    }
    let Translation { flags, setup, detachment, ignored } = Directives::read(args)?.translate()?;
    setup.rename_commands();
    let command =
        ServeOptions::augment_args(clap::Command::new("redis-server").no_binary_name(true));
    let parsed =
        command.try_get_matches_from(flags).and_then(|it| ServeOptions::from_arg_matches(&it));
    let options = parsed.map_err(|error| {
        error
            .to_string()
            .lines()
            .next()
            .unwrap_or_default()
            .trim_start_matches("error: ")
            .to_owned()
    })?;
    if !ignored.is_empty() && !is_detached() {
        eprintln!("directives without an effect: {}", Vec::from_iter(ignored).join(", "));
    }
    Ok(match detachment.run()? {
        Some(status) => ControlFlow::Break(status),
        None => {
            ControlFlow::Continue(ServeOptions { redis_server: Some(Arc::new(setup)), ..options })
        }
    })
}
