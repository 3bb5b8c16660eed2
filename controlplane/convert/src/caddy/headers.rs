//! Converts `header`, `request_header`, `header_up`, `header_down` and `map`.

use routing::config::header_rules::HeaderAction;

use super::Converter;
use super::directives::{State, Step, split_matcher};
use super::paths::replacement;
use crate::headers::rule;
use crate::model::{HeaderChange, Headers, Matcher, Rule};
use crate::path_set::escape;
use crate::report::{Directive, Unsupported, unsupported};
use crate::text::{Input, Part, Test, Text, Variable, When, found_in};

/// Whether a line removes request headers by a wildcard. The backend may trust these, and they
/// cannot be removed, so the requests are denied.
pub(super) fn removes_by_wildcard(words: &[&str]) -> bool {
    matches!(words, [name] if name.starts_with('-') && name.contains('*'))
}

/// Adds the changes of `header` directives to those of `header_down`. The headers named in `early`
/// were set before the backend's, and precede them.
pub(super) fn add_site_headers(
    headers: &mut Headers,
    site: Headers,
    early: &[String],
) -> Result<(), Unsupported> {
    // Each line goes before those that are there already, so the last one must come first.
    let mut prepended = Vec::new();
    for change in site.changes {
        match change.value().filter(|_| early.contains(&change.name().to_lowercase())) {
            Some(value) => {
                let choice = vec![(Vec::new(), Text { template: value.clone(), source: None })];
                prepended.insert(0, rule(change.name(), HeaderAction::Prepend, &[], choice));
            }
            None => headers.change_response(change)?,
        }
    }
    headers.rules.extend(prepended.into_iter().chain(site.rules));
    Ok(())
}

