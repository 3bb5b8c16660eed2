//! Dictionary compression of job documents in memory.
//!
//! JSON contains no raw control characters, so those byte values are free to stand for common
//! substrings. The compressed form is never stored or sent, so the dictionary may change.

/// The dictionary: byte `n` encodes entry `n - 1`. The first matching entry wins.
const WORDS: [&str; 31] = [
    r#"{"apiVersion":"corelane.dev/v1","kind":"ScheduledJob","metadata":{"#,
    r#""concurrencyPolicy":"Forbid""#,
    r#""concurrencyPolicy":"Replace""#,
    r#""successfulJobsHistoryLimit":"#,
    r#""failedJobsHistoryLimit":"#,
    r#""startingDeadlineSeconds":"#,
    r#""delivery":"atMostOnce""#,
    r#""command":{"argv":[""#,
    r#""annotations":{""#,
    r#""url":"https://"#,
    r#""url":"http://"#,
    r#""method":"POST""#,
    r#""namespace":""#,
    r#""dependsOn":[""#,
    r#""retries":{""#,
    r#""headers":{""#,
    r#""timeZone":""#,
    r#""schedule":""#,
    r#""labels":{""#,
    r#""timeout":""#,
    r#""backoff":""#,
    r#""http":{"#,
    r#""env":{""#,
    r#""body":""#,
    r#""limit":"#,
    r#""name":""#,
    r#""},"spec":{"#,
    r#""]},"#,
    r#""},"#,
    r#"":""#,
    r#"","#,
];

/// Leading byte of an uncompressed text.
const PLAIN: u8 = 0;
/// Length above which a text stays uncompressed, since the dictionary would save little of it.
const MAX_TEXT_BYTES: usize = 64 << 10;

/// The dictionary entry that a byte encodes, if any.
fn word(byte: u8) -> Option<&'static str> {
    usize::from(byte).checked_sub(1).and_then(|at| WORDS.get(at)).copied()
}

/// Appends the compressed form of a text.
pub(crate) fn shorten(text: &str, out: &mut Vec<u8>) {
    if text.len() > MAX_TEXT_BYTES || text.bytes().any(|byte| usize::from(byte) <= WORDS.len()) {
        out.push(PLAIN);
        out.extend_from_slice(text.as_bytes());
        return;
    }
    let mut rest = text.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        let begins = matches!(first, b'"' | b'{');
        // Most entries differ in their second byte, so compare that first.
        let is_here = |word: &str| {
            word.as_bytes().get(1) == after.first() && rest.starts_with(word.as_bytes())
        };
        let known = || (1..).zip(WORDS).find(|(_, word)| is_here(word));
        match begins.then(known).flatten() {
            Some((byte, word)) => {
                out.push(byte);
                rest = &rest[word.len()..];
            }
            None => {
                out.push(*first);
                rest = after;
            }
        }
    }
}

/// Decompresses a text.
pub(crate) fn decompress(short: &[u8]) -> String {
    if let Some((&PLAIN, text)) = short.split_first() {
        return str::from_utf8(text).unwrap_or_default().into();
    }
    let mut text = Vec::with_capacity(4 * short.len());
    for byte in short {
        match word(*byte) {
            Some(word) => text.extend_from_slice(word.as_bytes()),
            None => text.push(*byte),
        }
    }
    // Cannot fail: the input of `shorten` was UTF-8.
    String::from_utf8(text).unwrap_or_default()
}

/// The decompressed length of a text.
pub(crate) fn decompressed_len(short: &[u8]) -> usize {
    if let Some((&PLAIN, text)) = short.split_first() {
        return text.len();
    }
    short.iter().map(|byte| word(*byte).map_or(1, |word| word.len())).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compression_round_trips() {
        let job = r#"{"apiVersion":"corelane.dev/v1","kind":"ScheduledJob","metadata":{"name":"night"},"spec":{"command":{"argv":["true"]},"schedule":"H H * * *","successfulJobsHistoryLimit":0}}"#;
        let longest = "\u{1}\n\u{0}";
        for (text, max) in [(job, 32), ("", 0), ("\"ü😀\"", 8), (longest, 4), ("{\"a\":\"b\"}", 7)]
        {
            let mut short = Vec::new();
            shorten(text, &mut short);
            assert_eq!((&*decompress(&short), decompressed_len(&short)), (text, text.len()));
            assert!(short.len() <= max, "{} bytes for {text}", short.len());
        }
    }
}
