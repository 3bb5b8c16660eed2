//! Tests responses of every framing, split at every read size.

use super::*;

fn client(method: &str, status: Option<u16>, verify: bool) -> Http {
    let request = Request { method: method.into(), path: "/".into(), ..Request::default() };
    Http::new(
        Workload::new("here", &[(1, request)], status.map(Statuses::only), verify, None).unwrap(),
        Picker::new(1, None),
    )
}

/// Parses the responses in `bytes` and returns their verdicts, in the notation of [`check`].
fn read(client: &mut Http, bytes: &[u8], piece: usize) -> Result<String, ProtocolError> {
    let in_flight = client.next_request(&mut Vec::new());
    let (mut reading, mut found) = (PartialResponse::default(), String::new());
    let mut note = |response: Completed| {
        found.push(if response.verdict == Verdict::Right { 'r' } else { 'w' });
        if response.closes {
            found.push('!');
        }
    };
    for mut part in bytes.chunks(piece) {
        while !part.is_empty() {
            let (used, response) =
                client.read(&mut reading, Some(in_flight), part, &mut Vec::new())?;
            response.into_iter().for_each(&mut note);
            part = &part[used..];
        }
    }
    client.end(&mut reading).into_iter().for_each(note);
    Ok(found)
}

/// Checks the verdicts on parsed responses. In `expected`, `r` is a correct response, `w` a wrong
/// one, and `!` follows a response that closes the connection.
#[track_caller]
fn check(method: &str, bytes: &str, expected: &str) {
    for piece in 1..=bytes.len() {
        let found = read(&mut client(method, None, false), bytes.as_bytes(), piece);
        assert_eq!(found.as_deref(), Ok(expected), "pieces of {piece}");
    }
}

#[test]
fn finds_the_end_of_each_framing() {
    let ok = "HTTP/1.1 200 OK\r\n";
    check("GET", &format!("{ok}Content-Length: 3\r\n\r\nabc{ok}content-length:0\r\n\r\n"), "rr");
    check(
        "GET",
        &format!(
            "{ok}Transfer-Encoding: chunked\r\n\r\n3;x=y\r\nabc\r\n0A\r\n0123456789\r\n0\r\n\
             T: u\r\n\r\n{ok}Content-Length: 1\r\n\r\na"
        ),
        "rr",
    );
    check("GET", "HTTP/1.1 204 No\r\n\r\nHTTP/1.1 304 Not\r\nContent-Length: 9\r\n\r\n", "rr");
    check("HEAD", &format!("{ok}Content-Length: 9\r\n\r\n{ok}\r\n"), "rr");
    check("GET", &format!("HTTP/1.1 100 Continue\r\n\r\n{ok}Content-Length: 1\r\n\r\na"), "r");
    check("GET", &format!("{ok}\r\nuntil the end"), "r!");
    check("GET", "HTTP/1.0 200 OK\r\nContent-Length: 1\r\n\r\na", "r!");
    check("GET", "HTTP/1.0 200 OK\r\nConnection: Keep-Alive\r\nContent-Length: 1\r\n\r\na", "r");
    check("GET", &format!("{ok}Connection: x, Close\r\nContent-Length: 1\r\n\r\na"), "r!");
    check("GET", &format!("{ok}A: b\r\n c\r\nContent-Length: 1\r\n\r\na\r\n{ok}\r\n"), "rr!");
    check("GET", "HTTP/1.1 404 No\r\nContent-Length: 1\r\n\r\na", "w");
}

#[test]
fn malformed_responses_are_errors() {
    for bytes in [
        "-ERR unknown command\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: x\r\n\r\n",
        "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nx\r\n",
    ] {
        assert!(read(&mut client("GET", None, false), bytes.as_bytes(), 9).is_err(), "{bytes}");
    }
}

#[test]
fn expected_status_is_checked() {
    let missing = b"HTTP/1.1 404 No\r\nContent-Length: 0\r\n\r\n";
    assert_eq!(read(&mut client("GET", Some(404), false), missing, 99).unwrap(), "r");
    assert_eq!(read(&mut client("GET", Some(200), false), missing, 99).unwrap(), "w");
}

#[test]
fn a_redirect_does_not_replace_a_recorded_success() {
    for (recorded, status, is_right) in [
        (Some(200), 302, false),
        (Some(304), 307, false),
        (Some(200), 304, true),
        (Some(304), 200, true),
        (Some(301), 302, true),
        (Some(404), 404, true),
        (Some(200), 404, false),
        (None, 302, true),
    ] {
        let verdict = replayed_status_verdict(None, recorded, status);
        assert_eq!(verdict == Verdict::Right, is_right, "{recorded:?}, {status}");
    }
    assert_eq!(replayed_status_verdict(Some(Statuses::only(302)), Some(200), 302), Verdict::Right);
}

#[test]
fn verify_compares_bodies() {
    let response = |body| format!("HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\n{body}");
    let bytes = ["abc", "abc", "abd", "abc"].map(response).concat();
    for piece in 1..bytes.len() {
        let found = read(&mut client("GET", None, true), bytes.as_bytes(), piece);
        assert_eq!(found.as_deref(), Ok("rrwr"), "pieces of {piece}");
    }
}

#[test]
fn requests_get_default_headers_and_are_validated() {
    let encoded = |request: &Request| String::from_utf8(encode("h:1", request).unwrap()).unwrap();
    let get = Request { method: "GET".into(), path: "/a?b".into(), ..Request::default() };
    let agent = concat!("User-Agent: corelane-bench/", env!("CARGO_PKG_VERSION"), "\r\n");
    assert_eq!(encoded(&get), format!("GET /a?b HTTP/1.1\r\nHost: h:1\r\n{agent}\r\n"));
    let post = Request {
        method: "POST".into(),
        headers: vec!["host:other".into(), "User-Agent: me".into()],
        body: b"xy".to_vec(),
        ..get.clone()
    };
    assert_eq!(
        encoded(&post),
        "POST /a?b HTTP/1.1\r\nhost: other\r\nUser-Agent: me\r\nContent-Length: 2\r\n\r\nxy"
    );
    for bad in [
        Request { method: "G T".into(), ..get.clone() },
        Request { path: "a".into(), ..get.clone() },
        Request { path: "/a b".into(), ..get.clone() },
        Request { headers: vec!["no colon".into()], ..get.clone() },
        Request { headers: vec!["a: b\r\nc: d".into()], ..get },
    ] {
        assert!(encode("h", &bad).is_err(), "{bad:?}");
    }
}

#[test]
fn a_path_outside_ascii_is_percent_encoded() {
    let request =
        Request { method: "GET".into(), path: "/café?a=%20".into(), ..Request::default() };
    assert!(encode("here", &request).unwrap().starts_with(b"GET /caf%C3%A9?a=%20 HTTP/1.1\r\n"));
}

#[test]
fn each_status_of_a_list_is_right() {
    let expected = Some("200,429".parse::<Statuses>().unwrap());

    assert_eq!(status_verdict(expected, 200), Verdict::Right);
    assert_eq!(status_verdict(expected, 429), Verdict::Right);
    assert_eq!(status_verdict(expected, 204), Verdict::Wrong("status 204".into()));
}
