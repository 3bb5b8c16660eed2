//! Parses the syntax of nginx, and follows `include`.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use documents::nginx::{next_word, value};

use crate::includes::{self, MAX_DEPTH, MAX_DIRECTIVES};
use crate::report::{Directive, Line, SyntaxError};

/// Parses a configuration. An `include` whose file cannot be read stays in the result.
pub(super) fn parse(path: &Path, text: &str) -> Result<Vec<Directive>, SyntaxError> {
    let dir = path.parent().unwrap_or(Path::new(""));
    Includer { dir, directives: 0 }.file(path, text, 0)
}

struct Includer<'a> {
    /// The directory of the main nginx configuration file.
    dir: &'a Path,
    directives: usize,
}

impl Includer<'_> {
    fn file(
        &mut self,
        path: &Path,
        text: &str,
        depth: usize,
    ) -> Result<Vec<Directive>, SyntaxError> {
        let line = Line { file: Rc::from(path), number: 1 };
        self.block(&mut Lexer { rest: text, line }, depth, false)
    }

    fn block(
        &mut self,
        lexer: &mut Lexer<'_>,
        depth: usize,
        is_nested: bool,
    ) -> Result<Vec<Directive>, SyntaxError> {
        let (mut all, mut words, mut line) = (Vec::new(), Vec::new(), lexer.line.clone());
        loop {
            if depth > MAX_DEPTH || self.directives > MAX_DIRECTIVES {
                return Err(lexer.error("too many nested blocks or includes"));
            }
            let has_block = match lexer.token()? {
                Token::Word(word, start) => {
                    line.number = if words.is_empty() { start } else { line.number };
                    words.push(word);
                    continue;
                }
                Token::Close if is_nested && words.is_empty() => return Ok(all),
                Token::End if !is_nested && words.is_empty() => return Ok(all),
                Token::Close | Token::End if !words.is_empty() => {
                    return Err(SyntaxError(line, "the directive does not end with ;".into()));
                }
                Token::End => return Err(lexer.error("the file ends before a }")),
                Token::Close => return Err(lexer.error("unexpected }")),
                _ if words.is_empty() => {
                    return Err(lexer.error("expected a directive before ; or {"));
                }
                token => matches!(token, Token::Open),
            };
            let (name, args) = (words.remove(0), std::mem::take(&mut words));
            let mut directive = Directive { line: line.clone(), name, args, block: Vec::new() };
            self.directives += 1;
            match has_block {
                true if directive.name.ends_with("_by_lua_block") => lexer.skip_block()?,
                true => directive.block = self.block(lexer, depth + 1, true)?,
                false if directive.name == "include" => {
                    all.extend(self.include(&directive, depth)?.unwrap_or_else(|| vec![directive]));
                    continue;
                }
                false => {}
            }
            all.push(directive);
        }
    }

    fn include(
        &mut self,
        directive: &Directive,
        depth: usize,
    ) -> Result<Option<Vec<Directive>>, SyntaxError> {
        let name = directive.first();
        let files = match includes::is_pattern(name) {
            true => includes::expand(&self.dir.join(name)),
            // The main file may be a site in a subdirectory of nginx's configuration.
            false => {
                let dirs = [self.dir.to_owned(), self.dir.join(".."), PathBuf::from("/etc/nginx")];
                let found = dirs.iter().map(|dir| dir.join(name)).find(|path| path.is_file());
                found.map(|path| vec![path])
            }
        };
        let Some(files) = files else { return Ok(None) };
        let mut all = Vec::new();
        for file in files {
            let Ok(text) = includes::read(&file) else { return Ok(None) };
            all.extend(self.file(&file, &text, depth + 1)?);
        }
        Ok(Some(all))
    }
}

enum Token {
    /// A word of the configuration, and the number of the line on which it starts.
    Word(String, usize),
    Semicolon,
    Open,
    Close,
    End,
}

struct Lexer<'a> {
    rest: &'a str,
    line: Line,
}

impl Lexer<'_> {
    fn error(&self, text: &str) -> SyntaxError {
        SyntaxError(self.line.clone(), text.into())
    }

    fn token(&mut self) -> Result<Token, SyntaxError> {
        let before = self.rest;
        let word = next_word(&mut self.rest);
        let end = if word.is_some() { before.len() - self.rest.len() } else { before.len() };
        self.line.number += before[..end].matches('\n').count();
        Ok(match word {
            None => Token::End,
            Some(";") => Token::Semicolon,
            Some("{") => Token::Open,
            Some("}") => Token::Close,
            Some("\"" | "'") => return Err(self.error("the quote is not closed")),
            Some(word) => Token::Word(value(word), self.line.number - word.matches('\n').count()),
        })
    }

    /// Skips the body of a directive such as `content_by_lua_block`, which is not in nginx syntax,
    /// up to the matching closing brace.
    fn skip_block(&mut self) -> Result<(), SyntaxError> {
        let mut depth = 1;
        for (at, symbol) in self.rest.char_indices() {
            depth += i32::from(symbol == '{') - i32::from(symbol == '}');
            self.line.number += usize::from(symbol == '\n');
            if depth == 0 {
                self.rest = &self.rest[at + 1..];
                return Ok(());
            }
        }
        Err(self.error("the file ends before a }"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_and_errors() {
        let all =
            parse(Path::new("a"), "# x\nset $a \"b;\\\"\" ${c}d\\.e '';\nif (x){ y; }").unwrap();
        assert_eq!((all[0].line.number, all[0].args()), (2, vec!["$a", "b;\"", r"${c}d\.e", ""]));
        assert_eq!(all[1].block[0].name, "y");
        for (text, error) in [
            ("a {\nb }", "a:2: the directive does not end with ;"),
            ("a { b;\n", "a:2: the file ends before a }"),
            ("a 'b;\n", "a:1: the quote is not closed"),
            (&"a {".repeat(100), "a:1: too many nested blocks or includes"),
        ] {
            assert_eq!(parse(Path::new("a"), text).unwrap_err().to_string(), error);
        }
    }
}
