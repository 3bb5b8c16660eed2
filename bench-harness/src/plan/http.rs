//! Collects the requests of an HTTP load, and divides them among their servers.

use std::path::Path;
use std::sync::Arc;

use super::{Names, Work, resolve, tls, work};
use crate::clients::Weighted;
use crate::clients::http::Request;
use crate::options::{LoadOptions, Order, RequestOptions, Role};
use crate::requests::replay::Replay;
use crate::requests::{Entry, targets};
use crate::target::{Target, redact};
use crate::template::Templates;
use crate::tls::ClientTls;
use crate::units;

/// Maximum number of servers in a targets file. Each one needs a load thread.
const MAX_SERVERS: usize = 16;

/// One of the several servers of a targets file, with its requests.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    pub(crate) url: String,
    pub(crate) target: Target,
    pub(crate) tls: Option<ClientTls>,
    pub(crate) work: Work,
    /// For each request template of `work`, the index of its row in the report's statistics by
    /// request name.
    pub(crate) name_rows: Arc<[u16]>,
}

/// The servers of a targets file that names several.
#[derive(Clone, Debug)]
pub(crate) struct Servers {
    /// Each server with the sum of its requests' weights.
    pub(crate) all: Weighted<Server>,
    /// For each request in the order of the file, the index of its server.
    pub(crate) of_request: Weighted<usize>,
}

impl Servers {
    pub(crate) fn len(&self) -> usize {
        self.all.len()
    }
}

/// Reads the files of `--targets` and `--replay`, of which at most one is given.
pub(super) fn read_files(options: &LoadOptions) -> Result<(Vec<Entry>, Option<Replay>), String> {
    let sources = [
        ("--targets", options.targets.is_some()),
        ("--replay", options.replay.is_some()),
        ("--script", options.script.is_some()),
        ("--path", !options.path.is_empty()),
        ("requests", !options.requests.is_empty()),
    ];
    let mut given = sources.iter().filter(|(_, is_given)| *is_given).map(|(name, _)| *name);
    if let (Some(file @ ("--targets" | "--replay")), Some(other)) = (given.next(), given.next()) {
        return Err(format!("{file}: not with {other}"));
    }
    if let Some(path) = &options.replay {
        if options.url.is_none() {
            return Err("--replay: expected the URL of the server that gets the requests".into());
        }
        if options.url.as_ref().is_some_and(|url| url.contains('?')) {
            return Err("--replay: expected a URL without a query; the log has the queries".into());
        }
        if options.method.is_some() || options.body.is_some() || options.grpc {
            return Err("--replay: not with --method, --body or --grpc".into());
        }
        if options.order == Some(Order::Random) {
            return Err(
                "--order random: not with --replay, which keeps the order of the log".into()
            );
        }
        let replay = Replay::read(path, options)?;
        if let Some(note) = replay.skipped.hosts.note() {
            errln!("corelane-bench: {}: {note}", path.display());
        }
        if replay.skipped.skipped > 0 {
            for note in replay.skipped.errors.iter().chain([&replay.skipped.to_string()]) {
                errln!("corelane-bench: {}: {note}", path.display());
            }
        }
        return Ok((Vec::new(), Some(replay)));
    }
    if options.speed.is_some() || options.unsafe_methods {
        return Err("--speed and --unsafe-methods: only with --replay".into());
    }
    if !options.replay_host.is_empty() {
        return Err("--replay-host: only with --replay".into());
    }
    let Some(path) = &options.targets else { return Ok((Vec::new(), None)) };
    let request = request(options, &RequestOptions::default(), "/")?;
    let defaults = targets::Defaults { request, has_placeholders: options.template };
    let mut entries = targets::read(&options.files, path, &defaults)?;
    if let Some(url) = &options.url {
        let is_elsewhere = |entry: &Entry| {
            entry
                .origin
                .as_ref()
                .is_some_and(|to| !format!("{url}/").starts_with(&format!("{to}/")))
        };
        if entries.iter().any(is_elsewhere) && !matches!(options.role, Role::Agent(_)) {
            errln!("corelane-bench: all targets go to {}, not to their own servers", redact(url));
        }
        entries.iter_mut().for_each(|entry| entry.origin = None);
    } else if let Some(entry) = entries.iter().find(|entry| entry.origin.is_none()) {
        return Err(format!(
            "--targets: '{}' names no server; add a URL to the command line",
            entry.request.path
        ));
    }
    Ok((entries, None))
}

