//! Converts the directives of a Caddyfile that redirect a request or change its path.

use super::directives::State;
use crate::encoded::{Unit, literal, translate};
use crate::model::{Handler, PathChange, Piece, Text};
use crate::path_set::{encode, escape};
use crate::regex::group_number;
use crate::report::{Unsupported, unsupported};

pub(super) fn redirect(args: &[&str], state: &State<'_>) -> Result<Handler, Unsupported> {
    let (target, status) = match *args {
        [target] | [target, "temporary"] => (target, 302),
        [target, "permanent"] => (target, 301),
        [target, status] => (target, status.parse().unwrap_or(0)),
        _ => return unsupported("wrong number of arguments"),
    };
    let target = state.text(target)?;
    let uses_path = target.0.iter().any(|it| matches!(it, Piece::Path | Piece::Capture(_)));
    match &state.action.path {
        PathChange::Prefix { from, to }
            if to.is_empty() && uses_path && state.captures.is_none() =>
        {
            let target = target
                .0
                .into_iter()
                .map(|it| if it == Piece::Path { Piece::Capture(1) } else { it })
                .collect();
            Handler::Redirect {
                status,
                target,
                pattern: Some(format!("(?i:{})(.*)", literal(from))),
            }
            .checked()
        }
        path if uses_path && *path != PathChange::Unchanged => {
            unsupported("it uses a path that is already rewritten")
        }
        _ => Handler::Redirect { status, target, pattern: state.captures.clone() }.checked(),
    }
}

pub(super) fn uri_change(args: &[&str]) -> Result<PathChange, Unsupported> {
    let between =
        |text: &str| Text(vec![Piece::Capture(1), Piece::Literal(text.into()), Piece::Capture(2)]);
    match *args {
        ["strip_prefix", prefix] => Ok(PathChange::Prefix {
            from: encode(&format!("/{}", prefix.trim_matches('/'))),
            to: String::new(),
        }),
        ["strip_suffix", suffix] => Ok(PathChange::Pattern(
            format!("(.*)(?i:{})", literal(&encode(suffix))),
            Text(vec![Piece::Capture(1)]),
        )),
        ["replace", old, new] if !args.concat().contains(['{', '?']) => {
            Ok(PathChange::ReplaceAll { first: Box::default(), old: old.into(), new: new.into() })
        }
        ["replace", old, new, "1"] if !args.concat().contains(['{', '?']) => {
            Ok(PathChange::Pattern(format!("(.*?){}(.*)", escape(old)), between(new)))
        }
        ["path_regexp", regex, replacement] if regex.starts_with('^') => {
            let mut parts = replacement.split('$');
            let mut pieces = vec![Piece::Literal(parts.next().unwrap_or_default().into())];
            for part in parts {
                let (number, rest) = part
                    .strip_prefix('{')
                    .and_then(|it| it.split_once('}'))
                    .or(part.split_at_checked(1))
                    .unwrap_or_default();
                pieces.extend([
                    Piece::Capture(
                        number.parse().or_else(|_| unsupported("groups must have numbers"))?,
                    ),
                    Piece::Literal(rest.into()),
                ]);
            }
            // The rest of the path, after the match, stays.
            let pattern = translate(&format!("(?:{})(?<rest>.*)", &regex[1..]), Unit::Char)?;
            pieces.extend(group_number(&pattern, "rest").map(Piece::Capture));
            Ok(PathChange::Pattern(pattern, pieces.into_iter().collect()))
        }
        _ => unsupported("this change of the URI has no counterpart"),
    }
}

/// Converts `try_files` by recording the fallback file for requests whose file does not exist.
pub(super) fn try_files(args: &[&str], state: &mut State<'_>) -> Result<(), Unsupported> {
    let is_own = |it: &&str| {
        matches!(*it, "{path}" | "{path}/" | "{path}/index.html" | "{uri}" | "{uri}/" | "=404")
    };
    let (constant, others): (Vec<&str>, Vec<&str>) =
        args.iter().filter(|it| !is_own(it)).partition(|it| !it.contains(['{', '=', '?']));
    let file = constant.first().map(|it| format!("/{}", it.trim_start_matches('/')));
    match file {
        Some(file) if !args.first().is_some_and(is_own) && others.is_empty() => {
            state.change_path(PathChange::Constant(file))?
        }
        file => {
            state.skips_directories = file.is_some() && !args.iter().any(|it| it.contains("}/"));
            state.fallback = file;
        }
    }
    others.first().map_or(Ok(()), |other| unsupported(format!("{other} is not tried")))
}
