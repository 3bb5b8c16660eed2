//! The Reroute, TryFiles and ErrorRoutes filters. They only name the target; `proxy::reroute` takes
//! the request there.

use std::sync::Arc;

use routing::config::extension_filters::PathDecoding;
use routing::config::reroute_filters::{self as config, ErrorRoute, Otherwise, RerouteTarget};
use routing::route::rewrite::{CapturePattern, Captures, SearchCache};

use super::conditions::Conditions;
use super::edits::push_query;
use super::rewrite::normalize;
use super::static_files::file_name;
use super::template::{Syntax, lacks_identity, render};
use super::{PlanInputs, RequestContext, Verdict};
use crate::auth::RuleAuth;
use crate::error::ProxyError;
use crate::files::{Lookup, Requester, Root};
use crate::views::{BackendRequest, ClientRequest, RequestTarget};

/// Stands for an error target whose template cannot be rendered. No valid path equals it.
const INVALID_TARGET: &[u8] = b"!";

/// Routes a request again.
#[derive(Debug)]
pub(crate) struct Reroute {
    pattern: Option<CapturePattern>,
    when: Conditions,
    target: RerouteTarget,
}

/// Changes the path to the first candidate that exists.
#[derive(Debug)]
pub(crate) struct TryFiles {
    root: Arc<Root>,
    pattern: Option<CapturePattern>,
    when: Conditions,
    config: config::TryFiles,
}

/// Routes a request again after an error.
#[derive(Debug)]
pub(crate) struct ErrorRoutes(pub(crate) config::ErrorRoutes);

/// The results of these filters for one request. Its buffers are reused.
#[derive(Debug, Default)]
pub(crate) struct State {
    /// The name of the rule for [`Verdict::Reroute`]. Empty if the path selects the rule.
    pub(crate) rule: Vec<u8>,
    /// Whether that step has a query of its own.
    pub(crate) builds_query: bool,
    /// The path and query of each error route, as one line each.
    error_targets: Vec<u8>,
    /// The position of the TryFiles candidate whose lookup the request waits for.
    candidate: usize,
}

/// The variables of a template. Unlike in other filters, the path and the query are those of the
/// backend's view.
struct Variables<'a> {
    request: ClientRequest<'a>,
    auth: &'a RuleAuth,
    captures: Option<Captures>,
}

pub(super) fn compile(pattern: Option<&String>) -> Result<Option<CapturePattern>, ProxyError> {
    pattern.map(|it| CapturePattern::new(it)).transpose().map_err(|_| ProxyError::NoFilter)
}

impl Reroute {
    pub(super) fn new(config: config::Reroute) -> Result<Self, ProxyError> {
        let (pattern, when) = (compile(config.pattern.as_ref())?, Conditions::new(&config.when)?);
        Ok(Self { pattern, when, target: config.target })
    }

    pub(super) fn on_request(&self, cx: &mut RequestContext<'_>) -> Verdict {
        if !holds(&self.when, cx) {
            return Verdict::Continue;
        }
        reroute(&self.target, self.pattern.as_ref(), cx)
    }
}

/// Tests conditions, in which the path and the query are those of the backend's view.
fn holds(when: &Conditions, cx: &mut RequestContext<'_>) -> bool {
    let RequestTarget { path, query } =
        BackendRequest::new(&cx.request, &cx.state.request).target();
    let request = ClientRequest { path, query, ..cx.request };
    when.test_request(&request, &mut cx.services.search, &mut cx.services.scratch[0]).is_some()
}

fn reroute(
    target: &RerouteTarget,
    pattern: Option<&CapturePattern>,
    cx: &mut RequestContext<'_>,
) -> Verdict {
    let request = (&cx.request, BackendRequest::new(&cx.request, &cx.state.request));
    let Some(variables) = Variables::new(request, cx.auth, pattern, &mut cx.services.search) else {
        return Verdict::Continue;
    };
    let text = &mut cx.services.scratch[0];
    text.clear();
    if let Err(error) = variables.write_target(target, text) {
        return Verdict::Fail(error);
    }
    if let Some(path) = &target.path {
        cx.state.request.target.clone_from(text);
        cx.state.request.set_path_template(path);
        target.query.iter().for_each(|query| cx.state.request.add_query_template(query));
    }
    cx.state.reroute.builds_query = target.builds_query();
    cx.state.reroute.rule.extend_from_slice(target.rule.as_deref().unwrap_or_default().as_bytes());
    Verdict::Reroute
}

impl TryFiles {
    pub(super) fn new(
        mut config: config::TryFiles,
        inputs: &mut PlanInputs<'_>,
    ) -> Result<Self, ProxyError> {
        // In a rule that does not merge the client's slashes, `//a` could avoid the rule of `/a`.
        config.keeps_slashes &= inputs.options().path_decoding == PathDecoding::Always;
        let root = inputs.root(&config.root, &config.access)?.into();
        let (pattern, when) = (compile(config.pattern.as_ref())?, Conditions::new(&config.when)?);
        Ok(Self { root, pattern, when, config })
    }

    /// Whether the filter may route a request again.
    pub(super) fn may_reroute(&self) -> bool {
        self.config.reroutes || matches!(self.config.otherwise, Some(Otherwise::Reroute(_)))
    }

    pub(super) fn on_request(&self, cx: &mut RequestContext<'_>) -> Verdict {
        if !holds(&self.when, cx) {
            return Verdict::Continue;
        }
        self.try_candidates(cx).unwrap_or_else(|| match &self.config.otherwise {
            None => Verdict::Continue,
            Some(Otherwise::Status(404)) => Verdict::Fail(ProxyError::NoFile),
            Some(Otherwise::Status(status)) => Verdict::Respond(*status, None),
            Some(Otherwise::Reroute(target)) => reroute(target, self.pattern.as_ref(), cx),
        })
    }