/// Returns the HTTP requests to send: `entries`, as read from a `--targets` or `--replay` file, or
/// else the requests that the options describe.
pub(super) fn entries(
    options: &LoadOptions,
    target: &Target,
    mut entries: Vec<Entry>,
) -> Result<Vec<Entry>, String> {
    let base = target.path.split('?').next().unwrap_or_default().trim_end_matches('/');
    for Entry { request, name, .. } in &mut entries {
        let header_name = |line: &str| line.split(':').next().map(str::to_ascii_lowercase);
        request.headers.retain(|line| {
            options.header.iter().all(|typed| header_name(typed) != header_name(line))
        });
        request.headers.extend_from_slice(&options.header);
        if options.replay.is_some() {
            let path = request.path.split('?').next().unwrap_or_default();
            *name = Some(format!("{} {path}", request.method));
            request.path.insert_str(0, base);
        }
    }
    let entry = |weight, one: &RequestOptions, path: &str| {
        let mut request = request(options, one, path)?;
        request.headers = [&options.header[..], &one.header].concat();
        Ok::<_, String>(Entry { weight, name: one.name.clone(), origin: None, request })
    };
    for typed in &options.path {
        let (weight, path) = units::weighted(typed);
        entries.push(entry(weight, &RequestOptions::default(), path)?);
    }
    for one in &options.requests {
        entries.push(entry(
            one.weight.unwrap_or(1),
            one,
            one.path.as_deref().unwrap_or(&target.path),
        )?);
    }
    if entries.is_empty() {
        entries.push(entry(1, &RequestOptions::default(), &target.path)?);
    }
    for Entry { request, .. } in &mut entries {
        let length = (!options.grpc).then_some(request.body.len());
        request.headers.retain(|header| !is_wrong_framing(header, length));
    }
    Ok(entries)
}

/// Whether a header line is a `Transfer-Encoding`, or a `Content-Length` other than `length`. With
/// such a header the server would misread the request, and the next one.
fn is_wrong_framing(header: &str, length: Option<usize>) -> bool {
    let stated = header.split_once(':').and_then(|(_, value)| value.trim().parse::<usize>().ok());
    targets::is_framing(header) && (stated.is_none() || stated != length)
}

/// Builds a request without headers from the scenario entry `one`, falling back to `options`.
fn request(options: &LoadOptions, one: &RequestOptions, path: &str) -> Result<Request, String> {
    let method = one.method.as_ref().or(options.method.as_ref());
    let text = one.body.as_ref().or(options.body.as_ref()).map_or("", String::as_str);
    let body = match text.strip_prefix('@') {
        Some(file) => options
            .files
            .read(Path::new(file))
            .map_err(|error| format!("--body {text}: {error}"))?
            .to_vec(),
        None => text.into(),
    };
    let method =
        method.map_or(if options.grpc { "POST" } else { "GET" }, String::as_str).to_owned();
    Ok(Request { method, path: path.to_owned(), body, ..Request::default() })
}

/// Builds the names under which requests appear in the report: the explicit name, or else the
/// method and path. With several target servers, the default name includes the origin.
pub(super) fn names(entries: &[Entry]) -> Names {
    let has_one_server = entries.iter().all(|entry| entry.origin == entries[0].origin);
    Names::new(entries.iter().map(|Entry { weight, name, origin, request }| {
        let origin = origin.as_deref().filter(|_| !has_one_server).map(redact).unwrap_or_default();
        (
            *weight,
            name.clone().unwrap_or_else(|| format!("{} {origin}{}", request.method, request.path)),
        )
    }))
}

/// Groups the requests by their origin. Returns `None` if they all have the same.
pub(super) fn servers(
    options: &LoadOptions,
    entries: &[Entry],
    names: &Names,
    templates: Option<&Templates>,
) -> Result<Option<Servers>, String> {
    let mut origins: Vec<&str> =
        entries.iter().filter_map(|entry| entry.origin.as_deref()).collect();
    origins.sort_unstable();
    origins.dedup();
    match origins.len() {
        0 | 1 => return Ok(None),
        2..=MAX_SERVERS => {}
        count => {
            return Err(format!(
                "--targets: expected at most {MAX_SERVERS} servers, and found {count}"
            ));
        }
    }
    let server = |origin: &str| {
        let requests = entries.iter().cloned().zip(names.row_of_request.iter().copied());
        let (entries, rows): (Vec<Entry>, Vec<u16>) =
            requests.filter(|(entry, _)| entry.origin.as_deref() == Some(origin)).unzip();
        let weight = entries.iter().fold(0u32, |sum, entry| sum.saturating_add(entry.weight));
        let (mut target, url) = (resolve(options, origin)?, redact(origin));
        target.select_address().map_err(|error| format!("{url}: {error}"))?;
        let (tls, work) =
            (tls(options, &target)?, work::http(options, &target, origin, entries, templates)?);
        Ok((weight, Server { url, target, tls, work, name_rows: rows.into() }))
    };
    let all = origins.iter().copied().map(server).collect::<Result<Vec<_>, String>>()?;
    let index = |entry: &Entry| origins.partition_point(|it| Some(*it) < entry.origin.as_deref());
    let of_request = Weighted::new(entries.iter().map(|entry| (entry.weight, index(entry))))?;
    Ok(Some(Servers { all: Weighted::new(all)?, of_request }))
}
