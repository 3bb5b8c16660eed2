//! Parses multi-document YAML 1.2, including JSON, into trees, and enforces size limits.
//!
//! It consumes the events of serde-saphyr's scanner directly, because every value needs its
//! position and an error in one document must not hide errors in the next.

use std::collections::{HashMap, HashSet};

use serde_saphyr::granit_parser::{Event, Parser, Tag};

use super::json;
use super::syntax;
use super::tree::{Entry, Mark, Node, Value};

/// Maximum file size in bytes.
pub const MAX_FILE: u64 = 64 << 20;

/// Maximum number of values in a file; 10,000 routes have about 300,000. Each alias expansion
/// counts, as does every 64 bytes of a string, so that a small file cannot expand into a large one.
pub(super) const MAX_VALUES: usize = 2_000_000;

/// Maximum nesting depth. The deepest valid document has twelve levels.
const MAX_DEPTH: usize = 64;

/// Top-level fields that occur exactly once in each document.
const HEAD: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// The hint that is appended to the error for a duplicate `apiVersion`, `kind` or `metadata`
/// ([`HEAD`]), which suggests a missing `---`.
const MISSING_LINE: &str = "; two documents need a line with --- between them";

const NULLS: [&str; 5] = ["", "~", "null", "Null", "NULL"];

/// A YAML syntax error with its position.
#[derive(Debug)]
pub(crate) struct SyntaxError {
    pub(crate) at: Mark,
    pub(crate) text: String,
}

/// The result of parsing a text.
pub(crate) struct Documents {
    pub(crate) whole: Vec<Node>,
    /// The part of each invalid document that precedes its error.
    pub(crate) broken: Vec<Node>,
    pub(crate) errors: Vec<SyntaxError>,
    /// Total number of values; see [`MAX_VALUES`].
    pub(crate) values: usize,
}

/// Parses all documents of a text, continuing after errors.
pub(crate) fn documents(text: &str) -> Documents {
    documents_at(text, Mark { line: 1, column: 1 })
}

/// Parses all documents of a file segment that begins at `start`.
pub(crate) fn documents_at(text: &str, start: Mark) -> Documents {
    read_all(text, start, Reader::default())
}

/// Like [`documents`], but booleans and numbers are texts.
pub(crate) fn untyped_documents(text: &str) -> Documents {
    read_all(text, Mark { line: 1, column: 1 }, Reader { is_untyped: true, ..Reader::default() })
}

fn read_all(text: &str, start: Mark, mut reader: Reader) -> Documents {
    for (part, own_start) in json::values(text) {
        let start = own_start.after(start);
        if let Some((at, text)) = json::mistake(part) {
            reader.abandon(wrong(at.after(start), text));
            continue;
        }
        read(part, start, &mut reader);
        if reader.is_full() {
            break;
        }
    }
    let Reader { documents: whole, broken, errors, nodes: values, .. } = reader;
    Documents { whole, broken, errors, values }
}

/// Reads all documents of a text that begins at `start` of its file.
fn read(text: &str, start: Mark, reader: &mut Reader) {
    let mut parser = Parser::new_from_str(text);
    while let Some(event) = parser.next_event() {
        let taken = match event {
            Ok((event, span)) => {
                let at = mark(span.start.line(), span.start.col());
                reader.take(event, at.after(start)).map_err(|wrong| {
                    // YAML reads `{{` as a map used as a key, but it is almost always a template.
                    let line = text.lines().nth(at.line as usize - 1).unwrap_or_default();
                    let cause =
                        Some(line).filter(|line| line.contains("{{")).and_then(syntax::cause);
                    SyntaxError { text: cause.unwrap_or(wrong.text), ..wrong }
                })
            }
            Err(error) => {
                let at = mark(error.marker().line(), error.marker().col());
                let text = syntax::explained(text, at, &error.info());
                Err(SyntaxError { at: at.after(start), text })
            }
        };
        if let Err(wrong) = taken {
            reader.abandon(wrong);
            if reader.is_full() || !matches!(parser.proceed_next_document(), Ok(true)) {
                break;
            }
        }
    }
}

