//! Helpers for Redis commands represented as lists of byte strings, which the import builds and
//! rewrites.

/// A command name and its arguments.
pub type Words = Vec<Vec<u8>>;

/// Copies `parts` into a command.
pub(crate) fn words(parts: &[&[u8]]) -> Words {
    parts.iter().map(|part| part.to_vec()).collect()
}

/// Whether `word` is one of `keywords`, in any case.
pub(crate) fn is_any(word: &[u8], keywords: &[&str]) -> bool {
    keywords.iter().any(|keyword| word.eq_ignore_ascii_case(keyword.as_bytes()))
}

/// Whether `command` is called `name`.
pub fn is(command: &Words, name: &str) -> bool {
    is_any(&command[0], &[name])
}

/// Parses a non-negative integer argument.
pub(crate) fn number(word: &[u8]) -> Option<u64> {
    store::number::unsigned(word)
}

/// Formats a number as an argument.
pub(crate) fn text(number: impl ToString) -> Vec<u8> {
    number.to_string().into_bytes()
}

/// Applies `change` to a command that is written as a line, and returns the resulting line.
#[cfg(test)]
pub(crate) fn changed_line(line: &str, change: impl FnOnce(&mut Words)) -> String {
    let mut command = line.split(' ').map(Vec::from).collect();
    change(&mut command);
    String::from_utf8(command.join(&b' ')).unwrap()
}
