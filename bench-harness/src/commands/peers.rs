//! `corelane-bench peers`: benchmarks Corelane against other servers, and writes the tables of
//! `benches/reports/peers.md`.

use std::path::PathBuf;

use clap::Args;

use super::compare::{REPEATS, ROUNDS, allowed_cores, check_cores, turn_length};
use super::precision::PrecisionOptions;
use crate::compare::{Comparison, MAX_ROUNDS, Program, check_counting, sweep};
use crate::interrupt::Interrupt;
use crate::machine;
use crate::output;
use crate::peers::{
    Attempt, BENCHMARKS, Benchmark, COMMANDS_TITLE, ConstantRates, CurveError, Curves, Installed,
    MAX_ATTEMPTS, Method, backend_caption, build_caption, caveats, inventory, is_peer, missing,
    put, table, until_valid,
};
use crate::report::check_writable;
use crate::units;
use crate::verdict::Verdict;

/// Name of the benchmark that compares all command families with Valkey, or with Redis if Valkey is
/// not installed.
const COMMANDS: &str = "commands";

/// Flags of `corelane-bench peers`.
#[derive(Clone, Debug, Args)]
pub(crate) struct PeersOptions {
    /// Comparisons [default: all]: get-curve, proxy-curve, get, set, get-pipelined, set-pipelined,
    /// get-many-keys, set-many-keys, get-32k, set-32k, get-1m, set-1m, set-2m, commands, get-latency,
    /// proxy, proxy-latency, proxy-rates, proxy-log, proxy-tls, proxy-headers, proxy-close,
    /// proxy-16k, proxy-100k, proxy-1m, proxy-1m-tls, proxy-upload, tcp, tcp-1m, http2-tls,
    /// http2-1m-tls, http2-backend, http2, grpc.
    #[arg(value_name = "NAME", value_parser = benchmark)]
    benchmarks: Vec<&'static str>,
    /// Path of a program, instead of the newest one found: valkey-server=/opt/valkey/bin/valkey-server.
    #[arg(long = "program", value_name = "NAME=PATH", value_parser = program)]
    programs: Vec<(String, PathBuf)>,
    /// Leave out this server, such as envoy.
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = ["redis-server", "valkey-server", "haproxy", "envoy"])]
    without: Vec<String>,
    /// Duration of each run [default: 2s, and 1s in a rate search]. Not for `commands`. With 1s,
    /// `proxy-rates` takes five minutes.
    #[arg(short, long, value_name = "TIME")]
    duration: Option<String>,
    /// In the tables of CPU time, run all servers of a round at once, and load them in turns of this
    /// length: 50ms. Not for `commands`.
    #[arg(long, value_name = "TIME")]
    turn: Option<String>,
    /// Do not count system calls, which takes another run for each server.
    #[arg(long)]
    no_calls: bool,
    /// Number of runs for each server.
    #[arg(long, value_name = "N", default_value_t = ROUNDS, value_parser = clap::value_parser!(u32).range(1..=i64::from(MAX_ROUNDS)))]
    rounds: u32,
    #[command(flatten)]
    precision: PrecisionOptions,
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
    /// Page, such as benches/reports/peers.md, in which the tables of these comparisons are replaced.
    /// An invalid comparison is measured up to three times, and then written as unranked.
    #[arg(long, value_name = "FILE")]
    write: Option<PathBuf>,
    /// Description of Corelane's build for the tables [default: its Cargo profile, or its path].
    #[arg(long, value_name = "TEXT")]
    build: Option<String>,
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
        self.duration.as_ref().map(|text| units::time("--duration", text)).transpose()?;
        self.turn.as_deref().map(turn_length).transpose()?;
        let mut installed = Installed::new(self.programs.clone())?;
        self.without.iter().for_each(|program| installed.exclude(program));
        for program in missing(&installed)? {
            if !self.without.iter().any(|excluded| excluded == program) {
                errln!("# not installed, so left out: {program} (or use --program {program}=PATH)");
            }
        }
        inventory(&installed).iter().for_each(|server| errln!("# {server}"));
        let counts_calls = !self.no_calls
            && check_counting().inspect_err(|reason| errln!("# no system calls: {reason}")).is_ok();
        let interrupt = Interrupt::catch().map_err(|error| format!("signals: {error}"))?;
        let load_core = allowed_cores().last().copied().unwrap_or_default();
        Session { options: self, installed, interrupt, counts_calls, load_core }.run()
    }

    fn selects(&self, name: &str) -> bool {
        self.benchmarks.is_empty() || self.benchmarks.contains(&name)
    }

    /// The command that repeats the comparison `name`.
    fn command(&self, name: &str) -> String {
        let mut command = format!("corelane-bench peers {name}");
        if self.rounds != ROUNDS {
            command += &format!(" --rounds {}", self.rounds);
        }
        let benchmark = BENCHMARKS.iter().find(|benchmark| benchmark.name == name);
        if benchmark.is_some_and(|benchmark| benchmark.method == Method::FixedLoad) {
            command += &self.precision.arguments();
        }
        if benchmark.is_some() {
            command
                .extend((self.repeats != REPEATS).then(|| format!(" --repeats {}", self.repeats)));
            command.extend(self.duration.iter().map(|time| format!(" -d {time}")));
            command.extend(self.shards.iter().map(|shards| format!(" --shards {shards}")));
        }
        if benchmark.is_some_and(Benchmark::is_cpu_only) {
            command.extend(self.turn.iter().map(|time| format!(" --turn {time}")));
        }
        if self.backend_core != 0 && benchmark.is_some_and(Benchmark::has_backend) {
            command += &format!(" --backend-core {}", self.backend_core);
        }
        command.extend(self.without.iter().map(|program| format!(" --without {program}")));
        command
    }
}

