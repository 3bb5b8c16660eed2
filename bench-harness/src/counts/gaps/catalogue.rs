//! Reads the cases of `gaps.txt`, and expands their commands into requests.

use std::collections::BTreeSet;

use shards::command::{COMMANDS, Flags};

use crate::clients::redis::{request, split_words};

const TEXT: &str = include_str!("../../../gaps.txt");
const BYTES_PER_ELEMENT: usize = 160;

type Argument = Vec<u8>;

#[derive(Debug, thiserror::Error)]
pub(crate) enum CatalogueError {
    #[error("gaps.txt: {0}")]
    Syntax(String),
    #[error("gaps.txt has neither a case nor an exception for {}", .0.join(", "))]
    Missing(Vec<&'static str>),
}

/// How often a command is sent, and by whom.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sender {
    Once,
    /// The client sends it for each element.
    Repeated,
    /// Each of many other clients sends it once.
    Others,
}

/// A command with placeholders.
#[derive(Debug)]
pub(super) struct Template {
    pub(super) sender: Sender,
    words: Vec<String>,
}

#[derive(Debug)]
pub(super) struct Case {
    pub(super) line: usize,
    /// Whether `--sample` runs the case.
    pub(super) is_sampled: bool,
    pub(super) preparation: Vec<Template>,
    pub(super) measured: Vec<Template>,
}

#[derive(Debug, Default)]
pub(super) struct Catalogue {
    pub(super) fixtures: Vec<Template>,
    pub(super) cases: Vec<Case>,
    /// Commands and containers that have no case.
    skipped: BTreeSet<&'static str>,
}

/// The values of the placeholders.
#[derive(Clone, Copy)]
pub(super) struct Operands<'a> {
    pub(super) elements: usize,
    pub(super) reply: &'a [u8],
}

impl Catalogue {
    /// Reads the built-in catalogue, which must name each command of the table.
    pub(super) fn read() -> Result<Self, CatalogueError> {
        Self::parse(TEXT)
    }

    fn parse(text: &'static str) -> Result<Self, CatalogueError> {
        let mut catalogue = Self::default();
        for (line, text) in (1..).zip(text.lines()) {
            if let Some(fixture) = text.strip_prefix("fixture ") {
                catalogue.fixtures.push(Template::parse(fixture)?);
            } else if let Some((names, _)) =
                text.strip_prefix("skip ").and_then(|rest| rest.split_once(": "))
            {
                catalogue.skipped.extend(names.split(' '));
            } else if !text.is_empty() && !text.starts_with('#') {
                catalogue.cases.push(Case::parse(line, text)?);
            }
        }

        let missing = catalogue.missing_commands();
        if missing.is_empty() { Ok(catalogue) } else { Err(CatalogueError::Missing(missing)) }
    }

    fn missing_commands(&self) -> Vec<&'static str> {
        let is_named = |name: &str| {
            self.skipped.contains(name)
                || name.split_once('|').is_some_and(|(parent, _)| self.skipped.contains(parent))
                || self.cases.iter().any(|case| case.measures(name))
        };
        let specs = COMMANDS.iter().filter(|spec| !spec.flags.has(Flags::CONTAINER));
        let names = specs.map(|spec| spec.name).filter(|name| !name.ends_with("|help"));

        names.filter(|name| !is_named(name)).collect()
    }
}

impl Case {
    fn parse(line: usize, text: &str) -> Result<Self, CatalogueError> {
        let templates = |text: &str| -> Result<Vec<_>, _> {
            text.split(" ; ").filter(|it| !it.is_empty()).map(Template::parse).collect()
        };
        let sampled = text.strip_prefix("sample ");
        let text = sampled.unwrap_or(text);
        let (preparation, measured) = text.split_once(" => ").unwrap_or(("", text));

        Ok(Self {
            line,
            is_sampled: sampled.is_some(),
            preparation: templates(preparation)?,
            measured: templates(measured)?,
        })
    }

    /// Whether the case measures a command, such as `get` or `client|list`.
    pub(super) fn measures(&self, name: &str) -> bool {
        self.measured.iter().any(|template| template.is(name))
    }
}

