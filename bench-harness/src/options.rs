//! Load options from the command line, a scenario file, or both.
//!
//! Numbers stay text until `plan` parses them, so that `20k` and `30s` mean the same in both
//! places. The command line overrides the file.

use std::path::{Path, PathBuf};

use clap::builder::UnknownArgumentValueParser;
use clap::{Arg, ArgAction, Args, ValueEnum};
use serde::{Deserialize, Deserializer, Serialize};
use serde_saphyr::granit_parser::{Parser, Tag};

use crate::arrivals::{SequenceShare, Spread};
use crate::files::Files;
use crate::statuses::Statuses;

/// Maximum number of maps, lists and scalars in a scenario.
const MAX_YAML_NODES: usize = 250_000;

/// Names of the standard YAML tags, such as `!!str`.
const STANDARD_TYPES: [&str; 9] =
    ["str", "int", "float", "bool", "null", "seq", "map", "binary", "timestamp"];

/// The load. A scenario file uses the same names: `rate: 20k`.
#[derive(Clone, Debug, Default, Args, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
#[command(arg(mistaken_rate()))]
pub(crate) struct LoadOptions {
    /// The server: http://[USER:PASSWORD@]HOST[:PORT]/PATH or
    /// redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE] or memcached://HOST[:PORT];
    /// https:// and rediss:// use TLS.
    #[arg(value_name = "URL")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) url: Option<String>,
    /// Address of a Redis server, the same as redis://ADDRESS [default: 127.0.0.1:6379].
    #[arg(long, value_name = "ADDRESS", conflicts_with = "url")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) target: Option<String>,
    /// Connect to this Unix socket instead of the host of the URL.
    #[arg(long, value_name = "PATH", alias = "unix")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unix_socket: Option<PathBuf>,

