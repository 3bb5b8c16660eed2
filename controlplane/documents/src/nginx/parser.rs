//! Parses the directives and blocks of an nginx configuration. It reads no files.

use super::{next_word, value, word_len};

/// Maximum nesting depth of blocks.
const MAX_DEPTH: usize = 40;

/// A directive with its arguments and its block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directive {
    /// The number of the line on which the directive starts.
    pub line: usize,
    /// The first word. Empty for a block without one.
    pub name: String,
    /// The further words, without their quotes and escapes.
    pub args: Vec<String>,
    /// The directives in its block. A block of Lua has none.
    pub block: Vec<Directive>,
}

/// The reason why nginx would reject a configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SyntaxError {
    /// A block or the file ends within a directive.
    #[error("the directive does not end with ;")]
    MissingSemicolon,
    /// A block is not closed.
    #[error("the file ends before a }}")]
    UnclosedBlock,
    /// A block of Lua is not closed. The rest of the text counts as a part of it.
    #[error("the file ends before the }} of a block of Lua")]
    UnclosedLua,
    /// A brace closes no block.
    #[error("unexpected }}")]
    UnexpectedBrace,
    /// A directive has no name.
    #[error("expected a directive before ; or {{")]
    MissingName,
    /// A quote is not closed.
    #[error("the quote is not closed")]
    UnclosedQuote,
    /// Blocks are nested too deeply. The rest of the text is not parsed.
    #[error("too many nested blocks or includes")]
    TooDeep,
}

/// The result of [`parse`].
#[derive(Debug)]
pub struct Parsed {
    /// The top-level directives.
    pub directives: Vec<Directive>,
    /// The syntax errors, each with the number of its line.
    pub errors: Vec<(usize, SyntaxError)>,
}

impl Directive {
    /// The arguments, for slice patterns.
    pub fn args(&self) -> Vec<&str> {
        self.args.iter().map(String::as_str).collect()
    }

    /// Whether this directive, or one within it, passes `test`.
    pub fn any(&self, test: &dyn Fn(&Self) -> bool) -> bool {
        test(self) || self.block.iter().any(|it| it.any(test))
    }
}

/// Parses a configuration. It continues after a syntax error, unless the error says otherwise.
pub fn parse(text: &str) -> Parsed {
    let mut parser = Parser { rest: text, line: 1, errors: Vec::new() };
    Parsed { directives: parser.block(0), errors: parser.errors }
}

struct Parser<'a> {
    rest: &'a str,
    line: usize,
    errors: Vec<(usize, SyntaxError)>,
}

impl<'a> Parser<'a> {
    fn error(&mut self, error: SyntaxError) {
        self.errors.push((self.line, error));
    }

    fn word(&mut self) -> Option<&'a str> {
        let before = self.rest;
        let word = next_word(&mut self.rest);
        let end = if word.is_some() { before.len() - self.rest.len() } else { before.len() };
        self.line += before[..end].matches('\n').count();
        word
    }

    /// Reads the words of a directive. Returns it with the `;`, `{` or `}` that follows, if any.
    fn directive(&mut self) -> (Option<Directive>, Option<&'a str>) {
        let mut directive: Option<Directive> = None;
        loop {
            let word = match self.word() {
                end @ (None | Some(";" | "{" | "}")) => return (directive, end),
                Some(word) => word,
            };
            if matches!(word, "\"" | "'") {
                self.error(SyntaxError::UnclosedQuote);
            }
            match &mut directive {
                Some(directive) => directive.args.push(value(word)),
                None => {
                    directive = Some(named(value(word), self.line - word.matches('\n').count()))
                }
            }
        }
    }

    fn block(&mut self, depth: usize) -> Vec<Directive> {
        let mut all = Vec::new();
        if depth > MAX_DEPTH {
            self.error(SyntaxError::TooDeep);
            self.rest = "";
        }
        loop {
            let (mut directive, end) = self.directive();
            match (&directive, end) {
                (Some(it), None | Some("}")) => {
                    self.errors.push((it.line, SyntaxError::MissingSemicolon));
                }
                (None, Some(";" | "{")) => self.error(SyntaxError::MissingName),
                _ => {}
            }
            if end == Some("{") {
                let owner = directive.get_or_insert_with(|| named(String::new(), self.line));
                match owner.name.ends_with("_by_lua_block") {
                    true => self.skip_lua(),
                    false => owner.block = self.block(depth + 1),
                }
            }
            all.extend(directive);
            match (end, depth) {
                (Some("}"), 0) => self.error(SyntaxError::UnexpectedBrace),
                (Some("}"), _) | (None, 0) => return all,
                (None, _) => {
                    self.error(SyntaxError::UnclosedBlock);
                    return all;
                }
                _ => {}
            }
        }
    }

    /// Skips a block of Lua, which has another syntax, up to the matching closing brace.
    fn skip_lua(&mut self) {
        let len = lua_len(self.rest);
        let (lua, rest) = self.rest.split_at(len.unwrap_or(self.rest.len()));
        (self.line, self.rest) = (self.line + lua.matches('\n').count(), rest);
        if len.is_none() {
            self.error(SyntaxError::UnclosedLua);
        }
    }
}

/// The length of the Lua at the start of `text`, with the brace that closes its block. Braces in
/// strings and comments do not count.
fn lua_len(text: &str) -> Option<usize> {
    let (mut rest, mut depth) = (text, 1);
    while depth > 0 {
        let symbol = rest.chars().next()?;
        depth += i32::from(symbol == '{') - i32::from(symbol == '}');
        let len = match symbol {
            '"' | '\'' => word_len(rest),
            _ if rest.starts_with("[[") || rest.starts_with("--[[") => {
                rest.find("]]").map_or(1, |end| end + 2)
            }
            _ if rest.starts_with("--") => rest.find('\n')?,
            _ => symbol.len_utf8(),
        };
        rest = &rest[len..];
    }
    Some(text.len() - rest.len())
}

fn named(name: String, line: usize) -> Directive {
    Directive { line, name, args: Vec::new(), block: Vec::new() }
}
