//! Loads files and flags into a compiled configuration, or into a list of errors.
//!
//! The caller decides what an error means: a starting node exits, and a running node keeps its
//! configuration.

use std::collections::HashMap;
use std::fs;
use std::io::{self, Read};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use routing::config::{BackendId, CompiledConfig, ProxySettings};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::OFlags;
use rustix::io::Errno;

use crate::compile::{
    AuthSources, BackendTls, Conflict, ListenerCertificate, ResolvedRoutes, UrlBackends,
    backend_tls, certificates, compile, conflicts, jobs,
};
use crate::configuration::proxy_flag::{ProxyFlag, manifests};
use crate::encoding::decode;
use crate::example::Example;
use crate::job_context::JobContext;
use crate::job_index::Jobs;
use crate::resources::backend_url::Upstream;
use crate::resources::listed::ListedDocument;
use crate::resources::model::{EndpointSlice, Id, Keyspace, Secret};
use crate::resources::{Diagnostic, Documents, MAX_FILE, PROXY_FLAG, SourceLocation, SourceText};

/// Timeout for reading a pipe to its end.
const PIPE: Duration = Duration::from_secs(5);

/// The path that denotes standard input.
pub const STDIN: &str = "-";

/// The sources of a configuration.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// Files, and directories whose files are read.
    pub paths: Vec<PathBuf>,
    /// The values of the `--proxy` flags.
    pub proxy: Vec<ProxyFlag>,
}

/// A valid, compiled configuration.
#[derive(Debug)]
pub struct Loaded {
    /// The routing tables for the shards.
    pub config: CompiledConfig,
    /// An example request that matches one of the routes, for the startup banner.
    pub example: Option<Example>,
    /// Timeouts and limits of the proxy.
    pub proxy_settings: ProxySettings,
    /// Cache settings; the defaults if no document sets them.
    pub keyspace: Keyspace,
    /// The jobs for the scheduler.
    pub jobs: Jobs,
    /// Counts for logs and the command line.
    pub summary: Summary,
    /// Source locations of endpoints, for errors that are detected later.
    pub locations: EndpointLocations,
    /// Probable mistakes that do not prevent loading.
    pub warnings: Vec<Diagnostic>,
    /// Conflicts between documents. They are also in `warnings`.
    pub(crate) conflicts: Vec<Conflict>,
    /// The YAML text of the documents that were generated from the `--proxy` flags.
    pub proxy: String,
    /// Certificates of TLS listeners, not yet validated.
    pub certificates: Vec<ListenerCertificate>,
    /// The hosts of Ingresses that have their own client CAs.
    pub host_client_auth: Vec<crate::compile::HostClientAuth>,
    /// TLS settings of the backends that use TLS.
    pub backend_tls: Vec<BackendTls>,
    /// The Secrets and issuers of the AuthPolicies.
    pub auth: AuthSources,
    /// The secret with which all replicas of a Kubernetes gateway sign session cookies. Empty
    /// outside Kubernetes.
    pub session_key: String,
    /// The ports of listeners with `tls.mode: Passthrough`.
    pub passthrough_ports: Vec<u16>,
    /// All documents from files, for `/config` and `corelane get`.
    pub listed: Vec<ListedDocument>,
}

impl Loaded {
    /// Wraps compiled routing tables in a configuration that has nothing else.
    pub fn of(config: CompiledConfig) -> Self {
        Self {
            config,
            example: None,
            proxy_settings: ProxySettings::default(),
            keyspace: Keyspace::default(),
            jobs: Jobs::default(),
            summary: Summary::default(),
            locations: EndpointLocations::default(),
            warnings: Vec::new(),
            conflicts: Vec::new(),
            proxy: String::new(),
            certificates: Vec::new(),
            host_client_auth: Vec::new(),
            backend_tls: Vec::new(),
            auth: AuthSources::default(),
            session_key: String::new(),
            passthrough_ports: Vec::new(),
            listed: Vec::new(),
        }
    }
}