    /// Requests a second, over all connections, such as 20k, 0.5 or 6/m [default: 2000].
    #[arg(short = 'R', long, value_name = "N")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rate: Option<String>,
    /// Duration of the measurement; with --disturb, of an undisturbed window [default: 10s].
    #[arg(short, long, value_name = "TIME", allow_negative_numbers = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) duration: Option<String>,
    /// End after this number of requests, or after --duration if that is given and comes first.
    #[arg(short = 'n', long, value_name = "COUNT")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) count: Option<String>,
    /// Time before the measurement that is not recorded [default: 1s; 0 with --count].
    #[arg(long, value_name = "TIME", allow_negative_numbers = true)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) warmup: Option<String>,
    /// Number of connections, used in turn [default: 50].
    #[arg(short, long, value_name = "N")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) connections: Option<String>,
    /// Number of threads, each on its own core [default: 1].
    #[arg(short, long, value_name = "N")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) threads: Option<String>,
    /// Reconnect when a reply is overdue by this time [default: 10s].
    #[arg(short = 'T', long, value_name = "TIME")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) timeout: Option<String>,
    /// Distribution of the send times [default: uniform].
    #[arg(long, value_enum, short_alias = 'D', alias = "dist")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) arrivals: Option<Spread>,
    /// Several rates after each other, instead of --rate and --duration: 1k:10s,2k:10s.
    #[arg(long, value_name = "RATE:TIME,...", conflicts_with_all = ["rate", "duration"])]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) steps: Option<String>,
    /// A rate that changes linearly over --duration, instead of --rate: 100..5000.
    #[arg(long, value_name = "FROM..TO", conflicts_with_all = ["rate", "steps", "closed"])]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ramp: Option<String>,
    /// Closed loop: send the next request when the reply arrives. Excludes --rate.
    #[arg(long, conflicts_with_all = ["rate", "steps", "arrivals"])]
    #[serde(skip_serializing_if = "is_off")]
    pub(crate) closed: bool,
    /// Maximum of requests in flight on one connection; with --closed the exact number
    /// [default: no limit for Redis, 1 for HTTP and with --closed].
    #[arg(
        short = 'P',
        long,
        value_name = "N",
        visible_alias = "streams",
        visible_short_alias = 'm'
    )]
    #[serde(alias = "streams", skip_serializing_if = "Option::is_none")]
    pub(crate) pipeline: Option<String>,
    /// Seed of the send times and all random choices [default: 1].
    #[arg(long, value_name = "N")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) seed: Option<String>,
    /// Cores of the load [default: the last ones allowed].
    #[arg(long, value_name = "CORE,...")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cpu: Option<String>,
    /// Kernel interface for network I/O [default: auto].
    #[arg(long, value_enum)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) driver: Option<Driver>,
    /// Check the replies: HTTP bodies against the first one of the same request, values against
    /// their key (set by --fill or SET).
    #[arg(long)]
    #[serde(skip_serializing_if = "is_off")]
    pub(crate) verify: bool,
    /// CA certificates to trust, in addition to those of the system.
    #[arg(long, value_name = "FILE", conflicts_with = "insecure", help_heading = "TLS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cacert: Option<PathBuf>,
    /// Do not verify the server's certificate.
    #[arg(short = 'k', long, help_heading = "TLS")]
    #[serde(skip_serializing_if = "is_off")]
    pub(crate) insecure: bool,
    /// Client certificate with its chain, in PEM.
    #[arg(long, value_name = "FILE", help_heading = "TLS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cert: Option<PathBuf>,
    /// Private key of the client certificate [default: in the file of --cert].
    #[arg(long, value_name = "FILE", help_heading = "TLS")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<PathBuf>,

    /// Header, such as 'Accept: text/html'. Can be repeated.
    #[arg(short = 'H', long, value_name = "HEADER", help_heading = "HTTP")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) header: Vec<String>,
    /// HTTP method [default: GET].
    #[arg(long, value_name = "METHOD", help_heading = "HTTP")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) method: Option<String>,
    /// Request body: text, or @FILE.
    #[arg(long, value_name = "TEXT", help_heading = "HTTP")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) body: Option<String>,
    /// Path that replaces the one of the URL. Can be repeated with weights: 9=/ 1=/search?q=x.
    #[arg(long, value_name = "[WEIGHT=]PATH", help_heading = "HTTP")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) path: Vec<String>,
    /// Weighted requests in vegeta's HTTP or JSON format, or a list of URLs; - for standard input.
    /// They go to URL if that is given, otherwise to their own servers.
    #[arg(long, value_name = "FILE", help_heading = "HTTP")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) targets: Option<PathBuf>,
    /// Order of the requests of --targets, --path or a scenario [default: random].
    #[arg(long, value_enum, help_heading = "HTTP")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) order: Option<Order>,
    /// Replace {{seq}}, {{uuid}}, {{random:MIN:MAX}} and the {{COLUMN}} names of --data in the URL,
    /// the headers and the body. {{raw:COLUMN}} is not escaped.
    #[arg(long, help_heading = "HTTP")]
    #[serde(skip_serializing_if = "is_off")]
    pub(crate) template: bool,
    /// CSV file for --template. Its first row names the columns, and each request takes the next row.
    #[arg(long, value_name = "FILE", help_heading = "HTTP")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) data: Option<PathBuf>,
    /// Replay a HAR file, or an access log of nginx, Apache, Caddy, Traefik, Envoy, HAProxy, an AWS load
    /// balancer or Corelane, against URL.
    #[arg(long, value_name = "FILE", help_heading = "HTTP")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) replay: Option<PathBuf>,
    /// Replay only the requests for this host, such as shop.example or *.shop.example. Can be repeated.
    #[arg(long, value_name = "HOST", value_delimiter = ',', help_heading = "HTTP")]
    #[serde(deserialize_with = "one_or_several", skip_serializing_if = "Vec::is_empty")]
    pub(crate) replay_host: Vec<String>,
    /// Scale the pace of --replay: 2 is twice as fast [default: 1].
    #[arg(long, value_name = "FACTOR", alias = "replay-speed", help_heading = "HTTP")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) speed: Option<String>,
    /// Let --replay also send unsafe methods, such as POST and DELETE.
    #[arg(long, help_heading = "HTTP")]
    #[serde(skip_serializing_if = "is_off")]
    pub(crate) unsafe_methods: bool,
    /// Expected statuses, such as 404, 200,429 or 2xx [default: any from 200 to 399].
    #[arg(long, value_name = "CODE,...", help_heading = "HTTP")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) status: Option<Statuses>,
    /// Speak HTTP/2: by prior knowledge to http://, by ALPN to https://. See --streams.
    #[arg(long, alias = "h2", help_heading = "HTTP")]
    #[serde(skip_serializing_if = "is_off")]
    pub(crate) http2: bool,
    /// Speak HTTP/3 to the UDP port of an https:// URL. See --streams.
    #[arg(long, alias = "h3", help_heading = "HTTP")]
    #[serde(skip_serializing_if = "is_off")]
    pub(crate) http3: bool,
    /// Make unary gRPC calls. The path is /SERVICE/METHOD, --body is the serialized message, and
    /// --status is the expected grpc-status.
    #[arg(long, help_heading = "HTTP")]
    #[serde(skip_serializing_if = "is_off")]
    pub(crate) grpc: bool,
    /// Lua script with the API of wrk.
    #[arg(short, long, value_name = "FILE", help_heading = "HTTP")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) script: Option<PathBuf>,
    /// Arguments for the script's init(). Put -- before them if one starts with a dash.
    #[arg(value_name = "ARGS")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) script_args: Vec<String>,
    /// Record one latency for each batch of requests that the script pipelines.
    #[arg(short = 'B', long, alias = "batch_latency", help_heading = "HTTP")]
    #[serde(skip_serializing_if = "is_off")]
    pub(crate) batch_latency: bool,
    /// Requests that differ in more than the path; in scenario files only.
    #[arg(skip)]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) requests: Vec<RequestOptions>,

    /// Redis commands with weights: get, set, incr, ping [default: get].
    #[arg(long, value_name = "OP=WEIGHT,...", help_heading = "Redis")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) mix: Option<String>,
    /// Another command, such as 'HSET {key} field {value}'. Can be repeated with weights.
    #[arg(long, value_name = "[WEIGHT=]COMMAND", help_heading = "Redis")]
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) command: Vec<String>,
    /// Send this number of commands at a time between MULTI and EXEC. These two count as requests.
    #[arg(long, value_name = "N", help_heading = "Redis")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) transaction: Option<String>,
    /// Number of keys. Their names have 16 bytes, from key:000000000000 on [default: 100000].
    #[arg(long, value_name = "N", help_heading = "Redis")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) keys: Option<String>,
    /// Text before the 12 digits of each key [default: key:].
    #[arg(long, value_name = "TEXT", help_heading = "Redis")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key_prefix: Option<String>,
    /// Distribution of the keys: uniform, zipf[:EXPONENT], hot:KEYS%:REQUESTS%
    /// [default: uniform].
    #[arg(long, value_name = "HOW", help_heading = "Redis")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) popularity: Option<String>,
    /// Size of values in bytes: 64, 16-1024 or 9=64,1=4k [default: 64].
    #[arg(long, value_name = "SIZE", help_heading = "Redis")]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) value_bytes: Option<String>,
    /// Set each key once before the run.
    #[arg(long, help_heading = "Redis")]
    #[serde(skip_serializing_if = "is_off")]
    pub(crate) fill: bool,
    /// The server is a node of a Redis Cluster: send each command to the owner of its key.
    #[arg(long, help_heading = "Redis")]
    #[serde(skip_serializing_if = "is_off")]
    pub(crate) cluster: bool,

    #[arg(skip)]
    #[serde(skip)]
    pub(crate) dialect: Dialect,
    #[arg(skip)]
    #[serde(skip)]
    pub(crate) role: Role,
    #[arg(skip)]
    #[serde(skip)]
    pub(crate) files: Files,
}

