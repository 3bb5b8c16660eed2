//! Fuzzes the parser of PROXY protocol headers, versions 1 and 2.

use driver::net::proxy_protocol::{Version, parse, write};

/// Checks that a PROXY header parses the same however the input is split, and that its addresses
/// round-trip.
pub fn proxy_header(data: &[u8]) {
    let Ok(Some((len, addresses))) = parse(data) else { return };
    assert_eq!(parse(&data[..len]), Ok(Some((len, addresses))), "later bytes change nothing");
    for cut in 0..len {
        assert_eq!(parse(&data[..cut]), Ok(None), "a prefix of {cut} bytes is incomplete");
    }
    let Some(addresses) = addresses else { return };
    let canonical = |at: std::net::SocketAddr| (at.ip().to_canonical(), at.port());
    if canonical(addresses.client).0.is_ipv4() != canonical(addresses.server).0.is_ipv4() {
        return; // a header has one address family, so this pair is written as unknown
    }
    for version in [Version::Text, Version::Binary] {
        let mut header = Vec::new();
        write(&mut header, version, addresses);
        let Ok(Some((len, Some(again)))) = parse(&header) else {
            panic!("our own header: {header:?}")
        };
        assert_eq!(len, header.len());
        assert_eq!(canonical(again.client), canonical(addresses.client));
        assert_eq!(canonical(again.server), canonical(addresses.server));
    }
}
