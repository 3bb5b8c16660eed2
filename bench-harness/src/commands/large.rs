//! `corelane-bench large` and `large-cluster`: measure Corelane with very many keys, beside Valkey.

use std::path::PathBuf;

use clap::Args;

use super::compare::allowed_cores;
use crate::interrupt::Interrupt;
use crate::large::{self, LargeError, Machine, Part, Subject, Table};
use crate::peers::{Installed, version};
use crate::verdict::Verdict;
use crate::{machine, units};

const MIN_KEYS: u64 = 1_000;
/// The names of keys have twelve digits.
const MAX_KEYS: u64 = 100_000_000_000;

/// The flags that both benchmarks have.
#[derive(Clone, Debug, Args)]
struct CommonOptions {
    /// Numbers of keys, such as 4M,100M. Each gets a run of its own.
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "4M", value_parser = keys)]
    keys: Vec<u64>,
    /// Directory for the servers' files, which are removed. Default: that of temporary files.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Path of a program that is not in PATH: valkey-server=/opt/valkey/bin/valkey-server.
    #[arg(long = "program", value_name = "NAME=PATH", value_parser = super::peers::program)]
    programs: Vec<(String, PathBuf)>,
    /// Measure only Corelane.
    #[arg(long)]
    no_peers: bool,
}

/// Flags of `corelane-bench large`.
#[derive(Clone, Debug, Args)]
pub(crate) struct LargeOptions {
    #[command(flatten)]
    common: CommonOptions,
    /// Measurements to leave out. An upgrade needs memory for two copies of the keys.
    #[arg(long, value_name = "PART", value_delimiter = ',')]
    skip: Vec<Part>,
}

/// Flags of `corelane-bench large-cluster`.
#[derive(Clone, Debug, Args)]
pub(crate) struct LargeClusterOptions {
    #[command(flatten)]
    common: CommonOptions,
    /// Corelane's durability. Valkey stores nothing.
    #[arg(long, default_value = "everysec", value_parser = ["none", "everysec"])]
    durability: String,
}

fn keys(text: &str) -> Result<u64, String> {
    let count = units::count(text)?;
    (MIN_KEYS..=MAX_KEYS).contains(&count).then_some(count).ok_or("expected 1k to 100000M".into())
}

/// The servers and the machine of one command.
struct Session {
    installed: Installed,
    corelane: Subject,
    /// Valkey, or else Redis.
    peer: Option<Subject>,
    machine: Machine,
}

impl Session {
    fn new(options: &CommonOptions) -> Result<Self, String> {
        Interrupt::catch().map_err(|error| format!("signals: {error}"))?;
        // The process of an upgrade becomes a child of this one when its predecessor ends.
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))
            .map_err(|error| format!("cannot adopt processes: {error}"))?;
        let installed = Installed::new(options.programs.clone())?;
        let corelane = subject(&installed, "corelane")
            .ok_or("corelane is not installed; name it with --program corelane=PATH")?;
        let peer =
            subject(&installed, "valkey-server").or_else(|| subject(&installed, "redis-server"));
        if peer.is_none() && !options.no_peers {
            errln!("neither valkey-server nor redis-server is installed, so only Corelane runs");
        }
        let dir = options.dir.clone().unwrap_or_else(std::env::temp_dir);
        let machine = Machine { dir, cores: allowed_cores() };
        Ok(Self { installed, corelane, peer: peer.filter(|_| !options.no_peers), machine })
    }

    /// Runs `measure` for each number of keys and each server, and prints the table. The results
    /// before an error are printed, too.
    fn each_run(
        &self,
        counts: &[u64],
        mut measure: impl FnMut((&Subject, &Machine), u64, &mut Table) -> Result<(), LargeError>,
    ) -> Result<(), String> {
        // First, since the runs restrict this thread to some of the cores.
        let (mut table, machine_name) = (Table::default(), machine::name());
        let subjects = || std::iter::once(&self.corelane).chain(&self.peer);
        let mut runs = counts.iter().flat_map(|keys| subjects().map(move |it| (it, *keys)));
        let outcome = runs.try_for_each(|(subject, keys)| {
            table.begin_column(format!("{}, {} million keys", subject.name, keys as f64 / 1e6));
            measure((subject, &self.machine), keys, &mut table)
                .map_err(|error| format!("{}: {error}", subject.name))
        });
        outln!("{machine_name}\n\n{}", table.markdown());
        outcome
    }

    /// Measures and prints what does not depend on the number of keys.
    fn footprints(&self, options: &LargeOptions) -> Result<(), LargeError> {
        let (mut table, corelane) = (Table::default(), (&self.corelane, &self.machine));
        let has = |part| !options.skip.contains(&part);
        if !has(Part::IdleShards) && !has(Part::Json) {
            return Ok(());
        }
        table.begin_column(self.corelane.name.clone());
        if has(Part::IdleShards) {
            large::measure_idle_shards(corelane, &mut table)?;
        }
        if has(Part::Json) {
            large::measure_json(corelane, &mut table)?;
            let redis = subject(&self.installed, "redis-server");
            if let Some(redis) = redis.filter(|_| !options.common.no_peers) {
                table.begin_column(redis.name.clone());
                large::measure_json((&redis, &self.machine), &mut table)?;
            }
        }
        outln!("{}", table.markdown());
        Ok(())
    }
}

fn subject(installed: &Installed, name: &str) -> Option<Subject> {
    // Servers run in their own directories.
    let program = std::path::absolute(installed.path(name)?).ok()?;
    let title = format!("{name} {}", version(&program).unwrap_or_default());
    Some(Subject { name: title.trim_end().into(), program, is_corelane: name == "corelane" })
}

impl LargeOptions {
    pub(crate) fn run(&self) -> Result<Verdict, String> {
        let session = Session::new(&self.common)?;
        session.each_run(&self.common.keys, |server, keys, table| {
            large::measure_node(server, keys, &self.skip, table)
        })?;
        session.footprints(self).map_err(|error| error.to_string())?;
        Ok(Verdict::Valid)
    }
}

impl LargeClusterOptions {
    pub(crate) fn run(&self) -> Result<Verdict, String> {
        Session::new(&self.common)?.each_run(&self.common.keys, |server, keys, table| {
            large::measure_cluster(server, keys, &self.durability, table)
        })?;
        Ok(Verdict::Valid)
    }
}