/// The role of this process in a run: standalone, coordinator or agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Role {
    /// The process sends the whole load.
    #[default]
    Standalone,
    /// The process leaves the load to agents, and need not reach the server itself.
    Coordinator,
    /// The process sends the given share of the load.
    Agent(SequenceShare),
}

/// The set of defaults and conventions that a run follows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Dialect {
    /// The conventions of the subcommands.
    #[default]
    Native,
    /// The conventions of wrk2: its report format, all requested threads, and timeouts that close
    /// no connection.
    Wrk,
}

/// One entry of a scenario's `requests`. Omitted fields default to the load's options.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct RequestOptions {
    /// The name of the request in reports and thresholds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) weight: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) method: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) path: Option<String>,
    /// Extra headers for this request, in addition to the headers common to all requests.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) header: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) body: Option<String>,
}

/// The order in which the requests of a load are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Order {
    /// Drawn at random by weight.
    Random,
    /// In turn, each as often as its weight says.
    Sequential,
}

/// Drivers by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Driver {
    /// io_uring if the kernel allows it, otherwise epoll.
    Auto,
    /// io_uring only.
    Uring,
    /// epoll.
    Epoll,
}

/// The load of a command that takes a scenario file.
#[derive(Clone, Debug, Args)]
pub(crate) struct Scenario {
    /// YAML file with the long names of the options below.
    #[arg(short = 'f', long = "scenario", value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    typed: LoadOptions,
}

