//! StaticFiles: maps a request to a file, and builds the response. `files` does all I/O.

mod conditions;

use std::sync::Arc;

use http_codec::Method;
use http_codec::write::decimal;
use routing::config::extension_filters::{self as config, Encoding};
use routing::config::reroute_filters::Visibility;
use routing::route::aliases::escaped;

use super::compression::AcceptEncoding;
use super::edits::push_query;
use super::redirect::local_path;
use super::reroute::compile;
use super::{PlanInputs, RequestContext, Verdict, push_line};
use crate::body_stream::Source;
use crate::error::ProxyError;
use crate::files::{Asset, Lookup, Requester, Root, UNKNOWN_TYPE, extension};
use crate::views::{BackendRequest, ClientRequest};
pub(crate) use conditions::{Selection, parse_range};

/// Serves the files of a directory.
#[derive(Debug)]
pub(crate) struct StaticFiles {
    root: Arc<Root>,
    config: config::StaticFiles,
    /// Whether a path with repeated slashes is served. In a named rule that decodes paths, only a
    /// filter can have built one, and no other rule would get it.
    allows_repeated_slashes: bool,
}

/// The progress of a request that waits for a file thread.
#[derive(Debug, Default)]
pub(crate) struct State {
    /// The result of the lookup that the request has waited for.
    pub(crate) lookup: Option<Lookup>,
    /// Whether the requested file is missing, so that the fallback file is being looked up instead.
    is_fallback: bool,
    /// Whether the AccessPolicies have allowed the file's alternative path, such as that of an
    /// index file.
    is_checked: bool,
    /// The file of the response, until the Compression filter has seen it.
    pub(crate) served: Option<Arc<Asset>>,
}

/// The precompressed sibling that a request would get in place of its file.
#[derive(Debug, Default)]
pub(crate) struct Sibling {
    /// Whether the configuration names no sibling, so that `path` stays empty.
    pub(crate) skips_check: bool,
    /// Empty if there is none.
    pub(crate) path: Vec<u8>,
    /// Whether a request for `path` would be refused, so that the original is sent.
    pub(crate) is_closed: bool,
}

impl StaticFiles {
    pub(super) fn new(
        config: config::StaticFiles,
        inputs: &mut PlanInputs<'_>,
    ) -> Result<Self, ProxyError> {
        let root = inputs.root(&config.root, &config.access)?;
        let root = root.serving(config.index.clone(), config.precompressed.clone());
        let root = root.hiding(compile(config.hidden_pattern.as_ref())?);

        let options = inputs.options();
        let allows_repeated_slashes = options.visibility == Visibility::Named
            && options.path_decoding == config::PathDecoding::Always;
        Ok(Self { root: root.into(), config, allows_repeated_slashes })
    }

    pub(super) fn on_request(&self, cx: &mut RequestContext<'_>) -> Verdict {
        let head = cx.request.head;
        let is_read = matches!(head.method, Method::Get | Method::Head);
        if self.config.continues && (!is_read || head.upgrade.is_some()) {
            return Verdict::Continue;
        }
        let is_post_with_lookup =
            head.method == Method::Post && self.config.directory_status.is_some();
        if !is_read && !is_post_with_lookup {
            return reject_method(cx);
        }
        if !self.allows_repeated_slashes && cx.request.path.windows(2).any(|pair| pair == b"//") {
            return if self.config.continues { Verdict::Continue } else { merge_slashes(cx) };
        }
        let State { lookup, is_fallback, is_checked, .. } = std::mem::take(&mut cx.state.files);
        let Some(lookup) = lookup.or_else(|| self.look_up(cx, is_fallback)) else {
            cx.state.files.is_fallback = is_fallback;
            return Verdict::Wait;
        };
        // Relative links in an index file only work below the directory's URL.
        let lacks_slash = !is_fallback && !cx.request.path.ends_with(b"/");
        let has_alternative = self.config.continues || self.config.fallback.is_some();
        let directory_status = self.config.directory_status.filter(|_| !has_alternative);
        let has_page = !self.config.index.is_empty() || directory_status.is_some();
        let redirects = lacks_slash && !has_alternative && has_page;
        match lookup {
            Lookup::File(asset) if asset.index.is_some() && lacks_slash => {
                redirect_to_directory(cx)
            }
            Lookup::File(_) if !is_read => reject_method(cx),
            Lookup::File(asset)
                if !is_checked
                    && !is_fallback
                    && (write_file_paths(cx, &asset) || cx.state.has_pending_dry_runs) =>
            {
                let lookup = Some(Lookup::File(asset));
                cx.state.files = State { lookup, is_fallback, is_checked: true, served: None };
                Verdict::CheckFile
            }
            Lookup::File(asset) => {
                let verdict = self.respond(cx, &asset, is_fallback);
                cx.state.files.served = Some(asset);
                verdict
            }
            Lookup::Directory if redirects => redirect_to_directory(cx),
            Lookup::Directory | Lookup::Missing
                if self.config.fallback.is_some() && !is_fallback =>
            {
                cx.state.files.is_fallback = true;
                self.on_request(cx)
            }
            Lookup::Failed(error) => Verdict::Fail(error),
            _ if self.config.continues => Verdict::Continue,
            Lookup::Directory => match directory_status {
                None | Some(404) => Verdict::Fail(ProxyError::NoFile),
                Some(status) => Verdict::Respond(status, None),
            },
            _ => Verdict::Fail(ProxyError::NoFile),
        }
    }

