//! Every head that the codec accepts is also accepted by `httparse`, with the same headers.

use http_codec::{Fields, HeadLimits, HeadScan, request, response};
use proptest::prelude::*;

use crate::cases;
use crate::read::Kind;

/// The length in bytes and the headers of a parsed HTTP/1 message head.
type Understood = (usize, Vec<(Vec<u8>, Vec<u8>)>);

fn ours(kind: Kind, bytes: &[u8]) -> Option<Understood> {
    let limits = HeadLimits::default();
    let mut fields = Fields::new(&limits);
    let scan = &mut HeadScan::default();
    let len = match kind {
        Kind::Request => request(bytes, scan, &limits, &mut fields).ok()??.len,
        Kind::Response(to) => response(bytes, scan, &limits, &mut fields, to).ok()??.len,
    };
    let own =
        |field: &http_codec::Field| (field.name.of(bytes).to_vec(), field.value.of(bytes).to_vec());
    Some((len, fields.iter().map(own).collect()))
}

fn theirs(kind: Kind, bytes: &[u8]) -> Result<Understood, String> {
    let mut space = [httparse::EMPTY_HEADER; 100];
    let (status, headers) = match kind {
        Kind::Request => {
            let mut head = httparse::Request::new(&mut space);
            (head.parse(bytes), head.headers.to_vec())
        }
        Kind::Response(_) => {
            let mut head = httparse::Response::new(&mut space);
            let mut lenient = httparse::ParserConfig::default();
            lenient
                .allow_spaces_after_header_name_in_responses(true)
                .allow_obsolete_multiline_headers_in_responses(true)
                .allow_multiple_spaces_in_response_status_delimiters(true);
            (lenient.parse_response(&mut head, bytes), head.headers.to_vec())
        }
    };
    match status.map_err(|error| error.to_string())? {
        httparse::Status::Partial => Err("it has not ended".to_owned()),
        httparse::Status::Complete(len) => {
            let own = |one: &httparse::Header<'_>| (one.name.into(), one.value.to_vec());
            Ok((len, headers.iter().map(own).collect()))
        }
    }
}

/// Returns whether the codec accepts `bytes`. If it does, asserts that `httparse` agrees.
pub(crate) fn agree(kind: Kind, bytes: &[u8]) -> bool {
    let Some(ours) = ours(kind, bytes) else { return false };
    let theirs = theirs(kind, bytes);
    assert_eq!(theirs, Ok(ours), "of {:?}", String::from_utf8_lossy(bytes));
    true
}

#[test]
fn accepted_cases_parse_like_httparse() {
    let accepted = cases::all().iter().filter(|(kind, case)| agree(*kind, &case.bytes)).count();
    assert!(accepted > 100, "{accepted} cases were accepted");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20_000))]

    /// Compares the parsers on valid heads with one byte replaced.
    #[test]
    #[ignore = "ci: slow"]
    fn one_byte_off(which in any::<prop::sample::Index>(), at in any::<usize>(), byte in any::<u8>()) {
        let heads: [&[u8]; 3] = [
            b"GET /a?b HTTP/1.1\r\nHost: a\r\nX-Y: z\t1\r\nContent-Length: 3\r\n\r\nabc",
            b"POST /%41/../b HTTP/1.0\r\nConnection: x\r\nX: \r\n\r\n",
            b"\r\nOPTIONS * HTTP/1.1\r\nHost:[::1]:1\r\nTransfer-Encoding: chunked\r\n\r\n",
        ];
        let mut bytes = which.get(&heads).to_vec();
        let at = at % bytes.len();
        bytes[at] = byte;
        agree(Kind::Request, &bytes);
    }

    #[test]
    #[ignore = "ci: slow"]
    fn one_byte_off_in_responses(at in any::<usize>(), byte in any::<u8>()) {
        let mut bytes = b"HTTP/1.1 200 OK\r\nServer: x\r\nContent-Length: 3\r\n\r\nabc".to_vec();
        let at = at % bytes.len();
        bytes[at] = byte;
        agree(Kind::to("GET"), &bytes);
    }
}
