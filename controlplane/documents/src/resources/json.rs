//! Splits concatenated JSON values, which YAML does not allow. `yaml` parses each of them.

use serde::de::IgnoredAny;
use serde_json::{Deserializer, error::Category};

use super::tree::Mark;

const COMMA: &str = "expected no comma between documents, or [ and ] around all of them";
const COMMENT: &str = "JSON has no comments: remove this one, or begin it with #";

fn is_json(text: &str) -> bool {
    text.trim_start().starts_with(['{', '['])
}

/// Splits a text into its leading JSON values and the rest, each with its start position. YAML
/// stays in one piece.
pub(super) fn values(text: &str) -> Vec<(&str, Mark)> {
    let (mut parts, mut begin, mut at) = (Vec::new(), 0, Mark { line: 1, column: 1 });
    if is_json(text) {
        let mut values = Deserializer::from_str(text).into_iter::<IgnoredAny>();
        while let Some(Ok(_)) = values.next() {
            let part = &text[begin..values.byte_offset()];
            parts.push((part, at));
            at = end(part).after(at);
            begin = values.byte_offset();
        }
    }
    if parts.is_empty() || !text[begin..].trim().is_empty() {
        parts.push((&text[begin..], at));
    }
    parts
}

/// Returns the line and column just past the end of `text`, counting from 1:1.
fn end(text: &str) -> Mark {
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX - 1) + 1;
    let last = text.rsplit('\n').next().unwrap_or_default();
    Mark { line: count(text.matches('\n').count()), column: count(last.chars().count()) }
}

/// Detects JSON mistakes that YAML would misread: a comment, or a comma between documents.
pub(super) fn mistake(text: &str) -> Option<(Mark, &'static str)> {
    let trimmed = text.trim_start();
    let at = || end(&text[..text.len() - trimmed.len()]);
    if trimmed.starts_with("//") || trimmed.starts_with("/*") {
        return Some((at(), COMMENT));
    }
    if trimmed.strip_prefix(',').is_some_and(is_json) {
        return Some((at(), COMMA));
    }
    if !is_json(text) {
        return None;
    }
    let error = serde_json::from_str::<IgnoredAny>(text).err()?;
    let line = text.lines().nth(error.line().checked_sub(1)?)?;
    let rest = line.get(error.column().checked_sub(1)?..)?;
    let is_comment = rest.starts_with("//") || rest.starts_with("/*");
    let before = line.len() - rest.len();
    let column = u32::try_from(line[..before].chars().count()).ok()? + 1;
    (error.classify() == Category::Syntax && is_comment)
        .then_some((Mark { line: u32::try_from(error.line()).ok()?, column }, COMMENT))
}