/// One invocation of `corelane-bench peers`.
struct Session {
    options: PeersOptions,
    installed: Installed,
    interrupt: Interrupt,
    counts_calls: bool,
    load_core: usize,
}

impl Session {
    fn run(&self) -> Result<Verdict, String> {
        let max_attempts = if self.options.write.is_some() { MAX_ATTEMPTS } else { 1 };
        let mut verdict = Verdict::Valid;
        for benchmark in BENCHMARKS.iter().filter(|it| self.options.selects(it.name)) {
            let conditions = self.conditions(benchmark);
            outln!("\n{}\n{conditions}", benchmark.title);
            if self.options.write.is_some() && self.is_always_invalid(benchmark) {
                outln!("INVALID: not measured: latencies need a backend off the load's core");
                verdict = Verdict::Invalid;
                continue;
            }
            let attempt = until_valid(max_attempts, || self.measure(benchmark))?;
            if !matches!(attempt, Attempt::Valid(_)) {
                verdict = Verdict::Invalid;
            }
            if attempt == Attempt::Invalid && benchmark.method == Method::Curve {
                // The chart of an earlier table, if there is one.
                let _ = self.chart_path(benchmark).map(std::fs::remove_file);
            }
            if let Some(content) = attempt.page_content() {
                self.write((benchmark.name, benchmark.title), &conditions, &content)?;
            }
            if self.interrupt.is_set() {
                return Ok(verdict);
            }
        }
        if self.options.selects(COMMANDS) {
            self.compare_commands()?;
        }
        Ok(verdict)
    }

    /// Names Corelane's build, the backend if `benchmark` has one, and what else limits the comparison.
    fn conditions(&self, benchmark: &Benchmark) -> String {
        let Self { options, installed, load_core, .. } = self;
        let build = options.build.clone().unwrap_or_else(|| build_caption(installed));
        let backend = backend_caption(benchmark, installed, options.backend_core, *load_core);
        let mut sentences = vec![format!("Build: {build}.")];
        sentences.extend(backend.map(|backend| format!("Backend: {backend}.")));
        sentences.extend(caveats(benchmark, installed));
        sentences.join(" ")
    }

    /// Whether the backend would delay an open loop, so that no attempt can be valid.
    fn is_always_invalid(&self, benchmark: &Benchmark) -> bool {
        let shares_core = benchmark.has_backend() && self.options.backend_core == self.load_core;
        shares_core && !benchmark.is_cpu_only()
    }

