//! Validates the load options and turns them into a [`Plan`].

mod http;
mod names;
mod schedule;
mod work;

use core_affinity::CoreId;
use driver::{DriverChoice, select};
use shards::time::Nanos;

use crate::arrivals::{Arrivals, SequenceShare};
use crate::clients::{self, memcached, redis};
use crate::engine::Turns;
use crate::interrupt::Interrupt;
use crate::options::{Dialect, Driver, LoadOptions, Order, Role};
use crate::pauses::Watch;
use crate::record::{UNBOUNDED, Window};
use crate::requests::Entry;
use crate::requests::replay::Skipped;
use crate::script::Script;
use crate::target::{self, Scheme, Target};
use crate::template::{self, Cursor, Templates};
use crate::tls::ClientTls;
use crate::units;
use schedule::Schedule;

pub(crate) use http::{Server, Servers};
pub(crate) use names::Names;
pub(crate) use schedule::Shape;

/// Maximum number of connections, limited by the client ports available for one address.
const MAX_CONNECTIONS: u64 = 60_000;

/// A validated load specification.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) target: Target,
    /// TLS client configuration, if the target uses TLS.
    pub(crate) tls: Option<ClientTls>,
    /// The URL as given, without credentials.
    pub(crate) url: String,
    pub(crate) pace: Pace,
    /// Set if a closed loop takes turns with those of other servers.
    pub(crate) turns: Option<Turns>,
    pub(crate) warmup: Nanos,
    /// Length of the measurement, which follows the warmup.
    pub(crate) duration: Nanos,
    /// The maximum number of measured requests, if `--count` or a replay limits it.
    pub(crate) count: Option<u64>,
    /// Deadline for sending requests that fell behind the schedule, relative to the start of the
    /// run. 0 unless `count` is set.
    pub(crate) send_deadline: Nanos,
    /// Aborts the blocking clients, such as that of `--fill`.
    pub(crate) interrupt: Interrupt,
    /// Set if the run watches for pauses of the host.
    pub(crate) watch: Option<Watch>,
    /// The cores of the server and its helpers, if this program has started them.
    pub(crate) server_cores: Option<Vec<usize>>,
    /// How the request rate changes during the run, for `--steps`, a ramp or a log replay.
    pub(crate) shape: Option<Shape>,
    /// The subset of the scheduled requests that this process sends when several agents share the
    /// load.
    pub(crate) lane: SequenceShare,
    pub(crate) connections: usize,
    /// Maximum in-flight requests per connection. `None` means unlimited.
    pub(crate) depth: Option<usize>,
    pub(crate) timeout: Nanos,
    pub(crate) work: Work,
    pub(crate) names: Names,
    /// Whether the requests are sent in turn, instead of being drawn at random.
    pub(crate) is_sequential: bool,
    /// Where the next run of this plan continues with `{{seq}}` and the rows of `--data`.
    pub(crate) cursor: Cursor,
    /// The target servers, if a `--targets` file names several. They replace `target`, `tls` and
    /// `work`, and each load thread sends to one of them.
    pub(crate) servers: Option<Servers>,
    /// The log lines that a replay skips.
    pub(crate) skipped: Option<Skipped>,
    pub(crate) seed: u64,
    /// The core of each load thread. Cores repeat if there are more threads than cores.
    pub(crate) cores: Vec<CoreId>,
    /// Whether the threads share their cores. Such threads are not pinned and never spin.
    pub(crate) shares_cores: bool,
    pub(crate) driver: DriverChoice,
    /// Whether only the last response to a batch of pipelined requests is recorded.
    pub(crate) batch_latency: bool,
    pub(crate) dialect: Dialect,
}

/// The load model, open or closed loop, which determines when requests are sent.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Pace {
    /// Open loop: requests follow the arrival schedule.
    Open(Arrivals),
    /// Closed loop: the next `batch` requests are sent when the previous batch completes.
    Closed { batch: usize },
}

/// The requests to send.
#[derive(Clone, Debug)]
pub(crate) enum Work {
    Http(clients::http::Workload),
    Http2(clients::http::h2::Workload),
    Http3(clients::http::h2::Workload),
    Script(Script),
    Memcached(memcached::Workload),
    Redis {
        work: redis::Workload,
        /// Number of keys to set before the run.
        fill: u64,
    },
}

impl Plan {
    /// Returns the measurement window, relative to the start of the run.
    pub(crate) fn measured(&self) -> Window {
        Window { from: self.warmup, to: self.warmup.after(self.duration) }
    }