impl Template {
    pub(super) fn parse(text: &str) -> Result<Self, CatalogueError> {
        let (sender, command) = match text.split_once(' ') {
            Some(("repeat", command)) => (Sender::Repeated, command),
            Some(("others", command)) => (Sender::Others, command),
            _ => (Sender::Once, text),
        };
        let words = split_words(command).map_err(CatalogueError::Syntax)?;
        let words = words.iter().map(|word| String::from_utf8_lossy(word).into_owned());

        Ok(Self { sender, words: words.collect() })
    }

    pub(super) fn name(&self) -> &str {
        self.words.first().map_or("", String::as_str)
    }

    fn is(&self, name: &str) -> bool {
        let mut words = self.words.iter();
        name.split('|').all(|part| words.next().is_some_and(|it| it.eq_ignore_ascii_case(part)))
    }

    /// Appends the request, with `number` for any `{i}` outside of a group.
    pub(super) fn encode(&self, operands: Operands<'_>, number: usize, out: &mut Vec<u8>) {
        let mut args: Vec<Argument> = Vec::new();
        let mut words = self.words.iter();

        while let Some(word) = words.next() {
            let (end, count) = match word.as_str() {
                "[" => ("]", operands.elements),
                "(" => (")", operands.few()),
                _ => {
                    args.push(operands.expand(word, number));
                    continue;
                }
            };

            let group: Vec<_> = words.by_ref().take_while(|word| *word != end).collect();
            for number in 1..=count {
                args.extend(group.iter().map(|word| operands.expand(word, number)));
            }
        }

        request(out, &args.iter().map(Vec::as_slice).collect::<Vec<_>>());
    }
}

impl Operands<'_> {
    fn few(self) -> usize {
        self.elements / 100
    }

    fn expand(self, word: &str, number: usize) -> Argument {
        let joined =
            |item: fn(usize) -> String| (1..=self.elements).map(item).collect::<Vec<_>>().join(",");

        match word {
            "{i}" => number.to_string().into(),
            "{bytes}" => (self.elements * BYTES_PER_ELEMENT).to_string().into(),
            "<bytes>" => vec![b'v'; self.elements * BYTES_PER_ELEMENT],
            "<reply>" => self.reply.to_vec(),
            "<array>" => {
                let item = |n| format!(r#"{{"id":{n},"name":"name {n}","valid":true}}"#);
                format!("[{}]", joined(item)).into()
            }
            "<object>" => format!("{{{}}}", joined(|n| format!(r#""m{n}":{n}.5"#))).into(),
            _ => match word.split_once("{i}") {
                Some((before, after)) => format!("{before}{number}{after}").into(),
                None if !word.contains('{') => word.into(),
                None => {
                    let word = word.replace("{n}", &self.elements.to_string());
                    word.replace("{few}", &self.few().to_string()).into()
                }
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_has_a_case_or_an_exception() {
        if let Err(error) = Catalogue::read() {
            panic!("{error}");
        }

        let Err(CatalogueError::Missing(names)) =
            Catalogue::parse("SET a b => GET a ; CLIENT LIST\nskip acl: a reason")
        else {
            panic!("the other commands are missing");
        };
        let is_missing = |name| names.contains(&name);
        assert!(["set", "getex", "client|kill"].into_iter().all(is_missing));
        assert!(!["get", "client|list", "acl|cat"].into_iter().any(is_missing));
    }

    #[test]
    fn a_new_command_is_in_the_sample() {
        /// Commands that only the full run measures. Raise this only after such a run has passed.
        const MAX_UNSAMPLED: usize = 308;

        let mut catalogue = Catalogue::read().unwrap();
        catalogue.cases.retain(|case| case.is_sampled);

        let unsampled = catalogue.missing_commands().len();
        assert_eq!(unsampled, MAX_UNSAMPLED, "begin the case of a new command with `sample`");
    }

    #[test]
    fn groups_and_placeholders_are_expanded() {
        let template = Template::parse("X k{i} -{n} ( a{i} b ) <reply>").unwrap();
        let mut encoded = Vec::new();
        template.encode(Operands { elements: 200, reply: b"r" }, 7, &mut encoded);

        let mut expected = Vec::new();
        request(&mut expected, &["X", "k7", "-200", "a1", "b", "a2", "b", "r"].map(str::as_bytes));
        assert_eq!(encoded, expected);
    }
}
