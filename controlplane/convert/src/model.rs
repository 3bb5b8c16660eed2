//! The intermediate model that the nginx and Caddy converters produce: an ordered list of rules for
//! each port and host, in which the first match wins.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::encoded::literal;
use super::path_set::{PathSet, encode, escape};
use super::report::{Directive, Unsupported, unsupported};
use super::trust::Trust;

/// A converted configuration.
#[derive(Debug, Default)]
pub(super) struct Conversion {
    pub(super) sites: Vec<Site>,
    /// The address that all ports listen on.
    pub(super) bind: Option<IpAddr>,
    /// Automatic HTTPS through ACME: the account's contact address, the HTTP port and the HTTPS
    /// port.
    pub(super) acme: Option<(String, u16, u16)>,
    /// Further flags of `corelane serve`, each with its value.
    pub(super) flags: BTreeSet<(&'static str, String)>,
    /// The declarations of trusted proxies, until [`Conversion::settle_trust`] makes flags of them.
    pub(super) trusts: Vec<(Directive, Trust)>,
    /// Timeout for a backend's response, in seconds.
    pub(super) response_timeout: u64,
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
    pub(super) handler: Handler,
    pub(super) path: PathChange,
    pub(super) request_headers: Vec<HeaderChange>,
    pub(super) response_headers: Vec<HeaderChange>,
    pub(super) compression: Option<Compression>,
    pub(super) max_body_bytes: Option<u64>,
    /// Whether backends get no request headers with an underscore in their name.
    pub(super) drops_underscore_headers: bool,
    pub(super) error_pages: Vec<ErrorPage>,
    /// Whether the error pages also replace the responses of backends.
    pub(super) intercepts_errors: bool,
    /// IP access lists, all of which must allow the client.
    pub(super) access: Vec<AccessList>,
    pub(super) limits: Vec<Limit>,
}

/// Rules that allow or deny clients by their address.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct AccessList {
    /// Ordered (allow, network) entries, where `None` stands for all clients. The first match wins;
    /// the default is to allow.
    pub(super) entries: Vec<(bool, Option<String>)>,
    /// The proxies that can name the client. `None` if the list checks the connection's peer.
    pub(super) trust: Option<Trust>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Handler {
    Proxy(Backend),
    Files(Files),
    Respond {
        status: u16,
        body: String,
        content_type: Option<String>,
    },
    /// Redirects to `target`, whose captures refer to the groups of `pattern`.
    Redirect {
        status: u16,
        target: Text,
        pattern: Option<String>,
    },
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Backend {
    /// The URLs of the backend's servers, in the form that `--proxy` takes, each with its weight.
    pub(super) servers: Vec<(String, u32)>,
    /// The key of consistent hashing.
    pub(super) hash_key: Option<String>,
    /// The path of an active health check.
    pub(super) health_path: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Files {
    pub(super) root: String,
    pub(super) index: Vec<String>,
    /// The path to serve instead of a missing file.
    pub(super) fallback: Option<String>,
    /// The backend that gets the requests whose file is missing.
    pub(super) next: Option<Backend>,
}

/// A rewrite of the request path before it reaches the backend or the file server.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) enum PathChange {
    #[default]
    Unchanged,
    /// Replaces the path prefix `from` with `to`.
    Prefix {
        from: String,
        to: String,
    },
    Constant(String),
    /// Rewrites the path with a regex for the whole path, and a replacement that may refer to its
    /// capture groups.
    Pattern(String, Text),
    /// Replaces each occurrence of `old` by `new`, after the change `first`.
    ReplaceAll {
        first: Box<PathChange>,
        old: String,
        new: String,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum HeaderChange {
    Set(String, Text),
    Add(String, Text),
    Remove(String),
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Compression {
    pub(super) encodings: Vec<&'static str>,
    pub(super) min_bytes: u64,
    /// Media types to compress; empty for the default types.
    pub(super) types: Vec<String>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct ErrorPage {
    pub(super) statuses: Vec<u16>,
    pub(super) content: Page,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Page {
    File(String),
    Body(String),
}

/// A token bucket rate limit.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Limit {
    pub(super) name: String,
    pub(super) rate: u32,
    pub(super) period: &'static str,
    pub(super) burst: u32,
    pub(super) key: Option<String>,
}

/// A string template of literals and variables. Adjacent literals are merged.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Text(pub(super) Vec<Piece>);

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Piece {
    Literal(String),
    /// A variable of header templates, such as `client.address`.
    Variable(String),
    Capture(usize),
    /// The path of the request.
    Path,
    /// The request's query string including its `?`; empty if there is no query.
    Query,
}

impl Text {
    pub(super) fn literal(text: &str) -> Self {
        [Piece::Literal(text.into())].into_iter().collect()
    }

    /// The text, if it has no variables.
    pub(super) fn constant(&self) -> Option<&str> {
        match &self.0[..] {
            [] => Some(""),
            [Piece::Literal(text)] => Some(text),
            _ => None,
        }
    }

    /// Converts this template into the key expression of a rate limit or of consistent hashing.
    pub(super) fn as_key(&self) -> Result<String, Unsupported> {
        match &self.0[..] {
            [Piece::Variable(name)] if name == "client.address" || name.starts_with("header:") => {
                Ok(name.clone())
            }
            [Piece::Path] | [Piece::Path, Piece::Query] => Ok("path".into()),
            _ => unsupported("the key must be the client's address, a header or the path"),
        }
    }

    /// Whether the text consists only of `variable`.
    pub(super) fn is(&self, variable: &str) -> bool {
        matches!(&self.0[..], [Piece::Variable(name)] if name == variable)
    }
}

impl FromIterator<Piece> for Text {
    fn from_iter<I: IntoIterator<Item = Piece>>(all: I) -> Self {
        let mut pieces = Vec::new();
        for piece in all {
            match (pieces.last_mut(), piece) {
                (_, Piece::Literal(more)) if more.is_empty() => {}
                (Some(Piece::Literal(last)), Piece::Literal(more)) => last.push_str(&more),
                (_, piece) => pieces.push(piece),
            }
        }
        Self(pieces)
    }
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

    /// Whether the handler rejects all requests.
    pub(super) fn is_rejection(&self) -> bool {
        matches!(self, Self::Respond { status: 400.., .. })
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
    /// Whether the action may be an access rule: it rejects, redirects or checks addresses.
    pub(super) fn is_guard(&self) -> bool {
        self.handler.is_rejection()
            || matches!(self.handler, Handler::Redirect { .. })
            || !self.access.is_empty()
    }

    /// Makes a file server treat directories as missing files.
    pub(super) fn without_index(mut self) -> Self {
        if let Handler::Files(files) = &mut self.handler {
            files.index = vec![String::new()];
        }
        self
    }
}

impl Backend {
    /// Adds a server, if `--proxy` would accept its URL.
    pub(super) fn add(&mut self, url: String, weight: u32) -> Result<(), Unsupported> {
        format!("/={url}").parse::<documents::ProxyFlag>().or_else(unsupported)?;
        self.servers.push((url, weight));
        Ok(())
    }
}

impl PathChange {
    /// Builds the change that rewrites paths matching `pattern` to `target`.
    pub(super) fn to(pattern: Option<&str>, target: &Text) -> Result<Self, Unsupported> {
        let pieces = target.0.strip_suffix(&[Piece::Query]).unwrap_or(&target.0);
        let is_plain = |piece: &Piece| matches!(piece, Piece::Literal(_) | Piece::Capture(_));
        match (pieces, pattern) {
            _ if pieces
                .iter()
                .any(|it| matches!(it, Piece::Literal(text) if text.contains('?'))) =>
            {
                unsupported("a rewrite cannot change the query")
            }
            ([Piece::Path], _) => Ok(Self::Unchanged),
            ([Piece::Literal(to), Piece::Path], _) => {
                Ok(Self::Prefix { from: String::new(), to: to.clone() })
            }
            ([Piece::Path, Piece::Literal(end)], _) => Ok(Self::Pattern(
                "(.*)".into(),
                Text(vec![Piece::Capture(1), Piece::Literal(end.clone())]),
            )),
            ([Piece::Literal(path)], _) if path.starts_with('/') => {
                Ok(Self::Constant(path.clone()))
            }
            ([_, ..], Some(pattern)) if pieces.iter().all(is_plain) => {
                Ok(Self::Pattern(pattern.into(), Text(pieces.into())))
            }
            _ => unsupported(
                "the new path may only have text and the groups of a regular expression",
            ),
        }
    }

    /// Returns a set that contains every path that this rewrite can produce.
    pub(super) fn results(&self) -> Result<PathSet, Unsupported> {
        let part = |piece: &Piece| {
            if let Piece::Literal(text) = piece { literal(&encode(text)) } else { ".*".into() }
        };
        match self {
            Self::Unchanged | Self::ReplaceAll { .. } => Ok(PathSet::all()),
            Self::Constant(path) => PathSet::exact(path),
            Self::Prefix { to, .. } => PathSet::prefix(to),
            Self::Pattern(_, target) => PathSet::pattern(target.0.iter().map(part).collect()),
        }
    }

    /// A regex for the paths that this rewrite changes, if it leaves others as they are.
    pub(super) fn changed_paths(&self) -> Option<String> {
        match self {
            Self::Unchanged | Self::Constant(_) => None,
            Self::Prefix { from, .. } => Some(format!("(?i:{}.*)", literal(from))),
            Self::Pattern(pattern, _) => Some(pattern.clone()),
            Self::ReplaceAll { old, .. } => Some(format!(".*{}.*", escape(old))),
        }
    }

    /// Composes this path change with `next`, which applies afterwards.
    pub(super) fn then(&self, next: Self) -> Result<Self, Unsupported> {
        Ok(match (self, next) {
            (own, Self::Unchanged) => own.clone(),
            (Self::Unchanged, next) | (_, next @ Self::Constant(_)) => next,
            (own, Self::ReplaceAll { old, new, .. }) => {
                Self::ReplaceAll { first: own.clone().into(), old, new }
            }
            (Self::Constant(path), Self::Prefix { from, to }) => Self::Constant(
                path.strip_prefix(&from).map_or_else(|| path.clone(), |rest| to + rest),
            ),
            (Self::Prefix { from, to }, Self::Prefix { from: second, to: last })
                if to.starts_with(&second) =>
            {
                Self::Prefix { from: from.clone(), to: last + &to[second.len()..] }
            }
            (Self::Prefix { from, to }, Self::Prefix { from: second, to: last })
                if to.is_empty() =>
            {
                Self::Prefix { from: format!("{from}{second}"), to: last }
            }
            (Self::Prefix { from, to }, Self::Pattern(pattern, target)) if to.is_empty() => {
                Self::Pattern(format!("(?i:{})(?:{pattern})", literal(from)), target)
            }
            _ => return unsupported("the path is already rewritten"),
        })
    }
}
