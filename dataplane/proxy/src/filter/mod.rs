//! The filter interface, and the list of all filters.
//!
//! A filter is an immutable value that is built off the shards. It sees a request through a
//! [`RequestContext`] and a response through a [`ResponseContext`], never the proxy or a connection.
//! `filtering` calls the hooks in this order:
//!
//! ```text
//! prepare --> on_request --> backend --> replace_response --> edit_response --> on_response --> BodyFilter
//!               |    ^ |                       ^
//!               Wait-/ \--Respond, Fail--------/
//! ```
//!
//! A request keeps the filters that it began with, even if the configuration changes before its
//! response.

#![forbid(unsafe_code)]

pub(super) mod compression;
mod conditions;
mod context;
mod cors;
mod direct_response;
mod edits;
mod error_pages;
mod fastcgi;
mod faults;
mod header_rules;
mod headers;
mod lua;
mod mirror;
mod plan;
mod redirect;
mod reroute;
mod rewrite;
mod static_files;
mod template;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use base::time::Nanos;
use routing::config::filters as config;

pub(super) use context::{FilterState, Origin, RequestContext, ResponseContext, Services};
pub(super) use edits::{HeaderEdits, RequestEdits, push_line, remove_lines};
pub(super) use lua::{DryScripts, HeldScripts, RequestScripts, ScriptCase, ScriptEnd, ScriptRule};
pub(crate) use plan::FilterPlan;
pub(super) use plan::{Filtering, PlanInputs, RuleKey};
pub(super) use rewrite::normal_form;
pub(super) use static_files::{Selection, parse_range, push_content_range};
pub(super) use template::{Syntax, read_variable, render};

use super::body_stream::Source;
use super::cache::CacheRule;
use super::error::ProxyError;

/// A filter of a rule or of one of its backends.
#[derive(Debug)]
pub(super) enum Filter {
    /// Placeholder for a filter that could not be built. Fails every request with this error.
    Invalid(ProxyError),
    /// The Cache filter. It has no hooks, because the cache lookup runs after all other filters,
    /// and so sees the request with their changes.
    Cache(Arc<CacheRule>),
    Compression(compression::Compression),
    Cors(cors::Cors),
    DirectResponse(direct_response::DirectResponse),
    DropUnderscores,
    ErrorPages(error_pages::ErrorPages),
    ErrorRoutes(reroute::ErrorRoutes),
    FastCgi(fastcgi::FastCgi),
    Fault(faults::Fault),
    HeaderRules(header_rules::HeaderRules),
    HeaderTemplate(headers::HeaderTemplate),
    Mirror(mirror::Mirror),
    Redirect(redirect::Redirect),
    RegexRewrite(rewrite::RegexRewrite),
    RequestHeaders(headers::HeaderModifier),
    Reroute(reroute::Reroute),
    ResponseHeaders(headers::HeaderModifier),
    StaticFiles(static_files::StaticFiles),
    TryFiles(reroute::TryFiles),
    UrlRewrite(rewrite::UrlRewrite),
    /// The Lua filter. Its request hook needs the request's holdings, so `filtering` calls it.
    Lua(Arc<lua::Lua>),
}

/// The decision of a filter about a request.
#[derive(Debug)]
pub(super) enum Verdict {
    Continue,
    /// The filter has rewritten the path. The request continues only if the policies also
    /// allow the new path.
    CheckPath,
    /// Checks the AccessPolicies for a static file's alternative paths ([`FilterState::file_path`] and
    /// [`FilterState::sibling`]), and makes the pending dry runs. If all pass, the filter is called again.
    CheckFile,
    /// Routes the request again, with the path and query of the backend's view, and to the rule
    /// that [`FilterState::reroute`] names.
    Reroute,
    /// Responds with a status and a body. The headers are in [`FilterState::response`].
    Respond(u16, Option<Source>),
    /// Responds with an error of the proxy.
    Fail(ProxyError),
    /// Aborts the request with this HTTP status (fault injection).
    Abort(u16),
    /// Calls the filter again after this time.
    Delay(Nanos),
    /// Calls the filter again when the lookup of a file that it has started is complete.
    Wait,
    /// Calls the filter again when its script can continue, at the latest at this time.
    Script(Nanos),
}

/// A streaming transformation of a response body. A filtered body cannot be spliced.
#[derive(Debug)]
pub(super) enum BodyFilter {
    Compress(compression::Encoder),
}

/// The flush mode of a body filter after a chunk of input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flush {
    /// Do not flush: more input is already available.
    No,
    /// Flush so that the client can decode all output so far, since the next chunk may be slow to
    /// arrive.
    Sync,
    /// Finish the output: this is the last chunk of the body.
    Finish,
}

