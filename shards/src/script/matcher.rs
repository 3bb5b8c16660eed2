//! An interruptible matcher for Lua patterns (Lua 5.1 manual, section 5.4.1).
//!
//! Lua's own matcher cannot be interrupted, and a short pattern can backtrack for years. This one
//! counts its steps and calls a pause hook periodically. It works on bytes, not Lua values.

#![forbid(unsafe_code)]

use std::ops::Range;

use super::steps;

/// Maximum captures per pattern, as in Lua.
const CAPTURES_MAX: usize = 32;
/// Maximum recursion depth. Lua 5.1 has no limit and can overflow the stack.
const DEPTH_MAX: usize = 200;
/// Number of steps after which the script yields: about 100 us.
const STEPS_PER_PAUSE: usize = 30_000;
/// Bytes of a `[set]` that are searched in one step.
const SET_BYTES_PER_STEP: usize = 8;

/// An error message for the script's author.
pub(super) type Failure = &'static str;

/// A pattern capture, as offsets into the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Capture {
    /// A capture whose closing parenthesis has not been reached.
    Open(usize),
    /// Start and end of the captured bytes.
    Bytes(usize, usize),
    /// A position capture, `()`.
    Position(usize),
}

/// Backtracking matcher for one pattern and one text.
pub(super) struct Matcher<'a> {
    text: &'a [u8],
    pattern: &'a [u8],
    captures: [Capture; CAPTURES_MAX],
    count: usize,
    depth: usize,
    /// The steps that have not been charged yet.
    steps: usize,
    /// Pauses the script. Returns an error if it was killed.
    pause: &'a mut dyn FnMut() -> Result<(), Failure>,
}

fn is_punctuation(byte: u8) -> bool {
    byte.is_ascii_punctuation()
}

/// Whether `byte` matches `%class`. A byte that names no class matches itself.
fn is_of_class(byte: u8, class: u8) -> bool {
    let is = match class.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => is_punctuation(byte),
        b's' => byte.is_ascii_whitespace() || byte == 11,
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return class == byte,
    };
    is != class.is_ascii_uppercase()
}

impl<'a> Matcher<'a> {
    /// Creates a matcher. The caller strips a leading `^` from `pattern`.
    pub(super) fn new(
        text: &'a [u8],
        pattern: &'a [u8],
        pause: &'a mut dyn FnMut() -> Result<(), Failure>,
    ) -> Self {
        let captures = [Capture::Position(0); CAPTURES_MAX];
        Self { text, pattern, captures, count: 0, depth: 0, steps: 0, pause }
    }

    /// Matches at offset `start`, and returns the end of the match.
    pub(super) fn at(&mut self, start: usize) -> Result<Option<usize>, Failure> {
        (self.count, self.depth) = (0, 0);
        self.part(start, 0)
    }

    /// Returns the captures, or the whole match if the pattern has none.
    pub(super) fn captures(&self, whole: Range<usize>) -> Result<Vec<Capture>, Failure> {
        if self.count == 0 {
            return Ok(vec![Capture::Bytes(whole.start, whole.end)]);
        }
        let caught = &self.captures[..self.count];
        if caught.iter().any(|capture| matches!(capture, Capture::Open(_))) {
            return Err("unfinished capture");
        }
        Ok(caught.to_vec())
    }

    /// Whether the last match has captures.
    pub(super) fn catches(&self) -> bool {
        self.count > 0
    }

    fn byte(&self, at: usize) -> Option<u8> {
        self.pattern.get(at).copied()
    }

    fn spend(&mut self, count: usize) -> Result<(), Failure> {
        self.steps += count;
        if self.steps >= STEPS_PER_PAUSE {
            steps::charge(std::mem::take(&mut self.steps));
            (self.pause)()?;
        }
        Ok(())
    }

    /// Returns the offset after the Lua pattern item at `from` that matches a single character: a
    /// literal, a `%` class or a `[set]`.
    fn item_end(&self, from: usize) -> Result<usize, Failure> {
        match self.byte(from) {
            Some(b'%') if self.byte(from + 1).is_none() => Err("malformed pattern (ends with '%')"),
            Some(b'%') => Ok(from + 2),
            Some(b'[') => {
                let mut at = from + 1 + usize::from(self.byte(from + 1) == Some(b'^'));
                loop {
                    let byte = self.byte(at).ok_or("malformed pattern (missing ']')")?;
                    at += 1;
                    if byte == b'%' && self.byte(at).is_some() {
                        at += 1;
                    }
                    if self.byte(at) == Some(b']') {
                        return Ok(at + 1);
                    }
                }
            }
            _ => Ok(from + 1),
        }
    }

    /// Whether `byte` is in the set whose brackets are at `open` and `close`.
    fn is_in_set(&self, byte: u8, open: usize, close: usize) -> bool {
        let negated = self.pattern[open + 1] == b'^';
        let mut at = open + 1 + usize::from(negated);
        while at < close {
            if self.pattern[at] == b'%' {
                at += 1;
                if is_of_class(byte, self.pattern[at]) {
                    return !negated;
                }
            } else if self.pattern[at + 1] == b'-' && at + 2 < close {
                if (self.pattern[at]..=self.pattern[at + 2]).contains(&byte) {
                    return !negated;
                }
                at += 2;
            } else if self.pattern[at] == byte {
                return !negated;
            }
            at += 1;
        }
        negated
    }

