//! Splits a command line into arguments, with the quoting rules of `redis-cli`.

use store::config_text::unquote;

/// Splits `text` at whitespace. Double quotes allow escapes such as `\n` and `\x00`, and single
/// quotes only `\'`. A quote within an unquoted word is literal, as in `{"a":1}`.
///
/// # Errors
/// Fails if a quote is not closed, or is not followed by whitespace.
pub(crate) fn split_words(text: &str) -> Result<Vec<Vec<u8>>, String> {
    let (mut words, mut rest) = (Vec::new(), text.as_bytes().trim_ascii_start());
    while !rest.is_empty() {
        let mut word: Vec<u8> = Vec::new();
        rest = match rest {
            [quote @ (b'"' | b'\''), quoted @ ..] => unquote(*quote, quoted, &mut word)
                .filter(|after| after.first().is_none_or(u8::is_ascii_whitespace))
                .ok_or_else(|| format!("unbalanced quotes in {text}"))?,
            _ => {
                word.extend(rest.iter().take_while(|byte| !byte.is_ascii_whitespace()));
                &rest[word.len()..]
            }
        }
        .trim_ascii_start();
        words.push(word);
    }
    Ok(words)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_group_words_and_allow_escapes() {
        let words = split_words(r#" SET "a b" '{"c": \'\n}' "\x41\n\"" "" it's"#).unwrap();
        let expected = ["SET", "a b", r#"{"c": '\n}"#, "A\n\"", "", "it's"];
        assert_eq!(words, expected.map(str::as_bytes));
        for bad in [r#"GET "a"#, "GET 'a'b", r#"GET "a\""#] {
            assert!(split_words(bad).is_err(), "{bad}");
        }
    }
}
