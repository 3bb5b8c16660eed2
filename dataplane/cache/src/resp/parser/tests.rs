//! Tests that parsing does not depend on how the input is split.

use proptest::prelude::*;

use super::*;

const LIMITS: ParserLimits =
    ParserLimits { args: 1 << 20, bulk: 512 << 20, large: u32::MAX, unauthenticated: false };

/// Parses all requests in `input`, fed in chunks that end at the offsets `cuts`. Each request's
/// arguments are joined by `|`.
fn parse(input: &[u8], cuts: &[usize], limits: ParserLimits) -> Vec<String> {
    let (mut parser, mut spans, mut seen) = (Parser::new(), Vec::new(), Vec::new());
    let mut ends: Vec<usize> = cuts.iter().map(|cut| cut % (input.len() + 1)).collect();
    ends.push(input.len());
    ends.sort_unstable();
    let show = |bytes: &[u8], spans: &[Span]| {
        let args: Vec<_> = spans
            .iter()
            .map(|s| String::from_utf8_lossy(&bytes[s.start as usize..][..s.len as usize]))
            .collect();
        args.join("|")
    };
    for end in ends {
        loop {
            match parser.advance(&input[..end], limits, &mut spans) {
                Ok(Step::More) => break,
                Ok(Step::Request { .. }) => seen.push(show(input, &spans)),
                Ok(Step::Unquoted { bytes, spans, .. }) => seen.push(show(&bytes, &spans)),
                Ok(Step::Large { start, len }) => {
                    seen.push(format!("large {start}+{len}"));
                    return seen;
                }
                Err(error) => {
                    seen.push(format!("-{error}"));
                    return seen;
                }
            }
            spans.clear();
        }
    }
    seen
}

#[track_caller]
fn check(input: &str, expect: &[&str]) {
    assert_eq!(parse(input.as_bytes(), &[], LIMITS), expect, "whole");
    let every: Vec<usize> = (0..input.len()).collect();
    assert_eq!(parse(input.as_bytes(), &every, LIMITS), expect, "byte by byte");
}

#[test]
fn requests() {
    check("*1\r\n$4\r\nPING\r\n", &["PING"]);
    check("*2\r\n$3\r\nGET\r\n$0\r\n\r\n*1\r\n$1\r\nx\r\n", &["GET|", "x"]);
    check("*2\r\n$3\r\nGET\r\n$12\r\nhello\r\nworld\r\n", &["GET|hello\r\nworld"]);
    check("*0\r\n*-1\r\n*1\r\n$1\r\nx\r\n", &["", "", "x"]);
    check("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$101\r\n", &[]);
}

#[test]
fn inline_requests() {
    check("PING\r\nGET  key \n\r\n", &["PING", "GET|key", ""]);
    check("SET k \"a b\\x41\\n\"\r\n", &["SET|k|a bA\n"]);
    check("SET k 'a \\'b\\n'\r\n", &["SET|k|a 'b\\n"]);
    check("SET k \"\"\r\n", &["SET|k|"]);
    check("GET \"open\r\n", &["-Protocol error: unbalanced quotes in request"]);
    check("GET \"a\"b'c d'\r\n", &["GET|abc d"]);
}

#[test]
#[ignore = "ci: slow"]
fn malformed_requests_are_rejected() {
    check("*x\r\n", &["-Protocol error: invalid multibulk length"]);
    check("*1048577\r\n", &["-Protocol error: invalid multibulk length"]);
    check("*99999999999999999999\r\n", &["-Protocol error: invalid multibulk length"]);
    check("*01\r\n", &["-Protocol error: invalid multibulk length"]);
    check("*1\r\n:5\r\n", &["-Protocol error: expected '$', got ':'"]);
    check("*1\r\n$-1\r\n", &["-Protocol error: invalid bulk length"]);
    check("*1\r\n$536870913\r\n", &["-Protocol error: invalid bulk length"]);
    check("*1\r\n$+1\r\n", &["-Protocol error: invalid bulk length"]);
    let wrong_end = "-Protocol error: invalid CRLF in request";
    check("*1\r\n$4\r\nPINGxx*1\r\n", &[wrong_end]);
    check("*1\r\n$4\r\nPING\n\r", &[wrong_end]);
    check("*1\r\n$4\r\nPIN\r\n\r\n", &[wrong_end]);
    check("*1\r\n$4\rxPING\r\n", &[wrong_end]);
    check("*1\rx$4\r\nPING\r\n", &[wrong_end]);
    check("*1\r\n$4\r\nPING\r\n*1\r\n$4\r\nPING\rx", &["PING", wrong_end]);
    let endless = "1".repeat(70_000);
    check(&format!("*{endless}"), &["-Protocol error: too big mbulk count string"]);
    check(&format!("*1\r\n${endless}"), &["-Protocol error: too big bulk count string"]);
    check(&endless, &["-Protocol error: too big inline request"]);
}

