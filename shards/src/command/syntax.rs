//! Parses a command's syntax line into the argument tree of COMMAND DOCS.
//!
//! ```text
//! line  = item*          item = part ["..."]       part = "<" name ">" | WORD ["<" name ">"]
//!                                                       | "[" alternatives "]"
//!                                                       | "(" alternatives ")"
//! alternatives = line ("|" line)*
//! ```

#![forbid(unsafe_code)]

/// One element of a command's syntax line, such as an argument or an option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ArgSyntax {
    pub(super) kind: ArgKind,
    pub(super) optional: bool,
    pub(super) multiple: bool,
}

/// The kind of an element in a syntax line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ArgKind {
    /// `<name>`, optionally after a token: `EX <seconds>`.
    Value { name: &'static str, token: Option<&'static str> },
    /// A token without a value.
    Token(&'static str),
    /// A choice between alternatives.
    OneOf(Vec<Vec<ArgSyntax>>),
    /// A sequence of arguments that belong together.
    Block(Vec<ArgSyntax>),
}

/// Parses a syntax line; the table's tests make sure that all of them parse.
pub(super) fn parse(line: &'static str) -> Vec<ArgSyntax> {
    let mut words = line.split_whitespace().peekable();
    let (mut alternatives, _) = sequence(&mut words);
    debug_assert!(words.peek().is_none() && alternatives.len() == 1, "unbalanced: {line}");
    alternatives.pop().unwrap_or_default()
}

type Words = std::iter::Peekable<std::str::SplitWhitespace<'static>>;

/// Parses the `|`-separated alternatives of a command syntax line, up to a closing bracket or the
/// end.
fn sequence(words: &mut Words) -> (Vec<Vec<ArgSyntax>>, bool) {
    let mut alternatives = vec![Vec::new()];
    while let Some(word) = words.next() {
        let kind = match word {
            "]" | ")" => return (alternatives, true),
            "|" => {
                alternatives.push(Vec::new());
                continue;
            }
            "..." => {
                if let Some(item) = alternatives.last_mut().and_then(|items| items.last_mut()) {
                    item.multiple = true;
                }
                continue;
            }
            "[" | "(" => group(sequence(words).0),
            _ => leaf(word, words),
        };
        let item = ArgSyntax { kind, optional: word == "[", multiple: false };
        alternatives.last_mut().expect("never empty").push(item);
    }
    (alternatives, false)
}

fn group(mut alternatives: Vec<Vec<ArgSyntax>>) -> ArgKind {
    if alternatives.len() > 1 {
        return ArgKind::OneOf(alternatives);
    }
    let mut only = alternatives.pop().unwrap_or_default();
    match only.pop() {
        Some(item) if only.is_empty() && !item.multiple => item.kind,
        Some(item) => {
            only.push(item);
            ArgKind::Block(only)
        }
        None => ArgKind::Block(only),
    }
}

fn leaf(word: &'static str, words: &mut Words) -> ArgKind {
    let name = |word: &'static str| word.strip_circumfix('<', '>');
    if let Some(name) = name(word) {
        return ArgKind::Value { name, token: None };
    }
    match words.peek().copied().and_then(name) {
        Some(name) => {
            words.next();
            ArgKind::Value { name, token: Some(word) }
        }
        None => ArgKind::Token(word),
    }
}

/// The argument type that COMMAND DOCS reports for an argument called `name`.
pub(super) fn kind_of(name: &str) -> &'static str {
    match name {
        "key" | "newkey" | "source" | "destination" => "key",
        "seconds" | "milliseconds" | "increment" | "decrement" | "offset" | "start" | "end"
        | "count" | "index" | "index1" | "index2" | "cursor" | "client-id" | "protover"
        | "destination-db" | "db" | "maxage" | "max-burst" | "count-per-period" | "period"
        | "quantity" => "integer",
        "unix-time-seconds" | "unix-time-milliseconds" => "unix-time",
        "pattern" => "pattern",
        _ => "string",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::COMMANDS;

    #[test]
    fn every_command_has_a_syntax_that_parses() {
        for spec in COMMANDS {
            parse(spec.syntax);
        }
    }

    #[test]
    fn brackets_tokens_and_repetition() {
        let items = parse("<key> ... [ EX <seconds> | KEEPTTL ] ( NX <a> )");
        assert!(items[0].multiple && !items[0].optional);
        let ArgKind::OneOf(choices) = &items[1].kind else { panic!("{items:?}") };
        assert!(items[1].optional && choices.len() == 2);
        assert_eq!(choices[0][0].kind, ArgKind::Value { name: "seconds", token: Some("EX") });
        assert_eq!(choices[1][0].kind, ArgKind::Token("KEEPTTL"));
        assert_eq!(items[2].kind, ArgKind::Value { name: "a", token: Some("NX") });
    }
}