/// Builds trees from scanner events.
#[derive(Default)]
struct Reader {
    documents: Vec<Node>,
    broken: Vec<Node>,
    errors: Vec<SyntaxError>,
    /// Maps and lists that are not closed yet, outermost first.
    open: Vec<Open>,
    root: Option<Node>,
    anchors: HashMap<usize, (Node, usize)>,
    nodes: usize,
    /// Whether booleans and numbers stay texts.
    is_untyped: bool,
}

/// A map or a list that is not closed yet.
struct Open {
    node: Node,
    anchor: usize,
    /// For a map: the key that awaits its value.
    key: Option<(String, Mark)>,
    keys: HashMap<String, Mark, rapidhash::fast::RandomState>,
    /// The number of values read so far when this collection was opened.
    before: usize,
}

impl Reader {
    fn take(&mut self, event: Event<'_>, at: Mark) -> Result<(), SyntaxError> {
        match event {
            Event::DocumentStart { .. } => self.clear(),
            Event::DocumentEnd { .. } => self.documents.extend(self.root.take()),
            Event::Scalar { value: text, style, anchor_id: anchor, tag, .. } => {
                let kind = tag_kind(tag.as_deref(), at)?;
                if self.wants_key() {
                    return self.key(text.into_owned(), at);
                }
                let size = 1 + text.len() / 64;
                let value = match kind {
                    Some("str") => Value::Text(text.into_owned()),
                    _ if self.is_untyped && !NULLS.contains(&&*text) => {
                        Value::Text(text.into_owned())
                    }
                    None if !style.is_plain() => Value::Text(text.into_owned()),
                    _ => scalar(text.into_owned()),
                };
                self.put(Node { at, value }, anchor, size)?;
            }
            Event::SequenceStart { anchor_id: anchor, tag, .. } => {
                tag_kind(tag.as_deref(), at)?;
                self.enter(Node { at, value: Value::List(Vec::new()) }, anchor)?;
            }
            Event::MappingStart { anchor_id: anchor, tag, .. } => {
                tag_kind(tag.as_deref(), at)?;
                self.enter(Node { at, value: Value::Map(Vec::new()) }, anchor)?;
            }
            Event::SequenceEnd { .. } | Event::MappingEnd { .. } => {
                if let Some(Open { mut node, anchor, before, .. }) = self.open.pop() {
                    if let Value::Map(entries) = &mut node.value {
                        merge(entries);
                    }
                    let size = self.nodes - before;
                    if anchor != 0 {
                        self.anchors.insert(anchor, (node.clone(), size + 1));
                    }
                    self.put(node, 0, 1)?;
                }
            }
            Event::Alias { anchor_id, .. } => {
                let known = self.anchors.get(&anchor_id).cloned();
                let (node, size) = known.ok_or_else(|| {
                    wrong(at, "an alias within what it stands for is not supported")
                })?;
                self.put(Node { at, ..node }, 0, size)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Resets the reader for a new document.
    fn clear(&mut self) {
        self.open.clear();
        self.anchors.clear();
        self.root = None;
    }

    /// Records an error and abandons the current document.
    fn abandon(&mut self, wrong: SyntaxError) {
        self.errors.push(wrong);
        while let Some(Open { node, .. }) = self.open.pop() {
            // Attach partial values directly: they are already counted, and the limit may be
            // reached.
            match self.open.last_mut() {
                None => self.broken.push(node),
                Some(outer) => match (&mut outer.node.value, outer.key.take()) {
                    (Value::Map(entries), Some((key, at))) => {
                        entries.push(Entry { key, at, value: node });
                    }
                    (Value::List(items), _) => items.push(node),
                    _ => {}
                },
            }
        }
        self.clear();
    }

    fn is_full(&self) -> bool {
        self.nodes > MAX_VALUES
    }

    /// Whether the next scalar is a key of a map.
    fn wants_key(&self) -> bool {
        self.open
            .last()
            .is_some_and(|open| open.key.is_none() && matches!(open.node.value, Value::Map(_)))
    }

    fn key(&mut self, text: String, at: Mark) -> Result<(), SyntaxError> {
        let is_outermost = self.open.len() == 1;
        if let Some(open) = self.open.last_mut() {
            if let Some(first) = open.keys.insert(text.clone(), at) {
                let is_head = is_outermost && HEAD.contains(&text.as_str());
                let cause = if is_head { MISSING_LINE } else { "" };
                let first = first.line;
                let text = format!("{text} exists twice; the first one is in line {first}{cause}");
                return Err(SyntaxError { at, text });
            }
            open.key = Some((text, at));
        }
        Ok(())
    }

    fn enter(&mut self, node: Node, anchor: usize) -> Result<(), SyntaxError> {
        if self.wants_key() {
            return Err(wrong(node.at, "expected a word as a key, not a map or a list"));
        }
        if self.open.len() == MAX_DEPTH {
            let text = format!("more than {MAX_DEPTH} maps and lists within each other");
            return Err(SyntaxError { at: node.at, text });
        }
        let (key, keys, before) = (None, HashMap::default(), self.nodes);
        self.open.push(Open { node, anchor, key, keys, before });
        Ok(())
    }

    /// Adds a finished value to the open collection, or makes it the root.
    fn put(&mut self, node: Node, anchor: usize, size: usize) -> Result<(), SyntaxError> {
        self.nodes += size;
        if self.is_full() {
            let text = format!("more than {MAX_VALUES} values in one file");
            return Err(SyntaxError { at: node.at, text });
        }
        if anchor != 0 {
            self.anchors.insert(anchor, (node.clone(), size));
        }
        let Some(open) = self.open.last_mut() else {
            self.root = Some(node);
            return Ok(());
        };
        match (&mut open.node.value, open.key.take()) {
            (Value::Map(entries), Some((key, at))) => entries.push(Entry { key, at, value: node }),
            (Value::List(items), _) => items.push(node),
            _ => return Err(wrong(node.at, "expected a word as a key, not an alias")),
        }
        Ok(())
    }
}

fn wrong(at: Mark, text: &str) -> SyntaxError {
    SyntaxError { at, text: text.into() }
}

fn mark(line: usize, column: usize) -> Mark {
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    Mark { line: count(line), column: count(column).saturating_add(1) }
}

/// The type that a core schema tag denotes. Application-specific tags are errors.
fn tag_kind(tag: Option<&Tag>, at: Mark) -> Result<Option<&str>, SyntaxError> {
    match tag.map(Tag::core_suffix) {
        Some(None) => Err(wrong(at, "tags are not supported; quote what is to be text")),
        kind => Ok(kind.flatten()),
    }
}

/// Expands the merge key `<<` (YAML 1.1) as kubectl does: the map's own entries win, then earlier
/// maps.
fn merge(entries: &mut Vec<Entry>) {
    let Some(at) = entries.iter().position(|entry| entry.key == "<<") else { return };
    let is_map = |node: &Node| matches!(node.value, Value::Map(_));
    let from = &entries[at].value;
    if !is_map(from) && (from.items().is_empty() || !from.items().iter().all(is_map)) {
        return; // the schema rejects it
    }
    let from = entries.remove(at).value;
    let maps = if is_map(&from) { vec![from] } else { from.items().to_vec() };
    let mut keys: HashSet<String> = entries.iter().map(|own| own.key.clone()).collect();
    let theirs = maps.iter().flat_map(Node::entries);
    entries.extend(theirs.filter(|entry| keys.insert(entry.key.clone())).cloned());
}

/// Resolves the type of a plain or tagged scalar (YAML 1.2.2 section 10.3.2, core schema).
fn scalar(text: String) -> Value {
    match text.as_str() {
        null if NULLS.contains(&null) => Value::Null,
        "true" | "True" | "TRUE" => Value::Bool(true),
        "false" | "False" | "FALSE" => Value::Bool(false),
        number if is_number(number) => Value::Number(text),
        _ => Value::Text(text),
    }
}

fn is_number(text: &str) -> bool {
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    let (other, radix) = (digits.get(2..).unwrap_or(""), digits.get(..2));
    match radix {
        Some("0x") => !other.is_empty() && other.bytes().all(|b| b.is_ascii_hexdigit()),
        Some("0o") => !other.is_empty() && other.bytes().all(|b| (b'0'..=b'7').contains(&b)),
        _ if matches!(digits, ".inf" | ".Inf" | ".INF" | ".nan" | ".NaN" | ".NAN") => true,
        _ => {
            let begins = digits.trim_start_matches('.').starts_with(|c: char| c.is_ascii_digit());
            begins && !digits.starts_with("..") && digits.parse::<f64>().is_ok()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_node(node: &Node) -> String {
        let Mark { line, column } = node.at;
        let value = match &node.value {
            Value::List(items) => {
                format!("[{}]", items.iter().map(render_node).collect::<Vec<_>>().join(" "))
            }
            Value::Map(entries) => {
                let pair = |e: &Entry| format!("{}:{}", e.key, render_node(&e.value));
                format!("{{{}}}", entries.iter().map(pair).collect::<Vec<_>>().join(" "))
            }
            _ => node.described(),
        };
        format!("{value}@{line}:{column}")
    }

    #[track_caller]
    fn check(text: &str, expect: &[&str]) {
        let Documents { whole, errors, .. } = documents(text);
        let documents = whole.iter().map(render_node);
        let wrong = errors.iter().map(|w| format!("{}:{} {}", w.at.line, w.at.column, w.text));
        let seen: Vec<String> = documents.chain(wrong).collect();
        assert_eq!(seen, expect, "{text}");
    }

    #[test]
    fn every_value_has_a_position() {
        check(
            "a: 1\nb:\n  - x\n  - [y, 'z']\n",
            &["{a:the number 1@1:4 b:['x'@3:5 ['y'@4:6 'z'@4:9]@4:5]@3:3}@1:1"],
        );
        check("{\"a\": {\"b\": [true, null]}}", &["{a:{b:[true@1:14 nothing@1:20]@1:13}@1:7}@1:1"]);
        check("--- 1\n---\n--- yes\n...\n", &["the number 1@1:5", "nothing@2:4", "'yes'@3:5"]);
    }

    #[test]
    fn scalars_follow_the_core_schema() {
        check(
            "[0x1f, 0o17, -1, .5, 1e3, 1.2.3, '1', 127.0.0.1, ~, no, 1s, inf]",
            &["[the number 0x1f@1:2 the number 0o17@1:8 the number -1@1:14 the number .5@1:18 \
             the number 1e3@1:22 '1.2.3'@1:27 '1'@1:34 '127.0.0.1'@1:39 nothing@1:50 'no'@1:53 \
             '1s'@1:57 'inf'@1:61]@1:1"],
        );
    }

    #[test]
    fn an_invalid_document_does_not_hide_the_next() {
        let text = "a: [1\n---\nb: 2\n---\nc: 1\nc: 2\n---\nd: !x 1\n---\n[a, b]: 1\n---\ne: 3\n";
        let Documents { whole, broken, errors, .. } = documents(text);
        let render_node = |nodes: &[Node]| nodes.iter().map(render_node).collect::<Vec<_>>();
        assert_eq!(render_node(&whole), ["{b:the number 2@3:4}@3:1", "{e:the number 3@12:4}@12:1"]);
        assert_eq!(
            render_node(&broken),
            ["{a:[]@1:4}@1:1", "{c:the number 1@5:4}@5:1", "{}@8:1", "{}@10:1"],
            "what there was before"
        );
        let lines: Vec<_> = errors.iter().map(|wrong| wrong.at.line).collect();
        assert_eq!(lines, [1, 6, 8, 10], "{errors:?}");
    }

    #[test]
    #[ignore = "ci: slow"]
    fn alias_expansion_is_bounded() {
        check("a: &x [1]\nb: *x\n", &["{a:[the number 1@1:8]@1:7 b:[the number 1@1:8]@2:4}@1:1"]);
        let mut text = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for n in 1..12 {
            let all = vec![format!("*a{}", n - 1); 10].join(", ");
            text += &format!("a{n}: &a{n} [{all}]\n");
        }
        let Documents { whole, errors, .. } = documents(&text);
        assert_eq!((whole.len(), errors.len()), (0, 1));
        assert_eq!(errors[0].text, "more than 2000000 values in one file");
        check("a: &a [*a]", &["1:8 an alias within what it stands for is not supported"]);
        let deep = "[".repeat(70) + &"]".repeat(70);
        check(&deep, &["1:65 more than 64 maps and lists within each other"]);
    }
}