    /// Whether the text byte at `at` matches the pattern item `item..end`.
    fn fits(&self, at: usize, item: usize, end: usize) -> bool {
        let Some(byte) = self.text.get(at).copied() else { return false };
        match self.pattern[item] {
            b'.' => true,
            b'%' => is_of_class(byte, self.pattern[item + 1]),
            b'[' => self.is_in_set(byte, item, end - 1),
            other => other == byte,
        }
    }

    fn part(&mut self, at: usize, pattern: usize) -> Result<Option<usize>, Failure> {
        if self.depth == DEPTH_MAX {
            return Err("pattern too complex");
        }
        self.depth += 1;
        let end = self.sequence(at, pattern);
        self.depth -= 1;
        end
    }

    fn sequence(&mut self, mut at: usize, mut item: usize) -> Result<Option<usize>, Failure> {
        loop {
            self.spend(2)?;
            let next = self.byte(item + 1);
            match self.byte(item) {
                None => return Ok(Some(at)),
                Some(b'(') if next == Some(b')') => {
                    return self.open(Capture::Position(at), at, item + 2);
                }
                Some(b'(') => return self.open(Capture::Open(at), at, item + 1),
                Some(b')') => return self.close(at, item + 1),
                Some(b'$') if next.is_none() => {
                    return Ok((at == self.text.len()).then_some(at));
                }
                Some(b'%') if next == Some(b'b') => match self.balanced(at, item + 2)? {
                    Some(end) => (at, item) = (end, item + 4),
                    None => return Ok(None),
                },
                Some(b'%') if next == Some(b'f') => {
                    let end = self.frontier(at, item + 2)?;
                    match end {
                        Some(end) => item = end,
                        None => return Ok(None),
                    }
                }
                Some(b'%') if next.is_some_and(|byte| byte.is_ascii_digit()) => {
                    match self.repeated(at, next.unwrap_or_default())? {
                        Some(end) => (at, item) = (end, item + 2),
                        None => return Ok(None),
                    }
                }
                Some(_) => {
                    let end = self.item_end(item)?;
                    self.steps += (end - item) / SET_BYTES_PER_STEP;
                    let fits = self.fits(at, item, end);
                    match self.byte(end) {
                        Some(b'?') => {
                            if fits && let Some(found) = self.part(at + 1, end + 1)? {
                                return Ok(Some(found));
                            }
                            item = end + 1;
                        }
                        Some(b'*') => return self.match_greedy(at, item, end),
                        Some(b'+') if !fits => return Ok(None),
                        Some(b'+') => return self.match_greedy(at + 1, item, end),
                        Some(b'-') => return self.fewest(at, item, end),
                        _ if !fits => return Ok(None),
                        _ => (at, item) = (at + 1, end),
                    }
                }
            }
        }
    }

    /// Greedy repetition (`*`, `+`): backtracks until the rest of the pattern matches.
    fn match_greedy(
        &mut self,
        at: usize,
        item: usize,
        end: usize,
    ) -> Result<Option<usize>, Failure> {
        let mut count = 0;
        while self.fits(at + count, item, end) {
            self.spend(1 + (end - item) / SET_BYTES_PER_STEP)?;
            count += 1;
        }
        loop {
            if let Some(found) = self.part(at + count, end + 1)? {
                return Ok(Some(found));
            }
            if count == 0 {
                return Ok(None);
            }
            count -= 1;
        }
    }

    /// Lazy repetition (`-`): extends until the rest of the pattern matches.
    fn fewest(&mut self, mut at: usize, item: usize, end: usize) -> Result<Option<usize>, Failure> {
        loop {
            if let Some(found) = self.part(at, end + 1)? {
                return Ok(Some(found));
            }
            self.steps += (end - item) / SET_BYTES_PER_STEP;
            if !self.fits(at, item, end) {
                return Ok(None);
            }
            at += 1;
        }
    }

    fn open(&mut self, new: Capture, at: usize, rest: usize) -> Result<Option<usize>, Failure> {
        if self.count == CAPTURES_MAX {
            return Err("too many captures");
        }
        self.captures[self.count] = new;
        self.count += 1;
        let end = self.part(at, rest)?;
        if end.is_none() {
            self.count -= 1;
        }
        Ok(end)
    }

    fn close(&mut self, at: usize, rest: usize) -> Result<Option<usize>, Failure> {
        let open = |capture: &Capture| matches!(capture, Capture::Open(_));
        let last = self.captures[..self.count].iter().rposition(open);
        let last = last.ok_or("invalid pattern capture")?;
        let before = self.captures[last];
        if let Capture::Open(start) = before {
            self.captures[last] = Capture::Bytes(start, at);
        }
        let end = self.part(at, rest)?;
        if end.is_none() {
            self.captures[last] = before;
        }
        Ok(end)
    }

