//! The FastCGI filter. It finds the script of a request, and prepares the parameters that do not come
//! from the request's headers. `h1::fastcgi` sends them.

use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use base::time::Nanos;
use http_codec::Version;
use http_codec::fastcgi::Parameters;
use http_codec::path::routable;
use http_codec::write::Scheme;
use routing::config::extension_filters::{BodySpooling, RequestOptions};
use routing::config::fastcgi::{self as config, SCRIPT_FILENAME};
use routing::config::filters::Filter;
use routing::config::template::{Part, Template, Variable};
use routing::route::aliases::escaped;

use super::edits::push_query;
use super::static_files::file_name;
use super::template::{Syntax, read_variable, render, render_parts};
use super::{PlanInputs, RequestContext, Verdict};
use crate::error::ProxyError;
use crate::files::{Lookup, Requester, Root};
use crate::views::{BackendRequest, ClientRequest, RequestTarget};

/// The spool's limit for one body, unless the rule sets its own.
const DEFAULT_SPOOL_BYTES: u64 = 1 << 30;
/// The usual name of a front controller, the script that routes all requests of an application.
const FRONT_CONTROLLER: &[u8] = b"index.php";
/// The parameters whose paths are not percent-encoded (RFC 3875 sections 4.1.5 and 4.1.13).
const DECODED_PARAMETERS: [&str; 3] = ["PATH_INFO", "SCRIPT_NAME", "DOCUMENT_URI"];

/// Makes the backends of a rule speak FastCGI.
#[derive(Debug)]
pub(crate) struct FastCgi {
    config: config::FastCgi,
    /// The directory in which the script must exist, if that is checked.
    checked_root: Option<Arc<Root>>,
    /// Whether a parameter names the script, so that the path does not.
    has_fixed_script: bool,
}

/// The result of the filter for one request. Its buffers are reused.
#[derive(Debug, Default)]
pub(crate) struct State {
    /// Empty unless the request has passed the filter.
    pub(crate) parameters: Parameters,
    /// When the request first found the backlog of its backend's socket full.
    pub(crate) queued_since: Option<Nanos>,
    /// Whether the policies have allowed the script's own path.
    is_checked: bool,
    /// The path and query by which a front controller routes the request, such as `/admin` for
    /// `/index.php/admin`. Empty unless the policies have yet to allow them.
    pub(crate) application_target: Vec<u8>,
}

/// The parts of a normalized path.
#[derive(Debug, PartialEq, Eq)]
struct SplitPath<'a> {
    script: &'a [u8],
    /// The name that follows `script`, if that is a directory.
    index: &'a [u8],
    path_info: &'a [u8],
}

impl State {
    #[inline]
    pub(super) fn reset(&mut self) {
        self.parameters.clear();
        self.queued_since = None;
        self.is_checked = false;
        self.application_target.clear();
    }
}

impl FastCgi {
    pub(super) fn new(
        mut config: config::FastCgi,
        inputs: &mut PlanInputs<'_>,
    ) -> Result<Self, ProxyError> {
        if !inputs.paths.is_unrestricted && !inputs.paths.allows_fastcgi {
            inputs.report(format_args!("cannot use FastCGI: the node needs --allow-fastcgi"));
            return Err(ProxyError::FastCgiNotAllowed);
        }

        // StaticFiles would run first, and respond with the source of a script.
        let filters = inputs.rule.filters().unwrap_or_default();
        if filters.all().any(|filter| matches!(filter, Filter::StaticFiles(_))) {
            inputs.report(format_args!("has FastCGI and StaticFiles in one rule; use two rules"));
            return Err(ProxyError::NoFilter);
        }

        let has_fixed_script = config.parameters.iter().any(|(name, _)| name == SCRIPT_FILENAME);
        let mut checked_root = None;
        if config.checks_script && !has_fixed_script {
            let root = inputs.root(&config.root, &config.access)?;
            checked_root =
                Some(Arc::new(if config.resolves_root { root.resolving() } else { root }));
        }

        // The backend has another working directory.
        let root = std::path::absolute(&config.root).map_err(|_| ProxyError::NoFilter)?;
        config.root = root.to_string_lossy().trim_end_matches('/').into();

        Ok(Self { config, checked_root, has_fixed_script })
    }

    /// Turns the spool on. A script needs the length of a body before the body, and its worker must
    /// not wait for a slow client.
    pub(super) fn require_spool(options: &mut RequestOptions) {
        let spooling = options.spooling.get_or_insert(BodySpooling {
            max_request_bytes: None,
            max_response_bytes: Some(DEFAULT_SPOOL_BYTES),
        });
        spooling.max_request_bytes.get_or_insert(DEFAULT_SPOOL_BYTES);
    }

