//! `corelane-bench`: a load generator that measures the latency that a server's users see.
//!
//! In the open loop, send times are fixed before the run and latency counts from them. A stalled
//! server is therefore charged for all requests due meanwhile, which avoids coordinated omission
//! (Gil Tene). Each run validates itself, and exits with status 2 if the client was the bottleneck,
//! the plan was not achieved or the machine was disturbed.

#[macro_use]
mod output;

mod accuracy;
mod agents;
mod arrivals;
mod clients;
mod commands;
mod compare;
mod counts;
mod disturb;
mod engine;
mod files;
mod floor;
mod interrupt;
mod large;
mod machine;
mod options;
mod pauses;
mod peers;
mod plan;
mod profile;
mod progress;
mod quic;
mod rate_search;
mod record;
mod report;
mod requests;
mod run;
mod scaling;
mod script;
mod simulation;
mod socket;
mod statuses;
mod target;
mod template;
mod thresholds;
mod tls;
mod units;
mod verdict;

use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};

use commands::wrk::WrkOptions;
use verdict::Verdict;

const WRK_HELP: &str = "Without a command, the options and Lua scripts of wrk2 work:
  corelane-bench -t2 -c100 -d30s -R2000 [-s SCRIPT] [-H HEADER] [-L] [-U] [-B] URL [-- ARGS]";

/// Measures the latency and throughput of any HTTP, Redis or memcached server.
#[derive(Debug, Parser)]
#[command(name = "corelane-bench", version, after_help = WRK_HELP)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Send requests at a fixed rate and print their latencies.
    Run(Box<commands::run::RunOptions>),
    /// Send a share of the load of `run --agents` from this machine.
    Agent(agents::AgentOptions),
    /// Find the highest rate that keeps the 99th percentile below a limit.
    Curve(Box<commands::curve::CurveOptions>),
    /// Start several servers and compare them in interleaved pairs of runs.
    Compare(Box<commands::compare::CompareOptions>),
    /// Run a null server, which does the socket operations of a real one and nothing else.
    Floor(commands::floor::FloorOptions),
    /// Compare Corelane with the installed ones of Redis, Valkey, nginx, HAProxy and Envoy.
    Peers(commands::peers::PeersOptions),
    /// Measure Corelane at 1 to N shards beside Valkey and memcached, and draw the curves.
    Scaling(Box<commands::scaling::ScalingOptions>),
    /// Measure a node with very many keys beside Valkey: expiry, snapshots, restarts and upgrades.
    Large(commands::large::LargeOptions),
    /// Measure a full resync and a move of slots with very many keys, beside Valkey.
    LargeCluster(commands::large::LargeClusterOptions),
    /// Count the instructions, allocations and driver operations of Corelane's requests, and compare them.
    Counts(commands::counts::CountsOptions),
    /// Check the accuracy on this machine with servers of known delay.
    Accuracy(commands::accuracy::AccuracyOptions),
    /// Draw flame graphs of the CPU time and the waiting time of a process.
    Profile(commands::profile::ProfileOptions),
    /// Combine several results on one page.
    Report(commands::report::ReportOptions),
    /// Write a man page for each command into a directory.
    Man(commands::man::ManOptions),
}

impl Command {
    fn run(self) -> Result<Verdict, String> {
        if matches!(&self, Command::Profile(_))
            || matches!(&self, Command::Counts(options) if !options.is_child())
        {
            interrupt::exit_on_signal().map_err(|error| format!("signals: {error}"))?;
        }
        match self {
            Command::Run(options) => options.run(),
            Command::Agent(options) => options.run().map(|never| match never {}),
            Command::Curve(options) => options.run(),
            Command::Compare(options) => options.run(),
            Command::Floor(options) => options.run().map(|never| match never {}),
            Command::Peers(options) => options.run(),
            Command::Scaling(options) => options.run(),
            Command::Large(options) => options.run(),
            Command::LargeCluster(options) => options.run(),
            Command::Counts(options) => options.run().map_err(|error| error.to_string()),
            Command::Accuracy(options) => commands::accuracy::run(&options),
            Command::Profile(options) => options.run(),
            Command::Report(options) => options.run(),
            Command::Man(options) => options.run(Cli::command()).map_err(|error| error.to_string()),
        }
    }
}

/// Whether the command line starts with an option or a URL, where a subcommand would be.
fn is_wrk_command_line() -> bool {
    std::env::args_os().nth(1).is_some_and(|first| match &*first.to_string_lossy() {
        "-h" | "--help" | "-V" | "--version" => false,
        first => first.starts_with('-') || first.contains("://"),
    })
}

fn main() -> ExitCode {
    if let Err(error) = interrupt::end_with_reader() {
        errln!("corelane-bench: signals: {error}");
    }
    let done = match is_wrk_command_line().then(WrkOptions::try_parse) {
        None => Cli::parse().command.run(),
        Some(Ok(options)) => options.run(),
        Some(Err(usage)) => {
            // wrk2 exits with 1 after a usage error, and clap would with 2.
            let _ = usage.print();
            return ExitCode::from(u8::from(usage.use_stderr()));
        }
    };
    let done = match (done, output::stdout_error()) {
        (done, None) => done,
        (Ok(_), Some(error)) => Err(format!("standard output: {error}")),
        (Err(message), Some(error)) => Err(format!("{message}; standard output: {error}")),
    };
    match done {
        Ok(Verdict::Valid) => ExitCode::SUCCESS,
        Ok(Verdict::Invalid) => ExitCode::from(2),
        Ok(Verdict::ThresholdMissed) => ExitCode::from(3),
        Err(message) => {
            errln!("corelane-bench: {message}");
            ExitCode::FAILURE
        }
    }
}