    /// `%bxy`: matches from an `x` to its balancing `y`.
    fn balanced(&mut self, at: usize, pair: usize) -> Result<Option<usize>, Failure> {
        let (Some(open), Some(close)) = (self.byte(pair), self.byte(pair + 1)) else {
            return Err("unbalanced pattern");
        };
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut depth = 1;
        for end in at + 1..self.text.len() {
            self.spend(1)?;
            if self.text[end] == close {
                depth -= 1;
                if depth == 0 {
                    return Ok(Some(end + 1));
                }
            } else if self.text[end] == open {
                depth += 1;
            }
        }
        Ok(None)
    }

    /// `%f[set]`: matches between a byte that is not in the set and one that is.
    fn frontier(&mut self, at: usize, set: usize) -> Result<Option<usize>, Failure> {
        if self.byte(set) != Some(b'[') {
            return Err("missing '[' after '%f' in pattern");
        }
        let end = self.item_end(set)?;
        self.steps += (end - set) / SET_BYTES_PER_STEP;
        let before = if at == 0 { 0 } else { self.text[at - 1] };
        let here = self.text.get(at).copied().unwrap_or(0);
        let between = !self.is_in_set(before, set, end - 1) && self.is_in_set(here, set, end - 1);
        Ok(between.then_some(end))
    }

    /// `%1` to `%9`: matches the text of an earlier capture.
    fn repeated(&mut self, at: usize, digit: u8) -> Result<Option<usize>, Failure> {
        let number = usize::from(digit).checked_sub(usize::from(b'1'));
        let caught = number.and_then(|number| self.captures[..self.count].get(number));
        let bytes = match caught {
            Some(Capture::Bytes(start, end)) => &self.text[*start..*end],
            Some(Capture::Position(_)) => return Ok(None),
            Some(Capture::Open(_)) | None => return Err("invalid capture index"),
        };
        self.steps += bytes.len().min(self.text.len() - at) / steps::COMPARED_BYTES_PER_STEP;
        Ok(self.text[at..].starts_with(bytes).then_some(at + bytes.len()))
    }
}

impl Drop for Matcher<'_> {
    fn drop(&mut self) {
        steps::charge(self.steps);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(text: &str, pattern: &str) -> Result<Option<(usize, usize, Vec<Capture>)>, Failure> {
        let mut pause = || Ok(());
        let (pattern, anchored) = match pattern.strip_prefix('^') {
            Some(rest) => (rest, true),
            None => (pattern, false),
        };
        let mut matcher = Matcher::new(text.as_bytes(), pattern.as_bytes(), &mut pause);
        for start in 0..=text.len() {
            if let Some(end) = matcher.at(start)? {
                let caught = if matcher.catches() { matcher.captures(start..end)? } else { vec![] };
                return Ok(Some((start, end, caught)));
            }
            if anchored {
                break;
            }
        }
        Ok(None)
    }

    #[track_caller]
    fn check(text: &str, pattern: &str, expect: Option<(usize, usize)>) {
        let found = find(text, pattern).unwrap().map(|(start, end, _)| (start, end));
        assert_eq!(found, expect, "{text} {pattern}");
    }

    /// Checks pattern matches against the results of Lua 5.1.5.
    #[test]
    fn patterns() {
        check("hello world", "o w", Some((4, 7)));
        check("hello world", "^world", None);
        check("hello world", "l+", Some((2, 4)));
        check("hello", "l-o$", Some((2, 5)));
        check("a1b22", "%d%d", Some((3, 5)));
        check("key:12]", "[%d%]]+$", Some((4, 7)));
        check("a-b", "[a%-]-b", Some((0, 3)));
        check("f(a(b)c)d", "%b()", Some((1, 8)));
        check("THE (quick) fox", "%f[%a]%a+%f[%A]", Some((0, 3)));
        check("aa bb", "(%a)%1", Some((0, 2)));
        check("", "x*", Some((0, 0)));
        check("abc", "[^a-b]", Some((2, 3)));
        check("ab", "a?ab", Some((0, 2)));
        check("\u{1}", "%c", Some((0, 1)));
        let caught = find("k = v", "()(%w+)%s*=%s*(%w+)").unwrap().unwrap().2;
        assert_eq!(caught, [Capture::Position(0), Capture::Bytes(0, 1), Capture::Bytes(4, 5)]);
    }

    #[test]
    fn malformed_and_expensive_patterns_fail() {
        for pattern in ["%", "[a", "(a", "a)", "%b", "%f", "%1"] {
            assert!(find("aaaa", pattern).is_err(), "{pattern}");
        }
        assert_eq!(find(&"a".repeat(300), &"a?".repeat(300)), Err("pattern too complex"));
        // Exponential backtracking: only the pause hook can end this match.
        let mut pauses = 0;
        let mut pause = || {
            pauses += 1;
            if pauses == 3 { Err("enough") } else { Ok(()) }
        };
        let text = "a".repeat(150);
        let pattern = "a-".repeat(60) + "b";
        let mut matcher = Matcher::new(text.as_bytes(), pattern.as_bytes(), &mut pause);
        assert_eq!(matcher.at(0), Err("enough"));
    }
}