    /// Looks up the requested file or the fallback. Returns `None` if the request must wait for a
    /// file thread.
    fn look_up(&self, cx: &mut RequestContext<'_>, is_fallback: bool) -> Option<Lookup> {
        let name = &mut cx.services.scratch[0];
        name.clear();
        if let Some(fallback) = self.config.fallback.as_ref().filter(|_| is_fallback) {
            name.extend_from_slice(fallback.trim_start_matches('/').as_bytes());
        } else {
            let path = BackendRequest::new(&cx.request, &cx.state.request).target().path;
            if let Err(lookup) = file_name(path, self.config.strip_prefix.as_bytes(), name) {
                return Some(lookup);
            }
        }

        let accepted = accepted_encodings(&cx.request);
        let requester = Requester::new(&cx.request, cx.exchange, cx.now).accepting(accepted);
        cx.services.files.look_up(&self.root, name, requester)
    }

    /// The `Content-Type` of a file that was requested as `path`.
    fn media_type<'s>(&'s self, asset: &'s Asset, path: &[u8]) -> &'s str {
        let name = asset.index.as_ref().map_or(path, String::as_bytes);
        let extension = name.iter().rposition(|byte| *byte == b'.').map(|at| &name[at + 1..]);
        let has_extension =
            |own: &str| extension.is_some_and(|it| it.eq_ignore_ascii_case(own.as_bytes()));
        let known = match &self.config.media_types {
            Some(types) => types.iter().find(|(own, _)| has_extension(own)).map(|(_, it)| &**it),
            None => Some(asset.media_type).filter(|it| *it != UNKNOWN_TYPE),
        };
        known.or(self.config.default_media_type.as_deref()).unwrap_or(UNKNOWN_TYPE)
    }

    fn respond(&self, cx: &mut RequestContext<'_>, asset: &Asset, is_fallback: bool) -> Verdict {
        let path = BackendRequest::new(&cx.request, &cx.state.request).target().path;
        let fallback = self.config.fallback.as_ref().filter(|_| is_fallback);
        let media_type = self.media_type(asset, fallback.map_or(path, String::as_bytes));
        let (request, headers) = (&cx.request, &mut cx.state.response);
        let mut file = &asset.identity;
        if !asset.encoded.is_empty() {
            headers.add_default("Vary", b"Accept-Encoding");
            if !cx.state.sibling.is_closed {
                file = asset.representation(accepted_encodings(request));
            }
        }
        let (status, range) = match conditions::select(request, file) {
            Selection::Whole => (200, Some(0..file.len)),
            Selection::Partial(range) => (206, Some(range)),
            Selection::NotModified => (304, None),
            Selection::PreconditionFailed => return Verdict::Respond(412, None),
            Selection::Unsatisfiable => {
                push_content_range(cx.extra_headers, None, file.len);
                return Verdict::Respond(416, None);
            }
        };
        headers.add_default("ETag", file.etag.as_bytes());
        headers.add_default("Last-Modified", &file.last_modified);
        if let Some(value) = &self.config.cache_control {
            headers.add_default("Cache-Control", value.as_bytes());
        }
        let Some(range) = range else { return Verdict::Respond(status, None) };
        headers.add_default("Content-Type", media_type.as_bytes());
        match file.encoding {
            Some(encoding) => headers.set("Content-Encoding", encoding.name().as_bytes()),
            None => headers.add_default("Accept-Ranges", b"bytes"),
        }
        if status == 206 {
            push_content_range(cx.extra_headers, Some(&range), file.len);
        }
        Verdict::Respond(status, Some(Source::Local(file.content.clone(), range)))
    }
}

/// The encodings in which a request may get a precompressed sibling.
fn accepted_encodings(request: &ClientRequest<'_>) -> AcceptEncoding {
    match request.header(b"range") {
        Some(_) => AcceptEncoding::default(),
        None => AcceptEncoding::parse(request.headers(b"accept-encoding")),
    }
}

fn reject_method(cx: &mut RequestContext<'_>) -> Verdict {
    push_line(cx.extra_headers, "Allow", b"GET, HEAD");
    Verdict::Fail(ProxyError::FileMethod)
}

