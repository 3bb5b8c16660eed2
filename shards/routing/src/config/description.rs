//! Describes filters to people, for `corelane explain request`.

#![forbid(unsafe_code)]

use super::filters::{Filter, HeaderChange};
use super::{BackendId, CompiledConfig};
use crate::route::Request;
use crate::route::rewrite::{CapturePattern, SearchCache};

impl Filter {
    /// The filter's `type` in documents.
    #[must_use]
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::RequestHeaders(_) => "RequestHeaderModifier",
            Self::ResponseHeaders(_) => "ResponseHeaderModifier",
            Self::Redirect(_) => "RequestRedirect",
            Self::Rewrite(_) => "URLRewrite",
            Self::Cors(_) => "CORS",
            Self::Mirror(..) => "RequestMirror",
            Self::Extension(_) => "ExtensionRef",
            Self::Compression(_) => "Compression",
            Self::DirectResponse(_) => "DirectResponse",
            Self::ErrorPages(_) => "ErrorPages",
            Self::HeaderTemplate(_) => "HeaderTemplate",
            Self::RegexRewrite(_) => "RegexRewrite",
            Self::RequestOptions(_) => "RequestOptions",
            Self::StaticFiles(_) => "StaticFiles",
            Self::Cache(_) => "Cache",
            Self::Reroute(_) => "Reroute",
            Self::TryFiles(_) => "TryFiles",
            Self::ErrorRoutes(_) => "ErrorRoutes",
            Self::Enqueue(_) => "Enqueue",
            Self::HeaderRules(_) => "HeaderRules",
            Self::Lua(_) => "Lua",
            Self::FastCgi(_) => "FastCGI",
        }
    }

    /// The filter's type, and its effect on `request` without any header values, which may be
    /// secrets.
    #[must_use]
    pub fn describe(&self, config: &CompiledConfig, request: &Request<'_>) -> String {
        match self.details(config, request) {
            Some(details) => format!("{}: {details}", self.type_name()),
            None => self.type_name().into(),
        }
    }

    fn details(&self, config: &CompiledConfig, request: &Request<'_>) -> Option<String> {
        Some(match self {
            Self::RequestHeaders(changes) | Self::ResponseHeaders(changes) => {
                join(changes.iter().map(describe_change))
            }
            Self::HeaderTemplate(it) => {
                let names = it.request.iter().chain(&it.response).map(|(name, _)| name.clone());
                format!("sets {}", join(names))
            }
            Self::Rewrite(it) => {
                let mut url = it.hostname.as_deref().map_or(request.host, str::as_bytes).to_vec();
                match &it.path {
                    Some(change) => change.apply(request.path, &mut url),
                    None => url.extend_from_slice(request.path),
                }
                format!("to {}", url.escape_ascii())
            }
            Self::RegexRewrite(it) if is_found(&it.pattern, request.path) => {
                format!("{} matches", it.pattern)
            }
            Self::RegexRewrite(it) => format!("{} does not match", it.pattern),
            Self::FastCgi(it) => format!("in {}", it.root),
            Self::TryFiles(it) => format!("in {}", it.root),
            Self::ErrorRoutes(it) => {
                let statuses = it.routes.iter().flat_map(|route| &route.statuses);
                format!("for {}", join(statuses.map(u16::to_string)))
            }
            Self::RequestOptions(it) if it.follows_accel_redirect => {
                "the backend may route the request again with X-Accel-Redirect".into()
            }
            Self::Mirror(id, _) => format!("to {}", config.backend(BackendId(*id)).name()),
            Self::Extension(name) => format!("there is no valid HTTPFilter {name}"),
            Self::Lua(_) => "its scripts are not run here, and may change the result".into(),
            Self::Redirect(_)
            | Self::Cors(_)
            | Self::Compression(_)
            | Self::DirectResponse(_)
            | Self::ErrorPages(_)
            | Self::RequestOptions(_)
            | Self::StaticFiles(_)
            | Self::Cache(_)
            | Self::Reroute(_)
            | Self::Enqueue(_)
            | Self::HeaderRules(_) => return None,
        })
    }
}

fn describe_change(change: &HeaderChange) -> String {
    match change {
        HeaderChange::Set(name, _) => format!("sets {name}"),
        HeaderChange::Add(name, _) => format!("adds {name}"),
        HeaderChange::Remove(name) => format!("removes {name}"),
    }
}

fn join(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(", ")
}

fn is_found(pattern: &str, path: &[u8]) -> bool {
    CapturePattern::new(pattern)
        .is_ok_and(|pattern| pattern.find(path, &mut SearchCache::default()).is_some())
}