fn is_off(flag: &bool) -> bool {
    !flag
}

fn one_or_several<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a name or a list of names")]
    enum Names {
        One(String),
        Several(Vec<String>),
    }
    Ok(match Names::deserialize(deserializer)? {
        Names::One(name) => name.split(',').map(str::to_owned).collect(),
        Names::Several(names) => names,
    })
}

impl LoadOptions {
    /// Whether the load uses HTTP/2, as gRPC always does.
    pub(crate) fn uses_http2(&self) -> bool {
        (self.http2 || self.grpc) && !self.http3
    }

    /// Whether an option sets the send times of an open loop.
    pub(crate) fn has_schedule(&self) -> bool {
        self.rate.is_some() || self.steps.is_some() || self.ramp.is_some() || self.replay.is_some()
    }
}

impl Scenario {
    /// Reads the scenario file, if any, and overrides it with the command line.
    ///
    /// # Errors
    /// Returns a message with the location of the error in the file.
    pub(crate) fn load(&self) -> Result<LoadOptions, String> {
        match &self.file {
            Some(path) => over(read(path)?, &self.typed),
            None => Ok(self.typed.clone()),
        }
    }

    /// The scenario file, the files that `load` names, and those that its plan has read.
    pub(crate) fn inputs(&self, load: &LoadOptions) -> Vec<PathBuf> {
        let named = [&self.file, &load.script, &load.replay, &load.targets, &load.data];
        named.into_iter().flatten().cloned().chain(load.files.contents().into_keys()).collect()
    }
}

fn over(file: LoadOptions, typed: &LoadOptions) -> Result<LoadOptions, String> {
    let fields = |options: &LoadOptions| match serde_json::to_value(options) {
        Ok(serde_json::Value::Object(fields)) => Ok(fields),
        other => Err(format!("options that cannot be merged: {other:?}")),
    };
    let (mut all, typed) = (fields(&file)?, fields(typed)?);
    // An option also overrides the file's alternatives to it.
    for (one, others) in [
        ("url", &["target"][..]),
        ("target", &["url"]),
        ("rate", &["steps", "ramp", "closed"]),
        ("ramp", &["rate", "steps", "closed"]),
        ("duration", &["steps"]),
        ("steps", &["rate", "ramp", "duration", "closed"]),
        ("closed", &["rate", "ramp", "steps", "arrivals"]),
        ("path", &["requests", "targets"]),
        ("targets", &["requests", "path", "replay"]),
        ("replay", &["requests", "path", "targets", "rate", "ramp", "steps", "closed"]),
        ("cacert", &["insecure"]),
        ("insecure", &["cacert"]),
    ] {
        if typed.contains_key(one) {
            others.iter().for_each(|other| drop(all.remove(*other)));
        }
    }
    all.extend(typed);
    serde_json::from_value(all.into()).map_err(|error| error.to_string())
}