    pub(super) fn on_request(&self, cx: &mut RequestContext<'_>) -> Verdict {
        let target = BackendRequest::new(&cx.request, &cx.state.request).target();
        let [decoded, name] = &mut cx.services.scratch;

        decoded.clear();
        decode(target.path, decoded);
        if !is_safe(decoded) {
            return Verdict::Fail(ProxyError::BadScriptPath);
        }

        let Some(split) = self.split(target.path) else {
            return Verdict::Fail(ProxyError::NoFile);
        };
        let script_path = &mut cx.state.file_path;
        script_path.clear();
        script_path.extend_from_slice(split.script);
        script_path.extend_from_slice(split.index);
        script_path.dedup_by(|byte, previous| *byte == b'/' && *previous == b'/');
        if script_path.as_slice() != target.path && !cx.state.fastcgi.is_checked {
            cx.state.fastcgi.is_checked = true;
            return Verdict::CheckFile;
        }

        name.clear();
        let prefix = self.config.strip_prefix.as_bytes();
        if !self.has_fixed_script && file_name(script_path, prefix, name).is_err() {
            return Verdict::Fail(ProxyError::NoFile);
        }
        let mut script_file = None;
        if let Some(root) = &self.checked_root {
            let requester = Requester::new(&cx.request, cx.exchange, cx.now);
            let files = &mut cx.services.files;
            let awaited = cx.state.files.lookup.take();
            match awaited.or_else(|| files.look_up(root, name, requester)) {
                None => return Verdict::Wait,
                Some(Lookup::File(asset)) => script_file = Some(asset),
                Some(Lookup::Failed(error)) => return Verdict::Fail(error),
                Some(_) => return Verdict::Fail(ProxyError::NoFile),
            }
        }

        let real_root = script_file.as_ref().and_then(|asset| asset.real_root.as_deref());
        let root = real_root.map_or(self.config.root.as_bytes(), |it| it.as_os_str().as_bytes());

        // The first value of a name wins.
        let parameters = &mut cx.state.fastcgi.parameters;
        let request = ClientRequest { path: target.path, query: target.query, ..cx.request };
        parameters.clear();
        for (name, template) in &self.config.parameters {
            parameters.add_with(name, |out| render_parameter(name, template, &request, out));
        }

        parameters.add_with(SCRIPT_FILENAME, |out| {
            out.extend_from_slice(root);
            out.push(b'/');
            out.extend_from_slice(name);
        });
        parameters.add_with("SCRIPT_NAME", |out| decode(script_path, out));
        parameters.add_with("DOCUMENT_URI", |out| decode(script_path, out));
        if !self.config.split_path.is_empty() {
            parameters.add_with("PATH_INFO", |out| decode(split.path_info, out));
        }
        parameters.add_with("REQUEST_URI", |out| write_request_uri(&request, decoded, out));
        parameters.add("DOCUMENT_ROOT", root);
        add_request_parameters(parameters, &request);

        let application_target = &mut cx.state.fastcgi.application_target;
        application_target.clear();
        if let Some(base) = self.application_base(script_path) {
            decoded.clear();
            let client_path = routable(request.uri.path, decoded).unwrap_or(request.path);
            let script = FrontController { base, path: script_path };

            script.write_routed_path(client_path, split.path_info, application_target);
            if !application_target.is_empty() {
                push_query(application_target, request.query);
            }
        }

        Verdict::Continue
    }

    /// The path prefix of the application whose front controller has `script_path`, without a
    /// trailing slash. `None` for other scripts.
    fn application_base<'a>(&'a self, script_path: &'a [u8]) -> Option<&'a [u8]> {
        if self.has_fixed_script {
            return Some(self.config.strip_prefix.as_bytes());
        }

        let slash = script_path.iter().rposition(|byte| *byte == b'/')?;
        let name = &script_path[slash + 1..];
        let is_index = name == FRONT_CONTROLLER || name == self.config.index.as_bytes();
        is_index.then_some(&script_path[..slash])
    }

    /// Finds the script in a path. `None` if the path names none.
    fn split<'a>(&'a self, path: &'a [u8]) -> Option<SplitPath<'a>> {
        let ending = self.config.split_path.as_bytes();
        let is_script_end = |end: &usize| {
            matches!(path.get(*end), None | Some(b'/')) && path[..*end].ends_with(ending)
        };
        if !ending.is_empty()
            && let Some(end) = (1..=path.len()).find(is_script_end)
        {
            return Some(SplitPath { script: &path[..end], index: b"", path_info: &path[end..] });
        }

        let index = if path.ends_with(b"/") { self.config.index.as_bytes() } else { b"" };
        let is_script = ending.is_empty() || !index.is_empty() || self.has_fixed_script;
        is_script.then_some(SplitPath { script: path, index, path_info: b"" })
    }
}

/// A script that routes the requests of an application.
struct FrontController<'a> {
    /// The path prefix of the application, without a trailing slash.
    base: &'a [u8],
    /// The path of the script.
    path: &'a [u8],
}

impl FrontController<'_> {
    /// Writes the path that the application treats like the request's into the empty buffer `out`.
    /// It stays empty if that is the client's path, which the policies have already judged.
    ///
    /// Applications route by `PATH_INFO`, or by what follows their own name in `REQUEST_URI`. Some
    /// need no slash after that name.
    fn write_routed_path(&self, client_path: &[u8], path_info: &[u8], out: &mut Vec<u8>) {
        let rest = match path_info {
            [] => strip_path_prefix(client_path, self.path).unwrap_or_default(),
            _ => path_info,
        };
        if rest.is_empty() {
            return;
        }

        out.extend_from_slice(self.base);
        out.push(b'/');
        out.extend_from_slice(rest);
        out.dedup_by(|byte, previous| *byte == b'/' && *previous == b'/');

        if out.as_slice() == client_path {
            out.clear();
        }
    }
}

