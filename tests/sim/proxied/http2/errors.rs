//! Protocol errors get the codes of RFC 9113 and 7541, and floods hit their limits.

use dataplane::http::h2::PREFACE;
use dataplane::http::h2::frame::{
    CONTINUATION, DATA, GOAWAY, HEADERS, PING, PRIORITY, PUSH_PROMISE, RST_STREAM, SETTINGS,
    WINDOW_UPDATE,
};

use super::raw::{
    GET, POST, RawPeer, WINDOW, data, describe, frame, headers, reset, settings, window_update,
};
use super::{accept, peers, scene};

/// Cases in which the `h2` crate reacts differently. The expected codes follow the RFCs.
const H2_DIFFERS: &[&str] = &[
    "DATA after END_STREAM",
    "HEADERS after END_STREAM",
    "trailers with a pseudo-header",
    "an index beyond the tables",
    "PRIORITY of 4 bytes",
    "RST_STREAM of 3 bytes",
    "SETTINGS of 3 bytes",
    "SETTINGS ACK with a payload",
    "INITIAL_WINDOW_SIZE of 2^31",
    "PING of 6 bytes",
    "WINDOW_UPDATE of 0 on a stream",
    "WINDOW_UPDATE of 3 bytes",
];

/// Returns the test cases: a name, the client's frames, and the expected last frame without its
/// stream ID.
fn violations() -> Vec<(&'static str, Vec<Vec<u8>>, &'static str)> {
    let (open, closed) = (|| headers(1, POST, false), || headers(1, GET, true));
    let with_length = || headers(1, &format!("{POST} content-length=2"), false);
    vec![
        ("DATA on stream 0", vec![data(0, b"x", false)], "GOAWAY 1"),
        ("DATA on an idle stream", vec![data(1, b"x", false)], "GOAWAY 1"),
        ("DATA after END_STREAM", vec![closed(), data(1, b"x", false)], "RST 5"),
        ("DATA after RST_STREAM", vec![open(), reset(1, 8), data(1, b"x", false)], "RST 5"),
        ("DATA with too much padding", vec![open(), frame(DATA, 8, 1, b"\x02x")], "GOAWAY 1"),
        ("DATA beyond the frame size", vec![open(), data(1, &[0; 16_385], false)], "GOAWAY 6"),
        ("DATA beyond Content-Length", vec![with_length(), data(1, b"abc", false)], "RST 1"),
        ("DATA short of Content-Length", vec![with_length(), data(1, b"a", true)], "RST 1"),
        ("HEADERS on stream 0", vec![headers(0, GET, true)], "GOAWAY 1"),
        ("HEADERS on an even stream", vec![headers(2, GET, true)], "GOAWAY 1"),
        ("HEADERS on a lower stream", vec![headers(5, GET, true), closed()], "GOAWAY 1"),
        ("HEADERS after END_STREAM", vec![closed(), headers(1, "a=b", true)], "RST 5"),
        ("HEADERS with too much padding", vec![frame(HEADERS, 12, 1, b"\x09\x82")], "GOAWAY 1"),
        (
            "HEADERS that depend on themselves",
            vec![frame(HEADERS, 0x25, 1, b"\0\0\0\x01\0\x82\x86\x84")],
            "RST 1",
        ),
        ("trailers without END_STREAM", vec![open(), headers(1, "a=b", false)], "RST 1"),
        ("trailers with a pseudo-header", vec![open(), headers(1, ":path=/", true)], "RST 1"),
        ("an index beyond the tables", vec![frame(HEADERS, 5, 1, b"\xbe")], "GOAWAY 9"),
        (
            "an interrupted block",
            vec![frame(HEADERS, 1, 1, b"\x82"), frame(PING, 0, 0, &[0; 8])],
            "GOAWAY 1",
        ),
        ("CONTINUATION alone", vec![open(), frame(CONTINUATION, 4, 1, b"")], "GOAWAY 1"),
        (
            "CONTINUATION elsewhere",
            vec![frame(HEADERS, 1, 1, b"\x82"), frame(CONTINUATION, 4, 3, b"")],
            "GOAWAY 1",
        ),
        ("PRIORITY on stream 0", vec![frame(PRIORITY, 0, 0, &[0; 5])], "GOAWAY 1"),
        ("PRIORITY of 4 bytes", vec![open(), frame(PRIORITY, 0, 1, &[0; 4])], "RST 6"),
        ("RST_STREAM on an idle stream", vec![reset(1, 8)], "GOAWAY 1"),
        ("RST_STREAM of 3 bytes", vec![open(), frame(RST_STREAM, 0, 1, &[0; 3])], "GOAWAY 6"),
        ("SETTINGS on a stream", vec![frame(SETTINGS, 0, 1, b"")], "GOAWAY 1"),
        ("SETTINGS of 3 bytes", vec![frame(SETTINGS, 0, 0, &[0; 3])], "GOAWAY 6"),
        ("SETTINGS ACK with a payload", vec![frame(SETTINGS, 1, 0, &[0; 6])], "GOAWAY 6"),
        ("ENABLE_PUSH of 2", vec![settings(&[(2, 2)])], "GOAWAY 1"),
        ("INITIAL_WINDOW_SIZE of 2^31", vec![settings(&[(4, 1 << 31)])], "GOAWAY 3"),
        ("MAX_FRAME_SIZE of 1", vec![settings(&[(5, 1)])], "GOAWAY 1"),
        (
            "PUSH_PROMISE",
            vec![open(), frame(PUSH_PROMISE, 4, 1, b"\0\0\0\x02\x82\x86\x84")],
            "GOAWAY 1",
        ),
        ("PING on a stream", vec![frame(PING, 0, 1, &[0; 8])], "GOAWAY 1"),
        ("PING of 6 bytes", vec![frame(PING, 0, 0, &[0; 6])], "GOAWAY 6"),
        ("GOAWAY on a stream", vec![frame(GOAWAY, 0, 1, &[0; 8])], "GOAWAY 1"),
        ("WINDOW_UPDATE of 0", vec![window_update(0, 0)], "GOAWAY 1"),
        ("WINDOW_UPDATE of 0 on a stream", vec![open(), window_update(1, 0)], "RST 1"),
        ("WINDOW_UPDATE of 3 bytes", vec![frame(WINDOW_UPDATE, 0, 0, &[1; 3])], "GOAWAY 6"),
        ("a connection window overflow", vec![window_update(0, u32::MAX >> 1)], "GOAWAY 3"),
        ("a stream window overflow", vec![open(), window_update(1, u32::MAX >> 1)], "RST 3"),
        (
            "an unknown frame is ignored",
            vec![frame(0x42, 0xff, 7, b"x"), frame(PING, 0, 0, &[0; 8])],
            "PING",
        ),
    ]
}

