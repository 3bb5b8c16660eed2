//! Fuzzes the RESP request parser.

use dataplane::resp::{Parser, ParserLimits, Step};
use shards::command::Span;

const LIMITS: ParserLimits =
    ParserLimits { args: 1 << 20, bulk: 512 << 20, large: u32::MAX, unauthenticated: false };

/// Arguments of one request.
pub(crate) type Request = Vec<Vec<u8>>;

/// Parses `input` as it arrives up to each offset in `ends`. Returns the complete requests and the
/// error that stopped the parser, if any.
pub fn requests(
    input: &[u8],
    ends: &[usize],
    limits: ParserLimits,
) -> (Vec<Request>, Option<String>) {
    let (mut parser, mut spans, mut seen) = (Parser::new(), Vec::<Span>::new(), Vec::new());
    for &end in ends {
        loop {
            let step = parser.advance(&input[..end], limits, &mut spans);
            assert!(parser.position() <= end, "nothing is understood that has not arrived");
            match step {
                Ok(Step::More) => break,
                Ok(Step::Request { end: next }) => {
                    assert!(next <= end, "a request ends within what arrived");
                    seen.push(arguments(&input[..next], &spans));
                }
                Ok(Step::Unquoted { end: next, bytes, spans }) => {
                    assert!(next <= end, "a request ends within what arrived");
                    seen.push(arguments(&bytes, &spans));
                }
                Ok(Step::Large { .. }) => unreachable!("no bulk reaches the limit for it"),
                Err(error) => return (seen, Some(error.to_string())),
            }
            spans.clear();
        }
    }
    (seen, None)
}

fn arguments(bytes: &[u8], spans: &[Span]) -> Request {
    spans.iter().map(|s| bytes[s.start as usize..][..s.len as usize].to_vec()).collect()
}

/// Checks that the same requests are parsed however the input is split. The first byte sets the
/// chunk size.
pub fn resp_parser(data: &[u8]) {
    let Some((&stride, input)) = data.split_first() else { return };
    for limits in [LIMITS, ParserLimits::UNAUTHENTICATED] {
        let whole = requests(input, &[input.len()], limits);
        let mut cuts: Vec<usize> = (0..input.len()).step_by(usize::from(stride).max(1)).collect();
        cuts.push(input.len());
        let cut = requests(input, &cuts, limits);
        assert_eq!(cut, whole, "cut every {stride} bytes");
        let claimed: usize = whole.0.iter().flatten().map(Vec::len).sum();
        assert!(claimed <= input.len(), "arguments hold no more than arrived");
    }
}
