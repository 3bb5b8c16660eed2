//! Entry point of the `corelane` binary: parses the command line and dispatches subcommands.

#![forbid(unsafe_code)]

mod cli;
mod counts;
mod demo;
mod durations;
mod node;
#[cfg(test)]
mod reference;
mod sidecar;
mod stdout;
mod worker;

use std::ops::ControlFlow;
use std::process::ExitCode;

use ::jobs::{Preparation, become_command};

use cli::{args, client, config, jobs, stopped, transfer};
use node::observe::log_options::LogFormat;
use node::observe::logging;
use node::{serve, signals};

#[cfg(debug_assertions)]
#[global_allocator]
static ALLOCATOR: driver::audit::AuditedAllocator = driver::audit::AuditedAllocator;

#[cfg(not(debug_assertions))]
#[global_allocator]
static ALLOCATOR: driver::allocator::Allocator = driver::allocator::Allocator;

fn main() -> ExitCode {
    #[cfg(debug_assertions)]
    driver::audit::enable_if_requested();
    node::config::lua_syntax::install();

    let ended = match args::read() {
        args::Command::Serve(options) if options.print => config::print(&options),
        args::Command::Serve(options) => return serve(options),
        args::Command::RedisServer { arguments } => match cli::redis_server::prepare(&arguments) {
            Ok(ControlFlow::Continue(options)) => return serve(options),
            Ok(ControlFlow::Break(status)) => return status,
            Err(message) => Err(message),
        },
        args::Command::Sidecar(options) => return run_sidecar(&options),
        args::Command::Demo(options) => demo::run(&options),
        args::Command::DemoChild(options) => {
            demo::run_child(&options).map_err(|error| error.to_string())
        }
        args::Command::Worker(options) => return run_worker(&options),
        args::Command::Intercept(options) => sidecar::intercept::run(&options),
        args::Command::Cni(options) => {
            let _log = logging::start(&options.log);
            sidecar::cni::run(&options).map_err(|error| error.to_string())
        }
        args::Command::Validate { files, flagged, namespace } => {
            config::validate([flagged, files].concat(), namespace.namespace.as_deref())
        }
        args::Command::Convert(options) => cli::convert::run(&options),
        args::Command::Explain { command: Some(command), .. } => client::explain(command),
        args::Command::Explain { what, .. } => config::explain(what.as_deref()),
        args::Command::Apply(options) => client::apply(&options),
        args::Command::Diff(options) => return diff(&options),
        args::Command::Get(options) => client::get(&options),
        args::Command::Delete(options) => client::delete(&options),
        args::Command::History(options) => client::history(&options),
        args::Command::Audit(options) => client::audit(&options),
        args::Command::Rollback(options) => client::rollback(&options),
        args::Command::Reload(options) => return client::reload(&options),
        args::Command::Status(options) => client::status(&options),
        args::Command::Tap(options) => client::tap(&options),
        args::Command::Completions { shell } => cli::help_files::completions(shell),
        args::Command::Man { directory } => cli::help_files::man_pages(&directory),
        args::Command::Upgrade(options) => return client::upgrade(&options),
        args::Command::Cluster(options) => client::cluster(&options),
        args::Command::Certificate(options) => client::certificate(&options),
        args::Command::Limit(options) => client::limit(&options),
        args::Command::Purge(options) => client::purge(options),
        args::Command::Job { command } => return jobs::run(command),
        args::Command::Launch { enter, user, groups, argv } => {
            let preparation = Preparation { enter, user, groups };
            Err(become_command(&preparation, &argv).to_string())
        }
        args::Command::Reap => {
            ::jobs::reap();
            Ok(())
        }
        args::Command::Import(options) => transfer::import(&options),
        args::Command::Export(options) => transfer::export(&options),
        args::Command::Inspect(options) => {
            stopped::inspect::run(&options).map_err(|error| error.to_string())
        }
        args::Command::Salvage(options) => {
            stopped::salvage::run(&options).map_err(|error| error.to_string())
        }
        args::Command::Schema { kind } => config::schema(kind.as_deref()),
    };
    exit_code(ended, |message| eprintln!("corelane: {message}"))
}

fn serve(options: node::options::ServeOptions) -> ExitCode {
    dataplane::trim::limit_free_memory();
    let format = options.log.format;
    // Catch SIGHUP first, since its default action would end the process.
    let early = signals::catch_hangup();
    let log = logging::start(&options.log);
    let ended = early.and_then(|early| serve::run(&options, &log, &early));
    exit_code(ended, |message| match format {
        LogFormat::Text => {
            drop(log); // so that this is the last line
            eprintln!("corelane: {message}");
        }
        LogFormat::Json => tracing::error!("{message}"),
    })
}

fn run_sidecar(options: &sidecar::options::SidecarOptions) -> ExitCode {
    dataplane::trim::limit_free_memory();
    let log = logging::start(&options.log);
    exit_code(sidecar::run(options, &log), |message| {
        log.flush();
        match options.log.format {
            LogFormat::Text => eprintln!("corelane: {message}"),
            LogFormat::Json => tracing::error!("{message}"),
        }
    })
}

fn run_worker(options: &worker::WorkerOptions) -> ExitCode {
    let log = logging::start(&options.log);
    let ended = worker::run(options).map_err(|error| error.to_string());
    exit_code(ended, |message| {
        log.flush();
        match options.log.format {
            LogFormat::Text => eprintln!("corelane: {message}"),
            LogFormat::Json => tracing::error!("{message}"),
        }
    })
}

/// Runs `corelane diff`. Only with `--exit-code` do differences affect the exit status.
fn diff(options: &client::DiffOptions) -> ExitCode {
    match client::diff(options) {
        Ok(has_changes) => u8::from(has_changes && options.exit_code).into(),
        Err(message) => {
            eprintln!("corelane: {message}");
            if options.exit_code { 2.into() } else { ExitCode::FAILURE }
        }
    }
}

fn exit_code(ended: Result<(), String>, report: impl FnOnce(&str)) -> ExitCode {
    match ended {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            report(&message);
            ExitCode::FAILURE
        }
    }
}
