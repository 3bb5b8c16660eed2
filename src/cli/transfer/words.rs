//! A command as a list of byte strings, in which form the import builds and rewrites it.

/// A command name and its arguments.
pub(super) type Words = Vec<Vec<u8>>;

/// Copies `parts` into a command.
pub(super) fn words(parts: &[&[u8]]) -> Words {
    parts.iter().map(|part| part.to_vec()).collect()
}

/// Whether `word` is one of `keywords`, in any case.
pub(super) fn is_any(word: &[u8], keywords: &[&str]) -> bool {
    keywords.iter().any(|keyword| word.eq_ignore_ascii_case(keyword.as_bytes()))
}

/// Whether `command` is called `name`.
pub(super) fn is(command: &Words, name: &str) -> bool {
    is_any(&command[0], &[name])
}

/// Parses a non-negative integer argument.
pub(super) fn number(word: &[u8]) -> Option<u64> {
    shards::number::unsigned(word)
}

/// Formats a number as an argument.
pub(super) fn text(number: impl ToString) -> Vec<u8> {
    number.to_string().into_bytes()
}

/// Applies `change` to a command that is written as a line, and returns the resulting line.
#[cfg(test)]
pub(super) fn changed_line(line: &str, change: impl FnOnce(&mut Words)) -> String {
    let mut command = line.split(' ').map(Vec::from).collect();
    change(&mut command);
    String::from_utf8(command.join(&b' ')).unwrap()
}