fn read(path: &Path) -> Result<LoadOptions, String> {
    let bytes = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    let text = decode(&bytes).ok_or_else(|| {
        format!("{}: expected text in UTF-8 or UTF-16 (with its mark)", path.display())
    })?;
    if text.trim().is_empty() {
        return Err(format!(
            "{}: the file is empty; see docs/bench/corelane-bench.md",
            path.display()
        ));
    }
    let mut options = from_yaml(&text).map_err(|error| format!("{}: {error}", path.display()))?;
    if let Some(data) = &mut options.data
        && let Some(beside) = path.parent().map(|dir| dir.join(&*data))
        && !data.exists()
        && beside.exists()
    {
        *data = beside;
    }
    Ok(options)
}

/// Parses the YAML of a scenario.
///
/// The defaults of serde-saphyr 3 differ from those of version 2, with which Corelane 0.5.0 read
/// scenarios. The options and [`rewrite_tags`] keep the values and size limit of such files.
pub(crate) fn from_yaml(text: &str) -> Result<LoadOptions, serde_saphyr::Error> {
    let options = serde_saphyr::options! {
        coerce_quoted_scalars: true,
        reject_tagged_field_names: false,
        budget: serde_saphyr::budget! { max_nodes: MAX_YAML_NODES },
    };
    serde_saphyr::from_str_with_options(&rewrite_tags(text), options)
}

/// Replaces the tags that serde-saphyr 2 read differently. Leaves syntax errors to the deserializer.
///
/// A local tag that names a standard type, such as `!binary`, becomes that type's tag (`!!binary`).
/// A scalar is null with `!!null` whatever its text, is quoted with `!`, and loses any other tag.
fn rewrite_tags(text: &str) -> String {
    let mut rewritten = String::new();
    let mut copied = 0;

    for (event, span) in Parser::new_from_str(text).map_while(Result::ok) {
        let Some(tag) = event.tag() else { continue };
        let Some(range) = span.tag_span().and_then(|span| span.byte_range()) else { continue };

        let after_tag = &text[range.end..];
        let replace_scalar = |value: &str| {
            let anchor = after_tag.split_whitespace().next().filter(|it| it.starts_with('&'));
            let end = span.byte_range().map_or(range.end, |scalar| scalar.end);
            let anchor = anchor.map(|anchor| format!("{anchor} ")).unwrap_or_default();

            (anchor + value, text[..end].trim_end().len())
        };

        let is_non_specific = &text[range.clone()] == "!";
        let (replacement, end) = match (standard_type(tag), event.scalar()) {
            (Some("null"), Some((value, _))) if !value.is_empty() => replace_scalar("~"),
            (Some(name), _) => (format!("!!{name}"), range.end),
            (None, None) => continue,
            (None, Some(("", _))) if is_non_specific => continue,
            (None, Some((value, _))) if is_non_specific => {
                replace_scalar(&serde_json::Value::from(value).to_string())
            }
            // The following spaces go too, so that a tagged key keeps its indentation.
            (None, Some(_)) => {
                (String::new(), text.len() - after_tag.trim_start_matches([' ', '\t']).len())
            }
        };

        rewritten.extend([&text[copied..range.start], &replacement]);
        copied = end;
    }

    rewritten + &text[copied..]
}

/// The standard type that a local or standard tag names.
fn standard_type(tag: &Tag) -> Option<&'static str> {
    let name = ["!", "tag:yaml.org,2002:"].iter().find_map(|it| tag.suffix_in_namespace(it))?;

    STANDARD_TYPES.into_iter().find(|standard| *standard == name)
}

/// Decodes a text file: UTF-8 with or without a byte order mark, or UTF-16 with one.
pub(crate) fn decode(bytes: &[u8]) -> Option<String> {
    match bytes {
        [0xff, 0xfe, rest @ ..] => String::from_utf16le(rest).ok(),
        [0xfe, 0xff, rest @ ..] => String::from_utf16be(rest).ok(),
        [0xef, 0xbb, 0xbf, rest @ ..] => String::from_utf8(rest.into()).ok(),
        _ => String::from_utf8(bytes.into()).ok(),
    }
}

