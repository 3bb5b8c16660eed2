//! Static analysis of the keys that a script can access.
//!
//! On a node with several shards, a script locks its keys before it starts. This module tries to
//! prove that it accesses only its declared keys: every call names its command literally, and every
//! key argument is `KEYS[...]` or a variable that never holds anything else. Most locks, rate
//! limiters and queues are written that way. The analysis is conservative: a script that it does
//! not understand may access any key.

#![forbid(unsafe_code)]

mod duration;
mod functions;
mod tokens;

use std::collections::HashMap;

use store::number;

use crate::command::{CommandSpec, Flags, OwnedArgs, RequestPolicy, lookup, resolve};
pub(super) use duration::is_brief;
use tokens::{Token, tokens};

/// The keys and channels that a script can access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// The script accesses only its declared keys.
    Keys,
    /// The script accesses its declared keys, and pub/sub channels on any shard.
    KeysAndChannels,
    /// The script may access any key.
    Anything,
}

impl Reach {
    /// Analyzes Lua source code.
    pub fn of(code: &[u8]) -> Self {
        let script = tokens(code).map(|tokens| ScriptAnalyzer { tokens, names: HashMap::new() });
        script.and_then(|mut script| script.reach()).unwrap_or(Self::Anything)
    }
}

/// What a Lua variable is known to hold throughout the script, for the static key analysis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Meaning {
    /// The variable always holds one of the script's declared keys (`KEYS[...]`).
    Key,
    /// The variable always holds `redis.call` or `redis.pcall`.
    Call,
    Other,
}

/// An argument of `redis.call` or `redis.pcall`, as the static key analysis sees it.
struct Argument<'a> {
    is_key: bool,
    /// The argument's value, if it is a literal.
    literal: Option<&'a [u8]>,
    /// Whether the argument may expand to several values.
    is_variadic: bool,
}

struct ScriptAnalyzer<'a> {
    tokens: Vec<Token<'a>>,
    names: HashMap<&'a [u8], Meaning>,
}

/// Globals through which a script could bypass the analysis.
const UNANALYZABLE_GLOBALS: [&str; 6] =
    ["getfenv", "setfenv", "loadstring", "load", "_G", "rawset"];
const KEYWORDS: [&str; 18] = [
    "and", "break", "do", "else", "elseif", "end", "for", "function", "if", "in", "local", "not",
    "or", "repeat", "return", "then", "until", "while",
];
const BINARY: [&str; 15] =
    ["+", "-", "*", "/", "%", "^", "..", "==", "~=", "<", ">", "<=", ">=", "and", "or"];

/// The key analysis of a token sequence. Its methods return `None` for code that the analysis does
/// not understand.
impl<'a> ScriptAnalyzer<'a> {
    fn reach(&mut self) -> Option<Reach> {
        self.find_meanings()?;
        if ["redis", "server", "KEYS"].iter().any(|name| self.names.contains_key(name.as_bytes())) {
            return None;
        }
        let mut reach = Reach::Keys;
        for at in 0..self.tokens.len() {
            let Token::Name(name) = self.tokens[at] else { continue };
            if at > 0 && (self.is(at - 1, ".") || self.is(at - 1, ":")) {
                continue; // a field
            }
            if UNANALYZABLE_GLOBALS.iter().any(|obscure| name == obscure.as_bytes()) {
                return None;
            }
            let called = match name {
                b"KEYS" => {
                    self.check_keys(at)?;
                    continue;
                }
                b"redis" | b"server" => match self.api_call(at)? {
                    Some(open) => open,
                    None => continue,
                },
                _ if self.names.get(name) != Some(&Meaning::Call) => continue,
                _ if self.is(at + 1, "=") => continue, // the definition of the alias
                _ => at + 1,
            };
            if self.call(called)? == Reach::KeysAndChannels {
                reach = Reach::KeysAndChannels;
            }
        }
        Some(reach)
    }

    fn is(&self, at: usize, text: &str) -> bool {
        self.tokens.get(at).is_some_and(|token| token.is(text))
    }

    fn is_any(&self, at: usize, texts: &[&str]) -> bool {
        texts.iter().any(|text| self.is(at, text))
    }

    /// Finds the bracket that closes the one at `open`.
    fn closing(&self, open: usize) -> Option<usize> {
        let mut depth = 0;
        for at in open..self.tokens.len() {
            if self.is_any(at, &["(", "[", "{"]) {
                depth += 1;
            } else if self.is_any(at, &[")", "]", "}"]) {
                depth -= 1;
                if depth == 0 {
                    return Some(at);
                }
            }
        }
        None
    }