/// Finds the source locations of endpoints.
#[derive(Debug, Default)]
pub struct EndpointLocations {
    slices: Vec<Arc<EndpointSlice>>,
    urls: Vec<(Upstream, SourceLocation)>,
}

impl EndpointLocations {
    /// The fields that define this endpoint, with their locations: `ports` of an EndpointSlice, or `url`.
    pub fn of(&self, endpoint: SocketAddr) -> impl Iterator<Item = (&str, &SourceLocation)> {
        let has_it = move |slice: &&Arc<EndpointSlice>| {
            slice.addresses.iter().any(|address| address.to_canonical() == endpoint.ip())
        };
        let ports = self.slices.iter().filter(has_it).flat_map(|slice| &slice.ports);
        ports
            .map(|port| &port.port)
            .filter(move |at| at.value == endpoint.port())
            .map(|at| ("ports", &at.location))
            .chain(self.of_url(Upstream::Address(endpoint)))
    }

    /// The fields that define an endpoint given by DNS name, with their source locations.
    pub fn of_name(&self, name: &str, port: u16) -> impl Iterator<Item = (&str, &SourceLocation)> {
        let has_it = move |slice: &&Arc<EndpointSlice>| slice.names.iter().any(|one| one == name);
        let ports = self.slices.iter().filter(has_it).flat_map(|slice| &slice.ports);
        let ports = ports.map(|port| &port.port).filter(move |at| at.value == port);
        let urls = self.of_url(Upstream::Name(name.into(), Some(port)));
        ports.map(|at| ("ports", &at.location)).chain(urls)
    }

    fn of_url(&self, upstream: Upstream) -> impl Iterator<Item = (&str, &SourceLocation)> {
        self.urls.iter().filter(move |(its, _)| *its == upstream).map(|(_, at)| ("url", at))
    }
}

/// Counts of the parts of a configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Number of files read.
    pub files: usize,
    /// Number of documents, from files and generated from flags.
    pub documents: usize,
    /// Number of HTTPRoutes and TCPRoutes.
    pub routes: usize,
    /// Number of route rules.
    pub rules: usize,
    /// Number of backends (Service ports).
    pub backends: usize,
    /// Number of endpoint addresses and DNS names.
    pub endpoints: usize,
    /// Number of rate limits.
    pub limits: usize,
    /// Number of scheduled jobs.
    pub jobs: usize,
}

/// The errors and warnings of an invalid configuration.
#[derive(Debug)]
pub struct Rejected {
    /// All errors, sorted by file, line and column.
    pub errors: Vec<Diagnostic>,
    /// Probable mistakes that would not prevent loading by themselves.
    pub warnings: Vec<Diagnostic>,
}

/// Reads and compiles all sources.
///
/// # Errors
/// All errors, together with the warnings.
pub fn load(sources: &Sources, generation: u64) -> Result<Loaded, Rejected> {
    load_in_namespace(sources, generation, None)
}

/// Like [`load`], but all documents belong in `namespace`, as with `corelane apply -n`.
///
/// # Errors
/// All errors, together with the warnings.
pub fn load_in_namespace(
    sources: &Sources,
    generation: u64,
    namespace: Option<&str>,
) -> Result<Loaded, Rejected> {
    let mut documents = Documents::default();
    let (files, proxy) = read_sources(sources, &mut documents, |name, text, documents| {
        let Some(namespace) = namespace else { return documents.read(name, text) };
        let mut source = SourceText { name: name.into(), text: text.into() };
        documents.errors.extend(crate::resources::set_default_namespace(&mut source, namespace));
        documents.read(name, &source.text);
    });
    finish(&mut documents, files, generation, None).map(|loaded| Loaded { proxy, ..loaded })
}

