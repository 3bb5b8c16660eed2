//! The URLRewrite and RegexRewrite filters. A rewritten request is not routed again.

use routing::config::{extension_filters, filters};
use routing::route::rewrite::CapturePattern;

use super::edits::push_query;
use super::redirect::local_path;
use super::template::{Syntax, end_authority, lacks_identity, render, render_added_query};
use super::{RequestContext, Verdict, push_line};
use crate::error::ProxyError;
use crate::views::{BackendRequest, ClientRequest, RequestTarget};

/// Maximum path length when a rewrite replaces all matches, since each replacement can grow the
/// path.
const MAX_PATH_BYTES: usize = 16 << 10;

/// Replaces the host, the path or its prefix.
#[derive(Debug)]
pub(crate) struct UrlRewrite(pub(super) filters::Rewrite);

/// Replaces the first match of a regular expression in the path, or redirects to the result.
#[derive(Debug)]
pub(crate) struct RegexRewrite {
    pattern: CapturePattern,
    config: extension_filters::RegexRewrite,
}

impl UrlRewrite {
    pub(super) fn on_request(&self, cx: &mut RequestContext<'_>) -> Verdict {
        let (edits, target) = (&mut cx.state.request, &mut cx.services.scratch[0]);
        if let Some(hostname) = &self.0.hostname {
            edits.authority.clear();
            edits.authority.extend_from_slice(hostname.as_bytes());
        }
        let RequestTarget { path, query } = BackendRequest::new(&cx.request, edits).target();
        if let Some(change) = self.0.path.as_ref().filter(|_| path.starts_with(b"/")) {
            target.clear();
            change.apply(path, target);
            push_query(target, query);
            edits.target.clone_from(target);
            edits.is_literal_path = matches!(change, filters::PathChange::Full(_));

            edits.fixed_path.clear();
            if let filters::PathChange::Prefix(_, prefix) = change {
                edits.fixed_path.push(b'/');
                edits.fixed_path.extend_from_slice(prefix.trim_matches('/').as_bytes());
            }
            return Verdict::CheckPath;
        }
        Verdict::Continue
    }
}

impl RegexRewrite {
    pub(super) fn new(config: extension_filters::RegexRewrite) -> Result<Self, ProxyError> {
        let pattern = CapturePattern::new(&config.pattern).map_err(|_| ProxyError::NoFilter)?;
        Ok(Self { pattern, config })
    }

    pub(super) fn on_request(&self, cx: &mut RequestContext<'_>) -> Verdict {
        let (request, config) = (&cx.request, &self.config);
        let RequestTarget { path, query: own_query } =
            BackendRequest::new(request, &cx.state.request).target();
        let found = self.pattern.find(path, &mut cx.services.search);
        let Some(captures) = found.filter(|_| path.starts_with(b"/")) else {
            return Verdict::Continue;
        };
        let mut templates = config.query.iter().chain([&config.replacement]);
        // A redirect grants no access, so an anonymous caller may get one.
        if config.redirect.is_none() && templates.any(|it| lacks_identity(it, request, cx.auth)) {
            return Verdict::Fail(ProxyError::MissingIdentity);
        }
        let (matched, group) = (captures.range(0), |number| &path[captures.range(number)]);
        let ([target, normalized], is_url) =
            (&mut cx.services.scratch, config.replacement.is_url());
        target.clear();
        target.extend_from_slice(if is_url { b"" } else { &path[..matched.start] });
        let query = request.uri.query.filter(|_| !config.splits_request_uri);
        let for_path = ClientRequest { uri: RequestTarget { query, ..request.uri }, ..*request };
        render(&config.replacement, (&for_path, Syntax::Path), group, target);
        if is_url {
            end_authority(target, &path[matched.end..]);
        }
        let mut end = matched.end;
        while config.replaces_all
            && let Some(next) = self.pattern.find_at(path, end, &mut cx.services.search)
            && !next.range(0).is_empty()
        {
            if target.len() > MAX_PATH_BYTES {
                return Verdict::Fail(ProxyError::BadRewrite);
            }
            target.extend_from_slice(&path[end..next.range(0).start]);
            render(&config.replacement, (request, Syntax::Path), |n| &path[next.range(n)], target);
            end = next.range(0).end;
        }
        target.extend_from_slice(&path[end..]);
        if !is_url && !target.starts_with(b"/") {
            target.insert(0, b'/');
        }
        if config.redirect.is_none() && !normalize(target, normalized) {
            return Verdict::Fail(ProxyError::BadRewrite);
        }
        let mut own_query = match config.splits_request_uri {
            true => request.uri.query,
            false => own_query.filter(|_| config.keeps_query),
        };
        let added_query = normalized;
        added_query.clear();
        if let Some(query) = &config.query {
            added_query.push(b'&');
            render_added_query(query, request, group, added_query);
            target.push(b'?');
            render(query, (request, Syntax::Query), group, target);
            if let Some(own_query) = own_query.take().filter(|it| !it.is_empty()) {
                target.push(b'&');
                target.extend_from_slice(own_query);
            }
        }
        push_query(target, own_query);
        let Some(status) = config.redirect else {
            let replaces_whole_path = matched.len() == path.len();
            cx.state.request.set_path_template(&config.replacement);
            config.query.iter().for_each(|query| cx.state.request.add_query_template(query));
            cx.state.request.is_literal_path &= replaces_whole_path;
            cx.state.request.target.clone_from(target);
            cx.state.request.added_query.extend_from_slice(added_query);
            return Verdict::CheckPath;
        };
        push_line(cx.extra_headers, "Location", local_path(target));
        Verdict::Respond(status, None)
    }
}

/// The normal form of a path that was built from parts. `None` if it is invalid, or if it has a dot
/// segment, which could escape the directory that its first part names.
pub(crate) fn normal_form<'a>(path: &'a [u8], scratch: &'a mut Vec<u8>) -> Option<&'a [u8]> {
    let segments = |path: &[u8]| path.iter().filter(|byte| **byte == b'/').count();
    let normal =
        http_codec::path::validate(path).and_then(|()| http_codec::path::routable(path, scratch));
    normal.ok().filter(|normal| segments(normal) == segments(path))
}

/// Replaces a rewritten path with its [`normal_form`]. Returns `false` if it has none.
pub(super) fn normalize(path: &mut Vec<u8>, scratch: &mut Vec<u8>) -> bool {
    let is_changed = normal_form(path, scratch).map(|normal| normal != &path[..]);
    if is_changed == Some(true) {
        path.clone_from(scratch);
    }
    is_changed.is_some()
}
