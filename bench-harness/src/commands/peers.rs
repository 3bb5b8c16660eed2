//! `corelane-bench peers`: benchmarks Corelane against other servers, and writes the tables of
//! `docs/bench/benchmarks.md`.

use std::path::PathBuf;

use clap::Args;

use super::compare::{REPEATS, ROUNDS, allowed_cores, check_cores};
use crate::compare::{Comparison, Program, check_counting, sweep};
use crate::interrupt::Interrupt;
use crate::machine;
use crate::output;
use crate::peers::{
    BENCHMARKS, Benchmark, COMMANDS_TITLE, Curves, Installed, is_peer, missing, put, table,
};
use crate::report::check_writable;
use crate::verdict::Verdict;

/// Name of the benchmark that compares all command families with Valkey, or with Redis if Valkey is
/// not installed.
const COMMANDS: &str = "commands";

/// Flags of `corelane-bench peers`.
#[derive(Clone, Debug, Args)]
pub(crate) struct PeersOptions {
    /// Comparisons [default: all]: get-curve, proxy-curve, get, set, get-pipelined, set-pipelined,
    /// get-many-keys, set-many-keys, commands, get-latency, proxy, proxy-latency, proxy-log,
    /// proxy-close, proxy-16k, proxy-1m, proxy-upload, tcp, tcp-1m, http2-tls, http2-backend, http2,
    /// grpc.
    #[arg(value_name = "NAME", value_parser = benchmark)]
    benchmarks: Vec<&'static str>,
    /// Path of a program that is not in PATH: valkey-server=/opt/valkey/bin/valkey-server.
    #[arg(long = "program", value_name = "NAME=PATH", value_parser = program)]
    programs: Vec<(String, PathBuf)>,
    /// Number of runs for each server.
    #[arg(long, value_name = "N", default_value_t = ROUNDS, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Maximum number of repeated runs of each comparison or rate search after disturbances by other
    /// programs.
    #[arg(long, value_name = "N", default_value_t = REPEATS)]
    repeats: u32,
    /// Also measure Corelane with this number of shards, which share the one core. Not for `commands`.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(2..=8))]
    shards: Option<u32>,
    /// Core of the proxies' backend. The servers run on core 0, and the load on the last core.
    #[arg(long, value_name = "CORE", default_value_t = 0)]
    backend_core: usize,
    /// With `commands`: only the workloads that contain this text, such as ZUNIONSTORE.
    #[arg(
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true,
        conflicts_with = "write"
    )]
    filter: String,
    /// Page, such as docs/bench/benchmarks.md, in which the tables of these comparisons are replaced.
    #[arg(long, value_name = "FILE")]
    write: Option<PathBuf>,
}

fn benchmark(name: &str) -> Result<&'static str, String> {
    let names = BENCHMARKS.iter().map(|benchmark| benchmark.name).chain([COMMANDS]);
    let found = names.clone().find(|known| *known == name);
    found.ok_or_else(|| format!("expected one of {}", names.collect::<Vec<_>>().join(", ")))
}

pub(super) fn program(text: &str) -> Result<(String, PathBuf), String> {
    let (name, path) = text.split_once('=').ok_or("expected NAME=PATH")?;
    if !is_peer(name) {
        return Err("expected one of the programs that are compared, such as valkey-server".into());
    }
    let path = std::fs::canonicalize(path).map_err(|error| format!("{path}: {error}"))?;
    path.is_file().then(|| (name.to_owned(), path)).ok_or_else(|| "expected a file".into())
}