/// Passes the name and text of each file to `read`, and adds the `--proxy` documents. Returns the
/// number of files and the text of those documents.
pub(crate) fn read_sources(
    sources: &Sources,
    documents: &mut Documents,
    mut read: impl FnMut(&str, &str, &mut Documents),
) -> (usize, String) {
    let mut files = Vec::new();
    for path in &sources.paths {
        files.extend(files_of(path, documents));
    }
    for file in &files {
        let name = file.display().to_string();
        match read_text(file) {
            Ok(text) => read(&name, &text, documents),
            Err(reason) => documents.errors.push(without_location(file, reason)),
        }
    }
    let proxy = manifests(&sources.proxy, |kind, name| {
        let id = Id { namespace: "default".into(), name: name.into() };
        documents.known.has(kind, &id)
    });
    documents.read(PROXY_FLAG, &proxy);
    (files.len(), proxy)
}

/// Compiles `text` as if it were the file `file`.
///
/// # Errors
/// All errors, sorted by line and column.
pub fn load_text(file: &str, text: &str, generation: u64) -> Result<Loaded, Vec<Diagnostic>> {
    let mut documents = Documents::default();
    documents.read(file, text);
    finish(&mut documents, 1, generation, None).map_err(|rejected| rejected.errors)
}

/// Reads files and directories without parsing them, for sending to a node. Also returns warnings.
///
/// # Errors
/// One error for each unreadable path.
pub fn read_texts(
    paths: &[PathBuf],
) -> Result<(Vec<SourceText>, Vec<Diagnostic>), Vec<Diagnostic>> {
    let mut documents = Documents::default();
    let files: Vec<_> = paths.iter().flat_map(|path| files_of(path, &mut documents)).collect();
    let mut texts = Vec::new();
    for file in &files {
        match read_text(file) {
            Ok(text) => texts.push(SourceText { name: file.display().to_string(), text }),
            Err(reason) => documents.errors.push(without_location(file, reason)),
        }
    }
    if documents.errors.is_empty() {
        Ok((texts, documents.warnings))
    } else {
        Err(documents.errors)
    }
}

/// Reads only the Secrets of a file.
///
/// # Errors
/// The file is malformed or has an invalid Secret.
pub fn read_secrets(path: &Path) -> Result<Vec<Arc<Secret>>, Vec<Diagnostic>> {
    let text = read_text(path).map_err(|reason| vec![without_location(path, reason)])?;
    let mut documents = Documents::default();
    documents.read_secrets(&path.display().to_string(), &text);
    if documents.errors.is_empty() { Ok(documents.model.secrets) } else { Err(documents.errors) }
}

