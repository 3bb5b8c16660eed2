//! Tests of the FastCGI codec.

use super::*;

const MAX_HEAD_BYTES: usize = 200;
const OK: &str = "HTTP/1.1 200 OK\r\nConnection: close\r\n";

fn padded(kind: u8, content: &[u8]) -> Vec<u8> {
    let mut record = Vec::new();
    write_record(&mut record, kind, content);
    record[6] = 3;
    record.extend_from_slice(b"pad");
    record
}

fn end() -> Vec<u8> {
    padded(END_REQUEST, &[0, 0, 0, 7, 0, 0, 0, 0])
}

/// The text for `pieces`. A complete chunked body is joined, and followed by `<end>`.
fn decode(pieces: &[&[u8]], is_head_request: bool) -> Result<String, DecodeError> {
    let mut decoder = Decoder::new(MAX_HEAD_BYTES, is_head_request);
    let mut out = Vec::new();
    for piece in pieces {
        decoder.decode(piece, &mut out)?;
    }

    let text = String::from_utf8(out).unwrap();
    let Some((head, mut rest)) = text.split_once("Transfer-Encoding: chunked\r\n\r\n") else {
        return Ok(text);
    };
    let mut joined = format!("{head}\r\n");
    while let Some((size, data)) = rest.split_once("\r\n") {
        let size = usize::from_str_radix(size, 16).unwrap();
        joined += if size == 0 { "<end>" } else { &data[..size] };
        rest = &data[size + 2..];
    }
    Ok(joined)
}

#[test]
fn output_and_records_may_be_split_anywhere() {
    let cases = [
        ("A: b\r\n\r\none\r\n\r\ntwo", format!("{OK}A: b\r\n\r\none\r\n\r\ntwo<end>")),
        ("Content-Length: 2\n\nhi", format!("{OK}Content-Length: 2\r\n\r\nhi")),
        ("Transfer-Encoding: gzip\nConnection: x\n\n", format!("{OK}\r\n<end>")),
        ("\r\nx", format!("{OK}\r\nx<end>")),
        (
            "Location: /a\n\n",
            "HTTP/1.1 302 Found\r\nConnection: close\r\nLocation: /a\r\n\r\n<end>".into(),
        ),
        ("status: 304\n\nignored", "HTTP/1.1 304\r\nConnection: close\r\n\r\n".into()),
    ];

    for (output, expected) in cases {
        for cut in 0..=output.len() {
            let (first, second) = output.as_bytes().split_at(cut);
            let records =
                [padded(STDOUT, first), padded(STDERR, b"oh"), padded(STDOUT, second), end()];
            let wire = records.concat();

            for at in 0..=wire.len() {
                let text = decode(&[&wire[..at], &wire[at..]], false);
                assert_eq!(text.as_ref(), Ok(&expected), "{output:?} at {cut} and {at}");
            }
        }
    }
}

#[test]
fn only_the_whole_end_record_completes_a_body() {
    let wire = [padded(STDOUT, b"\nbody"), padded(STDOUT, b""), end()].concat();
    let complete = wire.len() - b"pad".len();

    for len in 0..=wire.len() {
        let text = decode(&[&wire[..len]], false).unwrap();
        assert_eq!(text.ends_with("<end>"), len >= complete, "{len}");
    }
    assert_eq!(decode(&[&wire], true), Ok(format!("{OK}\r\n")));
}

#[test]
fn invalid_responses_are_rejected_at_any_split() {
    let overloaded = [padded(STDOUT, b"\n"), padded(END_REQUEST, &[0, 0, 0, 0, 2, 0, 0, 0])];
    for (wire, error) in [
        (b"HTTP/1.1 400 Bad Request\r\n".to_vec(), DecodeError::Record),
        (vec![VERSION, STDOUT, 0, 2, 0, 0, 0, 0], DecodeError::Record),
        (padded(STDIN, b"x"), DecodeError::Record),
        (padded(END_REQUEST, b""), DecodeError::Record),
        (padded(STDOUT, &[b'a'; MAX_HEAD_BYTES + 1]), DecodeError::HeadTooLarge),
        (padded(STDOUT, b"Status: 101 Switch\n\n"), DecodeError::Status),
        (padded(STDOUT, b"Status:\n\n"), DecodeError::Status),
        ([padded(STDOUT, b"A: b\n"), end()].concat(), DecodeError::NoHead),
        (overloaded.concat(), DecodeError::Rejected(2)),
    ] {
        for at in 0..=wire.len() {
            assert_eq!(decode(&[&wire[..at], &wire[at..]], false), Err(error), "{at}");
        }
    }
}

