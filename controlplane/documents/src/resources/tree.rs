//! A parsed document as a tree with source positions.

/// A source position: line and column, counted from 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Mark {
    pub(crate) line: u32,
    pub(crate) column: u32,
}

impl Mark {
    /// Converts a position within a file segment that begins at `start` to a position in the file.
    pub(crate) fn after(self, start: Mark) -> Mark {
        let column = if self.line == 1 { self.column + start.column - 1 } else { self.column };
        Mark { line: self.line + start.line - 1, column }
    }
}

/// A value with its start position.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) at: Mark,
    pub(crate) value: Value,
}

/// A YAML 1.2 core schema value. Numbers keep the form in which they were written.
#[derive(Clone, Debug)]
pub(crate) enum Value {
    Null,
    Bool(bool),
    Number(String),
    Text(String),
    List(Vec<Node>),
    Map(Vec<Entry>),
}

/// A key of a map and its value.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) key: String,
    pub(crate) at: Mark,
    pub(crate) value: Node,
}

impl Node {
    /// The value of a key; a null counts as absent, as in Kubernetes.
    pub(crate) fn get(&self, key: &str) -> Option<&Node> {
        self.entries().iter().find(|entry| entry.key == key).and_then(Entry::present)
    }

    /// The value as a string, if it is one.
    pub(crate) fn text(&self) -> Option<&str> {
        match &self.value {
            Value::Text(text) => Some(text),
            _ => None,
        }
    }

    /// The value as a non-negative integer, if it is one.
    pub(crate) fn whole(&self) -> Option<u64> {
        match &self.value {
            Value::Number(text) => text.parse().ok(),
            _ => None,
        }
    }

    /// The items of a list; empty for other values.
    pub(crate) fn items(&self) -> &[Node] {
        match &self.value {
            Value::List(items) => items,
            _ => &[],
        }
    }

    /// The entries of a map; empty for other values.
    pub(crate) fn entries(&self) -> &[Entry] {
        match &self.value {
            Value::Map(entries) => entries,
            _ => &[],
        }
    }

    /// Whether `holds` is true for the position of this value or of any nested one.
    pub(crate) fn any(&self, holds: &mut impl FnMut(Mark) -> bool) -> bool {
        holds(self.at)
            || self.items().iter().any(|item| item.any(holds))
            || self.entries().iter().any(|entry| holds(entry.at) || entry.value.any(holds))
    }

    /// Describes the value for an `expected ..., not ...` error.
    pub(crate) fn described(&self) -> String {
        match &self.value {
            Value::Null => "nothing".into(),
            Value::Bool(value) => format!("{value}"),
            Value::Number(text) => format!("the number {}", shortened(text)),
            Value::Text(text) => format!("'{}'", shortened(text)),
            Value::List(items) if items.is_empty() => "an empty list".into(),
            Value::List(_) => "a list".into(),
            Value::Map(_) => "a map".into(),
        }
    }
}

impl Entry {
    /// The value, unless it is null.
    pub(crate) fn present(&self) -> Option<&Node> {
        Some(&self.value).filter(|node| !matches!(node.value, Value::Null))
    }
}

/// Truncates and escapes a text for a one-line message.
pub(crate) fn shortened(text: &str) -> String {
    const MAX_DISPLAYED: usize = 60;
    let displayed: String = text.chars().take(MAX_DISPLAYED).collect();
    let dots = if displayed.len() < text.len() { "..." } else { "" };
    displayed.escape_debug().to_string() + dots
}