/// Returns the description of the last frame, without its stream ID.
fn verdict(frames: Vec<String>) -> String {
    let last = frames.into_iter().rfind(|it| it != "EOF").unwrap_or_default();
    let words: Vec<_> = last.split(' ').collect();
    words.iter().step_by(2).copied().collect::<Vec<_>>().join(" ")
}

#[test]
#[ignore = "ci: slow"]
fn violations_get_their_error_codes() {
    for (name, frames, expected) in violations() {
        let bytes = frames.concat();
        for piece in [bytes.len(), 1 + bytes.len() / 50] {
            let mut scene = scene("http", WINDOW, 1);
            let client = RawPeer::client(&mut scene, &[]);
            bytes.chunks(piece).for_each(|piece| scene.write(client.link, piece));
            let received = client.receive(&mut scene);
            assert_eq!(received.contains(&"EOF".into()), expected.starts_with("GOAWAY"), "{name}");
            assert_eq!(verdict(received), expected, "{name}");
        }
    }
}

#[test]
fn the_h2_crate_sends_the_same_error_codes() {
    let differences = violations().into_iter().filter(|(_, frames, expected)| {
        let input = [&PREFACE[..], &settings(&[]), &frames.concat()].concat();
        verdict(describe(&peers::h2_server_output(input))) != *expected
    });
    assert_eq!(differences.map(|(name, ..)| name).collect::<Vec<_>>(), H2_DIFFERS);
}