/// Removes `prefix` from a path in which its slashes may be repeated or encoded.
fn strip_path_prefix<'a>(mut path: &'a [u8], prefix: &[u8]) -> Option<&'a [u8]> {
    fn strip_slash(path: &[u8]) -> Option<&[u8]> {
        path.strip_prefix(b"/").or_else(|| (escaped(path) == Some(b'/')).then(|| &path[3..]))
    }

    for segment in prefix.split(|byte| *byte == b'/').skip(1) {
        path = strip_slash(path)?;
        while let Some(rest) = strip_slash(path) {
            path = rest;
        }
        path = path.strip_prefix(segment)?;
    }
    Some(path)
}

/// Appends the value of a configured parameter.
fn render_parameter(
    name: &str,
    template: &Template,
    request: &ClientRequest<'_>,
    out: &mut Vec<u8>,
) {
    if !DECODED_PARAMETERS.contains(&name) {
        return render(template, (request, Syntax::Raw), |_| &[], out);
    }

    for part in &template.0 {
        match part {
            Part::Variable(Variable::Path) => decode(request.path, out),
            _ => render_parts(std::slice::from_ref(part), (request, Syntax::Raw), |_| &[], out),
        }
    }
}

/// Appends the path and the query in the client's spelling, but without `..` segments. Policies have
/// judged `/admin/../a` as `/a`, whereas an application may route it by its beginning.
fn write_request_uri(request: &ClientRequest<'_>, scratch: &mut Vec<u8>, out: &mut Vec<u8>) {
    let RequestTarget { path, query } = request.uri;
    scratch.clear();
    decode(path, scratch);

    if has_parent_segment(scratch) {
        scratch.clear();
        out.extend_from_slice(routable(path, scratch).unwrap_or(request.path));
    } else {
        out.extend_from_slice(path);
    }
    push_query(out, query);
}

/// Adds the parameters that describe the client and its request (RFC 3875 section 4.1).
fn add_request_parameters(parameters: &mut Parameters, request: &ClientRequest<'_>) {
    parameters.add("QUERY_STRING", request.query.unwrap_or_default());
    parameters.add("REQUEST_SCHEME", request.scheme.name());
    if request.scheme == Scheme::Https {
        parameters.add("HTTPS", b"on");
    }

    let protocol = match request.head.version {
        Version::Http10 => b"HTTP/1.0",
        Version::Http11 => b"HTTP/1.1",
        Version::Http2 => b"HTTP/2.0",
        Version::Http3 => b"HTTP/3.0",
    };
    parameters.add("SERVER_PROTOCOL", protocol);
    parameters.add("SERVER_SOFTWARE", b"corelane");
    parameters.add("GATEWAY_INTERFACE", b"CGI/1.1");
    // PHP's CGI program refuses to run without it.
    parameters.add("REDIRECT_STATUS", b"200");

    for (name, variable) in [
        ("SERVER_NAME", Variable::Host),
        ("SERVER_PORT", Variable::Port),
        ("REMOTE_ADDR", Variable::ClientAddress),
        ("REMOTE_USER", Variable::Consumer),
    ] {
        parameters.add_with(name, |out| _ = read_variable(&variable, request, out));
    }
}

/// Appends a path without its percent-encoding.
fn decode(mut path: &[u8], out: &mut Vec<u8>) {
    while let [first, ..] = path {
        let (byte, len) = escaped(path).map_or((*first, 1), |byte| (byte, 3));
        out.push(byte);
        path = &path[len..];
    }
}

/// Whether a decoded path can neither end a parameter early nor leave the root.
fn is_safe(path: &[u8]) -> bool {
    !path.iter().any(|byte| matches!(byte, 0 | b'\r' | b'\n')) && !has_parent_segment(path)
}

fn has_parent_segment(path: &[u8]) -> bool {
    path.split(|byte| *byte == b'/').any(|segment| segment == b"..")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_front_controller_routes_by_what_follows_its_name() {
        let script = FrontController { base: b"/blog", path: b"/blog/index.php" };

        for (client_path, path_info, expected) in [
            ("/blog/index.php/admin", "/admin", "/blog/admin"),
            ("/blog/index.php/admin", "", "/blog/admin"),
            ("//blog%2Findex.php//admin/", "", "/blog/admin/"),
            ("/blog/index.phpadmin", "", "/blog/admin"),
            ("/blog/index.php", "", ""),
            ("/blog/admin", "", ""),
            ("/blog/admin", "/admin", ""),
        ] {
            let mut out = Vec::new();
            script.write_routed_path(client_path.as_bytes(), path_info.as_bytes(), &mut out);
            assert_eq!(str::from_utf8(&out), Ok(expected), "{client_path} {path_info}");
        }
    }
}
