//! Ingress objects, with the annotations of ingress-nginx that routes can express.
//!
//! Each path becomes the rule of an HTTPRoute, and passes through the same validation. A path whose
//! rule is invalid responds with 500, so that no less specific path serves its requests.

mod access;
mod annotations;
mod auth;
mod client_auth;
mod cors;
mod encoded;
mod limits;
mod rule;
mod snippet_headers;
mod snippets;
mod variables;

use base::time::Nanos;
use documents::resources::formats::HOSTNAME;
use documents::resources::model::{Id, RouteRule};
use routing::config::access::Access;
use routing::config::filters::Filter;
use routing::config::input::{Match, Path};
use routing::config::route_path;
use routing::route::check_pattern;
use serde_json::{Value, json};

use super::service::TargetPort;
use super::{DocumentReader, Invalid, Labels, items, port_number, text};
use crate::kind::Kind;
use crate::status::Problem;
use annotations::Annotations;
pub(crate) use annotations::{BackendTransport, Canary, HttpsRedirect};
use auth::PathAuth;
pub(crate) use client_auth::{ClientAuth, SecretCa, Verification};
use limits::IngressLimits;

/// Path prefix of ACME HTTP-01 challenges, which are never redirected, rewritten or authenticated.
const ACME_PATH: &str = "/.well-known/acme-challenge/";
const REGEX_SYMBOLS: &str = r"\.+*?()|[]{}^$";

pub(crate) struct Ingress {
    pub(crate) uid: String,
    pub(crate) class: String,
    /// The hosts of all rules, including rules without paths. `None` stands for all hosts.
    pub(crate) hosts: Vec<Option<String>>,
    /// The names in `server-alias`. They are not served, but share the denial of a closed host.
    pub(crate) aliases: Vec<String>,
    /// The key of an unsupported access restriction that covers all paths of these hosts, also
    /// those of other Ingresses.
    pub(crate) host_restriction: Option<String>,
    /// The keys of the snippets that may keep requests from the backend in an unsupported way.
    pub(crate) routing_snippets: Vec<String>,
    pub(crate) paths: Vec<IngressPath>,
    pub(crate) default_backend: Option<IngressPath>,
    pub(crate) tls: Vec<IngressTls>,
    pub(crate) client_auth: Option<ClientAuth>,
    pub(crate) limits: IngressLimits,
    pub(crate) transport: BackendTransport,
    /// The maximum silence of a backend, if an annotation sets one.
    pub(crate) response_timeout: Option<Nanos>,
    pub(crate) canary: Option<Canary>,
    /// The path, with any query and fragment, to which requests for `/` are redirected.
    pub(crate) app_root: Option<String>,
    /// The problems of the Ingress, which are reported as Kubernetes Events.
    pub(crate) warnings: Vec<Problem>,
}

/// One entry of `spec.tls`.
pub(crate) struct IngressTls {
    /// The hosts that the certificate is for. `None` stands for all hosts.
    pub(crate) hosts: Vec<Option<String>>,
    pub(crate) secret: Option<String>,
}

/// One path of one host, or the default backend.
pub(crate) struct IngressPath {
    pub(crate) host: Option<String>,
    /// The path as it is written; empty for the default backend.
    pub(crate) text: String,
    /// An exact path, a prefix of segments, a string prefix or a regular expression.
    pub(crate) path: Path,
    /// The number of bytes by which `text` grows as an expression for percent-encoded paths.
    pub(crate) growth: usize,
    /// Whether `pathType` is `Exact`, even if `path` is a regular expression.
    pub(crate) is_exact: bool,
    /// The name and port of the Service; `None` for another kind of backend.
    pub(crate) service: Option<(String, TargetPort)>,
    /// The HTTPRoute rule (filters and affinity) built from the Ingress's annotations; `None` if an
    /// annotation is invalid.
    pub(crate) rule: Option<RouteRule>,
    pub(crate) access: Option<Access>,
    pub(crate) auth: PathAuth,
    pub(crate) https_redirect: HttpsRedirect,
}

impl IngressPath {
    pub(crate) fn is_challenge(&self) -> bool {
        self.text.starts_with(ACME_PATH)
    }

    /// The match for an `Exact` path taken literally. `None` for other path types, and if the text
    /// looks like a regular expression.
    pub(crate) fn exact_match(&self) -> Option<Match> {
        let is_literal = !self.text.contains(|it| it != '.' && REGEX_SYMBOLS.contains(it));
        let path = route_path(&self.text).ok().filter(|_| self.is_exact && is_literal)?;
        Some(Match { path: Path::Exact(path.into()), ..Match::default() })
    }