/// Compiles the parsed documents and takes their diagnostics. `resolved` caches the routes of
/// earlier configurations.
pub(crate) fn finish(
    documents: &mut Documents,
    files: usize,
    generation: u64,
    resolved: Option<&mut ResolvedRoutes>,
) -> Result<Loaded, Rejected> {
    let mut errors = std::mem::take(&mut documents.errors);
    let mut warnings = std::mem::take(&mut documents.warnings);
    let listed = std::mem::take(&mut documents.listed);
    let Documents { model, partial, known, files: order, count, .. } = documents;
    // An invalid document can affect how other routes resolve, so bypass the cache.
    let resolved = resolved.filter(|_| errors.is_empty());
    let certificates = certificates(model, known, &mut errors);
    let urls = UrlBackends::of(model);
    let mut backend_tls = backend_tls(model, &urls, known, &mut errors);
    let jobs = jobs::resolve(model, partial, known, &mut errors);
    match compile((model, partial), &urls, known, generation, resolved) {
        Ok((config, example, mut auth)) if errors.is_empty() => {
            backend_tls.append(&mut auth.backend_tls);
            let backends = (0..config.backends()).map(|n| config.backend(BackendId(n)));
            let names =
                backends.map(|it| it.names().len() + it.socket().iter().len()).sum::<usize>();
            let summary = Summary {
                files,
                documents: *count,
                routes: model.routes.len() + model.tcp_routes.len(),
                rules: config.rules() as usize,
                backends: config.backends() as usize,
                endpoints: config.endpoints() as usize + names,
                limits: config.limits() as usize,
                jobs: jobs.len(),
            };
            let proxy_settings = model.proxy_settings.unwrap_or_default();
            let keyspace = model.keyspace.clone().unwrap_or_default();
            let locations =
                EndpointLocations { slices: model.slices.clone(), urls: urls.locations };
            let proxy = String::new();
            let conflicts = conflicts(model, &config);
            warnings.extend(conflicts.iter().filter_map(|conflict| conflict.warning(known)));
            let listeners = model.gateways.iter().flat_map(|gateway| &gateway.listeners);
            let passthrough_ports =
                listeners.filter(|it| it.is_passthrough).map(|it| it.port.value).collect();
            Ok(Loaded {
                config,
                session_key: String::new(),
                passthrough_ports,
                host_client_auth: Vec::new(),
                example,
                proxy_settings,
                keyspace,
                jobs: Jobs::from(jobs).with_context(JobContext::of(model).into()),
                summary,
                locations,
                warnings,
                conflicts,
                proxy,
                certificates,
                backend_tls,
                auth,
                listed,
            })
        }
        compiled => {
            errors.extend(compiled.err().unwrap_or_default());
            let mut order_of = HashMap::new();
            for (at, file) in order.iter().enumerate() {
                order_of.entry(file).or_insert(at);
            }
            let at = |fault: &Diagnostic| order_of.get(&fault.location.file);
            errors.sort_by_cached_key(|fault| (at(fault), fault.clone()));
            Err(Rejected { errors, warnings })
        }
    }
}

/// Returns `path` if it is a file, or the directory's files sorted by name.
fn files_of(path: &Path, documents: &mut Documents) -> Vec<PathBuf> {
    let Documents { errors, warnings, .. } = documents;
    if path == Path::new(STDIN) {
        return vec![path.to_owned()];
    }
    match fs::metadata(path) {
        Ok(about) if about.is_dir() => {}
        Ok(_) => return vec![path.to_owned()],
        Err(error) => {
            errors.push(without_location(path, plain(&error)));
            return Vec::new();
        }
    }
    let entries = fs::read_dir(path).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let mut entries: Vec<PathBuf> = match entries {
        Ok(entries) => entries.iter().map(fs::DirEntry::path).collect(),
        Err(error) => {
            errors.push(without_location(path, plain(&error)));
            return Vec::new();
        }
    };
    for entry in entries.iter().filter(|entry| !is_manifest(entry) && !entry.is_dir()) {
        if is_manifest(&PathBuf::from(entry.as_os_str().to_ascii_lowercase())) {
            let text = "not read: the ending of its name must have lowercase letters";
            warnings.push(without_location(entry, text.into()));
        }
    }
    entries.retain(|entry| is_manifest(entry) && !entry.is_dir());
    if entries.is_empty() {
        let text = "no file named *.yaml, *.yml or *.json, in lowercase letters, in this \
            directory";
        errors.push(without_location(path, text.into()));
    }
    entries.sort();
    // A file with such a name is meant to be read, so report it instead of skipping it.
    entries.retain(|entry| match unreadable(entry) {
        Some(reason) => {
            errors.push(without_location(entry, reason));
            false
        }
        None => true,
    });
    entries
}

/// The error for a directory entry that is not a regular file.
fn unreadable(entry: &Path) -> Option<String> {
    match fs::metadata(entry) {
        Ok(about) if about.is_file() => None,
        Ok(_) => Some("expected a file, not a pipe, a socket or a device".into()),
        Err(error) => match fs::read_link(entry) {
            Ok(to) => Some(format!("a link to {}: {}", to.display(), plain(&error))),
            Err(_) => Some(plain(&error)),
        },
    }
}