/// Converts a normalized request path to a file name below the root, keeping a trailing slash.
/// Fails if no file can have that path.
pub(super) fn file_name(path: &[u8], prefix: &[u8], name: &mut Vec<u8>) -> Result<(), Lookup> {
    let below = path.strip_prefix(prefix).filter(|rest| matches!(rest, [] | [b'/', ..]));
    let mut rest = below.ok_or(Lookup::Missing)?;
    while let [first, ..] = rest {
        let (byte, len) = escaped(rest).map_or((*first, 1), |byte| (byte, 3));
        rest = &rest[len..];
        match byte {
            // Routes and policies have not seen these as delimiters.
            b'/' | b'\\' | 0 if len == 3 => return Err(Lookup::Missing),
            b'/' if matches!(name.last(), None | Some(b'/')) => {}
            _ => name.push(byte),
        }
    }
    let is_hidden = |segment: &[u8]| segment.starts_with(b".") && segment != b".well-known";
    if name.split(|byte| *byte == b'/').any(is_hidden) { Err(Lookup::Hidden) } else { Ok(()) }
}

/// Writes the alternative paths under which a rule may protect the same content: that of a directory's
/// index file or of the original of a precompressed file, and that of the sibling which the request would
/// get. Returns `false` if there is none.
fn write_file_paths(cx: &mut RequestContext<'_>, asset: &Asset) -> bool {
    let path = BackendRequest::new(&cx.request, &cx.state.request).target().path;
    let original = || Encoding::ALL.into_iter().find_map(|it| path.strip_suffix(extension(it)));
    let parts: [&[u8]; 3] = match &asset.index {
        Some(name) => [path.strip_suffix(b"/").unwrap_or(path), b"/", name.as_bytes()],
        None => [original().unwrap_or_default(), b"", b""],
    };
    cx.state.file_path.clear();
    parts.iter().for_each(|part| cx.state.file_path.extend_from_slice(part));

    let sibling = &mut cx.state.sibling.path;
    sibling.clear();
    if !cx.state.sibling.skips_check
        && !asset.encoded.is_empty()
        && let Some(encoding) = asset.representation(accepted_encodings(&cx.request)).encoding
    {
        sibling.extend_from_slice(if asset.index.is_some() { &cx.state.file_path } else { path });
        sibling.extend_from_slice(extension(encoding));
    }

    !cx.state.file_path.is_empty() || !sibling.is_empty()
}

/// Responds with a 301 redirect to the path with its repeated slashes merged, since that path may
/// match another route rule.
fn merge_slashes(cx: &mut RequestContext<'_>) -> Verdict {
    let target = &mut cx.services.scratch[0];
    target.clear();
    target.extend_from_slice(cx.request.path);
    target.dedup_by(|byte, previous| *byte == b'/' && *previous == b'/');
    push_query(target, cx.request.query);
    push_line(cx.extra_headers, "Location", local_path(target));
    Verdict::Respond(301, None)
}

fn redirect_to_directory(cx: &mut RequestContext<'_>) -> Verdict {
    let out = &mut *cx.extra_headers;
    out.extend_from_slice(b"Location: ");
    out.extend_from_slice(local_path(cx.request.path));
    out.push(b'/');
    push_query(out, cx.request.query);
    out.extend_from_slice(b"\r\n");
    Verdict::Respond(301, None)
}

/// Appends a `Content-Range` header (RFC 9110 section 14.4).
pub(crate) fn push_content_range(
    out: &mut Vec<u8>,
    range: Option<&std::ops::Range<u64>>,
    len: u64,
) {
    out.extend_from_slice(b"Content-Range: bytes ");
    if let Some(range) = range {
        decimal(out, range.start);
        out.push(b'-');
        decimal(out, range.end - 1);
    } else {
        out.push(b'*');
    }
    out.push(b'/');
    decimal(out, len);
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_become_names_below_the_root() {
        for (path, prefix, expected) in [
            ("/", "", ""),
            ("//etc//passwd", "", "etc/passwd"),
            ("/caf%C3%A9/a%20b+c/", "", "café/a b+c/"),
            ("/%252e%252e/x", "", "%2e%2e/x"),
            ("/static", "/static", ""),
            ("/static/a", "/static", "a"),
            ("/statics/a", "/static", "Missing"),
            ("/a%2Fb", "", "Missing"),
            ("/a%5Cb", "", "Missing"),
            ("*", "", "Missing"),
            ("/a/../b", "", "Hidden"),
            ("/a/%2Egit/config", "", "Hidden"),
            ("/.well-known/a", "", ".well-known/a"),
            ("/.well-known/.a", "", "Hidden"),
        ] {
            let mut name = Vec::new();
            let found = match file_name(path.as_bytes(), prefix.as_bytes(), &mut name) {
                Ok(()) => String::from_utf8(name).unwrap(),
                Err(lookup) => format!("{lookup:?}"),
            };
            assert_eq!(found, expected, "{path}");
        }
    }
}