    /// Builds the route matches for this path. As in ingress-nginx, if the host has regex paths, its
    /// other paths become regexes too, so that the longest wins. On a host shared with Gateway API
    /// routes, regexes rank after those routes' prefixes instead.
    ///
    /// `max_growth` is the largest [`Self::growth`] on the host. All regexes grow by that much, so
    /// that their order is that of the written paths.
    pub(crate) fn to_matches(&self, host_has_patterns: bool, max_growth: usize) -> Vec<Match> {
        let to_match = |mut path| {
            if let (Path::Pattern(regex) | Path::FallbackPattern(regex), 1..) =
                (&mut path, max_growth)
            {
                *regex += &encoded::padding(max_growth.saturating_sub(self.growth));
            }
            Match { path, ..Match::default() }
        };
        let path = match &self.path {
            Path::Exact(_) if self.is_challenge() => self.path.clone(),
            Path::Exact(prefix) | Path::Prefix(prefix) | Path::StringPrefix(prefix)
                if host_has_patterns =>
            {
                let written = (!self.text.is_empty()).then(|| self.text.clone());
                let starts = written.into_iter().chain([escape(prefix)]);
                let mut patterns =
                    starts.filter(|it| check_pattern(it).is_ok()).map(|it| pattern(&it));
                patterns
                    .find(|it| check_pattern(it).is_ok())
                    .map_or_else(|| self.path.clone(), Path::Pattern)
            }
            Path::Pattern(pattern) if !host_has_patterns => {
                let fallback = to_match(Path::FallbackPattern(pattern.clone()));
                return self.exact_match().into_iter().chain([fallback]).collect();
            }
            // As a prefix of segments, the path ties with an equal one of the type `Prefix`.
            Path::StringPrefix(prefix) => {
                return [Path::Prefix(prefix.clone()), self.path.clone()].map(to_match).into();
            }
            path => path.clone(),
        };
        vec![to_match(path)]
    }
}

/// Builds a case-insensitive regex for all paths that begin with a match of `start`.
fn pattern(start: &str) -> String {
    format!("(?is)(?:{}).*", encoded::translate(start))
}

fn escape(literal: &str) -> String {
    let escaped =
        |symbol| REGEX_SYMBOLS.contains(symbol).then_some('\\').into_iter().chain([symbol]);
    literal.chars().flat_map(escaped).collect()
}

impl Ingress {
    pub(super) fn read(id: &Id, uid: String, annotations: &Labels, spec: &Value) -> Self {
        let legacy_class = annotations.get("kubernetes.io/ingress.class").map(String::as_str);
        let class = spec["ingressClassName"].as_str().or(legacy_class).unwrap_or_default().into();
        let annotations = Annotations::new(annotations);
        let (mut hosts, mut paths) = (Vec::new(), Vec::new());
        for rule in items(&spec["rules"]) {
            let host = rule["host"].as_str().filter(|host| !host.is_empty());
            if host.is_some_and(|host| !(HOSTNAME.accepts)(host)) {
                annotations.warn("InvalidHost", format!("expected {}", HOSTNAME.expect));
                continue;
            }
            hosts.push(host.map(String::from));
            let entries = items(&rule["http"]["paths"]);
            paths.extend(entries.map(|entry| read_path(id, host, entry, &annotations)));
        }
        let default_backend = (spec.get("defaultBackend"))
            .map(|backend| read_path(id, None, &json!({"backend": backend}), &annotations));
        hosts.extend(items(&spec["rules"]).next().is_none().then_some(None));
        let mut own_hosts: Vec<_> = paths.iter().map(|it| it.host.clone()).collect();
        own_hosts.extend(own_hosts.is_empty().then_some(None));
        let tls = |entry: &Value| {
            let named: Vec<_> = items(&entry["hosts"]).map(|it| Some(text(it).into())).collect();
            let secret = entry["secretName"].as_str().filter(|it| !it.is_empty()).map(String::from);
            IngressTls { hosts: if named.is_empty() { own_hosts.clone() } else { named }, secret }
        };
        Self {
            uid,
            class,
            hosts,
            aliases: annotations.aliases(),
            host_restriction: access::host_restriction(&annotations),
            routing_snippets: access::routing_snippets(&annotations),
            tls: items(&spec["tls"]).map(tls).collect(),
            client_auth: ClientAuth::read(id, &annotations),
            limits: IngressLimits::read(id, &annotations),
            paths,
            default_backend,
            transport: annotations.transport(),
            response_timeout: rule::response_timeout(&annotations),
            canary: annotations.canary(),
            app_root: annotations.app_root(),
            warnings: annotations.into_warnings(),
        }
    }
}

