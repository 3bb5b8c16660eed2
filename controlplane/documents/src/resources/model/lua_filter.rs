//! The Lua filter, and the syntax check of its scripts.

use std::sync::OnceLock;

use base::time::Nanos;
use routing::config::lua_filter::LuaFilter;

use super::extension_filters::buffering;
use super::filters::{is_true, text};
use super::{ModelReader, Value};
use crate::resources::formats::duration;
use crate::resources::tree::Node;

const DEFAULT_TIMEOUT: Nanos = Nanos::SECOND;
const MAX_TIMEOUT: Nanos = Nanos(60 * Nanos::SECOND.0);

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

    let defaults = Node { at: node.at, value: Value::Null };
    let body = is_true(node, "readBody").then(|| buffering(path, &defaults, reader));

    LuaFilter { request, response, user: text(node, "user"), timeout_ns: timeout.0, body }
}

fn script(path: &str, node: &Node, field: &str, reader: &mut ModelReader<'_>) -> Option<String> {
    let source = reader.is_valid(reader.text(node, field))?.value;

    if let Some(Err(error)) = SYNTAX_CHECK.get().map(|check| check(&source)) {
        reader.error(node.get(field)?.at, format!("{path}.{field}: {error}"));
    }
    Some(source)
}