impl Filter {
    /// Builds a filter from its configuration. Returns `None` for settings that the request phases
    /// apply directly.
    fn new(filter: config::Filter, inputs: &mut PlanInputs<'_>) -> Option<Self> {
        use config::Filter as Config;
        let built = match filter {
            Config::RequestOptions(it) if it.drops_underscore_headers => Ok(Self::DropUnderscores),
            Config::RequestOptions(_) => return None,
            Config::Extension(_) => Err(ProxyError::NoFilter),
            Config::Cache(it) => Ok(Self::Cache(CacheRule::new(it, inputs.rule).into())),
            Config::Compression(it) => Ok(Self::Compression(it.into())),
            Config::Cors(it) => Ok(Self::Cors(it.into())),
            Config::DirectResponse(it) => Ok(Self::DirectResponse(it.into())),
            Config::Enqueue(_) => return None,
            Config::ErrorPages(it) => {
                error_pages::ErrorPages::new(it, inputs).map(Self::ErrorPages)
            }
            Config::ErrorRoutes(it) => Ok(Self::ErrorRoutes(reroute::ErrorRoutes(it))),
            Config::FastCgi(it) => fastcgi::FastCgi::new(it, inputs).map(Self::FastCgi),
            Config::Reroute(it) => reroute::Reroute::new(it).map(Self::Reroute),
            Config::TryFiles(it) => reroute::TryFiles::new(it, inputs).map(Self::TryFiles),
            Config::HeaderRules(it) => header_rules::HeaderRules::new(it).map(Self::HeaderRules),
            Config::HeaderTemplate(it) => Ok(Self::HeaderTemplate(headers::HeaderTemplate(it))),
            Config::Mirror(backend, share) => Ok(Self::Mirror(mirror::Mirror { backend, share })),
            Config::Redirect(it) => Ok(Self::Redirect(redirect::Redirect(it))),
            Config::RegexRewrite(it) => rewrite::RegexRewrite::new(it).map(Self::RegexRewrite),
            Config::RequestHeaders(it) => Ok(Self::RequestHeaders(it.into())),
            Config::ResponseHeaders(it) => Ok(Self::ResponseHeaders(it.into())),
            Config::Rewrite(it) => Ok(Self::UrlRewrite(rewrite::UrlRewrite(it))),
            Config::StaticFiles(it) => {
                static_files::StaticFiles::new(it, inputs).map(Self::StaticFiles)
            }
            Config::Lua(it) => lua::Lua::new(it, inputs).map(|it| Self::Lua(it.into())),
        };
        Some(built.unwrap_or_else(Self::Invalid))
    }

    /// Whether [`Self::prepare`] or [`Self::on_request`] may do anything.
    fn has_request_hooks(&self) -> bool {
        !matches!(self, Self::Cache(_) | Self::ErrorPages(_))
    }

    /// Whether the filter may end a request or hand it on. Without any such filter, no path is scanned
    /// for its readings. A new filter counts until it is listed here.
    fn may_refuse(&self) -> bool {
        match self {
            Self::Cache(_)
            | Self::Compression(_)
            | Self::DropUnderscores
            | Self::ErrorPages(_)
            | Self::ErrorRoutes(_)
            | Self::Fault(_)
            | Self::HeaderRules(_)
            | Self::Mirror(_)
            | Self::RequestHeaders(_)
            | Self::ResponseHeaders(_)
            | Self::UrlRewrite(_) => false,
            // A template of `Host` fails for a caller without an identity.
            Self::HeaderTemplate(it) => {
                it.0.request.iter().any(|(name, _)| name.eq_ignore_ascii_case("host"))
            }
            _ => true,
        }
    }

    /// Saves the request details that the response hooks need. Also runs for requests that a policy
    /// or an earlier filter rejects.
    pub(super) fn prepare(&self, cx: &mut RequestContext<'_>) {
        match self {
            Self::Compression(it) => it.prepare(cx),
            Self::Cors(it) => it.prepare(cx),
            Self::ErrorRoutes(it) => it.prepare(cx),
            Self::HeaderRules(it) => it.prepare(cx),
            Self::HeaderTemplate(it) => it.prepare(cx),
            Self::ResponseHeaders(it) => it.apply(&mut cx.state.response),
            _ => {}
        }
    }

