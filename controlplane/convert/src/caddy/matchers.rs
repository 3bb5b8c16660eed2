//! Converts the request matchers of a Caddyfile.

use super::directives::State;
use super::{Converter, error_pages};
use crate::conditions::Condition;
use crate::encoded::{Unit, any_case, literal};
use crate::model::{Auth, HeaderChange, Matcher};
use crate::path_change::PathChange;
use crate::path_set::{PathSet, encode, escape};
use crate::regex::{
    anchored, for_path, has_end_anchor, has_start_anchor, with_slash_aliases, without_first_slash,
};
use crate::report::{Directive, Unsupported, unsupported};
use crate::steps::{Found, TryFiles};
use crate::text::{PATH, input, matching};
use crate::{is_hostname, network};

const PRIVATE_RANGES: [&str; 6] =
    ["192.168.0.0/16", "172.16.0.0/12", "10.0.0.0/8", "127.0.0.0/8", "fd00::/8", "::1"];

pub(super) fn networks(args: &[&str]) -> Result<Vec<String>, Unsupported> {
    let expanded = args.iter().flat_map(|it| {
        if *it == "private_ranges" { &PRIVATE_RANGES[..] } else { std::slice::from_ref(it) }
    });
    expanded.map(|it| network(it)).collect()
}

/// The names in the `host` matchers of a block, each once.
pub(super) fn hosts_in(block: &Directive) -> Vec<String> {
    let mut hosts = Vec::new();
    for directive in &block.block {
        let words = || [&directive.name].into_iter().chain(&directive.args);
        if directive.name.starts_with('@') || block.name.starts_with('@') || block.name == "not" {
            hosts.extend(
                words().skip_while(|it| *it != "host").skip(1).map(|it| it.to_ascii_lowercase()),
            );
        }
        hosts.extend(hosts_in(directive));
    }
    hosts.sort();
    hosts.dedup();
    hosts
}

/// A regular expression for a header value, which can have a `*` at either end.
fn wildcards(value: &str) -> String {
    let (value, end) = value.strip_suffix('*').map_or((value, ""), |rest| (rest, ".*"));
    let (start, value) = value.strip_prefix('*').map_or(("", value), |rest| (".*", rest));
    format!("{start}{}{end}", escape(value))
}

/// A regex for the characters within one URL path segment. Caddy matches the decoded path, in which
/// `%2F` also ends a segment.
const WITHIN_SEGMENT: &str = "(?:[^/%]|%[^2]|%2[^F])*";

/// A regex for a part of a `path` matcher without wildcards.
fn path_text(text: &str) -> String {
    let part = |part: &str| match part.char_indices().last().filter(|(_, last)| !last.is_ascii()) {
        Some((at, last)) => literal(&encode(&part[..at])) + &any_case(last),
        None => literal(&encode(part)),
    };
    text.split_inclusive(|it: char| !it.is_ascii()).map(part).collect()
}

/// Converts an argument of Caddy's `path` matcher into a regex. A `*` matches across segments only
/// if all of them are at the ends.
fn path_regex(path: &str) -> Result<String, Unsupported> {
    let (rest, end) = path.strip_suffix('*').map_or((path, ""), |rest| (rest, ".*"));
    let (start, middle) = rest.strip_prefix('*').map_or(("", rest), |rest| (".*", rest));
    let is_glob = middle.contains('*') || middle == path && path.contains(['?', '[', '\\']);
    if !is_glob {
        let regex = format!("{start}{}{end}", path_text(middle));
        return Ok(if start.is_empty() { regex } else { with_slash_aliases(&regex) });
    }
    if path.contains(['?', '[', '\\']) {
        return unsupported(format!("{path} has another wildcard than *"));
    }
    Ok(with_slash_aliases(&path.split('*').map(path_text).collect::<Vec<_>>().join(WITHIN_SEGMENT)))
}

