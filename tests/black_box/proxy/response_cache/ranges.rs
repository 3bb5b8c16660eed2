//! Tests of range requests for responses that the cache does not have.

use support::Options;

use super::{FRESH, Site, body, status};

/// The headers with which the backend responds with the first `len` of 10 bytes.
fn part(len: usize, caching: &str) -> String {
    let last = len - 1;
    format!(
        "Range: bytes=0-{last}\nX-Status: 206\nX-Length: {len}\n\
         X-Reply: Cache-Control: {caching}|Content-Range: bytes 0-{last}/10\n"
    )
}

#[test]
fn a_range_request_is_sent_once() {
    let site = Site::new();
    let requests = [part(4, "no-store"), part(10, "no-store"), "Range: bytes=0-\n".into()];
    for (n, (headers, code)) in requests.iter().zip([206, 206, 200]).enumerate() {
        for _ in 0..2 {
            let response = site.get(&format!("/{n}"), headers);
            assert!(
                response.status == code && response.field("got-range") != Some("-"),
                "{}",
                response.head
            );
        }
    }
    assert_eq!(site.server.requests(), 6);
}

#[test]
fn range_requests_fill_the_cache() {
    let site = Site::new();
    let whole = site.get("/whole", &part(10, "max-age=99"));
    assert_eq!((whole.status, whole.field("content-range")), (206, Some("bytes 0-9/10")));
    let hit = site.get("/whole", "");
    assert_eq!((hit.status, &*status(&hit), hit.field("content-range")), (200, "hit", None));
    assert_eq!(hit.body, body(10));

    assert_eq!(site.get("/part", &part(4, "max-age=99")).body, body(4));
    for _ in 0..2 {
        let next = site.get("/part", &format!("{FRESH}Range: bytes=4-\n"));
        assert_eq!(
            (next.status, next.field("got-range"), &next.body[..]),
            (206, Some("-"), &body(10)[4..])
        );
    }
    assert_eq!(site.server.requests(), 3);
}

#[test]
fn a_range_is_cut_from_a_whole_body_that_is_not_stored() {
    let site = Site::with(Options::default().arg("--proxy-cache-memory=4mb"), "{type: Cache}");
    for n in 0..40 {
        site.get(&format!("/{n}"), &format!("{FRESH}X-Length: 100000\n"));
    }
    let private = "X-Reply: Cache-Control: private\n";
    for (path, caching, len, first) in [
        ("/no-room", FRESH, 1_000_000, 4),
        ("/grown", FRESH, 3_000_000, 2_900_000),
        ("/private", private, 10, 4),
    ] {
        assert_eq!(site.get(path, &part(4, "max-age=999")).status, 206);
        let range = format!("Range: bytes={first}-{}", first + 3);
        let next = site.get(path, &format!("{caching}X-Length: {len}\n{range}\n"));
        assert_eq!(
            (next.status, next.field("got-range"), &next.body[..]),
            (206, Some("-"), &body(len)[first..first + 4]),
            "{path}"
        );
    }
    assert_eq!(site.server.requests(), 46);
}
