//! Gives the reader of documents the syntax check for Lua filters, since its crate has no Lua.

use documents::resources::model::{LuaSyntaxError, set_lua_syntax_check};
use shards::script::filter::check_syntax;

/// Makes every document that this process reads fail if one of its scripts does not compile.
pub(crate) fn install() {
    set_lua_syntax_check(|source| {
        check_syntax(source.as_bytes())
            .map_err(|failure| LuaSyntaxError { line: failure.line, message: failure.message })
    });
}