impl State<'_> {
    /// Converts a matcher token (`*`, a path or `@name`) into a condition, and records the capture
    /// groups of its regex.
    pub(super) fn condition(
        &mut self,
        converter: &Converter<'_>,
        token: &str,
    ) -> Result<Condition, Unsupported> {
        if !token.starts_with('@') {
            return self.paths(&[token]);
        }
        let definition = self.definitions.iter().rev().find(|it| it.name == token).copied();
        let definition =
            definition.ok_or_else(|| Unsupported(format!("there is no matcher {token}")))?;
        self.matcher_set(converter, definition, &definition.args())
    }

    /// Converts the matchers in the block of `parent`, or the single matcher in `words`, into a
    /// condition.
    fn matcher_set(
        &mut self,
        converter: &Converter<'_>,
        parent: &Directive,
        words: &[&str],
    ) -> Result<Condition, Unsupported> {
        if let Some((name, args)) = words.split_first() {
            return self.matcher(converter, parent, name, args);
        }
        // Matchers of one kind are alternatives.
        let mut kinds: Vec<(String, Vec<Condition>)> = Vec::new();
        for (n, child) in parent.block.iter().enumerate() {
            let kind = match &*child.name {
                "not" => n.to_string(),
                "query" => format!("query {}", child.first().split('=').next().unwrap_or_default()),
                "header" => format!("header {}", child.first().to_ascii_lowercase()),
                "header_regexp" => {
                    let header = child.args.iter().rev().nth(1).map(|it| it.to_ascii_lowercase());
                    format!("header_regexp {}", header.unwrap_or_default())
                }
                name => name.into(),
            };
            let condition = self.matcher(converter, child, &child.name, &child.args())?;
            match kinds.iter_mut().find(|(its, _)| *its == kind) {
                Some(_) if matches!(&*child.name, "path_regexp" | "header_regexp" | "protocol") => {
                    return unsupported(format!("{} is repeated", child.name));
                }
                Some((_, alternatives)) => alternatives.push(condition),
                None => kinds.push((kind, vec![condition])),
            }
        }
        let mut all: Vec<_> =
            kinds.into_iter().map(|(_, alternatives)| Condition::any(alternatives)).collect();
        // These compare whole branches, so the other conditions must have narrowed the requests down.
        all.sort_by_key(Condition::compares_branches);
        Ok(Condition::All(all))
    }

    fn matcher(
        &mut self,
        converter: &Converter<'_>,
        directive: &Directive,
        name: &str,
        args: &[&str],
    ) -> Result<Condition, Unsupported> {
        match (name, args) {
            ("not", _) => {
                // More spellings would make the negation reject fewer requests.
                let was_guarding = std::mem::take(&mut self.is_guarding);
                let inner = self.matcher_set(converter, directive, args);
                self.is_guarding = was_guarding;
                Ok(inner?.negated_if(true))
            }
            ("path", _) => self.paths(args),
            ("path_regexp", [.., regex]) => {
                let regex = for_path(regex, false, Unit::Char)?;
                self.captures =
                    (self.path == PathChange::Unchanged).then_some(matching(input(PATH), &regex));
                self.on_path(&regex)
            }
            ("method", [_, ..]) => {
                Condition::method(args.iter().map(|it| escape(it)).collect::<Vec<_>>().join("|"))
            }
            ("host", _) => self.hosts(args),
            ("protocol", [scheme @ ("http" | "https")]) => {
                Ok(Condition::Constant(self.address.is_tls == (*scheme == "https")))
            }
            ("protocol", ["grpc"]) => self.on_header("content-type", "application/grpc.*".into()),
            ("header", [name]) if name.starts_with('!') => {
                Ok(self.on_header(&name[1..], ".*".into())?.negated_if(true))
            }
            ("header", [name, value]) => self.on_header(name, wildcards(&self.constant(value)?)),
            ("header_regexp", [.., name, regex]) => self.on_header(name, anchored(regex, false)),
            ("query", [_, ..]) => self.query(args),
            ("remote_ip", [_, ..]) => Ok(Condition::Client(networks(args)?, None)),
            ("client_ip", [_, ..]) => Ok(Condition::Client(networks(args)?, self.trust.clone()?)),
            ("file", _) => self.file_exists(converter, directive, args),
            _ if self.error.is_some()
                && (name == "expression" || name.contains("status_code}")) =>
            {
                let words =
                    [name].into_iter().filter(|it| *it != "expression").chain(args.iter().copied());
                let expression = words.collect::<Vec<_>>().join(" ");
                error_pages::holds(&expression, self.error.unwrap_or_default())
                    .map(Condition::Constant)
            }
            _ => unsupported(format!("the matcher {name} has no counterpart in this form")),
        }
    }

    fn hosts(&self, names: &[&str]) -> Result<Condition, Unsupported> {
        let names: Vec<_> = names.iter().map(|it| it.to_ascii_lowercase()).collect();
        if let Some(other) = names.iter().find(|it| !is_hostname(it)) {
            return unsupported(format!("{other} is no DNS name"));
        }
        let regex = |name: &String| name.split('*').map(escape).collect::<Vec<_>>().join("[^.]+");
        let hosts = PathSet::pattern(names.iter().map(regex).collect::<Vec<_>>().join("|"))?;
        Ok(Condition::Constant(self.address.host.as_ref().is_some_and(|host| hosts.contains(host))))
    }

    fn query(&self, pairs: &[&str]) -> Result<Condition, Unsupported> {
        if self.path.changes_query() {
            return unsupported("it tests a query that is rewritten");
        }
        let pairs = pairs.iter().map(|it| it.split_once('=').unwrap_or((it, "")));
        let all = pairs.map(|(name, value)| Condition::query(name, &self.constant(value)?));
        all.collect::<Result<_, _>>().map(Condition::All)
    }

    fn file_exists(
        &self,
        converter: &Converter<'_>,
        matcher: &Directive,
        args: &[&str],
    ) -> Result<Condition, Unsupported> {
        let (mut root, mut candidates) = (self.root.clone(), args.to_vec());
        for option in &matcher.block {
            match (&*option.name, option.first()) {
                ("root", dir) => root = self.constant(dir)?,
                ("try_files", _) => candidates.extend(option.args()),
                // These only choose among the files that exist.
                (
                    "try_policy",
                    "first_exist" | "smallest_size" | "largest_size" | "most_recently_modified",
                ) => {}
                (name, _) => return unsupported(format!("the option {name} has no counterpart")),
            }
        }
        match converter.file_test((matcher, &root), &candidates, self)? {
            _ if self.path != PathChange::Unchanged => {
                unsupported("it tests a path that is rewritten")
            }
            TryFiles { otherwise: Some(_), .. } => {
                unsupported("a matcher cannot end with a status")
            }
            test => Ok(Condition::FileExists(TryFiles { found: Found::Continue, ..test })),
        }
    }

    /// Builds a condition that matches any of `paths`, case-insensitively as Caddy does.
    fn paths(&self, paths: &[&str]) -> Result<Condition, Unsupported> {
        if let Some(path) = paths.iter().find(|it| it.contains('{')) {
            return unsupported(format!("{path} has a placeholder"));
        }
        if let Some(path) = paths.iter().find(|it| it.contains("//")) {
            return unsupported(format!("{path} has repeated slashes, which count as one"));
        }
        let regexes = paths.iter().map(|it| path_regex(it)).collect::<Result<Vec<_>, _>>()?;
        let on_any = |regexes: &[String]| self.on_path(&format!("(?i:{})", regexes.join("|")));
        let written = match paths {
            ["*" | "/*"] => return Ok(Condition::Constant(true)),
            ["/"] if self.path == PathChange::Unchanged => {
                return PathSet::exact("/").map(Condition::path);
            }
            _ => on_any(&regexes)?,
        };
        // Caddy 2.6 ignores dots and blanks at the end of a path, as Windows does in file names.
        let with_end = regexes.iter().filter(|it| self.is_guarding && !it.ends_with(".*"));
        let dotted: Vec<_> = with_end.map(|regex| format!(r"{regex}(?:\.|%20)+")).collect();
        Ok(if dotted.is_empty() {
            written
        } else {
            Condition::any(vec![written, on_any(&dotted)?])
        })
    }

    /// Whether all paths of `matcher` have lost their first slash with a stripped prefix, as
    /// `/v1admin` has with `/v1`.
    pub(super) fn lacks_first_slash(&self, matcher: &Matcher) -> bool {
        let PathChange::Prefix { from, to } = &self.path else { return false };
        let glued = PathSet::pattern(format!("(?i:{})[^/].*", literal(from)));
        to.is_empty() && glued.is_ok_and(|glued| matcher.path.is_subset(&glued))
    }

    /// Builds a condition that tests the current request path against `regex`.
    pub(super) fn on_path(&self, regex: &str) -> Result<Condition, Unsupported> {
        let original = |regex: String| PathSet::pattern(regex).map(Condition::path);
        match &self.path {
            change @ PathChange::Constant(_) => Condition::path_after(change, regex),
            _ if self.is_path_unknown => unsupported("it tests a path that may be rewritten"),
            PathChange::Prefix { from, to } if to.is_empty() && !has_start_anchor(regex) => {
                // Caddy's matchers see the rest of `/v1admin` as `admin`, but the backend gets `/admin`.
                let mut glued =
                    if self.is_guarding { without_first_slash(regex) } else { Vec::new() };
                glued.retain(|it| {
                    PathSet::pattern(it.clone()).is_ok_and(|it| !it.overlaps(&PathSet::all()))
                });
                let glued = (!glued.is_empty()).then(|| glued.join("|"));
                let suffixes = [regex].into_iter().chain(glued.as_deref());
                let paths =
                    suffixes.map(|rest| original(format!("(?i:{})(?:{rest})", literal(from))));
                paths.collect::<Result<_, _>>().map(Condition::any)
            }
            PathChange::StripSuffix(suffix) if !has_end_anchor(regex) => {
                original(format!("(?:{regex}){suffix}"))
            }
            change => Condition::path_after(change, regex),
        }
    }

    /// Builds a condition that tests a request header, as earlier directives have left it.
    fn on_header(&self, name: &str, regex: String) -> Result<Condition, Unsupported> {
        let is_copied = |auth: &Auth| matches!(auth, Auth::Forward(it) if it.response_headers.iter().any(|it| it.eq_ignore_ascii_case(name)));
        let headers = &self.action.request_headers;
        if self.action.auth.iter().any(is_copied)
            || headers.rules.iter().any(|it| it.name.eq_ignore_ascii_case(name))
        {
            return unsupported(format!("it tests {name}, which an earlier directive sets"));
        }
        match headers.changes.iter().find(|it| it.name().eq_ignore_ascii_case(name)) {
            None => Condition::has_header(name, regex),
            Some(HeaderChange::Remove(_)) => Ok(Condition::Constant(false)),
            Some(_) => unsupported(format!("it tests {name}, which request_header has changed")),
        }
    }
}