    /// Returns the index after the `end` of the function that starts at `from`.
    fn function_end(&self, from: usize) -> Option<usize> {
        let mut depth = 0;
        for at in from..self.tokens.len() {
            if self.is_any(at, &["function", "if", "do"]) {
                depth += 1;
            } else if self.is(at, "end") {
                depth -= 1;
                if depth == 0 {
                    return Some(at + 1);
                }
            }
        }
        None
    }

    /// Returns the index after the expression that starts at `at`.
    fn expression_end(&self, mut at: usize) -> Option<usize> {
        loop {
            while self.is_any(at, &["-", "#", "not"]) {
                at += 1;
            }
            let mut may_go_on = false;
            at = match self.tokens.get(at)? {
                Token::Name(b"function") => self.function_end(at)?,
                Token::Name(name) => {
                    if KEYWORDS.iter().any(|keyword| *name == keyword.as_bytes()) {
                        return None;
                    }
                    may_go_on = !matches!(*name, b"nil" | b"true" | b"false");
                    at + 1
                }
                Token::Symbol(b"(") => {
                    may_go_on = true;
                    self.closing(at)? + 1
                }
                Token::Symbol(b"{") => self.closing(at)? + 1,
                Token::Symbol(b"...") => at + 1,
                Token::Symbol(_) => return None,
                Token::Text(_) | Token::OtherText | Token::Number(_) => at + 1,
            };
            if may_go_on {
                at = self.suffixes_end(at)?;
            }
            if !self.is_any(at, &BINARY) {
                return Some(at);
            }
            at += 1;
        }
    }

    /// Skips the field accesses, indexes and calls that follow a name.
    fn suffixes_end(&self, mut at: usize) -> Option<usize> {
        loop {
            at = match self.tokens.get(at) {
                Some(Token::Symbol(b"." | b":")) => at + 2,
                Some(Token::Symbol(b"[" | b"(" | b"{")) => self.closing(at)? + 1,
                Some(Token::Text(_) | Token::OtherText) => at + 1,
                _ => return Some(at),
            };
        }
    }

    /// Classifies the expression in the tokens `from..end` as a declared key, `redis.call` or
    /// anything else, without resolving variables.
    fn meaning(&self, from: usize, end: usize) -> Meaning {
        let is_key = self.is(from, "KEYS") && self.is(from + 1, "[");
        if is_key && self.closing(from + 1) == Some(end - 1) {
            return Meaning::Key;
        }
        let api = self.is_any(from, &["redis", "server"]) && self.is(from + 1, ".");
        let calls = api && self.is_any(from + 2, &["call", "pcall"]) && end == from + 3;
        if calls { Meaning::Call } else { Meaning::Other }
    }

    /// Records an assignment. A variable with conflicting assignments becomes `Meaning::Other`.
    fn bind(&mut self, name: &'a [u8], meaning: Meaning) -> Option<()> {
        let known = *self.names.entry(name).or_insert(meaning);
        if known != meaning {
            if known == Meaning::Call || meaning == Meaning::Call {
                return None;
            }
            self.names.insert(name, Meaning::Other);
        }
        Some(())
    }

    /// Parses comma-separated names, and returns them with the index after the list.
    fn name_list(&self, mut at: usize) -> (Vec<&'a [u8]>, usize) {
        let mut names = Vec::new();
        while let Some(Token::Name(name)) = self.tokens.get(at) {
            names.push(*name);
            at += 1;
            if !self.is(at, ",") {
                break;
            }
            at += 1;
        }
        (names, at)
    }

    fn find_meanings(&mut self) -> Option<()> {
        let mut at = 0;
        while at < self.tokens.len() {
            at = if self.is(at, "function") {
                self.bind_function(at + 1)?
            } else if self.is(at, "for") {
                self.bind_loop(at + 1)?
            } else if self.is(at, "local") && !self.is(at + 1, "function") {
                self.bind_locals(at + 1)?
            } else {
                if self.is(at, "=") {
                    self.bind_assigned(at)?;
                }
                at + 1
            };
        }
        Some(())
    }

    fn bind_function(&mut self, mut at: usize) -> Option<usize> {
        if let Some(Token::Name(name)) = self.tokens.get(at).copied() {
            self.bind(name, Meaning::Other)?;
            while !self.is(at, "(") {
                at += 1;
                self.tokens.get(at)?;
            }
        }
        let (names, end) = self.name_list(at + 1);
        names.into_iter().try_for_each(|name| self.bind(name, Meaning::Other))?;
        Some(end)
    }

