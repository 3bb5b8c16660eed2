//! Reads the annotations of an Ingress, and tracks which ones were never read.

use std::cell::RefCell;
use std::collections::BTreeSet;

use documents::resources::formats::{HEADER, HEADER_VALUE, HOSTNAME, REPLACED_PATH};
use routing::config::input::Match;
use routing::route::check_pattern;

use super::escape;
use crate::objects::Labels;
use crate::status::Problem;

pub(super) const NGINX: &str = "nginx.ingress.kubernetes.io/";
/// Substrings that identify an annotation prefix as belonging to an ingress controller.
const CONTROLLERS: [&str; 7] =
    ["ingress.", "nginx.", "haproxy", "konghq.com", "apisix.", "higress.", "projectcontour."];

/// When a request without TLS is redirected to HTTPS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HttpsRedirect {
    Never,
    /// Redirect only if an Ingress lists the host in `spec.tls`.
    WithTls,
    Always,
}

/// The protocol and TLS settings for connecting to the backends of an Ingress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct BackendTransport {
    pub(crate) is_grpc: bool,
    pub(crate) uses_tls: bool,
    /// Whether the backend's certificate must be verified, which requires a BackendTLSPolicy.
    pub(crate) verifies: bool,
}

/// The settings of a canary Ingress, which takes a share of the requests of the main Ingress with
/// the same host and path.
#[derive(Debug, Default)]
pub(crate) struct Canary {
    /// The weights of the main backend and of the canary.
    pub(crate) weights: (u32, u32),
    /// Conditions on headers in order of precedence, each with whether it selects the canary.
    pub(crate) selectors: Vec<(Match, bool)>,
}

/// The annotations of one Ingress.
pub(super) struct Annotations<'a> {
    all: &'a Labels,
    used: RefCell<BTreeSet<&'a str>>,
    warnings: RefCell<Vec<Problem>>,
}

impl<'a> Annotations<'a> {
    pub(super) fn new(all: &'a Labels) -> Self {
        Self { all, used: RefCell::default(), warnings: RefCell::default() }
    }

