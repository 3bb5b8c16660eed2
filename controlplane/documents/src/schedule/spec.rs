//! The parsed form of a ScheduledJob document.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use http::uri::Scheme;
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use super::alerts::Alerts;
use super::launch::LaunchPolicy;
use super::pipeline::{Pipeline, Volume};
use super::queue::QueuePolicy;
use super::secret_ref::{EnvSource, SecretValue};
use super::spread::spread;
use super::trigger_rule::TriggerRule;
use super::variables::Variables;

/// A job's qualified name: `backup` in the namespace `default`, `ops/backup` in any other.
pub type JobName = Arc<str>;

/// A validated ScheduledJob.
#[derive(Clone, Debug, PartialEq)]
pub struct JobSpec {
    /// The job's qualified name.
    pub name: JobName,
    /// The schedule expression. `None` for a dependent job, or one that runs only on request.
    pub schedule: Option<String>,
    /// The time zone of the schedule.
    pub zone: TimeZone,
    /// The rules for overlapping, missed and delayed runs.
    pub policy: LaunchPolicy,
    /// Whether the document sets `suspend: true`.
    pub suspended: bool,
    /// The command or HTTP request to execute.
    pub action: Action,
    /// Whether a run is repeated if its worker is lost.
    pub delivery: Delivery,
    /// The timeout of one attempt.
    pub timeout: Option<Duration>,
    /// The retry policy for failed attempts.
    pub retries: Retries,
    /// The jobs in `dependsOn`.
    pub depends_on: Vec<JobName>,
    /// The outcomes of the dependencies that let this job run.
    pub rule: TriggerRule,
    /// How many ended runs are kept.
    pub history: HistoryLimits,
    /// The entries of `withItems`. Each gets its own run.
    pub items: Vec<String>,
    /// How a worker is chosen for each attempt.
    pub placement: Placement,
    /// The parameters of a run, with their defaults.
    pub parameters: Variables,
    /// The limits on the job's concurrent runs.
    pub active: ActiveLimits,
    /// Notification settings.
    pub alerts: Alerts,
    /// How long ended runs are kept, even beyond the count limits of the run history
    /// (`keepRunsFor`).
    pub keep_runs_for: Option<Duration>,
    /// The job's `withItemsFrom`, `waitFor` and `workspace` settings.
    pub pipeline: Pipeline,
    /// The policy for the job's tasks.
    pub queue: QueuePolicy,
}

/// Limits on the concurrent runs of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ActiveLimits {
    /// Maximum number of concurrent runs (`maxActiveRuns`). On the root job of a dependency graph,
    /// it also limits concurrent runs of the whole graph.
    pub max_runs: Option<usize>,
    /// Whether scheduled and manual graph runs ignore those of backfills when they count towards
    /// `max_runs` (`overlapBackfills`).
    pub overlaps_backfills: bool,
    /// The JobPool in which each run takes a slot: `db` in the `default` namespace, or `ops/db` in
    /// another.
    pub pool: Option<Arc<str>>,
    /// Maximum number of the job's waiting, running and failed tasks (`maxTasks`).
    pub max_tasks: Option<usize>,
    /// Maximum size of the bodies, parameters and IDs of these tasks, in bytes (`maxTaskMebibytes`).
    pub max_task_bytes: Option<usize>,
}

/// How a worker is chosen for an attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    /// Labels that a worker must have.
    pub labels: Vec<(String, String)>,
    /// How one of several workers is chosen.
    pub strategy: Strategy,
    /// Runs with a higher priority start first when capacity is scarce.
    pub priority: i32,
    /// Whether the job runs on every matching worker at each scheduled time (`everyNode`).
    pub every_node: bool,
}

/// How one of several workers is chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Strategy {
    /// Chooses the least loaded worker, so that losing one worker affects few runs.
    #[default]
    Spread,
    /// Chooses the most loaded worker that has room (bin packing), which keeps others free for
    /// large jobs.
    Fit,
}

/// The work that a run performs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Action {
    /// Runs a program.
    Command(CommandSpec),
    /// Sends an HTTP request.
    Http(HttpSpec),
}

/// The command that a job runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CommandSpec {
    /// The program and its arguments. Empty only with an image, whose entrypoint runs then.
    pub argv: Vec<String>,
    /// Additional environment variables.
    pub env: Vec<(String, String)>,
    /// The working directory.
    pub directory: Option<String>,
    /// The user to run as.
    pub user: Option<String>,
    /// Resource limits for the command and all its children.
    pub limits: Limits,
    /// Environment variables from Secrets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub env_from: Vec<EnvSource>,
    /// The container image in which the program runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// Arguments for a container command: appended to `argv`, or passed to the image's entrypoint.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub args: Vec<String>,
    /// The volumes mounted in the container. Applies only to commands with an image.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<Volume>,
}