fn read_path(
    id: &Id,
    host: Option<&str>,
    entry: &Value,
    annotations: &Annotations<'_>,
) -> IngressPath {
    let given = Some(text(&entry["path"])).filter(|path| !path.is_empty()).unwrap_or("/");
    let (is_challenge, is_exact) = (given.starts_with(ACME_PATH), entry["pathType"] == "Exact");
    // The default backend has no path, and is never an expression.
    let is_regex = annotations.uses_regex(given) && !is_challenge && entry["pathType"].is_string();
    let path = match (is_regex, route_path(given)) {
        (true, _) => (check_pattern(given).and_then(|()| check_pattern(&pattern(given))))
            .map(|()| Path::Pattern(pattern(given)))
            .map_err(|error| error.to_string()),
        (false, Ok(path)) if is_exact => Ok(Path::Exact(path.into())),
        (false, Ok(path))
            if entry["pathType"] == "ImplementationSpecific" && !path.ends_with('/') =>
        {
            Ok(Path::StringPrefix(path.into()))
        }
        (false, Ok(path)) => Ok(Path::Prefix(path.into())),
        (false, Err(_)) => {
            Err("no valid path; an expression needs the annotation use-regex".into())
        }
    };
    // A canary only names the path of its main Ingress, which decides whether that is an expression.
    if let (Err(error), None | Some(false)) = (&path, annotations.flag("canary")) {
        annotations.warn("InvalidPath", format!("{given}: {error}"));
    }
    let start: String = if is_regex { given.into() } else { escape(given) };
    let start = entry["pathType"].is_string().then_some(&*start);
    let service = &entry["backend"]["service"];
    let constants = [("namespace", &*id.namespace), ("service_name", text(&service["name"]))];
    let rewrite = annotations.rewrite_target(given).zip(start);
    let spec = rule::route_rule(annotations, rewrite, &constants);
    let rule = read_rule(id, annotations, spec, is_challenge);
    let port = port_number(&service["port"]["number"]).map_or_else(
        || TargetPort::Name(text(&service["port"]["name"]).into()),
        TargetPort::Number,
    );
    let https_redirect = annotations.https_redirect();
    let auth = PathAuth::read(id, host, annotations);
    let auth = if is_challenge { Ok(PathAuth::default()) } else { auth };
    IngressPath {
        host: host.map(String::from),
        text: text(&entry["path"]).into(),
        rule: rule.filter(|_| path.is_ok()),
        path: path.unwrap_or_else(|_| literal_start(given)),
        growth: encoded::growth(given),
        is_exact,
        service: service["name"].as_str().map(|name| (name.into(), port)),
        access: access::policy(id, annotations, auth.as_ref().err().cloned(), is_challenge),
        auth: auth.unwrap_or_default(),
        https_redirect: if is_challenge { HttpsRedirect::Never } else { https_redirect },
    }
}

/// Validates the HTTPRoute rule of a path, and adds its CORS filter. ACME challenges get no filter.
fn read_rule(
    id: &Id,
    annotations: &Annotations<'_>,
    spec: Result<Value, Invalid>,
    is_challenge: bool,
) -> Option<RouteRule> {
    let cors = cors::read(annotations).filter(|_| !is_challenge);
    let model = spec.and_then(|spec| {
        let spec = if is_challenge { json!({}) } else { spec };
        let mut reader =
            DocumentReader { kind: Kind::HttpRoute, id, created_us: 0, document: None };
        reader.read(&json!({"rules": [spec]}))
    });
    let model = model.map_err(|Invalid(reason)| {
        annotations.warn("InvalidAnnotation", format!("{reason}; requests get 500"));
    });
    let mut rule = model.ok()?.routes.pop()?.rules.first()?.clone();
    if let Some(cors) = cors {
        rule.filters.get_or_insert_default().list.insert(0, Filter::Cors(cors));
    }
    Some(rule)
}

/// A path prefix that covers all requests that an invalid Ingress path may have been meant to
/// match.
fn literal_start(path: &str) -> Path {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "/-_~".contains(it);
    let start = path.split(|it| !is_plain(it)).next().unwrap_or_default();
    let start = &start[..start.rfind('/').map_or(0, |slash| slash + 1)];
    Path::Prefix(route_path(start).map_or_else(|_| "/".into(), Into::into))
}