fn without_location(path: &Path, reason: String) -> Diagnostic {
    Diagnostic::new(&SourceLocation::file(&path.display().to_string()), reason)
}

/// Whether a file in a configuration directory is read.
#[must_use]
pub fn is_manifest(path: &Path) -> bool {
    let hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
    let ending = path.extension().and_then(|ending| ending.to_str());
    !hidden && matches!(ending, Some("yaml" | "yml" | "json"))
}

/// The text of one file, or of standard input.
///
/// # Errors
/// The file is unreadable, too large, or not Unicode text.
pub fn read_text(path: &Path) -> Result<String, String> {
    let bytes = read_bytes(path).map_err(|error| plain(&error))?;
    if bytes.len() as u64 > MAX_FILE {
        return Err(format!("longer than {} MiB", MAX_FILE >> 20));
    }
    decode(bytes)
}

/// Reads a configuration file, up to one byte beyond the size limit so that the caller can detect
/// an oversized file. A pipe must reach its end within [`PIPE`].
fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    if path == Path::new(STDIN) {
        let mut bytes = Vec::new();
        io::stdin().lock().take(MAX_FILE + 1).read_to_end(&mut bytes)?;
        return Ok(bytes);
    }
    let mut options = fs::OpenOptions::new();
    options.read(true).custom_flags(OFlags::NONBLOCK.bits() as i32);
    let file = options.open(path)?;
    let (end, mut bytes) = (Instant::now() + PIPE, Vec::new());
    loop {
        let room = MAX_FILE + 1 - bytes.len() as u64;
        match (&file).take(room).read_to_end(&mut bytes) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
            Ok(_) => return Ok(bytes),
        }
        let left = Timespec::try_from(end.saturating_duration_since(Instant::now()));
        match poll(&mut [PollFd::new(&file, PollFlags::IN)], left.ok().as_ref()) {
            Ok(0) => return Err(io::Error::other(format!("it has not ended within {PIPE:?}"))),
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Formats an I/O error without its errno suffix.
fn plain(error: &io::Error) -> String {
    let text = error.to_string();
    text.split(" (os error").next().unwrap_or(&text).to_lowercase()
}

impl std::fmt::Display for Summary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let count = |n: usize, what: &str| format!("{n} {what}{}", if n == 1 { "" } else { "s" });
        write!(
            f,
            "{}, {}: {}, {} with {}, {}",
            count(self.files, "file"),
            count(self.documents, "document"),
            count(self.rules, "rule"),
            count(self.backends, "backend"),
            count(self.endpoints, "endpoint"),
            count(self.limits, "limit"),
        )?;
        if self.jobs == 0 { Ok(()) } else { write!(f, ", {}", count(self.jobs, "job")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `--proxy` flags are read after files, so if both define the same match, the file's route
    /// wins.
    #[test]
    fn a_proxy_flag_is_shadowed_by_a_route_in_a_file() {
        let dir = std::env::temp_dir();
        let path = dir.join(format!("corelane-load-{}.yaml", fastrand::u64(..)));
        let flag = |text: &str| text.parse::<ProxyFlag>().expect("a flag");
        let route = manifests(&[flag("a.test/x=http://10.0.0.1:80")], |_, _| false);
        fs::write(&path, route.replace("proxy-1", "shop")).expect("written");
        let proxy = vec![flag("a.test/x/=http://10.0.0.2:80"), flag("a.test=http://10.0.0.2:80")];
        let loaded = load(&Sources { paths: vec![path.clone()], proxy }, 1).expect("it is right");
        fs::remove_file(path).expect("removed");
        let message: Vec<_> = loaded.warnings.iter().map(ToString::to_string).collect();
        let expected = "--proxy: HTTPRoute default/proxy-1 gets no requests for a.test/x, since HTTPRoute \
                        default/shop has the same match and comes first";
        assert_eq!(message, [expected]);
    }
}
