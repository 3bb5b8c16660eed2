//! The Lua filter, and the syntax check of its scripts.

use std::ops::RangeInclusive;
use std::sync::OnceLock;

use base::time::Nanos;
use routing::config::lua_filter::LuaFilter;

use super::extension_filters::{buffering, size};
use super::filters::{is_true, text};
use super::{ModelReader, Value};
use crate::resources::formats::duration;
use crate::resources::tree::Node;

const DEFAULT_TIMEOUT: Nanos = Nanos::SECOND;
const MAX_TIMEOUT: Nanos = Nanos(60 * Nanos::SECOND.0);
const DEFAULT_STEPS: u64 = 6_000_000;
const DEFAULT_RESPONSE_STEPS: u64 = 250_000;
const DEFAULT_MEMORY_BYTES: u64 = 8 << 20;
const MEMORY_BYTES: RangeInclusive<u64> = 64 << 10..=128 << 20;

/// A syntax error in a script.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct LuaSyntaxError {
    /// The line within the script.
    pub line: u32,
    /// The message of Lua's compiler.
    pub message: String,
}

/// Compiles a script without running it.
pub type LuaSyntaxCheck = fn(&str) -> Result<(), LuaSyntaxError>;

static SYNTAX_CHECK: OnceLock<LuaSyntaxCheck> = OnceLock::new();

/// Sets the check for the scripts in all documents that this process reads. The program supplies it,
/// since this crate builds without Lua.
pub fn set_lua_syntax_check(check: LuaSyntaxCheck) {
    SYNTAX_CHECK.get_or_init(|| check);
}

pub(super) fn read(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> LuaFilter {
    let request = script(path, node, "request", reader);
    let response = script(path, node, "response", reader);
    if node.get("request").or(node.get("response")).is_none() {
        reader.error(node.at, format!("{path}: expected request, response, or both"));
    }

    let timeout = text(node, "timeout").and_then(|it| duration(&it)).unwrap_or(DEFAULT_TIMEOUT);
    if timeout == Nanos(0) || timeout > MAX_TIMEOUT {
        reader.error(node.at, format!("{path}.timeout: expected more than 0, and at most 1m"));
    }

    let max_memory_bytes = size(node, "maxMemory").unwrap_or(DEFAULT_MEMORY_BYTES);
    if !MEMORY_BYTES.contains(&max_memory_bytes) {
        reader.error(node.at, format!("{path}.maxMemory: expected 64kb to 128mb"));
    }

    let defaults = Node { at: node.at, value: Value::Null };
    let body = is_true(node, "readBody").then(|| buffering(path, &defaults, reader));

    let steps = |field: &str| node.get(field).and_then(Node::whole);
    LuaFilter {
        request,
        response,
        user: text(node, "user"),
        timeout_ns: timeout.0,
        max_steps: steps("maxSteps").unwrap_or(DEFAULT_STEPS),
        max_response_steps: steps("maxResponseSteps").unwrap_or(DEFAULT_RESPONSE_STEPS),
        max_memory_bytes,
        fails_open: is_true(node, "failOpen"),
        body,
    }
}

fn script(path: &str, node: &Node, field: &str, reader: &mut ModelReader<'_>) -> Option<String> {
    let source = reader.is_valid(reader.text(node, field))?.value;

    if let Some(Err(error)) = SYNTAX_CHECK.get().map(|check| check(&source)) {
        reader.error(node.get(field)?.at, format!("{path}.{field}: {error}"));
    }
    Some(source)
}