    /// The value of an annotation of ingress-nginx.
    pub(super) fn get(&self, name: &str) -> Option<&'a str> {
        let (key, value) = self.peek(name)?;
        self.mark_used(key);
        Some(value.trim()).filter(|value| !value.is_empty())
    }

    /// The key and value of an annotation of ingress-nginx, without marking it as used.
    pub(super) fn peek(&self, name: &str) -> Option<(&'a str, &'a str)> {
        let (key, value) = self.all.get_key_value(&format!("{NGINX}{name}"))?;
        Some((key, value))
    }

    /// The comma-separated elements of an annotation.
    pub(super) fn list(&self, name: &str) -> Option<Vec<&'a str>> {
        Some(self.get(name)?.split(',').map(str::trim).filter(|it| !it.is_empty()).collect())
    }

    pub(super) fn flag(&self, name: &str) -> Option<bool> {
        self.parse(name, "true or false", |value| value.to_ascii_lowercase().parse().ok())
    }

    pub(super) fn number(&self, name: &str) -> Option<u32> {
        self.parse(name, "a whole number", |value| value.parse().ok())
    }

    /// Parses an annotation's value. Like ingress-nginx, ignores a malformed value.
    pub(super) fn parse<T>(
        &self,
        name: &str,
        expected: &str,
        parse: impl FnOnce(&'a str) -> Option<T>,
    ) -> Option<T> {
        let parsed = parse(self.get(name)?);
        if parsed.is_none() {
            self.warn(
                "InvalidAnnotation",
                format!("{NGINX}{name} is ignored: expected {expected}"),
            );
        }
        parsed
    }

    /// The keys and values of all annotations that are meant for an ingress controller.
    pub(super) fn of_controllers(&self) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
        let is_for_controller = |key: &str| {
            let (prefix, _) = key.split_once('/').unwrap_or_default();
            CONTROLLERS.iter().any(|it| prefix.contains(it))
        };
        let all = self.all.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        all.filter(move |(key, _)| is_for_controller(key))
    }

    pub(super) fn mark_used(&self, key: &'a str) {
        self.used.borrow_mut().insert(key);
    }

    pub(super) fn warn(&self, reason: &'static str, message: String) {
        let (problem, mut warnings) = (Problem::new(reason, message), self.warnings.borrow_mut());
        if !warnings.contains(&problem) {
            warnings.push(problem);
        }
    }

    /// All warnings, including one for each annotation that has not been read.
    pub(super) fn into_warnings(self) -> Vec<Problem> {
        for (key, _) in self.of_controllers().filter(|(key, _)| !self.used.borrow().contains(key)) {
            let effect = if key.contains("snippet") { "directives without" } else { "no" };
            self.warn("UnsupportedAnnotation", format!("{key} has {effect} effect"));
        }
        self.warnings.into_inner()
    }

    pub(super) fn uses_regex(&self, path: &str) -> bool {
        self.flag("use-regex") == Some(true) || self.rewrite_target(path).is_some()
    }

    /// The `rewrite-target` for an Ingress path. A target that equals the path is no rewrite.
    pub(super) fn rewrite_target(&self, path: &str) -> Option<&'a str> {
        self.get("rewrite-target").filter(|target| *target != path)
    }

    pub(super) fn https_redirect(&self) -> HttpsRedirect {
        match (self.flag("force-ssl-redirect"), self.flag("ssl-redirect")) {
            (Some(true), _) => HttpsRedirect::Always,
            (_, Some(false)) => HttpsRedirect::Never,
            _ => HttpsRedirect::WithTls,
        }
    }

    /// The valid hostnames in `server-alias`, which still counts as unsupported.
    pub(super) fn aliases(&self) -> Vec<String> {
        let (_, names) = self.peek("server-alias").unwrap_or_default();
        let names = names.split(',').flat_map(str::split_whitespace).map(str::to_ascii_lowercase);
        names.filter(|name| (HOSTNAME.accepts)(name)).collect()
    }

    /// The target of the redirect from `/`: a path, which may have a query and a fragment.
    pub(super) fn app_root(&self) -> Option<String> {
        let is_valid = |target: &&str| {
            let (path, rest) = target.split_at(target.find(['?', '#']).unwrap_or(target.len()));
            *target != "/"
                && (REPLACED_PATH.accepts)(path)
                && rest.bytes().all(|byte| byte.is_ascii_graphic() && !b"$\\".contains(&byte))
        };
        self.parse("app-root", "a path", |target| Some(target).filter(is_valid).map(String::from))
    }

    pub(super) fn transport(&self) -> BackendTransport {
        let protocol = |name: &str| match &*name.to_ascii_uppercase() {
            "HTTP" => Some((false, false)),
            "HTTPS" => Some((false, true)),
            "GRPC" => Some((true, false)),
            "GRPCS" => Some((true, true)),
            _ => None,
        };
        let protocol = self.parse("backend-protocol", "HTTP, HTTPS, GRPC or GRPCS", protocol);
        let (is_grpc, uses_tls) = protocol.unwrap_or_default();
        BackendTransport { is_grpc, uses_tls, verifies: self.get("proxy-ssl-verify") == Some("on") }
    }

    pub(super) fn canary(&self) -> Option<Canary> {
        self.flag("canary").filter(|is_canary| *is_canary)?;
        let total = self.number("canary-weight-total").unwrap_or(100).max(1);
        let weight = self.number("canary-weight").unwrap_or(0).min(total);
        let mut canary = Canary { weights: (total - weight, weight), selectors: Vec::new() };
        let mut select = |header: &str, pattern: String, is_canary: bool| {
            let header_patterns = vec![(header.to_ascii_lowercase(), pattern)];
            canary.selectors.push((Match { header_patterns, ..Match::default() }, is_canary));
        };
        let token = |name| self.parse(name, "a name", |it| (HEADER.accepts)(it).then_some(it));
        let valid = |pattern: String| check_pattern(&pattern).ok().map(|()| pattern);
        if let Some(header) = token("canary-by-header") {
            let value = self.parse("canary-by-header-value", "a header value", |value| {
                valid(escape(value)).filter(|_| (HEADER_VALUE.accepts)(value))
            });
            let pattern = self.parse("canary-by-header-pattern", "a regular expression", |it| {
                check_pattern(it).ok().and_then(|()| valid(format!(".*(?:{it}).*")))
            });
            match value.or(pattern) {
                Some(pattern) => select(header, pattern, true),
                None => ALWAYS_AND_NEVER.iter().for_each(|it| select(header, it.0.into(), it.1)),
            }
        }
        if let Some(cookie) = token("canary-by-cookie") {
            for (word, is_canary) in ALWAYS_AND_NEVER {
                let pattern = valid(format!("(.*; *)?{}={word}(;.*)?", escape(cookie)));
                pattern.into_iter().for_each(|pattern| select("cookie", pattern, is_canary));
            }
        }
        Some(canary)
    }
}

/// The special values of a canary Ingress's header or cookie, each with whether it sends the
/// request to the canary.
const ALWAYS_AND_NEVER: [(&str, bool); 2] = [("always", true), ("never", false)];
