//! Incremental matching of received bytes against a pattern.

use std::collections::BTreeMap;

use super::text::Piece;

/// Result of matching bytes against a pattern.
#[derive(Debug, PartialEq, Eq)]
pub enum MatchResult {
    /// The pattern matches, with the given length in bytes.
    All(usize),
    /// The bytes match so far, but more are needed.
    More,
    /// A mismatch: its offset, and a description of the expected bytes.
    No(usize, String),
}

/// Maps the placeholder names in a test script's patterns to the request IDs that they have
/// matched.
#[derive(Clone, Debug, Default)]
pub struct Names(BTreeMap<String, Vec<u8>>);

impl Names {
    /// Records that the placeholder `name` has matched the request ID `id`. Returns `false` if
    /// either has already been matched with something else.
    fn bind(&mut self, name: &str, id: &[u8]) -> bool {
        match self.0.get(name) {
            Some(known) => known == id,
            None => {
                let others = self.0.values().any(|other| other == id);
                self.0.insert(name.to_owned(), id.to_owned());
                !others
            }
        }
    }

    /// Forgets the request IDs that were matched in the previous proxy-generated error response.
    /// Their placeholders were named automatically, not by the test script.
    fn forget_ours(&mut self) {
        self.0.retain(|name, _| !name.starts_with("our answer"));
    }
}

/// Compares the beginning of `bytes` with a pattern.
pub fn compare(pattern: &[Piece], bytes: &[u8], names: &mut Names) -> MatchResult {
    let mut tried = names.clone();
    tried.forget_ours();
    let (mut at, mut number, mut mark) = (0, 0, 0);
    for piece in pattern {
        let rest = &bytes[at..];
        let took = match piece {
            Piece::Bytes(wanted) => literal(wanted, rest),
            Piece::Date => date(rest),
            Piece::Id(name) => id(name.as_deref(), rest, &mut tried),
            Piece::Chunks(content) => chunks(content, rest),
            Piece::Number => until(rest, |byte| !byte.is_ascii_digit(), "a number"),
            Piece::Sentence => until(rest, |byte| byte == b'"' || byte < 0x20, "a sentence"),
            Piece::Mark => {
                mark = at;
                MatchResult::All(0)
            }
            Piece::Marked if at - mark == number => MatchResult::All(0),
            Piece::Marked => MatchResult::No(0, format!("{number} bytes, not {}", at - mark)),
        };
        match took {
            MatchResult::All(n) => {
                if *piece == Piece::Number {
                    let text = std::str::from_utf8(&rest[..n]).expect("digits");
                    number = text.parse().expect("a small number");
                }
                at += n;
            }
            MatchResult::More => return MatchResult::More,
            MatchResult::No(n, what) => return MatchResult::No(at + n, what),
        }
    }
    *names = tried;
    MatchResult::All(at)
}

fn literal(wanted: &[u8], bytes: &[u8]) -> MatchResult {
    // Compare in bulk first: inputs can be megabytes, and tests are not optimized.
    if bytes.starts_with(wanted) {
        MatchResult::All(wanted.len())
    } else if wanted.starts_with(bytes) {
        MatchResult::More
    } else {
        let same = wanted.iter().zip(bytes).take_while(|(a, b)| a == b).count();
        MatchResult::No(same, displayed(&wanted[same..]))
    }
}

/// Matches a date such as `Sun, 06 Nov 1994 08:49:37 GMT`.
fn date(bytes: &[u8]) -> MatchResult {
    const FORM: &[u8] = b"Aaa, 00 Aaa 0000 00:00:00 GMT";
    let fits = |(form, byte): &(&u8, &u8)| match form {
        b'A' => byte.is_ascii_uppercase(),
        b'a' => byte.is_ascii_lowercase(),
        b'0' => byte.is_ascii_digit(),
        other => other == byte,
    };
    let same = FORM.iter().zip(bytes).take_while(fits).count();
    match same {
        _ if same == FORM.len() => MatchResult::All(same),
        _ if same == bytes.len() => MatchResult::More,
        _ => MatchResult::No(same, "a date".into()),
    }
}

fn id(name: Option<&str>, bytes: &[u8], names: &mut Names) -> MatchResult {
    let hex = |byte: &&u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    let digits = bytes.iter().take(32).take_while(hex).count();
    // The proxy's error responses echo a request ID chosen by the client.
    let ours = name.is_some_and(|name| name.starts_with("our answer"));
    let len = match digits {
        32 => 32,
        n if n == bytes.len() => return MatchResult::More,
        _ if ours => match until(bytes, |b| b == b'\r' || b == b'"', "an id") {
            MatchResult::All(n) => n,
            other => return other,
        },
        n => return MatchResult::No(n, "a request's id".into()),
    };
    match name {
        Some(name) if !names.bind(name, &bytes[..len]) => {
            MatchResult::No(0, format!("the id that is called {name}, and no other's"))
        }
        _ => MatchResult::All(len),
    }
}