#[test]
fn unauthenticated_clients_have_low_limits() {
    let strict = |input: &str| parse(input.as_bytes(), &[], ParserLimits::UNAUTHENTICATED);
    assert_eq!(strict("*11\r\n"), ["-Protocol error: unauthenticated multibulk length"]);
    assert_eq!(strict("*1\r\n$16385\r\n"), ["-Protocol error: unauthenticated bulk length"]);
    assert!(strict("*10\r\n$16384\r\n").is_empty());
}

#[test]
fn large_bulks_are_reported_separately() {
    let limits = ParserLimits { large: 10, ..LIMITS };
    assert_eq!(parse(b"*2\r\n$3\r\nGET\r\n$10\r\n", &[], limits), ["large 18+10"]);
    assert_eq!(parse(b"*2\r\n$3\r\nGET\r\n$9\r\n123456789\r\n", &[], limits), ["GET|123456789"]);
}

/// Encodes `args` as a RESP request.
fn encode(args: &[Vec<u8>]) -> Vec<u8> {
    let mut out = format!("*{}\r\n", args.len()).into_bytes();
    for arg in args {
        out.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
    out
}

proptest! {
    #[test]
    fn fast_path_agrees_with_the_general_parser(
        args in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..105), 1..11),
        change in prop::option::of((any::<prop::sample::Index>(), prop::sample::select(&b"\r\n$*:0159"[..]))),
        cut in prop::option::of(any::<prop::sample::Index>()),
    ) {
        let mut input = encode(&args);
        if let Some((at, byte)) = change {
            let at = at.index(input.len());
            input[at] = byte;
        }
        input.truncate(cut.map_or(input.len(), |cut| cut.index(input.len())));
        let (mut short, mut whole) = (Vec::new(), Vec::new());
        let taken = Parser::new().short_request(&input, LIMITS, &mut short);
        if let Some(end) = taken {
            let step = Parser::new().any_request(&input, LIMITS, &mut whole);
            prop_assert_eq!((step, short), (Ok(Step::Request { end }), whole));
        } else {
            prop_assert!(short.is_empty(), "left as it was");
            let is_common = args.len() < 10 && args.iter().all(|arg| arg.len() < 100);
            prop_assert!(!is_common || change.is_some() || cut.is_some());
        }
    }
}

proptest! {
    /// The parsed requests are independent of how the input is split.
    #[test]
    fn parsing_is_independent_of_chunking(
        args in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..40), 1..6),
        cuts in prop::collection::vec(any::<usize>(), 0..8),
    ) {
        let expect: Vec<_> = args.iter().map(|a| String::from_utf8_lossy(a)).collect();
        prop_assert_eq!(parse(&encode(&args), &cuts, LIMITS), [expect.join("|")]);
    }

    /// Arbitrary input never causes a panic, and parses the same however it is split.
    #[test]
    fn random_input_parses_the_same_when_split(
        input in prop::collection::vec(prop_oneof![any::<u8>(), prop::sample::select(b"*$-0123456789\r\n\"' ".to_vec())], 0..80),
        cuts in prop::collection::vec(any::<usize>(), 0..8),
    ) {
        prop_assert_eq!(parse(&input, &cuts, LIMITS), parse(&input, &[], LIMITS));
    }
}

#[test]
fn a_request_can_be_discarded_after_any_of_its_bytes() {
    let request = b"*3\r\n$3\r\nSET\r\n$0\r\n\r\n$12\r\n*1\r\n$4\r\nQUIT\r\n";
    let input = [&request[..], b"PING\r\n"].concat();
    let limits = ParserLimits { args: 9, bulk: 99, large: u32::MAX, unauthenticated: false };

    for cut in "*3\r\n".len()..request.len() {
        let mut parser = Parser::new();
        let advance =
            |parser: &mut Parser, len| parser.advance(&input[..len], limits, &mut Vec::new());

        assert_eq!(advance(&mut parser, cut), Ok(Step::More));
        assert!(parser.discard(0));
        for len in cut..request.len() {
            assert_eq!(advance(&mut parser, len), Ok(Step::More));
        }
        assert_eq!(
            advance(&mut parser, input.len()),
            Ok(Step::discarded(DISCARDED_REQUEST, request.len()))
        );
        assert_eq!(advance(&mut parser, input.len()), Ok(Step::Request { end: input.len() }));
    }
}