impl PeersOptions {
    /// Compares Corelane with every installed peer server.
    ///
    /// # Errors
    /// Returns a one-line message if Corelane is not found or the page cannot be written.
    pub(crate) fn run(self) -> Result<Verdict, String> {
        check_cores("--backend-core", &[self.backend_core], &allowed_cores())?;
        if let Some(page) = &self.write {
            check_writable("--write", page)?;
        }
        let installed = Installed::new(self.programs.clone())?;
        for program in missing(&installed)? {
            errln!("# not installed, so left out: {program} (or use --program {program}=PATH)");
        }
        let calls = check_counting().inspect_err(|reason| errln!("# no system calls: {reason}"));
        let interrupt = Interrupt::catch().map_err(|error| format!("signals: {error}"))?;
        let wanted = |benchmark: &&Benchmark| {
            self.benchmarks.is_empty() || self.benchmarks.contains(&benchmark.name)
        };
        let mut verdict = Verdict::Valid;
        for benchmark in BENCHMARKS.iter().filter(wanted) {
            outln!("\n{}", benchmark.title);
            let servers = benchmark.servers(&installed, self.shards).into_iter();
            let (servers, labels): (_, Vec<_>) =
                servers.map(|server| (server.program, server.label)).unzip();
            let comparison = self.comparison(benchmark, servers, &installed, calls.is_ok())?;
            if benchmark.is_curve {
                match Curves::measure(&comparison, labels, &interrupt, &mut |note| {
                    errln!("# {note}")
                }) {
                    Ok(curves) => self.report_curves(benchmark, &curves)?,
                    Err(reason) => {
                        outln!("INVALID: {reason}");
                        verdict = Verdict::Invalid;
                    }
                }
                if interrupt.is_set() {
                    break;
                }
                continue;
            }
            let results = comparison.run(&interrupt, &mut |note| errln!("# {note}"));
            let results = match results {
                Ok(results) => results,
                // Continue with the other comparisons, which take minutes each.
                Err(reason) => {
                    outln!("INVALID: {reason}");
                    verdict = Verdict::Invalid;
                    continue;
                }
            };
            let warnings = results.warnings(benchmark.metrics());
            out!("{}", results.text());
            warnings.iter().for_each(|doubt| outln!("{doubt}"));
            if !warnings.is_empty() {
                verdict = Verdict::Invalid;
            }
            if results.interrupted {
                break;
            }
            let metrics = table(&results, &labels, benchmark.metrics());
            self.write((benchmark.name, benchmark.title), &metrics, &warnings)?;
        }
        if !interrupt.is_set()
            && (self.benchmarks.is_empty() || self.benchmarks.contains(&COMMANDS))
        {
            self.compare_commands(&installed, &interrupt)?;
        }
        Ok(verdict)
    }

    /// Prints the table of `curves`. With `--write`, the chart goes into a file beside the page.
    fn report_curves(&self, benchmark: &Benchmark, curves: &Curves) -> Result<(), String> {
        let Benchmark { name, title, .. } = *benchmark;
        let table = curves.table();
        out!("{table}");
        let Some(page) = &self.write else { return Ok(()) };
        let chart = page.with_file_name(format!("{name}.svg"));
        output::write_file(&chart, curves.chart())
            .map_err(|error| format!("--write {}: {error}", chart.display()))?;
        self.write((name, title), &format!("{table}\n![{title}]({name}.svg)\n"), &[])
    }

    fn compare_commands(&self, installed: &Installed, interrupt: &Interrupt) -> Result<(), String> {
        let caches = BENCHMARKS[0].servers(installed, None).into_iter();
        let servers: Vec<_> =
            caches.map(|cache| Program { name: cache.label, ..cache.program }).collect();
        let [corelane, .., peer, _null_server] = &servers[..] else {
            return Err(format!("`{COMMANDS}` needs valkey-server or redis-server"));
        };
        outln!(
            "\n{COMMANDS_TITLE}: CPU us of {} and {}, and their ratio",
            corelane.name,
            peer.name
        );
        let mut print = |row: &str| outln!("{row}");
        let table = sweep([corelane, peer], self.rounds, &self.filter, interrupt, &mut print);
        self.write((COMMANDS, COMMANDS_TITLE), &table.map_err(|error| error.to_string())?, &[])
    }

    /// Writes a result table to the documentation page immediately, so that a later failure cannot
    /// lose it.
    fn write(
        &self,
        (name, title): (&str, &str),
        metrics: &str,
        warnings: &[String],
    ) -> Result<(), String> {
        let Some(path) = &self.write else { return Ok(()) };
        let failed = |error: std::io::Error| format!("--write {}: {error}", path.display());
        let page = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            other => other.map_err(failed)?,
        };
        let rounds = match self.rounds {
            ROUNDS => String::new(),
            other => format!(" --rounds {other}"),
        };
        let shards = self.shards.filter(|_| name != COMMANDS);
        let shards = shards.map(|shards| format!(" --shards {shards}")).unwrap_or_default();
        let backend = match self.backend_core {
            0 => String::new(),
            core => format!(" --backend-core {core}"),
        };
        let command = format!("corelane-bench peers {name}{rounds}{shards}{backend}");
        let mut section = format!("`{command}` on {}\n\n{metrics}", machine::name());
        warnings.iter().for_each(|doubt| section += &format!("\n{doubt}\n"));
        output::write_file(path, put(&page, title, &section)).map_err(failed)
    }

    fn comparison(
        &self,
        benchmark: &Benchmark,
        servers: Vec<Program>,
        installed: &Installed,
        calls: bool,
    ) -> Result<Comparison, String> {
        Ok(Comparison {
            servers,
            helpers: benchmark.helpers(installed),
            load: benchmark.load()?,
            rounds: self.rounds,
            server_cores: vec![0],
            helper_cores: vec![self.backend_core],
            calls,
            repeats: self.repeats,
        })
    }
}