    /// Whether the load runs a Lua script of the user.
    pub(crate) fn has_script_file(&self) -> bool {
        matches!(&self.work, Work::Script(script) if script.file.is_some())
    }

    /// Validates `options`.
    ///
    /// # Errors
    /// Returns a one-line message that names the invalid option and what was expected.
    pub(crate) fn new(options: &LoadOptions) -> Result<Self, String> {
        let (listed, mut replay) = http::read_files(options)?;
        let typed = options.target.as_deref().unwrap_or("127.0.0.1:6379");
        let url = options.url.clone().or_else(|| listed.first()?.origin.clone());
        let url = url.unwrap_or_else(|| format!("redis://{typed}"));
        let mut target = resolve(options, &url)?;
        let tls = tls(options, &target)?;
        let timeout = time("--timeout", &options.timeout, "10s")?;
        if timeout.0 == 0 {
            return Err("--timeout: expected more than 0".into());
        }
        let seed = count("--seed", &options.seed, 1, 0..=u64::MAX)?;
        let schedule = Schedule::new(options, seed, replay.as_mut())?;
        let send_deadline = match (schedule.count, &options.duration) {
            (None, _) => Nanos(0),
            (Some(_), None) => UNBOUNDED,
            (Some(_), Some(text)) => schedule.warmup.after(units::time("--duration", text)?),
        };
        let (listed, skipped) =
            replay.map_or((listed, None), |replay| (replay.entries, Some(replay.skipped)));
        let (work, names, servers) = workload(options, &target, &url, listed)?;
        let lane = if let Role::Agent(lane) = options.role { lane } else { SequenceShare::WHOLE };
        let connections = count("--connections", &options.connections, 50, 1..=MAX_CONNECTIONS)?;
        let connections = lane.share_of(connections).max(1);
        let threads = count("--threads", &options.threads, 1, 1..=1024)?.min(connections) as usize;
        let depth = match (&options.pipeline, &schedule.pace, target.scheme) {
            // A batch is sent all at once, regardless of depth.
            (_, Pace::Closed { .. }, _) | (None, _, Scheme::Redis | Scheme::Memcached) => None,
            (depth, _, _) => Some(count("--pipeline", depth, 1, 1..=100_000)? as usize),
        };
        // Scripts divide their data by the number of threads, so they need all of them.
        let is_remote = options.role == Role::Coordinator;
        let needs_all = matches!(work, Work::Script(_)) || servers.is_some() || is_remote;
        let threads = threads.next_multiple_of(servers.as_ref().map_or(1, Servers::len));
        let cores = cores(options.cpu.as_deref().filter(|_| !is_remote), threads, needs_all)?;
        let url = target::redact(&url);
        target.select_address().map_err(|error| format!("{url}: {error}"))?;
        Ok(Self {
            shares_cores: shares_cores(options, &target, &cores),
            target,
            tls,
            url,
            pace: schedule.pace,
            warmup: schedule.warmup,
            duration: schedule.duration,
            count: schedule.count,
            send_deadline,
            interrupt: Interrupt::of_signals(),
            turns: None,
            watch: None,
            server_cores: None,
            shape: schedule.shape,
            lane,
            connections: connections as usize,
            depth,
            timeout,
            work,
            names,
            is_sequential: options.replay.is_some() || options.order == Some(Order::Sequential),
            cursor: Cursor::default(),
            servers,
            skipped,
            seed,
            cores,
            batch_latency: options.batch_latency,
            dialect: options.dialect,
            driver: driver(options.driver.unwrap_or(Driver::Auto))?,
        })
    }
}

/// Parses `url`, and resolves its host if this process connects to it by TCP.
fn resolve(options: &LoadOptions, url: &str) -> Result<Target, String> {
    if options.unix_socket.is_some() && options.cluster {
        return Err("--unix-socket: not with --cluster".into());
    }
    if options.template {
        template::check_origin(url).map_err(|error| error.to_string())?;
    }
    if options.unix_socket.is_none() && options.role != Role::Coordinator {
        return Target::parse(url);
    }
    Ok(Target { unix_socket: options.unix_socket.clone(), ..Target::parse_unresolved(url)? })
}

