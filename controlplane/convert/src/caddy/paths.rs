//! Converts the directives of a Caddyfile that redirect a request or change its path.

use super::directives::{State, split_matcher};
use crate::encoded::{Unit, literal, rewritten};
use crate::model::Handler;
use crate::path_change::{PathChange, Redirect};
use crate::path_set::{encode, escape};
use crate::regex::{group_names, simplified};
use crate::report::{Directive, Unsupported, unsupported};
use crate::text::{PATH, Part, SEARCH, Template};

pub(super) fn redirect(args: &[&str], state: &State<'_>) -> Result<Handler, Unsupported> {
    let (target, status) = match *args {
        [target] | [target, "temporary"] => (target, 302),
        [target, "permanent"] => (target, 301),
        [target, status] => (target, status.parse().unwrap_or(0)),
        _ => return unsupported("wrong number of arguments"),
    };
    Redirect::new(status, state.value(target)?, false).map(Handler::Redirect)
}

/// Whether a directive depends on the current path or query, apart from its matcher.
pub(super) fn reads_target(directive: &Directive) -> bool {
    let placeholders =
        ["{path", "{uri", "{query", "{?query", "{http.request.uri", "{re.", "{http.regexp."];
    directive.name == "forward_auth"
        || directive.any_argument(&|argument| placeholders.iter().any(|it| argument.contains(it)))
}

/// The rewrite of a directive that changes the path. `None` for other directives.
pub(super) fn path_change(
    directive: &Directive,
    state: &State<'_>,
) -> Option<Result<PathChange, Unsupported>> {
    let (token, args) = split_matcher(directive);
    Some(match (&*directive.name, &args[..]) {
        ("handle_path", _) => {
            let from = encode(token.trim_end_matches('*').trim_end_matches('/'));
            Ok(PathChange::Prefix { from, to: String::new() })
        }
        ("uri", _) => uri_change(&args),
        ("rewrite", [target]) if target.contains('#') => unsupported("the target has a fragment"),
        ("rewrite", [target]) => state.text(target).and_then(|mut text| {
            // A target without a path or without a query keeps that of the request.
            if target.starts_with('?') {
                text.template.0.insert(0, PATH);
            }
            PathChange::to(&text, !target.contains('?') && !text.parts().contains(&SEARCH))
        }),
        ("rewrite", _) => unsupported("wrong number of arguments"),
        ("reverse_proxy", _) => return path_change(directive.children("rewrite").last()?, state),
        _ => return None,
    })
}

impl State<'_> {
    pub(super) fn change_path(&mut self, change: PathChange) -> Result<(), Unsupported> {
        match &change {
            PathChange::Constant(path) => {
                self.directories.push(escape(&encode(path.trim_end_matches('/'))))
            }
            PathChange::Pattern { target, .. }
                if !matches!(target.0.last(), Some(Part::Group(_))) =>
            {
                self.directories.push(".*".into());
            }
            _ => {}
        }
        let both = self.path.then(change);
        self.path = both.ok_or_else(|| Unsupported("the path is already rewritten".into()))?;
        self.mapped.retain(|(_, value)| !value.uses_target());
        (self.is_rewritten, self.captures) = (true, None);
        Ok(())
    }
}

/// Parses a replacement in the syntax of Go, whose groups are those of `regex`.
pub(super) fn replacement(
    text: &str,
    regex: &str,
    literal: impl Fn(&str) -> Result<Template, Unsupported>,
) -> Result<Template, Unsupported> {
    let (mut pieces, groups) = (text.split('$'), group_names(regex));
    let mut parts = literal(pieces.next().unwrap_or_default())?.0;
    for piece in pieces {
        let end =
            piece.find(|it: char| !it.is_ascii_alphanumeric() && it != '_').unwrap_or(piece.len());
        let in_braces = piece.strip_prefix('{').and_then(|it| it.split_once('}'));
        let (name, rest) = in_braces.unwrap_or(piece.split_at(end));
        let group = groups.iter().find(|(own, _)| own == name).map(|(_, number)| *number);
        let group = group.or((name == "0").then_some(0));
        parts.push(Part::Group(group.ok_or_else(|| Unsupported(format!("${name} is no group")))?));
        parts.extend(literal(rest)?.0);
    }
    Ok(parts.into_iter().collect())
}

fn uri_change(args: &[&str]) -> Result<PathChange, Unsupported> {
    let pattern = |pattern, target| Ok(PathChange::Pattern { pattern, target, keeps_query: true });
    let is_plain = !args.concat().contains(['{', '?']);
    match *args {
        ["strip_prefix", prefix] if is_plain => Ok(PathChange::Prefix {
            from: encode(&format!("/{}", prefix.trim_matches('/'))),
            to: String::new(),
        }),
        ["strip_suffix", suffix] if is_plain => {
            Ok(PathChange::StripSuffix(format!("(?i:{})", literal(&encode(suffix)))))
        }
        ["replace", old, new] if is_plain => {
            Ok(PathChange::ReplaceAll { old: old.into(), new: new.into() })
        }
        ["replace", old, new, "1"] if is_plain => {
            pattern(escape(&encode(old)), Template::literal(new))
        }
        ["path_regexp", regex, text] if regex.starts_with('^') || regex.ends_with('$') => {
            let target = replacement(text, regex, |text| match text.contains(['{', '?']) {
                true => unsupported("its replacement has a placeholder or a query"),
                false => Ok(Template::literal(text)),
            })?;
            pattern(rewritten(&simplified(regex), Unit::Char, true)?, target)
        }
        _ => unsupported("this change of the URI has no counterpart"),
    }
}