    /// Measures `benchmark` once, and prints the results and their verdict.
    fn measure(&self, benchmark: &Benchmark) -> Result<Attempt, String> {
        let servers = benchmark.servers(&self.installed, self.options.shards).into_iter();
        let (servers, labels): (_, Vec<_>) =
            servers.map(|server| (server.program, server.label)).unzip();
        let comparison = self.comparison(benchmark, servers)?;
        let mut note = |note: &str| errln!("# {note}");
        let (attempt, warnings) = match benchmark.method {
            Method::Curve => match Curves::measure(&comparison, labels, &self.interrupt, &mut note)
            {
                Ok(curves) => return self.report_curves(benchmark, &curves).map(Attempt::Valid),
                Err(CurveError::Failed(reason)) => {
                    (Attempt::Aborted, vec![format!("INVALID: {reason}")])
                }
                Err(CurveError::EndedEarly(reason)) => {
                    (Attempt::Invalid, vec![format!("INVALID: {reason}")])
                }
            },
            Method::ConstantRates => {
                if !self.options.precision.arguments().is_empty() || self.options.backend_core != 0
                {
                    note("--within and --backend-core do not apply to constant rates");
                }

                let Self { load_core, interrupt, .. } = self;
                match ConstantRates::measure(&comparison, labels, *load_core, interrupt, &mut note)
                {
                    Ok(rates) => {
                        let table = rates.table();
                        out!("{table}");
                        match rates.warning() {
                            Some(warning) => (Attempt::Invalid, vec![warning]),
                            None => return Ok(Attempt::Valid(table)),
                        }
                    }
                    Err(reason) => (Attempt::Aborted, vec![format!("INVALID: {reason}")]),
                }
            }
            Method::FixedLoad => match comparison.run(&self.interrupt, &mut note) {
                Ok(results) => {
                    out!("{}", results.text());
                    let warnings = results.warnings(benchmark.metrics());
                    if warnings.is_empty() {
                        let table = table(&results, &labels, benchmark.metrics());
                        return Ok(accept(table, results.imprecision().as_slice()));
                    }
                    (Attempt::Invalid, warnings)
                }
                // Continue with the other comparisons, which take minutes each.
                Err(reason) => (Attempt::Aborted, vec![format!("INVALID: {reason}")]),
            },
        };
        warnings.iter().for_each(|warning| outln!("{warning}"));
        Ok(if self.interrupt.is_set() { Attempt::Aborted } else { attempt })
    }

    /// Prints the table of `curves`, and returns it for the page. With `--write`, the chart goes into
    /// a file beside the page.
    fn report_curves(&self, benchmark: &Benchmark, curves: &Curves) -> Result<String, String> {
        let Benchmark { name, title, .. } = *benchmark;
        let table = curves.table();
        out!("{table}");
        if let Some(chart) = self.chart_path(benchmark) {
            output::write_file(&chart, curves.chart())
                .map_err(|error| format!("--write {}: {error}", chart.display()))?;
        }
        Ok(format!("{table}\n![{title}]({name}.svg)\n"))
    }

    fn chart_path(&self, benchmark: &Benchmark) -> Option<PathBuf> {
        Some(self.options.write.as_ref()?.with_file_name(format!("{}.svg", benchmark.name)))
    }

    fn compare_commands(&self) -> Result<(), String> {
        let caches = BENCHMARKS[0].servers(&self.installed, None).into_iter();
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
        let PeersOptions { rounds, filter, .. } = &self.options;
        let table = sweep([corelane, peer], *rounds, filter, &self.interrupt, &mut print);
        let table = table.map_err(|error| error.to_string())?;
        self.write((COMMANDS, COMMANDS_TITLE), &self.conditions(&BENCHMARKS[0]), &table)
    }

    /// Writes a section of the documentation page immediately, so that a later failure cannot lose
    /// it.
    fn write(
        &self,
        (name, title): (&str, &str),
        conditions: &str,
        content: &str,
    ) -> Result<(), String> {
        let Some(path) = &self.options.write else { return Ok(()) };
        let failed = |error: std::io::Error| format!("--write {}: {error}", path.display());
        let page = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            other => other.map_err(failed)?,
        };
        let (command, machine) = (self.options.command(name), machine::name());
        let section = format!("`{command}` on {machine}.\n{conditions}\n\n{content}");
        output::write_file(path, put(&page, title, &section)).map_err(failed)
    }

    fn comparison(
        &self,
        benchmark: &Benchmark,
        servers: Vec<Program>,
    ) -> Result<Comparison, String> {
        let mut load = benchmark.load()?;
        load.duration = self.options.duration.clone().or(load.duration);
        let turn = self.options.turn.as_deref().filter(|_| benchmark.is_cpu_only());

        Ok(Comparison {
            servers,
            helpers: benchmark.helpers(&self.installed),
            load,
            rounds: self.options.rounds,
            precision: self.options.precision.of(benchmark.metrics()),
            server_cores: vec![0],
            helper_cores: vec![self.options.backend_core],
            calls: self.counts_calls,
            repeats: self.options.repeats,
            is_cpu_only: benchmark.is_cpu_only(),
            turn: turn.map(turn_length).transpose()?,
        })
    }
}

/// Prints the intervals of a valid table that are too wide, and returns the result of its attempt.
fn accept(table: String, imprecisions: &[String]) -> Attempt {
    imprecisions.iter().for_each(|reason| outln!("IMPRECISE: {reason}"));
    Attempt::with_table(table, imprecisions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_lists_every_benchmark() {
        let command = PeersOptions::augment_args(clap::Command::new("peers"));
        let names = command.get_positionals().next().unwrap().get_help().unwrap().to_string();
        for Benchmark { name, .. } in &BENCHMARKS {
            assert!(names.split([' ', ',', '.']).any(|word| word == *name), "{name}");
        }
    }
}
