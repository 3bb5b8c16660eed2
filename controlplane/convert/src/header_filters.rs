//! Writes the filters that change headers, and conditions.

use routing::config::header_rules::{Case, HeaderAction, HeaderRule};

use super::model::{HeaderChange, Headers};
use super::text::{Input, Template, Test, When, header_text, syntax};
use super::yaml::{filled, filter, flag, map, numbers, quoted};

pub(super) fn header_value(value: &Template) -> String {
    quoted(syntax(&value.0, header_text).trim())
}

pub(super) fn header(name: &str, value: String) -> String {
    map([("name", Some(quoted(name))), ("value", Some(value))])
}

pub(super) fn conditions(all: &[When]) -> Option<String> {
    filled(all.iter().map(|When { input, test, is_negated }| {
        let input = match input {
            Input::Text(template) => ("value", Some(quoted(&syntax(&template.0, header_text)))),
            Input::Header(name) => ("header", Some(quoted(name))),
            Input::ResponseHeader(name) => ("responseHeader", Some(quoted(name))),
        };
        let test = match test {
            Test::Equals(text) if text.is_empty() => ("pattern", Some(quoted("^$"))),
            Test::Equals(text) => ("equals", Some(quoted(text))),
            Test::Pattern(regex) => ("pattern", Some(quoted(regex))),
        };
        map([input, test, ("not", flag(*is_negated))])
    }))
}

fn rule(HeaderRule { name, action, statuses, cases }: &HeaderRule) -> String {
    let (default, cases) = match cases.split_last() {
        Some((last, others)) if last.when.is_empty() => (Some(&last.value), others),
        _ => (None, &cases[..]),
    };
    let value = |value: &Template| match action {
        HeaderAction::Replace => quoted(&syntax(&value.0, header_text)),
        _ => header_value(value),
    };
    let case = |it: &Case| map([("when", conditions(&it.when)), ("value", Some(value(&it.value)))]);
    map([
        ("name", Some(quoted(name))),
        ("action", (*action != HeaderAction::Set).then(|| format!("{action:?}"))),
        ("statuses", numbers(statuses)),
        ("cases", filled(cases.iter().map(case))),
        ("value", default.map(value)),
    ])
}

/// Splits header changes into the settings of a header modifier for the constant values, the
/// templates that set headers, and the templates that add headers.
fn split(changes: &[HeaderChange]) -> (String, Option<String>, Option<String>) {
    let [mut set, mut add, mut remove, mut set_templates, mut add_templates] =
        [const { Vec::new() }; 5];
    for change in changes {
        let (name, value, constants, templates) = match change {
            HeaderChange::Remove(name) => {
                (name, &Template::default(), &mut set, &mut set_templates)
            }
            HeaderChange::Set(name, value) => (name, value, &mut set, &mut set_templates),
            HeaderChange::Add(name, value) => (name, value, &mut add, &mut add_templates),
        };
        match value.constant().map(str::trim).filter(|_| !name.eq_ignore_ascii_case("host")) {
            Some("") => remove.push(quoted(name)),
            Some(value) => constants.push(header(name, quoted(header_text(value).trim()))),
            None => templates.push(header(name, header_value(value))),
        }
    }
    let modifier = map([("set", filled(set)), ("add", filled(add)), ("remove", filled(remove))]);
    (modifier, filled(set_templates), filled(add_templates))
}

/// The filters for the headers of a request and of its response.
pub(super) fn filters(request: &Headers, response: &Headers) -> [Option<String>; 4] {
    let (request_modifier, request_templates, _) = split(&request.changes);
    let (response_modifier, response_templates, added_templates) = split(&response.changes);
    let templates = [
        ("request", request_templates),
        ("response", response_templates),
        ("addResponse", added_templates),
    ];
    let rules = [("request", request), ("response", response)]
        .map(|(field, headers)| (field, filled(headers.rules.iter().map(rule))));
    [
        filter("RequestHeaderModifier", request_modifier),
        filter("ResponseHeaderModifier", response_modifier),
        filter("HeaderTemplate", map(templates)),
        filter("HeaderRules", map(rules)),
    ]
}
