//! Converts `map`: lists the values that an argument can have, each with its conditions.

use routing::route::rewrite::{CapturePattern, SearchCache};

use super::scope::{Scope, variables_in};
use crate::encoded::Unit;
use crate::path_set::escape;
use crate::received::first_argument;
use crate::regex::{anchored, for_path, simplified, split_leading_lookahead};
use crate::report::{Directive, Unsupported, unsupported};
use crate::text::{
    Choice, Input, PATH, Part, QUERY, Test, Text, Variable, When, found_in, input, matching,
};

/// Maximum number of alternatives for one argument.
const MAX_CASES: usize = 1_000;
/// Maximum depth of maps that use other maps. Stops a map that uses itself.
const MAX_DEPTH: usize = 20;

/// Scopes in which maps have their values, each with its conditions. The last one has none.
pub(super) type Bindings<'a> = Vec<(Vec<When>, Scope<'a>)>;

/// An entry of a map: its conditions, the scope with their groups, and its value.
type Entry<'a> = (Vec<When>, Scope<'a>, &'a str);

/// A key of a map.
enum Key {
    /// A text, in upper or lower case.
    Text(String),
    /// A regex to search for, and one that must not be found.
    Pattern(String, Option<String>),
}

impl<'a> Scope<'a> {
    /// The first map that gives a variable of `argument`, and that has no value in this scope yet.
    pub(super) fn open_map(&self, argument: &str) -> Option<&'a Directive> {
        variables_in(argument).filter(|name| !self.variables.contains_key(*name)).find_map(|name| {
            let defines = |map: &&Directive| {
                map.args.get(1).and_then(|it| it.strip_prefix('$')) == Some(name)
            };
            self.levels[0].children("map").filter(defines).last()
        })
    }

    /// The values that an argument can have.
    pub(super) fn choice(&self, argument: &str) -> Result<Choice, Unsupported> {
        let all = self.bindings(argument)?.into_iter();
        all.map(|(when, scope)| Ok((when, scope.text(argument)?))).collect()
    }

    /// The alternatives for the maps in `argument`.
    pub(super) fn bindings(&self, argument: &str) -> Result<Bindings<'a>, Unsupported> {
        self.bind(argument, &[], 0)
    }

    /// Like [`Self::bindings`], after the conditions `outer`.
    fn bind(
        &self,
        argument: &str,
        outer: &[When],
        depth: usize,
    ) -> Result<Bindings<'a>, Unsupported> {
        let Some(map) = self.open_map(argument) else {
            return Ok(vec![(outer.into(), self.clone())]);
        };
        if depth > MAX_DEPTH {
            return unsupported("its maps use one another in a loop");
        }
        let (mut all, name) = (Vec::new(), &map.args[1][1..]);
        for (when, scope) in self.bind(map.first(), outer, depth + 1)? {
            for (own, with_groups, value) in scope.entries(map)? {
                for (when, inner) in
                    with_groups.bind(value, &[when.clone(), own].concat(), depth + 1)?
                {
                    let mut bound = scope.clone();
                    bound.variables.insert(name.into(), inner.text(value));
                    all.extend(bound.bind(argument, &when, depth + 1)?);
                    if all.len() > MAX_CASES {
                        return unsupported(format!("its maps have more than {MAX_CASES} cases"));
                    }
                }
            }
        }
        Ok(all)
    }

    /// The entries of a map in the order in which nginx tries them.
    fn entries(&self, map: &'a Directive) -> Result<Vec<Entry<'a>>, Unsupported> {
        let (source, mut all) = (self.text_for_site(map.first())?, Vec::new());
        for (key, value) in keys(map)? {
            let mut scope = self.clone();
            if let Some(text) = source.constant() {
                if scope.test_constant(&key, text)? {
                    return Ok(vec![(Vec::new(), scope, value)]);
                }
                continue;
            }
            let when = conditions(&key, source_input(&source)?)?;
            if let Some(last @ When { test: Test::Pattern(regex), .. }) = when.last() {
                scope.set_groups(regex, |number| Text::group(number, last));
            }
            all.push((when, scope, value));
        }
        let default = map.children("default").last().map_or("", Directive::first);
        all.push((Vec::new(), self.clone(), default));
        Ok(all)
    }

    fn test_constant(&mut self, key: &Key, text: &str) -> Result<bool, Unsupported> {
        match key {
            Key::Text(own) => Ok(own.eq_ignore_ascii_case(text)),
            Key::Pattern(_, Some(excluded)) if self.clone().match_constant(excluded, text)? => {
                Ok(false)
            }
            Key::Pattern(regex, _) => self.match_constant(regex, text),
        }
    }

    /// Searches a known text for `regex`, and makes the groups of a match available.
    pub(super) fn match_constant(&mut self, regex: &str, text: &str) -> Result<bool, Unsupported> {
        let pattern =
            CapturePattern::new(regex).or_else(|it| unsupported(format!("{regex} is {it}")))?;
        let found = pattern.find(text.as_bytes(), &mut SearchCache::default());
        if let Some(groups) = &found {
            self.set_groups(regex, |n| {
                Text::literal(text.get(groups.range(n)).unwrap_or_default())
            });
        }
        Ok(found.is_some())
    }
}