/// Resource limits of a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Limits {
    /// CPU limit in millicores.
    pub cpu: Option<u32>,
    /// Memory limit in bytes.
    pub memory: Option<u64>,
    /// Maximum number of concurrent processes and threads.
    pub processes: Option<u32>,
}

/// The HTTP request that a job sends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HttpSpec {
    /// The HTTP method.
    pub method: String,
    /// The request URL.
    pub url: Url,
    /// Headers other than Host and Content-Length.
    pub headers: Vec<(String, String)>,
    /// The request body, which all attempts of the job share.
    pub body: Arc<str>,
    /// Headers from Secrets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers_from: Vec<SecretValue>,
}

/// An `http://` or `https://` URL that can be called.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Url {
    /// The server to connect to.
    pub target: Target,
    /// Whether the connection uses TLS.
    #[serde(rename = "isSecured")]
    pub is_tls: bool,
    /// The value of the Host header.
    pub authority: String,
    /// Path and query.
    pub path: String,
}

/// The server that an HTTP job connects to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Target {
    /// An IP address and port.
    Address(SocketAddr),
    /// A host name for the system resolver, and a port.
    Name(String, u16),
    /// This node's own proxy: its default HTTP port, or the given Gateway port.
    OwnPort(Option<u16>),
}

/// Whether a run is repeated if its worker is lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Delivery {
    /// A run whose worker is lost is repeated.
    #[default]
    AtLeastOnce,
    /// A run whose worker is lost is not repeated, and ends as `Unknown`.
    AtMostOnce,
}

/// The retry policy of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retries {
    /// The maximum number of retries.
    pub limit: u32,
    /// The delay before the first retry. It doubles each time.
    pub backoff: Duration,
    /// The maximum delay between attempts.
    pub max_backoff: Duration,
}

/// How many ended runs are remembered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryLimits {
    /// The number of successful runs that are kept.
    pub succeeded: usize,
    /// The number of unsuccessful runs that are kept.
    pub failed: usize,
}

impl JobSpec {
    /// The pause between two checks, if `waitFor` repeats the job's action until it succeeds.
    pub fn check_interval(&self) -> Option<Duration> {
        self.pipeline.wait_for.as_ref()?.interval
    }

    /// The approximate memory use of the job spec, in bytes.
    pub fn bytes(&self) -> usize {
        /// Overhead of a `String` and its allocation.
        const TEXT: usize = size_of::<String>() + 16;
        let texts = |all: &[String]| all.iter().map(|text| TEXT + text.len()).sum::<usize>();
        let pairs = |all: &[(String, String)]| -> usize {
            all.iter().map(|(name, value)| 2 * TEXT + name.len() + value.len()).sum()
        };
        let action = match &self.action {
            Action::Command(command) => {
                texts(&command.argv) + texts(&command.args) + pairs(&command.env)
            }
            Action::Http(http) => http.body.len() + http.url.path.len() + pairs(&http.headers),
        };
        let names: usize = self.depends_on.iter().map(|name| TEXT + name.len()).sum();
        let parameters = self.parameters.iter();
        let parameters: usize = parameters.map(|(name, it)| 2 * TEXT + name.len() + it.len()).sum();
        size_of::<Self>()
            + action
            + names
            + parameters
            + texts(&self.items)
            + pairs(&self.placement.labels)
    }
}

impl Default for Retries {
    fn default() -> Self {
        let (backoff, max_backoff) = (Duration::from_secs(10), Duration::from_secs(360));
        Self { limit: 0, backoff, max_backoff }
    }
}

impl Default for HistoryLimits {
    fn default() -> Self {
        Self { succeeded: 3, failed: 1 }
    }
}

impl Retries {
    /// The delay after the given number of failures. `salt` adds up to 10 % of jitter, which
    /// spreads runs that fail together.
    #[must_use]
    pub fn wait_after(&self, failures: u32, salt: &str) -> Duration {
        let doubled = 1u32.checked_shl(failures.saturating_sub(1)).unwrap_or(u32::MAX);
        let wait = self.backoff.saturating_mul(doubled).min(self.max_backoff);
        let tenth = u64::try_from(wait.as_millis() / 10).unwrap_or(u64::MAX - 1);
        wait + Duration::from_millis(spread(salt, "retry", tenth + 1))
    }
}