    fn bind_loop(&mut self, at: usize) -> Option<usize> {
        let (names, end) = self.name_list(at);
        let over_keys = self.is(end, "in")
            && self.is_any(end + 1, &["ipairs", "pairs"])
            && self.is(end + 2, "(")
            && self.is(end + 3, "KEYS")
            && self.is(end + 4, ")");
        for (n, name) in names.into_iter().enumerate() {
            let meaning = if over_keys && n == 1 { Meaning::Key } else { Meaning::Other };
            self.bind(name, meaning)?;
        }
        Some(end + 1)
    }

    /// Records the variables of a `local` declaration. Returns the index of the token at which its
    /// values begin, so that any functions in them are analyzed next.
    fn bind_locals(&mut self, at: usize) -> Option<usize> {
        let (names, end) = self.name_list(at);
        let mut names = names.into_iter();
        if self.is(end, "=") {
            let mut from = end + 1;
            loop {
                let value_end = self.expression_end(from)?;
                if let Some(name) = names.next() {
                    self.bind(name, self.meaning(from, value_end))?;
                }
                if !self.is(value_end, ",") {
                    break;
                }
                from = value_end + 1;
            }
        }
        names.try_for_each(|name| self.bind(name, Meaning::Other))?;
        Some(end + 1)
    }

    /// Records the targets of a non-`local` assignment: variables or a table field.
    fn bind_assigned(&mut self, equals: usize) -> Option<()> {
        let mut end = equals; // end of the current target
        loop {
            let last = end.checked_sub(1)?;
            let is_field = last > 0 && self.is(last - 1, ".");
            let before = match self.tokens[last] {
                Token::Name(name) if !is_field => {
                    self.bind(name, Meaning::Other)?;
                    last
                }
                _ => {
                    // `a.b = ` rebinds no variable. Give up if other targets precede it.
                    let start = self.place_start(last)?;
                    let is_in_table = self.is(last, "]") && self.is(start, "[");
                    if is_in_table {
                        return Some(());
                    }
                    let changes_keys = self.is(start, "KEYS");
                    return (!changes_keys && (start == 0 || !self.is(start - 1, ",")))
                        .then_some(());
                }
            };
            if before == 0 || !self.is(before - 1, ",") {
                return Some(());
            }
            end = before - 1;
            // In a table constructor, `{f(), a = 1}`, the token before the comma is no target.
            if !matches!(self.tokens.get(end.checked_sub(1)?), Some(Token::Name(_))) {
                return if self.is(end - 1, "]") { None } else { Some(()) };
            }
        }
    }

    /// Returns the index of the first token of the Lua assignment target, such as `a.b[c].d`, that
    /// ends at token `last`. For a table constructor's key `[a]`, that is its opening bracket.
    fn place_start(&self, last: usize) -> Option<usize> {
        let mut at = last;
        loop {
            if self.is(at, "]") {
                let open = (0..at)
                    .rev()
                    .find(|open| self.is(*open, "[") && self.closing(*open) == Some(at))?;
                let has_base = open > 0
                    && (matches!(self.tokens[open - 1], Token::Name(_))
                        || self.is_any(open - 1, &["]", ")"]));
                if !has_base {
                    return Some(open);
                }
                at = open - 1;
            } else if matches!(self.tokens[at], Token::Name(_)) {
                if at < 2 || !self.is(at - 1, ".") {
                    return Some(at);
                }
                at -= 2;
            } else {
                return None; // `f().x = 1`
            }
        }
    }

    /// Checks that this use of `KEYS` only reads the table and does not let it escape.
    fn check_keys(&self, at: usize) -> Option<()> {
        let before = |n: usize, text: &str| at >= n && self.is(at - n, text);
        let is_argument_of = |builtin: &str| {
            let is_global =
                !before(3, ".") && !before(3, ":") && !self.names.contains_key(builtin.as_bytes());
            before(1, "(") && before(2, builtin) && is_global && self.is_any(at + 1, &[")", ","])
        };
        // `pairs` and `ipairs` return the table, which only a loop hides from the script.
        let is_loop = before(3, "in") && self.is(at + 2, "do");
        let reads = is_argument_of("unpack")
            || is_loop && (is_argument_of("ipairs") || is_argument_of("pairs"));
        (self.is(at + 1, "[") || before(1, "#") || reads).then_some(())
    }