/// A hidden `-r` flag that suggests `-R`. Otherwise clap would suggest passing it as the URL.
fn mistaken_rate() -> Arg {
    let suggestion = UnknownArgumentValueParser::suggest_arg("-R");
    Arg::new("mistaken-rate")
        .short('r')
        .hide(true)
        .action(ArgAction::SetTrue)
        .value_parser(suggestion)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "url: http://127.0.0.1:80/\nrate: 20k\nduration: 30\r\nfill: true\n\
                        requests:\n  - {path: /a, weight: 9}\n  - {method: POST, path: /b}\n";

    #[test]
    fn a_file_has_the_options_by_their_names() {
        let options = from_yaml(FILE).unwrap();
        assert_eq!(
            (options.rate.as_deref(), options.duration.as_deref()),
            (Some("20k"), Some("30"))
        );
        assert_eq!((options.requests.len(), options.requests[0].weight), (2, Some(9)));
        let error = from_yaml("rat: 5").unwrap_err().to_string();
        assert!(error.contains("rat"), "{error}");
    }

    #[test]
    fn scenarios_of_release_0_5_keep_their_values() {
        let values = |yaml: &str| format!("{:?}", from_yaml(yaml).unwrap());
        for (old, plain) in [
            ("{fill: 'true', requests: [{weight: '9'}]}", "{fill: true, requests: [{weight: 9}]}"),
            ("!!x rate: 5", "rate: 5"),
            ("path: [/ü]\nbody: !binary aGk=", "path: [/ü]\nbody: hi"),
            ("body: !str null", "body: 'null'"),
            ("! body: ! null\nfill: true", "body: 'null'\nfill: true"),
            ("!x rate: !override ~\nfill: !x 'true'", "fill: true"),
            ("rate: !!null text\nbody: !null &a 'x'\nmix: *a\nfill: true", "fill: true"),
            ("body: !!null |\n  two\n  lines\nfill: true", "fill: true"),
            ("{fill: ! true, cluster: !!x 'true', rate: !!x ~}", "{fill: true, cluster: true}"),
        ] {
            assert_eq!(values(old), values(plain), "{old}");
        }
    }

    #[test]
    fn lower_case_r_suggests_the_rate_flag() {
        let command = LoadOptions::augment_args(clap::Command::new("a"));
        let error = command.try_get_matches_from(["a", "-r", "9"]).unwrap_err().to_string();
        assert!(error.contains("'-r'") && error.contains("'-R'"), "{error}");
    }

    #[test]
    fn the_command_line_wins() {
        let file = from_yaml(FILE).unwrap();
        let typed = LoadOptions {
            target: Some("127.0.0.1:1".into()),
            closed: true,
            path: vec!["/c".into()],
            ..LoadOptions::default()
        };
        let all = over(file, &typed).unwrap();
        assert_eq!((all.url, all.target.as_deref()), (None, Some("127.0.0.1:1")));
        assert_eq!((all.rate, all.duration.as_deref(), all.closed), (None, Some("30"), true));
        assert_eq!((all.requests.len(), all.path, all.fill), (0, vec!["/c".to_owned()], true));
    }

    #[test]
    fn decodes_utf8_and_utf16_files() {
        let wide = |mark: [u8; 2], bytes: fn(u16) -> [u8; 2]| {
            [&mark[..], &"a: ü".encode_utf16().flat_map(bytes).collect::<Vec<u8>>()].concat()
        };
        for bytes in [
            "a: ü".as_bytes().to_vec(),
            [b"\xef\xbb\xbf", "a: ü".as_bytes()].concat(),
            wide([0xff, 0xfe], u16::to_le_bytes),
            wide([0xfe, 0xff], u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Some("a: ü"));
        }
        assert_eq!(decode(b"\xff\xfea"), None);
        assert_eq!(decode(b"a\xff"), None);
    }
}