impl Url {
    /// Parses a URL. A host name after `http://` refers to this node's own routes, unless `direct`
    /// is set.
    ///
    /// # Errors
    /// A message that describes the expected form.
    pub fn parse(text: &str, direct: bool) -> Result<Self, String> {
        let expected = || {
            let displayed = text.escape_debug();
            format!("expected a URL, as in http://10.0.0.7:9000/tick, not '{displayed}'")
        };
        let uri: Uri = text.parse().map_err(|_| expected())?;
        let is_tls = match uri.scheme() {
            Some(scheme) if *scheme == Scheme::HTTP => false,
            Some(scheme) if *scheme == Scheme::HTTPS => true,
            _ => return Err(expected()),
        };
        let authority = uri.authority().ok_or_else(expected)?;
        if authority.as_str().contains('@') {
            return Err(
                "credentials in a URL are not sent; an HTTP job takes headers: {Authorization: ...}".into()
            );
        }
        let (host, port) = (authority.host(), authority.port_u16());
        if port == Some(0) || port.is_none() && authority.as_str().len() != host.len() {
            return Err(expected());
        }
        let usual = port.unwrap_or(if is_tls { 443 } else { 80 });
        let host = host.trim_matches(['[', ']']);
        let target = match host.parse::<IpAddr>() {
            Ok(ip) => Target::Address(SocketAddr::new(ip, usual)),
            // RFC 6761 section 6.3.
            Err(_) if host.eq_ignore_ascii_case("localhost") => {
                Target::Address(SocketAddr::new(Ipv4Addr::LOCALHOST.into(), usual))
            }
            Err(_) if is_tls || direct => Target::Name(host.to_owned(), usual),
            Err(_) => Target::OwnPort(port),
        };
        // Unlike `path_and_query`, `path` turns an empty path before a query into `/` (RFC 9112 section 3.2.1).
        let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        let path = format!("{}{query}", uri.path());
        Ok(Self { target, is_tls, authority: authority.to_string(), path })
    }

    /// The host without port and brackets, for certificate verification.
    #[must_use]
    pub fn host(&self) -> &str {
        let host = match self.authority.rsplit_once(':') {
            Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
            _ => &self.authority,
        };
        host.trim_matches(['[', ']'])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_resolve_to_targets() {
        let address = |text: &str| Target::Address(text.parse().unwrap());
        let name = |text: &str, port| Target::Name(text.into(), port);
        for (url, expect) in [
            ("http://10.0.0.7", Some((address("10.0.0.7:80"), "/"))),
            ("http://10.0.0.7:81?token=1", Some((address("10.0.0.7:81"), "/?token=1"))),
            ("http://[::1]:81/a?b=c#d", Some((address("[::1]:81"), "/a?b=c"))),
            ("http://localhost:9/x", Some((address("127.0.0.1:9"), "/x"))),
            ("http://shop.example.com/x", Some((Target::OwnPort(None), "/x"))),
            ("http://shop.example.com:8000/", Some((Target::OwnPort(Some(8000)), "/"))),
            ("https://10.0.0.7/", Some((address("10.0.0.7:443"), "/"))),
            ("https://shop.example.com/", Some((name("shop.example.com", 443), "/"))),
            ("https://shop.example.com:8443/", Some((name("shop.example.com", 8443), "/"))),
            ("ftp://10.0.0.7/", None),
            ("http://u:p@10.0.0.7/", None),
            ("http://10.0.0.7:0/", None),
            ("http://10.0.0.7:99999/", None),
            ("http://", None),
            ("10.0.0.7/x", None),
            ("/x", None),
            ("", None),
        ] {
            let read = Url::parse(url, false);
            let seen = read.as_ref().ok().map(|url| (url.target.clone(), url.path.as_str()));
            assert_eq!(seen, expect, "{url}: {read:?}");
        }
        let direct = Url::parse("http://shop.example.com/x", true).unwrap();
        assert_eq!(direct.target, name("shop.example.com", 80));
        for (url, host) in
            [("https://[::1]:81/", "::1"), ("https://[::1]/", "::1"), ("https://a.b:1/", "a.b")]
        {
            assert_eq!(Url::parse(url, false).unwrap().host(), host);
        }
    }

    #[test]
    fn backoff_doubles_up_to_the_maximum() {
        let retries = Retries { limit: 9, ..Retries::default() };
        let waits = [1, 2, 3, 6, 7, 40].map(|failures| retries.wait_after(failures, "a#1"));
        for (wait, least) in waits.into_iter().zip([10, 20, 40, 320, 360, 360]) {
            let least = Duration::from_secs(least);
            assert!((least..=least + least / 10).contains(&wait), "{waits:?}");
        }
    }
}