impl State<'_> {
    /// Parses a line that sets or removes a request header. An empty value removes it.
    pub(super) fn request_header_line(
        &self,
        words: &[impl AsRef<str>],
    ) -> Result<(String, Text), Unsupported> {
        match words.iter().map(AsRef::as_ref).collect::<Vec<_>>()[..] {
            [name] if name.starts_with('-') && !name.contains('*') => {
                Ok((name[1..].into(), Text::default()))
            }
            [name, value] if !name.starts_with(['-', '?', '+']) => {
                Ok((name.trim_end_matches(':').into(), self.value(value)?))
            }
            _ => unsupported("a request header can only be set or removed by its name"),
        }
    }

    pub(super) fn request_header(&mut self, words: &[impl AsRef<str>]) -> Result<(), Unsupported> {
        match (self.request_header_line(words), words) {
            (Ok((name, value)), _) => {
                self.action.request_headers.set_in_request(&name, Ok(vec![(Vec::new(), value)]))
            }
            // The backend may trust the header, so the client's is removed.
            (Err(reason), [name, _]) if !name.as_ref().starts_with(['-', '?', '+']) => {
                let name = name.as_ref().trim_end_matches(':');
                self.action
                    .request_headers
                    .set_in_request(name, Err(reason.clone()))
                    .and(Err(reason))
            }
            (Err(reason), _) => Err(reason),
        }
    }

    /// Applies one line of Caddy's `header` directive. With `is_deferred`, the change also applies
    /// to the headers that a backend sends.
    pub(super) fn response_header(
        &mut self,
        words: &[impl AsRef<str>],
        is_deferred: bool,
    ) -> Result<(), Unsupported> {
        let words: Vec<_> = words.iter().map(AsRef::as_ref).collect();
        let [field, values @ ..] = &words[..] else {
            return unsupported("wrong number of arguments");
        };
        let name = field.trim_start_matches(['+', '-', '?', '>']).trim_end_matches(':');
        let own = || Input::ResponseHeader(name.into());
        let (action, when, text) = match (field.chars().next(), values) {
            _ if *field == "match" => return unsupported("the headers apply to all responses"),
            (Some('-'), []) if !name.contains('*') => {
                return self
                    .action
                    .response_headers
                    .change_response(HeaderChange::Remove(name.into()));
            }
            (Some('-'), _) | (_, [] | [_, _, _, ..]) => {
                return unsupported("a header can only be changed by its name");
            }
            (Some('?'), [value]) => {
                let is_missing =
                    When { input: own(), test: Test::Equals(String::new()), is_negated: false };
                (HeaderAction::Set, vec![is_missing], self.value(value)?)
            }
            (Some('+'), [value]) => (HeaderAction::Add, Vec::new(), self.value(value)?),
            (_, [value]) => (HeaderAction::Set, Vec::new(), self.value(value)?),
            (_, [regex, text]) if is_deferred => {
                let template = replacement(text, regex, |it| self.value(it)?.plain())?;
                let source = Some(found_in(own(), self.constant(regex)?)?);
                (HeaderAction::Replace, Vec::new(), Text { template, source })
            }
            _ => return unsupported("a replacement needs defer"),
        };
        let is_changed = |it: &HeaderChange| it.name().eq_ignore_ascii_case(name);
        let is_first = !self.action.response_headers.changes.iter().any(is_changed);
        if when.is_empty()
            && (action == HeaderAction::Set || action == HeaderAction::Add && is_first)
        {
            self.early_headers.retain(|it| !it.eq_ignore_ascii_case(name));
            self.early_headers.extend((!is_deferred).then(|| name.to_ascii_lowercase()));
        }
        let headers = &mut self.action.response_headers;
        match action {
            _ if !when.is_empty() || text.source.is_some() => {
                headers.add_response_rule(rule(name, action, &[], vec![(when, text)]))
            }
            HeaderAction::Add => {
                headers.change_response(HeaderChange::Add(name.into(), text.template))
            }
            _ => headers.change_response(HeaderChange::Set(name.into(), text.template)),
        }
    }

    /// The alternatives of a `map`, each with its conditions and its values. The last has none.
    fn map_cases(&self, directive: &Directive) -> Result<Vec<(Vec<When>, Self)>, Unsupported> {
        let [source, names @ ..] = &split_matcher(directive).1[..] else {
            return unsupported("wrong number of arguments");
        };
        let source = self.value(source)?.plain()?;
        let is_inexact = |it: &Part| matches!(it, Part::Variable(Variable::ClientAddress));
        if source.0.iter().any(is_inexact) {
            return unsupported("a map cannot test the client's address");
        }
        let default = directive.children("default").last();
        let bound = |entry: Option<&Directive>| {
            let mut state = self.clone();
            for (at, name) in names.iter().enumerate() {
                let of = |entry: Option<&Directive>| {
                    entry?.args.get(at).filter(|it| *it != "-").cloned()
                };
                let value = of(entry).or_else(|| of(default)).unwrap_or_default();
                if value.contains('$') {
                    return unsupported(
                        "its values cannot have the groups of a regular expression",
                    );
                }
                state.mapped.push((name.trim_matches(['{', '}']).into(), self.value(&value)?));
            }
            Ok(state)
        };
        let case = |entry: &Directive| {
            let regex = entry
                .name
                .strip_prefix('~')
                .map_or_else(|| format!("^{}$", escape(&entry.name)), String::from);
            Ok((vec![found_in(Input::Text(source.clone()), regex)?], bound(Some(entry))?))
        };
        let entries = directive.block.iter().filter(|it| it.name != "default").map(case);
        entries.chain([bound(None).map(|state| (Vec::new(), state))]).collect()
    }
}

impl Converter<'_> {
    pub(super) fn header(
        &self,
        directive: &Directive,
        args: &[&str],
        state: &mut State<'_>,
    ) -> Result<(), Unsupported> {
        // One such line defers the whole directive until the response is written.
        let mut names = directive.block.iter().map(|it| &*it.name).chain(args.first().copied());
        let is_deferred = names.any(|it| it == "defer" || it.starts_with(['-', '>']));
        for line in directive.block.iter().filter(|it| it.name != "defer") {
            let words = [vec![&*line.name], line.args()].concat();
            self.report.check(line, state.response_header(&words, is_deferred));
        }
        if args.is_empty() { Ok(()) } else { state.response_header(args, is_deferred) }
    }

    /// Runs `rest` for each value of a `map`.
    pub(super) fn run_map<'a>(
        &self,
        directive: &Directive,
        rest: &[Step<'a>],
        state: &State<'a>,
        within: &Matcher,
    ) -> Vec<Rule> {
        let cases = self.report.check(directive, state.map_cases(directive));
        let cases = cases.unwrap_or_else(|| vec![(Vec::new(), state.clone())]).into_iter();
        self.named
            .choose(cases.map(|(when, state)| (when, self.run(rest, &state, within))).collect())
    }
}