/// Builds the workload's requests and their names, plus the servers if a targets file names
/// several. `listed` holds the requests read from a file.
fn workload(
    options: &LoadOptions,
    target: &Target,
    url: &str,
    listed: Vec<Entry>,
) -> Result<(Work, Names, Option<Servers>), String> {
    let work = match target.scheme {
        Scheme::Redis => work::redis(options, target)?,
        Scheme::Memcached => work::memcached(options, target)?,
        Scheme::Http => {
            let entries = http::entries(options, target, listed)?;
            let names = http::names(&entries);
            let templates = Templates::new(options, target).map_err(|error| error.to_string())?;
            let servers = http::servers(options, &entries, &names, templates.as_ref())?;
            let work = work::http(options, target, url, entries, templates.as_ref())?;
            // The requests of a script have no names.
            let names = if matches!(work, Work::Script(_)) { Names::default() } else { names };
            return Ok((work, names, servers));
        }
    };
    let commands = match &work {
        Work::Redis { work, .. } => work.command_names(),
        Work::Memcached(work) => work.operations.iter().map(|one| one.name().into()).collect(),
        Work::Http(_) | Work::Http2(_) | Work::Http3(_) | Work::Script(_) => Vec::new(),
    };
    Ok((work, Names::new(commands.into_iter().map(|name| (1, name))), None))
}

fn tls(options: &LoadOptions, target: &Target) -> Result<Option<ClientTls>, String> {
    if options.key.is_some() && options.cert.is_none() {
        return Err("--key: expected --cert too".into());
    }
    if target.is_tls {
        return ClientTls::new(target, options).map(Some);
    }
    // A targets file may name servers with and without TLS.
    let is_listed = options.url.is_none() && options.targets.is_some();
    let flags = [
        ("--cacert", options.cacert.is_some()),
        ("--insecure", options.insecure),
        ("--cert", options.cert.is_some()),
    ];
    match flags.iter().find(|(_, is_given)| *is_given && !is_listed) {
        Some((flag, _)) => Err(format!("{flag}: only for https:// and rediss:// servers")),
        None => Ok(None),
    }
}

fn time(flag: &str, typed: &Option<String>, otherwise: &str) -> Result<Nanos, String> {
    units::time(flag, typed.as_deref().unwrap_or(otherwise))
}

fn count(
    flag: &str,
    typed: &Option<String>,
    otherwise: u64,
    allowed: std::ops::RangeInclusive<u64>,
) -> Result<u64, String> {
    let Some(text) = typed else { return Ok(otherwise) };
    let number = units::count(text.trim()).map_err(|reason| format!("{flag} {reason}"))?;
    if !allowed.contains(&number) {
        return Err(format!("{flag} {text}: expected {} to {}", allowed.start(), allowed.end()));
    }
    Ok(number)
}

/// Picks a core for each load thread: from `typed` (the value of `--cpu`), or else the last cores
/// in the affinity mask.
fn cores(typed: Option<&str>, threads: usize, may_share: bool) -> Result<Vec<CoreId>, String> {
    let allowed = core_affinity::get_core_ids().unwrap_or_default();
    let numbers: Vec<usize> = allowed.iter().map(|core| core.id).collect();
    let mut cores = match typed {
        Some(text) => text
            .split(',')
            .map(|number| {
                let number = number.trim().parse().ok();
                let core = allowed.iter().find(|core| Some(core.id) == number).copied();
                core.ok_or_else(|| format!("--cpu {text}: expected cores out of {numbers:?}"))
            })
            .collect::<Result<Vec<_>, _>>()?,
        None => allowed[allowed.len().saturating_sub(threads)..].to_vec(),
    };
    if cores.is_empty() {
        return Err("cannot read the CPU affinity mask".into());
    }
    if may_share {
        return Ok(cores.into_iter().cycle().take(threads).collect());
    }
    if cores.len() < threads {
        errln!(
            "corelane-bench: {threads} threads on {} cores would wait for each other: {} run",
            cores.len(),
            cores.len()
        );
    }
    cores.truncate(threads);
    Ok(cores)
}

/// Whether load threads must share cores: there are more threads than cores, or a wrk2 command line
/// leaves no core for a local server. Spinning threads would then delay each other or the server.
fn shares_cores(options: &LoadOptions, target: &Target, cores: &[CoreId]) -> bool {
    let allowed = core_affinity::get_core_ids().map_or(0, |allowed| allowed.len());
    let takes_all = options.cpu.is_none() && allowed > 1 && cores.len() == allowed;
    cores[1..].contains(&cores[0])
        || (options.dialect == Dialect::Wrk && takes_all && target.address.ip().is_loopback())
}