    /// Runs the filter's request hook, which may modify the request, respond to it, or make it
    /// wait.
    pub(super) fn on_request(&self, cx: &mut RequestContext<'_>) -> Verdict {
        match self {
            Self::Invalid(error) => Verdict::Fail(*error),
            Self::Cors(it) => it.on_request(cx),
            Self::DirectResponse(it) => it.on_request(cx),
            Self::DropUnderscores => headers::drop_underscores(cx),
            Self::FastCgi(it) => it.on_request(cx),
            Self::Fault(it) => it.on_request(cx),
            Self::HeaderRules(it) => it.on_request(cx),
            Self::HeaderTemplate(it) => it.on_request(cx),
            Self::Mirror(it) => it.on_request(cx),
            Self::Redirect(it) => it.on_request(cx),
            Self::RegexRewrite(it) => it.on_request(cx),
            Self::RequestHeaders(it) => it.on_request(cx),
            Self::Reroute(it) => it.on_request(cx),
            Self::StaticFiles(it) => it.on_request(cx),
            Self::TryFiles(it) => it.on_request(cx),
            Self::UrlRewrite(it) => it.on_request(cx),
            _ => Verdict::Continue,
        }
    }

    /// Returns a body that replaces that of the response. The status stays.
    pub(super) fn replace_response(&self, cx: &mut ResponseContext<'_>) -> Option<Arc<[u8]>> {
        match self {
            Self::ErrorPages(it) => it.replace_response(cx),
            _ => None,
        }
    }

    /// Changes the headers of any response, once its status is final. `now` is in seconds since 1970.
    fn edit_response(&self, cx: &mut ResponseContext<'_>, now: u64) {
        if let Self::HeaderRules(it) = self {
            it.edit_response(cx, now);
        }
    }

    /// Changes the head of a final response, and returns the filter for its body, if any.
    pub(super) fn on_response(&self, cx: &mut ResponseContext<'_>) -> Option<BodyFilter> {
        match self {
            Self::Compression(it) => it.on_response(cx).map(BodyFilter::Compress),
            _ => None,
        }
    }

    /// Whether the filter stands in for a missing or forbidden one, which may have had a script.
    pub(super) fn may_be_script(&self) -> bool {
        matches!(self, Self::Invalid(ProxyError::NoFilter | ProxyError::LuaNotAllowed))
    }

    /// Whether the filter may change the path or the query.
    pub(super) fn changes_target(&self) -> bool {
        matches!(
            self,
            Self::UrlRewrite(_) | Self::RegexRewrite(_) | Self::Reroute(_) | Self::TryFiles(_)
        )
    }

    /// Whether the backend may get, or route by, a path that this filter makes from the client's.
    fn derives_path(&self) -> bool {
        match self {
            Self::FastCgi(_) | Self::RegexRewrite(_) | Self::TryFiles(_) | Self::UrlRewrite(_) => {
                true
            }
            Self::Lua(lua) => lua.may_set_path,
            _ => false,
        }
    }

    /// Whether the filter's request hook may route the request again.
    fn may_reroute(&self) -> bool {
        match self {
            Self::TryFiles(it) => it.may_reroute(),
            Self::Lua(it) => it.may_reroute,
            other => matches!(other, Self::Reroute(_)),
        }
    }
}

impl BodyFilter {
    /// Whether the encoder is flushed, so that the client can decode all input so far.
    pub(super) fn is_flushed(&self) -> bool {
        match self {
            Self::Compress(encoder) => encoder.is_flushed(),
        }
    }

    /// Appends the transformed form of `input` to `out`.
    pub(super) fn transform(
        &mut self,
        input: &[u8],
        flush: Flush,
        out: &mut Vec<u8>,
    ) -> Result<(), ProxyError> {
        match self {
            Self::Compress(encoder) => encoder.encode(input, flush, out),
        }
    }

    /// Returns the body filter's encoder to the shard's pool, whether or not the body is complete.
    pub(super) fn release(self, services: &mut Services) {
        match self {
            Self::Compress(encoder) => services.encoders.put(encoder),
        }
    }
}

/// Whether `text` matches `pattern`, in which one `*` stands for at least one byte. Ignores case.
pub(super) fn matches_wildcard(pattern: &[u8], text: &[u8]) -> bool {
    let Some(star) = pattern.iter().position(|byte| *byte == b'*') else {
        return pattern.eq_ignore_ascii_case(text);
    };
    let (start, end) = (&pattern[..star], &pattern[star + 1..]);
    let Some(middle) = text.len().checked_sub(start.len() + end.len()) else { return false };
    middle > 0
        && text[..start.len()].eq_ignore_ascii_case(start)
        && text[start.len() + middle..].eq_ignore_ascii_case(end)
}