#[test]
fn no_ambiguous_request_reaches_an_http1_backend() {
    let extra = [
        "transfer-encoding=chunked",
        "connection=close",
        "upgrade=x",
        "te=gzip",
        "Upper=x",
        "a:b=c",
        "=x",
        "a\r\nb=c",
        "a=b\r\nc:d",
        "a=b\nc",
        "a=b\0",
        "host=other",
        "content-length=1",
        "content-length=+0",
        "content-length=0 content-length=0",
        "a=b :path=/",
        ":path=/",
        ":status=200",
        ":protocol=websocket",
    ];
    let whole = [
        ":method=GET :scheme=http :authority=a",
        ":method=GET :scheme=http :authority=a :path=",
        ":method=GET :scheme=http :authority=a :path=http://b/",
        ":method=GET :scheme=http :authority=a :path=/~HTTP/1.1",
        ":method=GET :scheme=http :authority=a~ :path=/",
        ":method=GET~/x :scheme=http :authority=a :path=/",
        ":method=GET :scheme=http://b/ :authority=a :path=/",
        ":method=GET :scheme=http :authority=a\r\nb:c :path=/",
        ":method=GET :authority=a :path=/",
    ];
    let rejected = [
        ":authority=a@b :path=/",
        ":path=/",
        ":authority=a :path=/../x",
        ":authority=a :path=/ content_length=5",
    ];
    let malformed =
        extra.map(|it| format!("{GET} {it}")).into_iter().chain(whole.map(String::from));
    let rejected =
        rejected.map(|it| (format!(":method=GET :scheme=http {it}"), "HEADERS 1 :status=400"));
    for (fields, expected) in malformed.map(|it| (it, "RST 1 1")).chain(rejected) {
        let mut scene = scene("http", WINDOW, 1);
        let client = RawPeer::client(&mut scene, &[]);
        client.send(&mut scene, &[headers(1, &fields, true)]);
        assert_eq!(client.receive(&mut scene)[0], expected, "{fields:?}");
        assert_eq!(accept(&mut scene), None, "{fields:?}");
    }
}

#[test]
#[ignore = "ci: slow"]
fn floods_close_their_connection_only() {
    let times = |count: u32, frames: &dyn Fn(u32) -> Vec<u8>| {
        (0..count).flat_map(|n| frames(2 * n + 3)).collect()
    };
    let bomb = [&b"\x40\x01a\x7f\x81\x1e"[..], &[b'x'; 3_968], &[0xbe; 100]].concat();
    let floods: [(&str, Vec<u8>); 11] = [
        ("rapid reset", times(1_100, &|id| [headers(id, GET, true), reset(id, 8)].concat())),
        (
            "provoked resets",
            times(1_100, &|id| [headers(id, GET, true), window_update(id, 0)].concat()),
        ),
        ("too many streams", times(1_200, &|id| headers(id, GET, true))),
        ("PING", times(1_100, &|_| frame(PING, 0, 0, &[0; 8]))),
        ("SETTINGS", times(1_100, &|_| settings(&[]))),
        ("PRIORITY", times(1_100, &|id| frame(PRIORITY, 0, id, &[0; 5]))),
        ("WINDOW_UPDATE", times(1_100, &|_| window_update(0, 1))),
        ("empty DATA", times(1_100, &|_| data(1, b"", false))),
        (
            "CONTINUATION",
            [frame(HEADERS, 0, 3, b""), times(200, &|_| frame(CONTINUATION, 0, 3, b""))].concat(),
        ),
        ("a long block", headers(3, &format!("{GET} a={}", "x".repeat(70_000)), true)),
        ("an HPACK bomb", frame(HEADERS, 5, 3, &bomb)),
    ];
    for (name, flood) in floods {
        let mut scene = scene("http", WINDOW, 1);
        let [attacker, other] = [(); 2].map(|()| RawPeer::client(&mut scene, &[]));
        attacker.send(&mut scene, &[headers(1, POST, false), flood]);
        let received = attacker.receive(&mut scene);
        assert_eq!(received.last().map(String::as_str), Some("EOF"), "{name}");
        assert_eq!(verdict(received), "GOAWAY 11", "{name}");
        other.send(&mut scene, &[frame(PING, 0, 0, &[0; 8])]);
        assert_eq!(other.receive(&mut scene), ["PING"], "{name}");
    }
}