    /// Looks up the remaining candidates. Returns `None` if none of them exists.
    fn try_candidates(&self, cx: &mut RequestContext<'_>) -> Option<Verdict> {
        let request = (&cx.request, BackendRequest::new(&cx.request, &cx.state.request));
        let (pattern, search) = (self.pattern.as_ref(), &mut cx.services.search);
        let Some(variables) = Variables::new(request, cx.auth, pattern, search) else {
            return Some(Verdict::Continue);
        };
        let (first, [path, name]) =
            (std::mem::take(&mut cx.state.reroute.candidate), &mut cx.services.scratch);
        for (n, candidate) in self.config.candidates.iter().enumerate().skip(first) {
            let awaited = cx.state.files.lookup.take();
            if lacks_identity(&candidate.path, &variables.request, cx.auth) {
                return Some(Verdict::Fail(ProxyError::MissingIdentity));
            }
            path.clear();
            path.push(b'/');
            render(
                &candidate.path,
                (&variables.request, Syntax::Path),
                |n| variables.group(n),
                path,
            );
            if !self.config.keeps_slashes {
                path.dedup_by(|byte, previous| *byte == b'/' && *previous == b'/');
            } else if path.starts_with(b"//") {
                path.remove(0);
            }
            let is_valid = normalize(path, name);
            name.clear();
            if !is_valid || file_name(path, self.config.strip_prefix.as_bytes(), name).is_err() {
                continue;
            }
            let requester = Requester::new(&cx.request, cx.exchange, cx.now);
            let files = &mut cx.services.files;
            match awaited.or_else(|| files.look_up(&self.root, name, requester)) {
                None => {
                    cx.state.reroute.candidate = n;
                    return Some(Verdict::Wait);
                }
                Some(Lookup::File(_)) if !candidate.is_directory => {}
                Some(Lookup::Directory) if candidate.is_directory => {}
                // The file may exist, so a later candidate must not take its place.
                Some(Lookup::Failed(error)) if error != ProxyError::FileForbidden => {
                    return Some(Verdict::Fail(error));
                }
                Some(_) => continue,
            }
            if self.config.keeps_path || path == variables.request.path && !self.config.reroutes {
                return Some(Verdict::Continue);
            }
            push_query(path, variables.request.query);
            cx.state.request.target.clone_from(path);
            cx.state.request.set_path_template(&candidate.path);
            return Some(if self.config.reroutes { Verdict::Reroute } else { Verdict::CheckPath });
        }
        None
    }
}

impl ErrorRoutes {
    /// Renders the targets now, since the caller and the head are at hand.
    pub(crate) fn prepare(&self, cx: &mut RequestContext<'_>) {
        let variables = Variables { request: cx.request, auth: cx.auth, captures: None };
        let (text, lines) = (&mut cx.services.scratch[0], &mut cx.state.reroute.error_targets);
        for route in &self.0.routes {
            text.clear();
            let is_valid = variables.write_target(&route.target, text).is_ok();
            lines.extend_from_slice(if is_valid { text } else { INVALID_TARGET });
            lines.push(b'\n');
        }
    }

    /// Whether a backend's response with this status has a route.
    pub(super) fn takes_backend_status(&self, status: u16) -> bool {
        self.0.includes_backend_errors
            && self.0.routes.iter().any(|it| it.statuses.contains(&status))
    }

    /// The route for a status, and its rendered path and query, which are empty if they stay.
    pub(crate) fn find<'s>(
        &self,
        status: u16,
        state: &'s State,
    ) -> Option<(&ErrorRoute, &'s [u8])> {
        let mut routes = self.0.routes.iter().zip(state.error_targets.split(|byte| *byte == b'\n'));
        routes.find(|(route, _)| route.statuses.contains(&status))
    }
}

impl State {
    /// Resets this state for another request, keeping its buffers.
    pub(super) fn reset(&mut self) {
        self.rule.clear();
        self.error_targets.clear();
        (self.candidate, self.builds_query) = (0, false);
    }
}

impl<'a> Variables<'a> {
    /// `None` if `pattern` is not found in the path.
    fn new(
        (client, backend): (&ClientRequest<'a>, BackendRequest<'a>),
        auth: &'a RuleAuth,
        pattern: Option<&CapturePattern>,
        search: &mut SearchCache,
    ) -> Option<Self> {
        let RequestTarget { path, query } = backend.target();
        let captures = match pattern {
            Some(pattern) => Some(pattern.find(path, search)?),
            None => None,
        };
        Some(Self { request: ClientRequest { path, query, ..*client }, auth, captures })
    }

    fn group(&self, number: u8) -> &'a [u8] {
        self.captures.as_ref().map_or(b"", |captures| &self.request.path[captures.range(number)])
    }

    /// Writes the new path and query into the empty buffer `out`, or nothing if they stay.
    fn write_target(&self, target: &RerouteTarget, out: &mut Vec<u8>) -> Result<(), ProxyError> {
        let (request, group) = (&self.request, |number| self.group(number));
        let Some(path) = &target.path else { return Ok(()) };
        if target.query.iter().chain([path]).any(|it| lacks_identity(it, request, self.auth)) {
            return Err(ProxyError::MissingIdentity);
        }
        render(path, (request, Syntax::Target), group, out);
        if !out.starts_with(b"/") {
            out.insert(0, b'/');
        }
        if let Some(query) = &target.query {
            let end = out.len();
            out.push(if out.contains(&b'?') { b'&' } else { b'?' });
            render(query, (request, Syntax::Query), group, out);
            if out.len() == end + 1 {
                out.truncate(end);
            }
        }
        Ok(())
    }
}
