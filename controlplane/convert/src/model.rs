//! The intermediate model that the nginx and Caddy converters produce: an ordered list of rules for
//! each port and host, in which the first match wins.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use routing::config::header_rules::HeaderRule;

use super::fastcgi::FastCgi;
use super::file_root::FileRoot;
use super::loops::Hop;
use super::path_change::{PathChange, Redirect};
use super::path_set::PathSet;
use super::report::{Directive, Unsupported, unsupported};
use super::steps::{ErrorRoutes, Step, Target};
use super::text::{Template, tests_target, uses_target};
use super::trust::Trust;

/// A converted configuration.
#[derive(Debug, Default)]
pub(super) struct Conversion {
    pub(super) sites: Vec<Site>,
    /// The address that all ports listen on.
    pub(super) bind: Option<IpAddr>,
    /// The addresses that the original server listens on.
    pub(super) listens: BTreeSet<SocketAddr>,
    /// The backends with an IP address, which may be the node's own.
    pub(super) hops: Vec<Hop>,
    /// Automatic HTTPS through ACME: the account's contact address, the HTTP port and the HTTPS
    /// port.
    pub(super) acme: Option<(String, u16, u16)>,
    /// Further flags of `corelane serve`, each with its value.
    pub(super) flags: BTreeSet<(&'static str, String)>,
    /// The declarations of trusted proxies, until [`Conversion::settle_trust`] makes flags of them.
    pub(super) trusts: Vec<(Directive, Trust)>,
    /// Timeout for a backend's response, in seconds.
    pub(super) response_timeout: u64,
    /// Further timeouts in seconds, by their fields of ProxySettings.
    pub(super) timeouts: BTreeMap<&'static str, u64>,
    pub(super) max_head_bytes: Option<u64>,
    /// The value of `--dns-max-ttl`, in seconds.
    pub(super) dns_max_ttl: Option<u64>,
    /// Whether a WebSocket may be silent for any time.
    pub(super) has_endless_tunnels: bool,
    /// Whether rewrites keep the escapes of a path, as in Caddy. nginx decodes them.
    pub(super) keeps_escapes: bool,
}

/// The routing rules for one host on one port.
#[derive(Clone, Debug)]
pub(super) struct Site {
    pub(super) port: u16,
    /// The paths of the certificate and the key, if the port has TLS.
    pub(super) certificate: Option<(String, String)>,
    /// The site's hostname, or `None` for the port's default site.
    pub(super) host: Option<String>,
    /// Whether the site gets its certificate through `--acme`, which requires a route to name the
    /// site's host.
    pub(super) is_automatic: bool,
    /// The site's rules in match order. The last rule matches all requests.
    pub(super) rules: Vec<Rule>,
    /// The rules that are only reached by their names.
    pub(super) named: Vec<(String, Action)>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Rule {
    pub(super) matcher: Matcher,
    pub(super) action: Action,
}

/// A set of conditions, all of which a request must meet.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Matcher {
    pub(super) path: PathSet,
    /// HTTP methods to match; empty matches all methods.
    pub(super) methods: Vec<String>,
    /// Headers to match: lowercase names or selectors such as `:method`, each with a regex for the
    /// whole value.
    pub(super) headers: Vec<(String, String)>,
    /// Query parameters to match, as names and exact values.
    pub(super) query: Vec<(String, String)>,
}

/// The handler, filters and policies that a rule applies to a request.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Action {
    /// The filters that run before the handler, in order.
    pub(super) steps: Vec<Step>,
    pub(super) handler: Handler,
    /// Set if the backend of the handler speaks FastCGI.
    pub(super) fastcgi: Option<FastCgi>,
    pub(super) request_headers: Headers,
    pub(super) response_headers: Headers,
    pub(super) compression: Option<Compression>,
    pub(super) cache: Option<Cache>,
    pub(super) options: Options,
    pub(super) errors: ErrorRoutes,
    /// IP access lists, all of which must allow the client.
    pub(super) access: Vec<AccessList>,
    pub(super) auth: Vec<Auth>,
    pub(super) limits: Vec<Limit>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Options {
    pub(super) max_body_bytes: Option<u64>,
    /// The limit of the handler that reads a body without `Content-Length`. 0 is no limit.
    pub(super) max_chunked_body_bytes: Option<u64>,
    /// The status for requests over a rate limit, unless it is 429.
    pub(super) limit_status: Option<u16>,
    /// Whether backends get no request headers with an underscore in their name.
    pub(super) drops_underscore_headers: bool,
    pub(super) follows_accel_redirect: bool,
    pub(super) spools_requests: bool,
    /// The disk space for one response, unless responses are streamed.
    pub(super) max_spooled_response_bytes: Option<u64>,
    /// Whether a rewrite has restored the client's spelling of the path for the backend.
    pub(super) keeps_escapes: bool,
    /// Whether the backend may be silent for any time.
    pub(super) has_no_timeout: bool,
    /// Whether only requests that were routed again reach the rule.
    pub(super) is_internal: bool,
}

/// The changes to the headers of a request or a response.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Headers {
    pub(super) changes: Vec<HeaderChange>,
    /// The changes that depend on conditions. They follow the others.
    pub(super) rules: Vec<HeaderRule>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Auth {
    /// Passwords, as the lines of an htpasswd file.
    Basic {
        realm: String,
        users: Vec<String>,
    },
    Forward(ForwardAuth),
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ForwardAuth {
    pub(super) url: String,
    pub(super) request_headers: Vec<(String, Template)>,
    /// The headers of the service's response that the request gets.
    pub(super) response_headers: Vec<String>,
    pub(super) passes_cookies: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Cache {
    /// The lifetime in seconds of responses that name none, and the statuses that get it.
    pub(super) default_ttl: Option<(u64, Vec<u16>)>,
    /// The response headers that keep a response out of the cache.
    pub(super) uncacheable_headers: Vec<&'static str>,
}

/// Rules that allow or deny clients by their address.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct AccessList {
    /// Ordered (allow, network) entries, where `None` stands for all clients. The first match wins;
    /// the default is to allow.
    pub(super) entries: Vec<(bool, Option<String>)>,
    /// The proxies that can name the client. `None` if the list checks the connection's peer.
    pub(super) trust: Option<Trust>,
    /// Whether a denied client is not asked for credentials.
    pub(super) precedes_auth: bool,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Handler {
    Proxy(Backend),
    Files(Files),
    Respond { status: u16, body: String, content_type: Option<String> },
    Redirect(Redirect),
    Reroute(Target),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Backend {
    /// The URLs of the backend's servers, in the form that `--proxy` takes, each with its weight.
    pub(super) servers: Vec<(String, u32)>,
    /// The key of consistent hashing.
    pub(super) hash_key: Option<String>,
    /// The path of an active health check.
    pub(super) health_path: Option<String>,
    /// Whether each request gets a connection of its own.
    pub(super) never_reuses: bool,
    /// Whether the rule retries at another server, if the servers cannot form one Service.
    pub(super) retries_elsewhere: bool,
    /// Whether the certificates of `https://` servers are accepted without a check.
    pub(super) skips_verification: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Files {
    pub(super) root: FileRoot,
    pub(super) index: Vec<String>,
    pub(super) hidden: Vec<String>,
    pub(super) precompressed: Vec<&'static str>,
    /// Each extension with its media type. `None` for the built-in table.
    pub(super) media_types: Option<Vec<(String, String)>>,
    pub(super) default_media_type: Option<String>,
    /// The status for a directory without an index file.
    pub(super) directory_status: Option<u16>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum HeaderChange {
    Set(String, Template),
    Add(String, Template),
    Remove(String),
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Compression {
    pub(super) encodings: Vec<&'static str>,
    pub(super) min_bytes: u64,
    /// Media types to compress; empty for the default types.
    pub(super) types: Vec<String>,
}

/// A token bucket rate limit.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Limit {
    pub(super) name: String,
    pub(super) rate: u32,
    pub(super) period: &'static str,
    pub(super) burst: u32,
    pub(super) key: Option<String>,
    /// Whether the limit also counts requests that fail to authenticate.
    pub(super) precedes_auth: bool,
}

impl Default for Handler {
    fn default() -> Self {
        Self::status(404)
    }
}

impl Handler {
    pub(super) fn status(status: u16) -> Self {
        Self::Respond { status, body: String::new(), content_type: None }
    }
}

impl AccessList {
    pub(super) fn denies_any(&self) -> bool {
        self.entries.iter().any(|(allows, _)| !allows)
    }

    pub(super) fn denies_all(&self) -> bool {
        self.entries.first() == Some(&(false, None))
    }
}

impl Action {
    /// Whether the action rejects all requests.
    pub(super) fn is_rejection(&self) -> bool {
        matches!(self.handler, Handler::Respond { status: 400.., .. })
            && !self.steps.iter().any(Step::may_leave)
    }

    /// Whether the action may be an access rule: it rejects, redirects or checks the caller.
    pub(super) fn is_guard(&self) -> bool {
        let leaves = matches!(
            self.handler,
            Handler::Respond { status: 400.., .. } | Handler::Redirect(_) | Handler::Reroute(_)
        );
        let jumps = self.steps.iter().any(|it| matches!(it, Step::Jump(..)));
        leaves || jumps || !self.access.is_empty() || !self.auth.is_empty()
    }

    pub(super) fn has_policies(&self) -> bool {
        !(self.access.is_empty() && self.auth.is_empty() && self.limits.is_empty())
    }

    /// Whether a part of the action reads the path or the query with which a request reaches the
    /// rule, and would miss an earlier rewrite.
    pub(super) fn uses_target(&self) -> bool {
        let of_headers =
            [&self.request_headers, &self.response_headers].into_iter().any(|headers| {
                let mut cases = headers.rules.iter().flat_map(|rule| &rule.cases);
                headers.changes.iter().filter_map(HeaderChange::value).any(uses_target)
                    || cases
                        .any(|case| uses_target(&case.value) || case.when.iter().any(tests_target))
            });
        let is_of_step = |step: &Step| matches!(step, Step::Rewrite(PathChange::Pattern { target, .. }) if uses_target(target));
        let mut error_targets = self.errors.routes.iter().map(|route| &route.target);
        of_headers
            || self.steps.iter().any(is_of_step)
            || matches!(&self.handler, Handler::Redirect(it) if it.target.uses_target())
            || error_targets.any(|it| matches!(it, Target::Path(text) if text.uses_target()))
    }

    /// The names of the rules to which the action may hand a request.
    pub(super) fn named_rules(&self) -> Vec<String> {
        let own = if let Handler::Reroute(target) = &self.handler { target.rule() } else { None };
        let of_errors = self.errors.routes.iter().filter_map(|route| route.target.rule());
        self.steps
            .iter()
            .filter_map(Step::rule)
            .chain(own)
            .chain(of_errors)
            .map(String::from)
            .collect()
    }
}

impl Backend {
    /// Adds a server, if `--proxy` would accept its URL.
    pub(super) fn add(&mut self, url: String, weight: u32) -> Result<(), Unsupported> {
        if format!("/={url}").parse::<documents::ProxyFlag>().or_else(unsupported)?.is_php() {
            return unsupported(format!("{url} is no server"));
        }
        self.servers.push((url, weight));
        Ok(())
    }
}

impl Auth {
    pub(super) fn is_forward(&self) -> bool {
        matches!(self, Self::Forward(_))
    }

    /// Passwords, with the characters of `realm` that a header can have.
    pub(super) fn basic(realm: &str, users: Vec<String>) -> Self {
        let is_plain = |it: &char| matches!(it, ' '..='~') && !matches!(it, '"' | '\\');
        let realm: String = realm.chars().filter(is_plain).take(256).collect();
        Self::Basic { realm: if realm.is_empty() { "restricted".into() } else { realm }, users }
    }
}
