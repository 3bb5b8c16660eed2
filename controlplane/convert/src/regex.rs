//! Translates the regular expressions of nginx (PCRE) and Caddy (RE2), which may match anywhere in
//! a text, into route regexes, which must match the whole text.

use super::encoded::{Unit, translate};
use super::path_set::escape;
use super::report::Unsupported;

/// Converts the unanchored `regex` into an equivalent that matches the whole text. Capture groups
/// keep their numbers.
pub(super) fn anchored(regex: &str, ignore_case: bool) -> String {
    let (regex, ignore_case) =
        regex.strip_prefix("(?i)").map_or((regex, ignore_case), |rest| (rest, true));
    let regex = without_final_lookahead(&simplified(regex));
    let whole = match has_alternatives(&regex) {
        true => format!(".*?(?:{regex}).*"),
        false => {
            let start = regex.strip_prefix('^').map_or_else(|| format!(".*?{regex}"), String::from);
            match start.strip_suffix('$').filter(|rest| !rest.ends_with('\\')) {
                Some(whole) => whole.into(),
                None if start.ends_with(".*") && !start.ends_with(r"\.*") => start,
                None => start + ".*",
            }
        }
    };
    if ignore_case { format!("(?i:{whole})") } else { whole }
}

/// Converts the unanchored `regex` for decoded paths into a route regex.
pub(super) fn for_path(regex: &str, ignore_case: bool, unit: Unit) -> Result<String, Unsupported> {
    translate(&anchored(regex, ignore_case), unit)
}

/// Converts a regex for a whole host name into one for the Host header, which may have a port.
pub(super) fn for_host_header(regex: &str) -> String {
    const PORT: &str = r"\.?(?::[0-9]+)?";
    let mut widened = regex.to_owned();
    for (at, ..) in structure(regex).into_iter().rev().filter(|(_, c, _)| *c == '$') {
        widened.insert_str(at, PORT);
    }
    format!("(?i:{widened}){PORT}")
}

/// Whether `regex` tests for the start of the text, so that nothing can be put before it.
pub(super) fn has_start_anchor(regex: &str) -> bool {
    structure(regex).iter().any(|(_, c, _)| *c == '^') || regex.contains(r"\A")
}

/// Whether `regex` tests for the end of the text, so that nothing can be put after it.
pub(super) fn has_end_anchor(regex: &str) -> bool {
    structure(regex).iter().any(|(_, c, _)| *c == '$') || regex.contains(r"\z")
}

/// The alternatives of `regex` that begin with a slash, each without it.
pub(super) fn without_first_slash(regex: &str) -> Vec<String> {
    let shortened = |part: &String| {
        let (open, rest) = part.strip_prefix("(?i:").map_or(("", &**part), |rest| ("(?i:", rest));
        Some(format!("{open}{}", rest.strip_prefix('/')?))
    };
    alternatives(regex).iter().filter_map(shortened).collect()
}

/// The characters of `regex` outside character classes and escapes, each with its position and its
/// group nesting depth.
fn structure(regex: &str) -> Vec<(usize, char, usize)> {
    let (mut found, mut chars) = (Vec::new(), regex.char_indices());
    let (mut depth, mut in_class) = (0_usize, false);
    while let Some((at, c)) = chars.next() {
        match c {
            '\\' => drop(chars.next()),
            '[' => in_class = true,
            ']' if in_class => in_class = false,
            _ if in_class => {}
            _ => {
                depth = depth.saturating_sub((c == ')').into());
                found.push((at, c, depth));
                depth += usize::from(c == '(');
            }
        }
    }
    found
}

fn has_alternatives(regex: &str) -> bool {
    structure(regex).iter().any(|(_, c, depth)| (*c, *depth) == ('|', 0))
}

/// The alternatives of `a|b`, `(?:a|b)` or `(?i:a|b)`, each as an expression of its own.
pub(super) fn alternatives(regex: &str) -> Vec<String> {
    let outermost = structure(regex).into_iter().filter(|(_, _, depth)| *depth == 0).count();
    let wrapped = ["(?:", "(?i:"]
        .into_iter()
        .filter(|_| outermost == 2)
        .find_map(|open| Some((open, regex.strip_circumfix(open, ')')?)));
    let (open, inner) = wrapped.unwrap_or(("", regex));
    let bars = structure(inner).into_iter().filter(|(_, c, depth)| (*c, *depth) == ('|', 0));
    let (mut parts, mut start) = (Vec::new(), 0);
    for end in bars.map(|(at, ..)| at).chain([inner.len()]) {
        let part = &inner[start..end];
        parts.push(if open == "(?i:" { format!("{open}{part})") } else { part.into() });
        start = end + 1;
    }
    parts
}

/// Removes PCRE-only escapes.
pub(super) fn simplified(regex: &str) -> String {
    let (mut out, mut chars) = (String::new(), regex.chars());
    while let Some(c) = chars.next() {
        match (c, if c == '\\' { chars.next() } else { None }) {
            (_, Some(next)) if "/_<>'\"=:,;@!%~".contains(next) => out.push(next),
            (_, Some(next)) => out.extend([c, next]),
            _ => out.push(c),
        }
    }
    out
}

/// Rewrites a trailing negative lookahead of literal words, as in `/\.(?!well-known).*`, into an
/// equivalent regex without lookahead.
fn without_final_lookahead(regex: &str) -> String {
    let expanded = || {
        let (before, rest) = regex.split_once("(?!")?;
        let (words, after) = rest.split_once(')')?;
        let words = words.replace(r"\.", "\0");
        let is_literal = words.is_ascii() && !words.contains(|c| r"\.+*?([{^$".contains(c));
        let words = words.replace('\0', ".");
        let words: Vec<&str> = words.split('|').collect();
        (is_literal && matches!(after, "" | ".*" | ".*$") && !words.contains(&"")).then(|| {
            let (diverging, shorter) = not_beginning_with(&words);
            format!("{before}(?:{diverging}.*|{shorter})$")
        })
    };
    expanded().unwrap_or_else(|| regex.into())
}