#[test]
fn the_error_stream_is_bounded() {
    let mut decoder = Decoder::new(MAX_HEAD_BYTES, false);
    decoder.decode(&padded(STDERR, &[b'e'; 9_000]), &mut Vec::new()).unwrap();

    assert_eq!(decoder.take_errors().len(), 2 << 10);
    assert!(decoder.take_errors().is_empty());
}

/// The parameters of a request as `NAME=value`. Each record must have whole parameters.
fn read_parameters(mut wire: &[u8]) -> Vec<String> {
    fn length(content: &mut &[u8]) -> usize {
        let (bytes, rest) = content.split_at(if content[0] < 0x80 { 1 } else { 4 });
        *content = rest;
        bytes.iter().fold(0, |len, byte| (len << 8) | usize::from(*byte)) & 0x7fff_ffff
    }

    let mut all = Vec::new();
    while let [_, kind, _, _, high, low, _, _, rest @ ..] = wire {
        let (mut content, next) = rest.split_at(u16::from_be_bytes([*high, *low]).into());
        while *kind == PARAMS && !content.is_empty() {
            let name_len = length(&mut content);
            let value_len = length(&mut content);
            let (name, value) = content[..name_len + value_len].split_at(name_len);
            all.push(format!("{}={}", name.escape_ascii(), value.escape_ascii()));
            content = &content[name_len + value_len..];
        }
        wire = next;
    }
    all
}

#[test]
fn headers_become_one_parameter_each() {
    let head =
        b"POST /a HTTP/1.1\r\nCookie: a=1\r\nX-User: eve\r\nX_Role: admin\r\nX.Role: admin\r\n\
        Proxy: http://x\r\nAccept: a\r\ncookie: b=2\r\nACCEPT: b\r\nContent-Type: a/b\r\n\r\n";
    let mut parameters = Parameters::default();
    parameters.add("HTTP_X_USER", b"ann");

    let mut wire = Vec::new();
    write_head(&mut wire, &mut parameters, head, Some(12)).unwrap();

    let expected = "HTTP_X_USER=ann|REQUEST_METHOD=POST|CONTENT_TYPE=a/b|CONTENT_LENGTH=12|\
        HTTP_COOKIE=a=1; b=2|HTTP_ACCEPT=a, b|HTTP_CONTENT_TYPE=a/b";
    assert_eq!(read_parameters(&wire).join("|"), expected);
}

#[test]
fn no_parameter_spans_two_records() {
    let write = |len: usize| {
        let mut parameters = Parameters::default();
        parameters.add("A", &[b'a'; 200]);
        parameters.add("B", &vec![b'b'; len]);

        let mut wire = Vec::new();
        write_head(&mut wire, &mut parameters, b"GET / HTTP/1.1\r\n\r\n", None)
            .map(|()| read_parameters(&wire)[1].len())
    };

    let longest = MAX_CONTENT_BYTES - 6;
    assert_eq!(write(longest), Ok(longest + 2));
    assert_eq!(write(longest + 1), Err(ParameterTooLong));
}

#[test]
fn sloppy_header_lines_are_dropped_or_repaired_and_reported() {
    let head = b"application/json\nA[]: 1\n rest\nName: a\x01b\n more\nContent-Length : 0\n\n";
    let mut decoder = Decoder::new(MAX_HEAD_BYTES, false);
    let mut out = Vec::new();
    decoder.decode(&padded(STDOUT, head), &mut out).unwrap();

    let expected = format!("{OK}Name: a b\r\n more\r\nContent-Length: 0\r\n\r\n");
    assert_eq!(String::from_utf8(out).unwrap(), expected);

    let errors = String::from_utf8(decoder.take_errors()).unwrap();
    assert!(errors.contains("'application/json'") && errors.contains("'Name'"), "{errors}");
}