/// Checks whether `bytes` start with a chunked encoding of `content`, with any chunk sizes. The
/// sizes must be lowercase hex without leading zeros.
fn chunks(content: &[u8], bytes: &[u8]) -> MatchResult {
    let (mut at, mut done) = (0, 0);
    while done < content.len() {
        let hex = |byte: &&u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
        let digits = bytes[at..].iter().take_while(hex).count();
        let line = literal(b"\r\n", &bytes[at + digits..]);
        let text = std::str::from_utf8(&bytes[at..at + digits]).expect("digits");
        match line {
            MatchResult::All(_) => {}
            MatchResult::More if bytes.len() - at < 20 => return MatchResult::More,
            _ => return MatchResult::No(at + digits, "the size of a chunk".into()),
        }
        let Some(size) = usize::from_str_radix(text, 16).ok().filter(|n| *n > 0) else {
            return MatchResult::No(at, "a chunk with content".into());
        };
        if text.starts_with('0') || size > content.len() - done {
            return MatchResult::No(
                at,
                format!("a chunk of at most {} bytes", content.len() - done),
            );
        }
        at += digits + 2;
        let data = [&content[done..done + size], b"\r\n"].concat();
        match literal(&data, &bytes[at..]) {
            MatchResult::All(n) => at += n,
            MatchResult::No(n, what) => return MatchResult::No(at + n, what),
            MatchResult::More => return MatchResult::More,
        }
        done += size;
    }
    MatchResult::All(at)
}

fn until(bytes: &[u8], ends: impl Fn(u8) -> bool, what: &str) -> MatchResult {
    match bytes.iter().position(|byte| ends(*byte)) {
        Some(0) => MatchResult::No(0, what.into()),
        Some(n) => MatchResult::All(n),
        None => MatchResult::More,
    }
}

/// Escapes and truncates bytes for a failure message, breaking the line after each LF.
pub fn displayed(bytes: &[u8]) -> String {
    const MAX_DISPLAYED_BYTES: usize = 1_500;
    let text: String = bytes
        .iter()
        .take(MAX_DISPLAYED_BYTES)
        .map(|byte| match byte {
            b'\n' => "\\n\n    ".into(),
            b'\r' => "\\r".into(),
            b'\\' => "\\\\".into(),
            0x20..0x7f => char::from(*byte).to_string(),
            other => format!("\\x{other:02x}"),
        })
        .collect();
    let more = if bytes.len() > MAX_DISPLAYED_BYTES {
        format!("... ({} bytes)", bytes.len())
    } else {
        "".into()
    };
    text + &more
}

#[cfg(test)]
mod tests {
    use super::super::text::expected;
    use super::*;

    #[track_caller]
    fn check(line: &str, bytes: &[u8], found: &MatchResult) {
        let names = &mut Names::default();
        assert_eq!(&compare(&expected(line), bytes, names), found, "{line}");
    }

    #[test]
    fn patterns_match_only_their_own_syntax() {
        check("a", b"a\r\nb", &MatchResult::All(3));
        check("a", b"a\r", &MatchResult::More);
        check("ab\\", b"ac", &MatchResult::No(1, "b".into()));
        check("{date}\\", b"Sun, 06 Nov 1994 08:49:37 GMT", &MatchResult::All(29));
        check("{date}\\", b"Sun, 6 Nov", &MatchResult::No(6, "a date".into()));
        check("{chunks:hello}0\\", b"2\r\nhe\r\n3\r\nllo\r\n0", &MatchResult::All(16));
        check("{chunks:hello}\\", b"5\r\nhello\r", &MatchResult::More);
        let max = MatchResult::No(0, "a chunk of at most 5 bytes".into());
        check("{chunks:hello}\\", b"05\r\nhello\r\n", &max);
        check("{chunks:hello}\\", b"6\r\nhello!\r\n", &max);
        check(
            "{chunks:hello}\\",
            b"5\nhello\r\n",
            &MatchResult::No(1, "the size of a chunk".into()),
        );
        check("{id}\\", &[b'a'; 32], &MatchResult::All(32));
        check("{id}\\", b"x", &MatchResult::No(0, "a request's id".into()));
    }

    #[test]
    fn id_names_bind_one_to_one() {
        let mut names = Names::default();
        let (a, b) = ([b'a'; 32], [b'b'; 32]);
        let mut is =
            |name, id| matches!(compare(&expected(name), id, &mut names), MatchResult::All(32));
        assert!(is("{id:x}\\", &a) && is("{id:x}\\", &a), "the same again");
        assert!(!is("{id:x}\\", &b), "another one");
        assert!(!is("{id:y}\\", &a), "one that another has");
        assert!(is("{id:y}\\", &b));
    }

    #[test]
    fn problem_pattern_checks_content_length_and_request_id() {
        let response = |length: usize, id: &str| {
            format!(
                "HTTP/1.1 404 Not Found\r\nDate: Sun, 06 Nov 1994 08:49:37 GMT\r\n\
                 Content-Type: application/problem+json\r\nCache-Control: no-store\r\n\
                 X-Request-Id: mine\r\nContent-Length: {length}\r\n\r\n\
                 {{\"type\":\"urn:corelane:no_host\",\"title\":\"Not Found\",\"status\":404,\
                 \"detail\":\"x\",\"request_id\":\"{id}\",\"more\":\"y\"}}\n"
            )
        };
        let check = |length, id| {
            let pattern = expected("@problem 404 no_host");
            compare(&pattern, response(length, id).as_bytes(), &mut Names::default())
        };
        assert!(matches!(check(109, "mine"), MatchResult::All(_)), "{:?}", check(109, "mine"));
        assert!(
            matches!(check(108, "mine"), MatchResult::No(_, what) if what.ends_with("not 109"))
        );
        assert!(matches!(check(109, "thin"), MatchResult::No(..)), "another id than in the head");
    }
}
