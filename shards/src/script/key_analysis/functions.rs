//! Static analysis of the keys that each function of a library can access.
//!
//! Each function is analyzed as a script: its first parameter becomes `KEYS`, and the rest of the
//! library counts as code that it may call. The bodies of other registered functions are left out
//! if the function cannot reach them.

use std::collections::HashMap;
use std::ops::Range;

use super::tokens::{Token, tokens};
use super::{Meaning, Reach, ScriptAnalyzer, UNANALYZABLE_GLOBALS};

/// Maximum product of a library's function count and token count. Larger libraries are not
/// analyzed, which bounds the time of FUNCTION LOAD.
const MAX_WORK: usize = 4 << 20;

/// A Lua function that a library passes to `register_function` and uses nowhere else.
struct Callback<'a> {
    name: &'a [u8],
    /// The tokens between the opening parenthesis of the parameters and the closing `end`.
    code: Range<usize>,
}

impl Reach {
    /// Analyzes the code of a library. A function that is missing from the result may access any key.
    pub(in crate::script) fn of_functions(code: &[u8]) -> HashMap<&[u8], Self> {
        let library =
            ScriptAnalyzer { tokens: tokens(code).unwrap_or_default(), names: HashMap::new() };
        let all = 0..library.tokens.len();
        let calls: Vec<_> = all.filter(|at| library.is(*at, "register_function")).collect();
        let mut reaches = HashMap::new();
        if calls.len() * library.tokens.len() > MAX_WORK {
            return reaches;
        }
        let callbacks: Vec<_> = calls.into_iter().filter_map(|at| library.callback(at)).collect();
        let mut is_shared = vec![true; library.tokens.len()];
        for callback in callbacks.iter().filter(|it| library.is_self_contained(it)) {
            is_shared[callback.code.clone()].fill(false);
        }
        for callback in &callbacks {
            let reach = library.reach_of_callback(callback, &is_shared).unwrap_or(Self::Anything);
            // With two candidates, only running the library shows which one is registered.
            reaches.entry(callback.name).and_modify(|it| *it = Self::Anything).or_insert(reach);
        }
        reaches
    }
}

impl<'a> ScriptAnalyzer<'a> {
    /// Parses the call of `register_function` at `at`, with positional or named arguments.
    fn callback(&self, at: usize) -> Option<Callback<'a>> {
        let api = at.checked_sub(2)?;
        if !self.is_any(api, &["redis", "server"]) || api > 0 && self.is_any(api - 1, &[".", ":"]) {
            return None;
        }
        let table = if self.is(at + 1, "(") { at + 2 } else { at + 1 };
        let (name, value) = if self.is(table, "{") {
            let is_whole_argument = table == at + 1 || self.is(self.closing(table)? + 1, ")");
            self.named_arguments(table).filter(|_| is_whole_argument)?
        } else if self.is(at + 1, "(") && self.is(at + 3, ",") {
            (at + 2, at + 4)
        } else {
            return None;
        };
        let Token::Text(text) = self.tokens[name] else { return None };
        let code =
            self.callback_code(value).filter(|_| self.expression_end(name) == Some(name + 1))?;
        Some(Callback { name: text, code })
    }

    /// Returns where the values of `function_name` and `callback` start, in the table at `open`.
    fn named_arguments(&self, open: usize) -> Option<(usize, usize)> {
        let (mut name, mut callback, mut at) = (None, None, open + 1);
        while !self.is(at, "}") {
            match self.tokens.get(at).filter(|_| self.is(at + 1, "="))? {
                Token::Name(b"function_name") => name = Some(at + 2),
                Token::Name(b"callback") => callback = Some(at + 2),
                Token::Name(b"flags" | b"description") => {}
                _ => return None,
            }
            at = self.expression_end(at + 2)?;
            at += usize::from(self.is_any(at, &[",", ";"]));
        }
        name.zip(callback)
    }

    /// The token range of the function that the Lua expression at `at` denotes, if it is a function
    /// literal or a local function with no other use.
    fn callback_code(&self, at: usize) -> Option<Range<usize>> {
        let literal = |at: usize| {
            let end = self.function_end(at).filter(|_| self.is(at, "function"))?;
            (self.expression_end(at)? == end).then_some(at + 2..end - 1)
        };
        let token = *self.tokens.get(at)?;
        if token.is("function") {
            return literal(at);
        }
        let mut uses = (0..self.tokens.len()).filter(|n| self.tokens[*n] == token && *n != at);
        let (name, None) = (uses.next().filter(|n| *n < at)?, uses.next()) else { return None };
        if self.expression_end(at)? != at + 1 {
            None
        } else if self.is(name.checked_sub(1)?, "local") && self.is(name + 1, "=") {
            literal(name + 2)
        } else if self.is(name.checked_sub(2)?, "local") && self.is(name - 1, "function") {
            Some(name + 2..self.function_end(name - 1)? - 1)
        } else {
            None
        }
    }

    /// Whether a registered function defines no closure and takes no reference to `redis.call`, so
    /// that it cannot store either for the library's other functions to use.
    fn is_self_contained(&self, callback: &Callback<'_>) -> bool {
        callback.code.clone().all(|at| {
            let is_api = self.is_any(at, &["redis", "server"]);
            let is_direct_use = self.is(at + 1, ".")
                && (!self.is_any(at + 2, &["call", "pcall"]) || self.is(at + 3, "("));
            !self.is(at, "function")
                && !self.is_any(at, &UNANALYZABLE_GLOBALS)
                && (!is_api || is_direct_use)
        })
    }

    fn reach_of_callback(&self, callback: &Callback<'_>, is_shared: &[bool]) -> Option<Reach> {
        let code = &callback.code;
        let keys = self.tokens.get(code.start).filter(|token| matches!(token, Token::Name(_)));
        let mut script = ScriptAnalyzer { tokens: Vec::new(), names: HashMap::new() };
        let (mut start, mut uses_keys) = (0, false);
        for (at, token) in self.tokens.iter().enumerate() {
            let is_keys = code.contains(&at) && Some(token) == keys;
            if at == code.start {
                start = script.tokens.len();
                script.tokens.push(if is_keys { Token::Name(b"(keys)") } else { *token });
            } else if is_keys {
                uses_keys = true;
                script.tokens.push(Token::Name(b"KEYS"));
            } else if code.contains(&at) || is_shared[at] {
                script.tokens.push(Some(*token).filter(|token| !token.is("KEYS"))?);
            } else if is_shared[at - 1] {
                script.tokens.push(Token::Symbol(b")"));
            }
        }
        // Clients detect a hanging function by a BUSY reply to PING, which needs a lock of all slots.
        if !uses_keys && code.clone().any(|at| self.is_any(at, &["while", "repeat"])) {
            return None;
        }
        let reach = script.reach()?;
        (!script.captures_keys(start..start + code.len())).then_some(reach)
    }

    /// Whether a closure in `code` uses one of the declared keys. Such a closure could be stored,
    /// and then run during a later call that has not locked that key.
    fn captures_keys(&self, code: Range<usize>) -> bool {
        let is_key = |token: &Token<'_>| match token {
            Token::Name(name) => *name == b"KEYS" || self.names.get(name) == Some(&Meaning::Key),
            _ => false,
        };
        code.filter(|at| self.is(*at, "function")).any(|at| {
            self.function_end(at).is_none_or(|end| self.tokens[at..end].iter().any(is_key))
        })
    }
}
