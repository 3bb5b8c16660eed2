//! Rewrites of a request's path, and redirects.

use super::encoded::literal;
use super::path_set::{PathSet, encode, escape};
use super::report::{Unsupported, unsupported};
use super::text::{
    PATH, Part, QUERY, REQUEST_URI, SEARCH, Template, Text, Variable, syntax, url_text,
};

/// The regular expression for any path.
pub(super) const ANY_PATH: &str = "^.*$";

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
    /// Removes the ending that this regex matches.
    StripSuffix(String),
    Constant(String),
    /// Replaces the first match of `pattern`. The target may have a query.
    Pattern {
        pattern: String,
        target: Template,
        keeps_query: bool,
    },
    /// Replaces each occurrence of `old` by `new`.
    ReplaceAll {
        old: String,
        new: String,
    },
}

/// A redirect of the client.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Redirect {
    pub(super) status: u16,
    pub(super) target: Text,
    /// Whether the request's query follows that of the target.
    pub(super) keeps_query: bool,
}

fn has_query(parts: &[Part]) -> bool {
    parts.iter().any(|it| matches!(it, Part::Text(text) if text.contains('?')))
}

/// Moves a copy of the request's query at the end of `target` into the flag `keeps_query`.
fn without_own_query(target: &[Part], keeps_query: bool) -> (Vec<Part>, bool) {
    match target {
        [start @ .., SEARCH] if !keeps_query && !has_query(start) => (start.into(), true),
        [start @ .., Part::Text(last), QUERY] if !keeps_query && !has_query(start) => {
            match last.strip_suffix('?').filter(|it| !it.contains('?')) {
                Some(last) => ([start, &[Part::Text(last.into())]].concat(), true),
                None => (target.into(), false),
            }
        }
        _ => (target.into(), keeps_query),
    }
}

/// Whether a RegexRewrite filter gives the variables of `target` the values that they have in a URL.
fn is_replacement(target: &[Part], keeps_query: bool) -> bool {
    target.iter().enumerate().all(|(at, part)| match *part {
        SEARCH => false,
        REQUEST_URI => at + 1 == target.len() && !keeps_query && !has_query(target),
        QUERY => has_query(&target[..at]),
        _ => true,
    })
}

impl Redirect {
    pub(super) fn new(status: u16, target: Text, keeps_query: bool) -> Result<Self, Unsupported> {
        let redirect = Self { status, target, keeps_query };
        match status {
            301..=303 | 307 | 308 if keeps_query && redirect.as_rewrite().is_none() => {
                unsupported("the request's query cannot follow this URL")
            }
            301..=303 | 307 | 308 => Ok(redirect),
            _ => unsupported("a redirect needs the status 301, 302, 303, 307 or 308"),
        }
    }

    /// The rewrite whose result is the `Location`. `None` if that needs a header template.
    pub(super) fn as_rewrite(&self) -> Option<PathChange> {
        let pattern = self.target.path_pattern().ok()?.unwrap_or(ANY_PATH.into());
        let (parts, keeps_query) = without_own_query(self.target.parts(), self.keeps_query);
        let text = syntax(&parts, url_text);
        let starts = ["/", "${path}", "${request.uri}", "http://", "https://", "${scheme}://"];
        // A rewrite would encode a URL in a parameter, and merge the slashes of `//host`.
        let is_foreign =
            |it: &Part| matches!(it, Part::Variable(Variable::Header(name)) if name != "host");
        let is_exact = (starts.iter().any(|it| text.starts_with(it))
            || self.keeps_query && text.starts_with("${"))
            && !text.starts_with("//")
            && !parts.iter().any(is_foreign)
            && is_replacement(&parts, keeps_query);
        let target = parts.into_iter().collect();
        is_exact.then_some(PathChange::Pattern { pattern, target, keeps_query })
    }
}

impl PathChange {
    /// Builds the rewrite of the whole path to `target`. With `keeps_query`, the request's query
    /// follows that of the target.
    pub(super) fn to(target: &Text, keeps_query: bool) -> Result<Self, Unsupported> {
        let pattern = target.path_pattern()?.unwrap_or(ANY_PATH.into());
        let (parts, keeps_query) = without_own_query(target.parts(), keeps_query);
        let parts = parts.into_iter().collect::<Template>().0;
        let is_simple = keeps_query && !has_query(&parts);
        Ok(match &parts[..] {
            [PATH] if is_simple => Self::Unchanged,
            [Part::Text(to), PATH] if is_simple => {
                Self::Prefix { from: String::new(), to: to.clone() }
            }
            [Part::Text(path)] if is_simple && path.starts_with('/') => {
                Self::Constant(path.clone())
            }
            _ if !is_replacement(&parts, keeps_query) || syntax(&parts, url_text).contains('#') => {
                return unsupported("the request's query cannot stand at this place of a new path");
            }
            // The variable is the path before any rewrite, and the whole match the current one.
            _ => {
                let current = |part: Part| if part == PATH { Part::Group(0) } else { part };
                Self::Pattern {
                    pattern,
                    target: parts.into_iter().map(current).collect(),
                    keeps_query,
                }
            }
        })
    }

    pub(super) fn changes_query(&self) -> bool {
        matches!(self, Self::Pattern { target, keeps_query, .. } if !keeps_query || has_query(&target.0))
    }

    /// Returns a set that contains every path that this rewrite can produce.
    pub(super) fn results(&self) -> Result<PathSet, Unsupported> {
        match self {
            Self::Constant(path) => PathSet::exact(path),
            Self::Prefix { to, .. } if to.starts_with('/') => PathSet::prefix(to),
            Self::Pattern { pattern, target, .. } if pattern.starts_with('^') => {
                match target.0.first() {
                    Some(Part::Text(start)) if start.starts_with('/') => {
                        match start.split_once('?') {
                            Some((path, _)) => PathSet::exact(path),
                            None => PathSet::prefix(start),
                        }
                    }
                    _ => Ok(PathSet::all()),
                }
            }
            _ => Ok(PathSet::all()),
        }
    }

    /// A regex for the paths that this rewrite changes, if it leaves others as they are.
    pub(super) fn changed_paths(&self) -> Option<String> {
        match self {
            Self::Prefix { from, .. } => Some(format!("(?i:{}.*)", literal(from))),
            Self::StripSuffix(suffix) => Some(format!(".*{suffix}")),
            Self::ReplaceAll { old, .. } => Some(format!(".*{}.*", escape(&encode(old)))),
            Self::Unchanged | Self::Constant(_) | Self::Pattern { .. } => None,
        }
    }

    /// The single change that has the effect of this one followed by `next`, if there is one.
    pub(super) fn then(&self, next: Self) -> Option<Self> {
        Some(match (self, next) {
            (own, Self::Unchanged) => own.clone(),
            (Self::Unchanged, next) => next,
            (own, next @ Self::Constant(_)) if !own.changes_query() => next,
            (Self::Prefix { from, to }, Self::Prefix { from: second, to: last })
                if to.starts_with(&second) =>
            {
                Self::Prefix { from: from.clone(), to: last + &to[second.len()..] }
            }
            _ => return None,
        })
    }
}
