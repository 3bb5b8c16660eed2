//! Defines and parses the command line.

use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use documents::ProxyFlag;
use jobs::LAUNCH;

use crate::cli::client;
use crate::cli::jobs::backfill::BackfillOptions;
use crate::cli::jobs::commands::{Server, Show};
use crate::cli::jobs::enqueue::EnqueueOptions;
use crate::cli::jobs::tasks::TasksOptions;
use crate::cli::jobs::workers::WorkerTarget;
use crate::cli::namespace::Namespace;
use crate::cli::stopped::inspect::InspectOptions;
use crate::cli::stopped::salvage::SalvageOptions;
use crate::cli::transfer::{ExportOptions, ImportOptions};
use crate::node::options::ServeOptions;
use crate::node::options::join_from_environment;

/// An HTTP and TCP proxy, a Redis-compatible cache, a rate limiter and a job scheduler in one program.
#[derive(Debug, Parser)]
#[command(name = "corelane", version, args_conflicts_with_subcommands = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    serve: ServeOptions,
}

/// Parses the command line. Exits with a usage error if it is invalid.
pub(crate) fn read() -> Command {
    if let Some(arguments) = super::redis_server::arguments() {
        return Command::RedisServer { arguments };
    }
    let matches = super::help::lay_out(Cli::command()).try_get_matches();
    let matches = matches.unwrap_or_else(|error| {
        let words = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
        super::hints::add(error, &words.collect::<Vec<_>>()).exit()
    });
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    // `corelane` alone is `corelane serve`.
    let mut command = cli.command.unwrap_or(Command::Serve(cli.serve));
    if let Command::Serve(options) = &mut command
        && options.join.is_none()
        && options.join_file.is_none()
    {
        options.join = join_from_environment();
    }
    if let Command::Serve(options) = &command
        && options.print
        && options.proxy.is_empty()
    {
        let text = "--print needs at least one --proxy: it prints the documents for these flags";
        Cli::command().error(ErrorKind::MissingRequiredArgument, text).exit();
    }
    if let Command::Serve(options) = &command
        && let Some(conflict) = ProxyFlag::conflict(&options.proxy)
    {
        Cli::command().error(ErrorKind::ArgumentConflict, conflict).exit();
    }
    if let Command::Serve(options) = &command
        && options.proxy.iter().any(ProxyFlag::is_php) == options.php.is_empty()
    {
        let text = "php:// and --php need each other, as in \
                    --proxy php:///srv/site --php unix:/run/php/php-fpm.sock";
        Cli::command().error(ErrorKind::MissingRequiredArgument, text).exit();
    }
    command
}