fn driver(wanted: Driver) -> Result<DriverChoice, String> {
    match wanted {
        Driver::Auto => Ok(select::auto()),
        Driver::Uring => select::uring().map_err(|reason| format!("--driver uring: {reason}")),
        Driver::Epoll => Ok(select::epoll()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(yaml: &str) -> LoadOptions {
        crate::options::from_yaml(yaml).unwrap()
    }

    #[test]
    fn default_options() {
        let plan = Plan::new(&LoadOptions::default()).unwrap();
        assert_eq!(plan.target.address.to_string(), "127.0.0.1:6379");
        assert_eq!((plan.connections, plan.depth, plan.cores.len()), (50, None, 1));
        let second = Nanos::SECOND.0;
        assert_eq!((plan.warmup, plan.duration), (Nanos(second), Nanos(10 * second)));
        let Pace::Open(arrivals) = plan.pace else { panic!("{:?}", plan.pace) };
        assert_eq!(arrivals.times().count(), 22_000);
    }

    #[test]
    fn steps_and_the_closed_loop() {
        let plan = Plan::new(&options("{steps: '100:1s,200:2s', warmup: 0.5}")).unwrap();
        let Pace::Open(arrivals) = plan.pace else { panic!("{:?}", plan.pace) };
        assert_eq!((plan.duration.0, arrivals.times().count()), (3 * Nanos::SECOND.0, 550));
        let plan = Plan::new(&options("{closed: true, pipeline: 32}")).unwrap();
        assert_eq!((plan.pace, plan.depth), (Pace::Closed { batch: 32 }, None));
    }

    #[test]
    fn http_pipeline_depth_defaults_to_one() {
        for (pipeline, depth) in [("", Some(1)), (", pipeline: 4", Some(4))] {
            let plan = Plan::new(&options(&format!("{{url: 'http://127.0.0.1'{pipeline}}}")));
            assert_eq!(plan.unwrap().depth, depth);
        }
    }

    #[test]
    fn errors_name_the_invalid_option() {
        for (yaml, named) in [
            ("rate: 0", "--rate 0: expected more than 0"),
            ("ramp: 5", "--ramp 5"),
            ("count: 0", "--count 0"),
            ("{count: 1M, rate: 1/h}", "more than a year"),
            ("key-prefix: a b", "--key-prefix"),
            ("speed: 2", "only with --replay"),
            ("replay: a.log", "--replay: expected the URL"),
            ("{targets: a, path: [/]}", "--targets: not with --path"),
            ("{url: 'https://127.0.0.1', cert: /no/such}", "--cert /no/such"),
            ("rate: x", "--rate"),
            ("duration: 0", "--duration"),
            ("duration: -1", "--duration -1"),
            ("timeout: 0", "--timeout"),
            ("connections: 70k", "--connections"),
            ("mix: del=1", "--mix 'del=1'"),
            ("mix: get=0", "--mix"),
            ("command: [' ']", "--command"),
            ("cpu: 4095", "--cpu 4095"),
            ("path: [/]", "--path: only for http://"),
            ("{url: 'http://127.0.0.1', fill: true}", "--fill: only for redis://"),
            ("{url: 'http://127.0.0.1', path: [a]}", "'a': expected a path"),
            ("{url: 'http://127.0.0.1', body: '@/no/such'}", "--body @/no/such"),
            ("url: redis://127.0.0.1/x", "number of a database"),
            ("{url: 'memcached://127.0.0.1', mix: incr}", "memcached takes GET"),
            ("{url: 'memcached://a:b@127.0.0.1'}", "a password: only for redis://"),
            ("{cluster: true, transaction: 2}", "not with --cluster"),
            ("{cluster: true, command: ['MGET {key} {other}']}", "not with --cluster"),
            ("grpc: true", "--grpc: only for http://"),
            ("{url: 'http://127.0.0.1', http3: true}", "--http3: needs an https:// URL"),
            ("{url: 'http://127.0.0.1', http2: true, script: a}", "--script: only for HTTP/1.1"),
            ("script: a.lua", "--script: only for http://"),
            ("{cluster: true, pipeline: 2}", "--pipeline: with --cluster"),
            ("{url: 'http://127.0.0.1', script: a.lua, path: [/]}", "--path: not with --script"),
            ("{url: 'http://127.0.0.1', script-args: [a]}", "unexpected argument 'a'"),
            ("insecure: true", "--insecure: only for https://"),
            ("{url: 'https://127.0.0.1', cacert: /no/such}", "--cacert /no/such"),
        ] {
            let message = Plan::new(&options(yaml)).unwrap_err();
            assert!(message.contains(named), "{yaml}: {message}");
        }
    }
}