/// Returns two regexes for texts that start with none of `words` (non-empty ASCII): one for
/// prefixes that diverge from every word, and one for texts that end before a word is complete.
fn not_beginning_with(words: &[&str]) -> (String, String) {
    let mut firsts: Vec<&str> = words.iter().map(|word| &word[..1]).collect();
    firsts.sort_unstable();
    firsts.dedup();
    let mut diverging = format!("[^{}]", escape(&firsts.concat()).replace('-', r"\-"));
    let mut shorter = String::new();
    for first in firsts {
        let rests: Vec<&str> = words.iter().filter_map(|word| word.strip_prefix(first)).collect();
        if !rests.contains(&"") {
            let (first, rest) = (escape(first), not_beginning_with(&rests));
            diverging += &format!("|{first}{}", rest.0);
            shorter += &format!("{first}{}|", rest.1);
        }
    }
    (format!("(?:{diverging})"), format!("(?:{shorter})"))
}

/// Splits `^(?!EXCLUDED)REST` into its two parts. `None` for other forms, and if both have
/// groups, whose numbers would change.
pub(super) fn split_leading_lookahead(regex: &str) -> Option<(&str, &str)> {
    let inner = regex.strip_prefix("^(?!").filter(|_| !has_alternatives(regex))?;
    let (end, ..) = structure(regex).into_iter().find(|(_, c, depth)| (*c, *depth) == (')', 0))?;
    let (excluded, rest) = (&inner[..end - "^(?!".len()], &regex[end + 1..]);
    (groups(excluded).count() == 0 || groups(rest).count() == 0).then_some((excluded, rest))
}

/// Makes each slash outside a class also match `//` and `%2F`.
pub(super) fn with_slash_aliases(regex: &str) -> String {
    let mut widened = regex.to_owned();
    for (at, ..) in structure(regex).into_iter().rev().filter(|(_, c, _)| *c == '/') {
        let is_repeated = regex[at + 1..].starts_with(['?', '*', '+', '{']);
        widened.replace_range(at..=at, if is_repeated { "(?:(?:/|%2F)+)" } else { "(?:/|%2F)+" });
    }
    widened
}

/// Removes the lookarounds from a regex, which yields a regex that matches a superset.
pub(super) fn without_lookarounds(regex: &str) -> String {
    let is_lookaround =
        |at: usize| ["(?!", "(?=", "(?<!", "(?<="].iter().any(|it| regex[at..].starts_with(it));
    let all = structure(regex);
    let span = all.iter().find(|(at, ..)| is_lookaround(*at)).and_then(|(start, _, depth)| {
        let (end, ..) = all.iter().find(|(at, c, its)| at > start && *c == ')' && its == depth)?;
        Some((*start, *end))
    });
    match span {
        Some((start, end)) => without_lookarounds(&[&regex[..start], &regex[end + 1..]].concat()),
        None => regex.into(),
    }
}

/// The name of each capture group in `regex`; an empty string for an unnamed group.
fn groups(regex: &str) -> impl Iterator<Item = &str> {
    let starts =
        structure(regex).into_iter().filter(|(_, c, _)| *c == '(').map(|(at, ..)| &regex[at + 1..]);
    starts.filter_map(|group| match group.strip_prefix('?') {
        Some(special) => {
            Some(special.trim_start_matches('P').strip_prefix('<')?.split_once('>')?.0)
        }
        None => Some(""),
    })
}

/// The numbers and names of the capture groups in `regex`, each with the group's number.
pub(super) fn group_names(regex: &str) -> Vec<(String, u8)> {
    let names = groups(regex).zip(1..=u8::MAX);
    let both =
        names.flat_map(|(name, number)| [(number.to_string(), number), (name.into(), number)]);
    both.filter(|(name, _)| !name.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::path_set::PathSet;

    #[test]
    fn translated_expressions_match_the_same_paths() {
        for (regex, yes, no) in [
            (r"\.(css|js)$", "/a/b.js", "/a.json"),
            (r"^\/api", "/apis/x", "/x/api"),
            (r"^/a$|\.txt", "/b.txt/c", "/a/b"),
            (r"(?i)^/Admin$", "/aDMIN", "/admin/"),
            (r"/\.(?!well-known).*", "/a/.well", "/.well-known/x"),
            (r"^/(?!api/|assets)", "/api", "/assets2"),
            ("^/caf\u{e9}$", "/caf%C3%A9", "/cafe"),
            (r"^/a\s+b\+$", "/a%20%09b%2B", "/a20b+"),
            (r"^/a.b\S$", "/a%20b%7B", "/a%20b%20"),
            (r"^/[^<%]+$", "/a%3E", "/a%3C"),
            (r"[0-9]$", "/a%200", "/a%20"),
            (r"\bsecret\b", "/a%20secret", "/asecret"),
        ] {
            let set = PathSet::pattern(for_path(regex, false, Unit::Byte).unwrap()).unwrap();
            assert!(set.contains(yes) && !set.contains(no), "{}", set.regex);
        }
    }

    #[test]
    fn groups_are_found() {
        assert_eq!(without_lookarounds(r"^/(?!(a|b)/)x(?<!\))y"), "^/xy");
        let names = group_names(r"(a)(?:b)[(](?P<x>c)(?<rest>.*)");
        assert_eq!(names.last(), Some(&("rest".into(), 3)));
    }
}