/// The subcommands of `corelane`.
#[derive(Debug, Subcommand)]
#[allow(clippy::large_enum_variant, reason = "only one value is ever created")]
pub(crate) enum Command {
    /// Run a node (the default).
    Serve(ServeOptions),
    /// Run only the cache, from the configuration and the data files of Redis or Valkey.
    #[command(disable_help_flag = true)]
    RedisServer {
        /// A redis.conf, and then directives such as --port 6380.
        #[arg(value_name = "[FILE] [--DIRECTIVE VALUE...]", allow_hyphen_values = true)]
        arguments: Vec<std::ffi::OsString>,
    },
    /// Start a temporary cluster with sample services, jobs and traffic, to explore in the web console.
    Demo(crate::demo::DemoOptions),
    /// Run a command that dies with the demo; the demo starts its processes with it.
    #[command(name = crate::demo::CHILD_COMMAND, hide = true)]
    DemoChild(crate::demo::ChildOptions),
    /// Run the proxy that connects one program to the service mesh.
    Sidecar(crate::sidecar::options::SidecarOptions),
    /// Run the commands of jobs for a cluster, without an open port or a copy of its state.
    Worker(crate::worker::WorkerOptions),
    /// Redirect the connections of this network namespace to a sidecar with --transparent. Needs root.
    Intercept(crate::sidecar::intercept::InterceptOptions),
    /// Redirect the connections of unprivileged pods on this Kubernetes node to their sidecars. Needs root.
    Cni(crate::sidecar::cni::CniOptions),
    /// Check a configuration and print all its errors. Needs no node.
    Validate {
        /// Files, or directories with *.yaml, *.yml and *.json files; - for standard input.
        #[arg(value_name = "FILE_OR_DIR", required_unless_present = "flagged")]
        files: Vec<PathBuf>,
        /// The same files as a flag, as in `corelane apply -f` and `corelane serve --config`.
        #[arg(short = 'f', long = "file", visible_alias = "config", value_name = "FILE_OR_DIR", num_args = 1..)]
        flagged: Vec<PathBuf>,
        #[command(flatten)]
        namespace: super::namespace::FilesNamespace,
    },
    /// Print documents that replace the files of nginx, Caddy or Envoy's rate limit service. Needs no node.
    Convert(convert::ConvertOptions),
    /// Describe a kind of document, one of its fields, or the way of a request.
    #[command(args_conflicts_with_subcommands = true, disable_help_subcommand = true)]
    Explain {
        #[command(subcommand)]
        command: Option<client::ExplainCommand>,
        /// A kind or field, such as HTTPRoute or HTTPRoute.spec.rules. Without it, all kinds are listed.
        #[arg(value_name = "KIND[.FIELD...]")]
        what: Option<String>,
    },
    /// Switch user and execute a program; the node starts commands with it.
    #[command(name = LAUNCH, hide = true)]
    Launch {
        #[arg(long)]
        enter: Vec<PathBuf>,
        #[arg(long)]
        user: Option<u32>,
        #[arg(long, value_delimiter = ',')]
        groups: Vec<u32>,
        #[arg(last = true)]
        argv: Vec<String>,
    },
    /// Kill the commands of a node once it has died; the node starts this itself.
    #[command(name = jobs::REAP, hide = true)]
    Reap,
    /// Print a JSON Schema of the configuration, for editors.
    Schema {
        /// Only this kind.
        kind: Option<String>,
    },
    /// Add or change documents in the configuration of a running node.
    Apply(client::ApplyOptions),
    /// Show what `apply` would change.
    Diff(client::DiffOptions),
    /// List or print documents of a running node.
    Get(client::GetOptions),
    /// Delete a document from the configuration of a running node.
    Delete(client::DeleteOptions),
    /// List the changes to the configuration of a running node, newest first.
    History(client::HistoryOptions),
    /// List who has changed what, when and from where, newest first.
    Audit(client::AuditOptions),
    /// Restore the configuration of an earlier revision.
    Rollback(client::RollbackOptions),
    /// Make a node on this machine read its files again, as SIGHUP does, and report the outcome.
    Reload(client::ReloadOptions),
    /// Show the nodes, the configuration revision that each of them serves, and all problems.
    Status(client::StatusOptions),
    /// Print live HTTP requests and Redis commands of all nodes and sidecars, with the time of each phase.
    Tap(client::TapOptions),
    /// Print a script that completes the commands and flags of corelane in a shell. Needs no node.
    #[command(alias = "completion")]
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write a man page for each command into a directory. Needs no node.
    Man {
        /// The directory, such as /usr/local/share/man/man1.
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
    /// Replace the process of a running node or sidecar with the installed binary, without refusing connections.
    Upgrade(client::UpgradeOptions),
    /// Add nodes that share one configuration, and manage them.
    Cluster(client::ClusterOptions),
    /// Issue certificates for programs with the CA of a cluster.
    Certificate(client::CertificateOptions),
    /// Explain rate limits, and show and reset their buckets.
    Limit(client::LimitOptions),
    /// Remove responses from the HTTP cache of all nodes.
    Purge(client::PurgeOptions),
    /// Copy keys from a Redis server or an RDB file into a running node.
    Import(ImportOptions),
    /// Write all keys of a running node to an RDB file.
    Export(ExportOptions),
    /// Show what the data directory of a stopped node holds: its role, keys, tasks, documents and damage.
    Inspect(InspectOptions),
    /// Recover the readable part of a damaged data directory into a new one.
    Salvage(SalvageOptions),
    /// Run, list and control scheduled jobs.
    Job {
        #[command(subcommand)]
        command: JobCommand,
    },
}

/// The subcommands of `corelane job`.
#[derive(Debug, Subcommand)]
pub(crate) enum JobCommand {
    /// Print the next runs of a schedule. Needs no node.
    Next(NextOptions),
    /// List the jobs of a running node and the reasons for waiting runs.
    #[command(visible_alias = "list")]
    Ls {
        /// Only this job.
        job: Option<String>,
        #[command(flatten)]
        namespace: Namespace,
        #[command(flatten)]
        show: Show,
    },
    /// List runs, newest first.
    Runs {
        /// Only runs of this job.
        job: Option<String>,
        /// One line for each run of a pipeline, with the state of all its steps.
        #[arg(long)]
        pipeline: bool,
        #[command(flatten)]
        namespace: Namespace,
        #[command(flatten)]
        show: Show,
    },
    /// Start a job now. If it depends on no other job, the jobs that depend on it follow.
    Run {
        /// Name of the job, such as backup, or ops/backup in the namespace ops.
        #[arg(required_unless_present = "again")]
        job: Option<String>,
        /// Repeat a failed run. For jobs with dependents, repeat all failed steps and the steps after them.
        #[arg(long, value_name = "RUN", conflicts_with = "job")]
        again: Option<String>,
        /// Set a parameter of the job, or of a job that depends on it. Can be repeated.
        #[arg(long, value_name = "NAME=VALUE", value_parser = crate::cli::jobs::commands::parameter, conflicts_with = "again")]
        param: Vec<(String, String)>,
        /// If no worker is connected, let the run wait for one instead of failing.
        #[arg(long)]
        queue: bool,
        /// Print the output of the run until it ends. The exit status is 0 if the run succeeds, 1 if it fails,
        /// and 125 if its result is not known, for example because the node cannot be reached.
        #[arg(long)]
        wait: bool,
        /// Mean the whole pipeline: --wait waits for all its steps, and --again starts a new run of all of them.
        #[arg(long)]
        pipeline: bool,
        #[command(flatten)]
        namespace: Namespace,
        #[command(flatten)]
        server: Server,
    },
    /// Wait for the end of a run, and of all steps of its pipeline. The exit status is that of `run --wait`.
    Wait {
        /// Number of the run, or of any step.
        run: u64,
        #[command(flatten)]
        server: Server,
    },
    /// Hand over tasks, which run once, now or later.
    Enqueue(EnqueueOptions),
    /// Show the backlog of a job and list its tasks, or show one task with its body.
    Tasks(TasksOptions),
    /// Repeat all failed tasks of a job, and end the backoff of those that wait for a retry.
    Retry {
        /// Name of the job.
        job: String,
        /// Only this task, also if it is delayed: its ID, or the run of a task without one.
        id: Option<String>,
        #[command(flatten)]
        namespace: Namespace,
        #[command(flatten)]
        server: Server,
    },
    /// Delete all failed tasks of a job.
    Purge {
        /// Name of the job.
        job: String,
        /// Only this task, in any state: its ID, or the run of a task without one. The ID can then be used again.
        id: Option<String>,
        #[command(flatten)]
        namespace: Namespace,
        #[command(flatten)]
        server: Server,
    },
    /// Drop the tasks, pause and history of a job that is no longer in the configuration.
    Forget {
        /// Name of the job.
        job: String,
        #[command(flatten)]
        namespace: Namespace,
        #[command(flatten)]
        server: Server,
    },
    /// Print the output of a run.
    Logs {
        /// Number of the run, or name of a job for its latest run.
        #[arg(value_name = "RUN|JOB")]
        what: String,
        /// Continue until the run ends. If the job has not run yet, wait for its first run.
        #[arg(short = 'f', long)]
        follow: bool,
        /// Number of the attempt, from 1; by default the latest.
        #[arg(long, value_name = "N")]
        attempt: Option<u32>,
        #[command(flatten)]
        namespace: Namespace,
        #[command(flatten)]
        server: Server,
    },
    /// Stop the schedule of a job until `resume`.
    Pause {
        /// Name of the job.
        job: String,
        #[command(flatten)]
        namespace: Namespace,
        #[command(flatten)]
        server: Server,
    },
    /// Continue the schedule of a paused job.
    Resume {
        /// Name of the job.
        job: String,
        #[command(flatten)]
        namespace: Namespace,
        #[command(flatten)]
        server: Server,
    },
    /// Continue the schedules that wait because the clock was ahead, and print which runs may repeat.
    Release {
        /// Only this job. Default: all jobs, or those of the namespace.
        job: Option<String>,
        /// Also start the tasks that were delayed under that clock, at once.
        #[arg(long)]
        tasks: bool,
        /// Only print what would be released.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        namespace: Namespace,
        #[command(flatten)]
        server: Server,
    },
    /// List the nodes that run jobs, with their free capacity.
    Workers(Show),
    /// List the pools, with their running and waiting runs.
    Pools {
        #[command(flatten)]
        namespace: Namespace,
        #[command(flatten)]
        show: Show,
    },
    /// Start nothing more on a worker, and let its runs finish.
    Cordon(WorkerTarget),
    /// Let a cordoned or drained worker run jobs again.
    Uncordon(WorkerTarget),
    /// Start nothing more on a worker, and move its atLeastOnce runs to others.
    Drain(WorkerTarget),
    /// The same as `uncordon`.
    Undrain(WorkerTarget),
    /// End a run, or delete a waiting or failed task.
    Cancel {
        /// Number of the run, or name of a job that has one active run.
        #[arg(value_name = "RUN|JOB")]
        run: String,
        /// End all active runs of the job, the later steps of their graphs, and its waiting tasks.
        #[arg(long)]
        all: bool,
        /// End all steps of the run's pipeline. Its clean-up steps, such as those with all_done, still run.
        #[arg(long, conflicts_with = "all")]
        pipeline: bool,
        #[command(flatten)]
        namespace: Namespace,
        #[command(flatten)]
        server: Server,
    },
    /// Convert a crontab or Kubernetes CronJobs to ScheduledJobs and print them. Needs no node.
    Import {
        /// Crontabs and YAML or JSON files, or directories with them; - for standard input.
        #[arg(value_name = "FILE_OR_DIR", required = true)]
        files: Vec<PathBuf>,
        /// The crontab has a user before each command, as in /etc/crontab.
        #[arg(long)]
        users: bool,
        /// Time zone of the crontab; by default that of this machine.
        #[arg(long, value_name = "ZONE")]
        tz: Option<String>,
    },
    /// Start the missing runs of a past period.
    Backfill(BackfillOptions),
    /// Accept failed runs of backfills, so that `status` no longer reports them.
    Dismiss {
        /// Number of a run for its scheduled time, or name of a job for all its backfills.
        #[arg(value_name = "RUN|JOB")]
        what: String,
        #[command(flatten)]
        namespace: Namespace,
        #[command(flatten)]
        server: Server,
    },
}

/// Flags of `corelane job next`.
#[derive(Debug, Args)]
pub(crate) struct NextOptions {
    /// Schedule with five fields, or six with the seconds first. Also @daily, '@every 90s' and
    /// '@at 2027-01-01T00:00:00Z'.
    #[arg(long, value_name = "EXPR", allow_hyphen_values = true)]
    pub(crate) cron: String,
    /// Time zone of the schedule, such as Europe/Berlin.
    #[arg(long, value_name = "ZONE", default_value = "UTC")]
    pub(crate) tz: String,
    /// Print runs after this time, such as 2027-01-01T00:00:00Z; by default after now.
    #[arg(long, value_name = "INSTANT")]
    pub(crate) from: Option<String>,
    /// Number of runs.
    #[arg(short = 'n', long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) count: u32,
    /// Name of the job, which decides the value of H.
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    pub(crate) name: String,
    /// Output format: a table with local time and UTC, or a JSON array of times in UTC.
    #[arg(short = 'o', long, value_name = "FORMAT", value_enum, default_value_t = Output::Table)]
    pub(crate) output: Output,
}

/// Output format of job commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    /// A table.
    Table,
    /// JSON with all details.
    Json,
}

/// The clap definition of all commands, for the reference page, completions and man pages.
pub(crate) fn command() -> clap::Command {
    Cli::command()
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::node::options::Listen;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn resp_off_closes_the_other_redis_ports() {
        let ports = |more: &[&str]| {
            let flags = ["corelane", "--tls-cert", "a", "--tls-key", "b"];
            let options = Cli::try_parse_from(flags.iter().chain(more)).expect("flags").serve;
            (options.cluster_flag(), options.resp_tls_address(), options.https_address())
        };
        let at = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
        assert_eq!(ports(&[]), (None, Some(at(6380)), Some(at(8443))));
        assert_eq!(ports(&["--resp", "off"]), (Some(Listen::Off), None, Some(at(8443))));
        let named = ["--resp", "off", "--resp-tls", "127.0.0.1:7", "--cluster", "127.0.0.1:8"];
        assert_eq!(ports(&named), (Some(Listen::At(at(8))), Some(at(7)), Some(at(8443))));
    }
}
