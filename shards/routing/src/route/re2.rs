//! Translates RE2 syntax into that of `regex-syntax`, where the two differ.
//!
//! RE2 has no nested classes and no set operations, reads a brace that starts no repetition as a
//! literal, and has `\Q...\E`, `\C` and octal escapes. Invalid input is left for the parser to
//! report.

#![forbid(unsafe_code)]

/// Returns an expression with the meaning that `pattern` has in RE2.
pub(super) fn translate(pattern: &str) -> String {
    let mut translator = Translator { rest: pattern, out: String::new() };
    translator.expression();
    translator.out
}

struct Translator<'a> {
    rest: &'a str,
    out: String,
}

impl Translator<'_> {
    fn next_char(&mut self) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    /// Consumes `prefix` if the input starts with it.
    fn skip(&mut self, prefix: &str) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }

    /// If the input starts with `prefix`, consumes it and appends it to the output.
    fn copy(&mut self, prefix: &str) -> bool {
        self.skip(prefix).then(|| self.out.push_str(prefix)).is_some()
    }

    /// Copies the input to the output up to and including the first occurrence of `end`, if there
    /// is one.
    fn copy_through(&mut self, end: &str) -> bool {
        let rest = self.rest;
        rest.find(end).is_some_and(|at| self.copy(&rest[..at + end.len()]))
    }

    fn literal(&mut self, literal: char) {
        if r"\.+*?()|[]{}^$#&-~".contains(literal) {
            self.out.push('\\');
        }
        self.out.push(literal);
    }

    fn expression(&mut self) {
        while let Some(next) = self.next_char() {
            match next {
                '\\' if self.skip("Q") => {
                    let (quoted, rest) = self.rest.split_once(r"\E").unwrap_or((self.rest, ""));
                    quoted.chars().for_each(|literal| self.literal(literal));
                    self.rest = rest;
                }
                '\\' if self.skip("C") => self.out.push_str("(?s:.)"),
                '\\' => self.escape(),
                '[' => self.class(),
                '{' if !is_repetition(self.rest) => self.literal('{'),
                other => self.out.push(other),
            }
        }
    }

    /// Translates an RE2 escape sequence whose backslash has been consumed.
    fn escape(&mut self) {
        let is_octal = |byte: &u8| (b'0'..=b'7').contains(byte);
        let digits = self.rest.bytes().take(3).take_while(is_octal).count();
        // A single digit other than 0 would be a backreference.
        if (digits > 1 || self.rest.starts_with('0'))
            && let Ok(byte) = u8::from_str_radix(&self.rest[..digits], 8)
        {
            self.rest = &self.rest[digits..];
            return self.out.push_str(&format!(r"\x{byte:02x}"));
        }
        match self.next_char() {
            Some(punctuation) if punctuation.is_ascii_punctuation() => self.literal(punctuation),
            Some(letter) => {
                self.out.extend(['\\', letter]);
                if matches!(letter, 'x' | 'p' | 'P') && self.rest.starts_with('{') {
                    self.copy_through("}");
                } else if letter == 'x' {
                    let rest = self.rest;
                    self.copy(rest.get(..2).unwrap_or_default());
                }
            }
            None => self.out.push('\\'),
        }
    }

    /// Translates an RE2 character class whose `[` has been consumed. A `]` that comes first is a
    /// literal.
    fn class(&mut self) {
        self.out.push('[');
        self.copy("^");
        self.class_item();
        while !self.rest.is_empty() && !self.copy("]") {
            self.class_item();
        }
    }

    /// Translates a named class, a range or a single character. A `-` after a named class starts
    /// the next item, so it is a literal.
    fn class_item(&mut self) {
        let is_named = [r"\d", r"\D", r"\s", r"\S", r"\w", r"\W"].iter().any(|it| self.copy(it))
            || self.rest.starts_with("[:") && self.copy_through(":]");
        if !is_named {
            self.class_char();
            if !self.rest.starts_with("-]") && self.copy("-") {
                self.class_char();
            }
        }
    }

    fn class_char(&mut self) {
        match self.next_char() {
            Some('\\') => self.escape(),
            Some(literal) => self.literal(literal),
            None => {}
        }
    }
}

/// Whether the text after a `{` starts with `n}`, `n,}` or `n,m}`.
fn is_repetition(text: &str) -> bool {
    let Some((bounds, _)) = text.split_once('}') else { return false };
    let (min, max) = bounds.split_once(',').unwrap_or((bounds, ""));
    !min.is_empty() && min.bytes().chain(max.bytes()).all(|byte| byte.is_ascii_digit())
}