/// The input of conditions that test `source`.
pub(super) fn source_input(source: &Text) -> Result<Input, Unsupported> {
    match (source.parts(), &source.source) {
        ([Part::Group(0)], Some(whole)) => Ok(whole.input.clone()),
        ([Part::Variable(Variable::Header(name))], _) => Ok(Input::Header(name.clone())),
        _ => source.clone().plain().map(Input::Text),
    }
}

fn conditions(key: &Key, source: Input) -> Result<Vec<When>, Unsupported> {
    // nginx tests the decoded path.
    let is_path = source == input(PATH);
    let found = |regex: &str| match is_path {
        true => found_in(source.clone(), format!("^(?:{})$", for_path(regex, false, Unit::Byte)?)),
        false => found_in(source.clone(), regex.into()),
    };
    // A template decodes a parameter, and needs the exact case of its name.
    if let (Key::Text(text), Input::Text(template)) = (key, &source)
        && let [Part::Variable(Variable::QueryParameter(name))] = &template.0[..]
        && !text.is_empty()
        && !text.contains('&')
    {
        return Ok(vec![found_in(input(QUERY), format!("(?i)^{}$", first_argument(name, text)))?]);
    }
    Ok(match key {
        Key::Text(text)
            if is_path
                && text
                    .contains(|it: char| !it.is_ascii_alphanumeric() && !"/-._~".contains(it)) =>
        {
            vec![found(&format!("(?i)^{}$", escape(text)))?]
        }
        Key::Text(text) => {
            vec![When { input: source, test: Test::Equals(text.clone()), is_negated: false }]
        }
        Key::Pattern(regex, excluded) => {
            let mut all = Vec::new();
            if let Some(excluded) = excluded {
                all.push(When { is_negated: true, ..found(excluded)? });
            }
            // nginx tries no regex on an empty value.
            let own = found(regex)?;
            if matches_empty(regex) {
                all.push(matching(source, ".+"));
            }
            all.push(own);
            all
        }
    })
}

fn matches_empty(regex: &str) -> bool {
    CapturePattern::new(regex).is_ok_and(|it| it.find(b"", &mut SearchCache::default()).is_some())
}

/// The keys of a map in the order in which nginx tries them, each with its value.
fn keys(map: &Directive) -> Result<Vec<(Key, &str)>, Unsupported> {
    let has_hostnames = map.children("hostnames").any(|it| it.args.is_empty());
    let mut all = Vec::new();
    for entry in map.block.iter().filter(|it| it.name != "default" && !it.args.is_empty()) {
        let (name, length) = (entry.name.as_str(), -(entry.name.len() as isize));
        let host = |start: &str, rest: &str, end: &str| {
            Key::Pattern(format!("(?i)^{start}{}{end}$", escape(rest)), None)
        };
        let (rank, key) = match name.strip_prefix('~') {
            _ if name == "include" => {
                return unsupported(format!("{} cannot be read", entry.first()));
            }
            Some(regex) => ((3, 0), pattern(regex)),
            None if has_hostnames && name.starts_with("*.") => {
                ((1, length), host(".+", &name[1..], ""))
            }
            None if has_hostnames && name.starts_with('.') => {
                ((1, length - 1), host(r"(?:.+\.)?", &name[1..], ""))
            }
            None if has_hostnames && name.ends_with(".*") => {
                ((2, length), host("", &name[..name.len() - 1], ".+"))
            }
            None => ((0, 0), Key::Text(name.strip_prefix('\\').unwrap_or(name).into())),
        };
        all.push((rank, key, entry.first()));
    }
    all.sort_by_key(|(rank, ..)| *rank);
    Ok(all.into_iter().map(|(_, key, value)| (key, value)).collect())
}

/// Parses the key after its `~`. A negative lookahead at its start becomes a regex of its own.
fn pattern(key: &str) -> Key {
    let (flags, regex) = key.strip_prefix('*').map_or(("", key), |rest| ("(?i)", rest));
    let regex = simplified(regex);
    match split_leading_lookahead(&regex) {
        Some((excluded, rest)) => {
            Key::Pattern(format!("{flags}^{rest}"), Some(format!("{flags}^(?:{excluded})")))
        }
        None if regex.contains("(?!") => {
            Key::Pattern(format!("^(?:{})$", anchored(&regex, !flags.is_empty())), None)
        }
        None => Key::Pattern(format!("{flags}{regex}"), None),
    }
}
