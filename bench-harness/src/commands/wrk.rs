//! `corelane-bench` without a subcommand: wrk2's command line, defaults and exit status.

use clap::Parser;

use super::run::RunOptions;
use crate::options::Dialect;
use crate::verdict::Verdict;

/// Sends requests at a fixed rate. Takes the command lines and Lua scripts of wrk2.
///
/// The defaults are those of wrk2: 2 threads, 10 connections, no warm-up, a timeout of 2 s, and any
/// certificate. --rate is required.
#[derive(Debug, Parser)]
#[command(name = "corelane-bench", args_override_self = true, infer_long_args = true)]
pub(crate) struct WrkOptions {
    /// Print the version.
    #[arg(short = 'v', long)]
    version: bool,
    #[command(flatten)]
    run: RunOptions,
}

impl WrkOptions {
    /// Runs the load and prints a wrk2-style report. An invalid run counts as a success, as it does
    /// for wrk2, unless its result is partial.
    pub(crate) fn run(self) -> Result<Verdict, String> {
        let mut load = self.run.scenario.load()?;
        if self.version {
            outln!("corelane-bench {}", env!("CARGO_PKG_VERSION"));
        }
        if load.url.is_none() && load.targets.is_none() {
            let usage = "expected a URL, as in: corelane-bench -t2 -c100 -d30s -R2000 URL";
            return if self.version { Ok(Verdict::Valid) } else { Err(usage.into()) };
        }
        if !load.has_schedule() && !load.closed {
            return Err("expected a rate, such as -R2000, or --closed for the maximum".into());
        }
        let is_https = |url: &String| url.to_ascii_lowercase().starts_with("https:");
        load.insecure |= load.cacert.is_none() && load.url.as_ref().is_none_or(is_https);
        load.threads.get_or_insert_with(|| "2".into());
        load.connections.get_or_insert_with(|| "10".into());
        load.warmup.get_or_insert_with(|| "0".into());
        load.timeout.get_or_insert_with(|| "2s".into());
        for time in [&mut load.duration, &mut load.timeout].into_iter().flatten() {
            time.make_ascii_lowercase();
        }
        load.dialect = Dialect::Wrk;
        self.run.run_load(load)
    }
}