    /// Analyzes the use of the `redis` table at token `at`. If it calls a command, returns the
    /// index of the opening parenthesis.
    fn api_call(&self, at: usize) -> Option<Option<usize>> {
        if !self.is(at + 1, ".") {
            return None;
        }
        if !self.is_any(at + 2, &["call", "pcall"]) {
            return Some(None);
        }
        if self.is(at + 3, "(") {
            return Some(Some(at + 3));
        }
        // `local call = redis.call` is safe if `call` is tracked as an alias.
        let Some(Token::Name(name)) = at.checked_sub(2).and_then(|name| self.tokens.get(name))
        else {
            return None;
        };
        let named = self.is(at - 1, "=") && self.names.get(name) == Some(&Meaning::Call);
        named.then_some(None)
    }

    /// Analyzes the command call whose arguments start at the parenthesis `open`.
    fn call(&self, open: usize) -> Option<Reach> {
        if !self.is(open, "(") {
            return None;
        }
        let mut arguments = Vec::new();
        let mut at = open + 1;
        loop {
            let end = self.expression_end(at)?;
            arguments.push(self.argument(at, end));
            if self.is(end, ")") {
                break;
            }
            if !self.is(end, ",") {
                return None;
            }
            at = end + 1;
        }
        let Some(spec) = lookup(arguments[0].literal?) else {
            return Some(Reach::Keys); // an unknown command fails without accessing keys
        };
        let words: Vec<&[u8]> =
            arguments.iter().map(|argument| argument.literal.unwrap_or(b"?")).collect();
        if spec.flags.has(Flags::CONTAINER) && arguments.get(1)?.literal.is_none() {
            return None;
        }
        reach_of(resolve(spec, &OwnedArgs::of(&words).as_args()), &words, &arguments)
    }

    fn argument(&self, from: usize, end: usize) -> Argument<'a> {
        let last = end - 1;
        let literal = match self.tokens[from] {
            Token::Text(text) | Token::Number(text) if from == last => Some(text),
            _ => None,
        };
        let all_keys =
            self.is(from, "unpack") && self.is(from + 1, "(") && self.is(from + 2, "KEYS");
        let all_keys = all_keys && self.closing(from + 1) == Some(last);
        let named = match self.tokens[from] {
            Token::Name(name) if from == last => self.names.get(name) == Some(&Meaning::Key),
            _ => false,
        };
        let is_key = all_keys || named || self.meaning(from, end) == Meaning::Key;
        let calls = from != last && !matches!(self.tokens[last], Token::Name(_) | Token::Number(_));
        let is_variadic = !is_key && (calls || self.is(last, "...")) || all_keys;
        Argument { is_key, literal, is_variadic }
    }
}

fn reach_of(
    spec: &'static CommandSpec,
    words: &[&[u8]],
    arguments: &[Argument<'_>],
) -> Option<Reach> {
    match spec.request_policy {
        RequestPolicy::Connection | RequestPolicy::Exec | RequestPolicy::Watch => {
            return Some(Reach::Keys);
        }
        RequestPolicy::Channel | RequestPolicy::Subscribe | RequestPolicy::EachChannel => {
            return Some(Reach::KeysAndChannels);
        }
        RequestPolicy::AllShards(_) | RequestPolicy::Cursor | RequestPolicy::Script => return None,
        _ => {}
    }
    let may_be_pattern =
        |argument: &Argument<'_>| argument.literal.is_none_or(|it| it.contains(&b'*'));
    if spec.name == "sort_ro" && arguments.iter().skip(2).any(may_be_pattern) {
        return None; // BY and GET read undeclared keys
    }
    if spec.keys.search.is_some() {
        return None; // the positions of its keys depend on values that only the running script knows
    }
    let counted = usize::from(spec.keys.counted);
    if counted > 0 {
        number::integer(arguments.get(counted)?.literal?)?;
    }
    let args = OwnedArgs::of(words);
    let declared = spec.keys.of(&args.as_args()).all(|n| arguments[n].is_key);
    // The last argument may expand to several values, and some of them may be keys.
    let several = arguments.last().is_some_and(|last| last.is_variadic);
    let open = spec.keys.last < 0 || counted > 0;
    let first = usize::try_from(spec.keys.first).ok().filter(|first| *first > 0);
    let first = first.unwrap_or(counted + 1).min(arguments.len());
    let all = || arguments[first..].iter().all(|argument| argument.is_key);
    (declared && (!several || !open || all())).then_some(Reach::Keys)
}

#[cfg(test)]
mod tests;
