//! The operator's own proxies, whose forwarded client addresses are trusted.

#![forbid(unsafe_code)]

use std::net::IpAddr;

pub use routing::config::access::Network;

use http_codec::terms::Transport;
use http_codec::{Fields, KnownHeader};

/// The peers whose PROXY protocol and forwarding headers are trusted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrustedProxies {
    /// The networks of the trusted proxies.
    pub networks: Vec<Network>,
    /// Whether trusted proxies start their connections with a PROXY protocol header.
    pub send_header: bool,
    /// The only header from which the client's address is taken. By default that is
    /// X-Forwarded-For, or else Forwarded.
    pub address_header: Option<String>,
    /// Which of several addresses in the header is the client.
    pub address_entry: AddressEntry,
    /// Whether only the first line of a repeated header counts.
    pub reads_first_line: bool,
}

/// The position of the client in the list of addresses that a trusted proxy forwards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AddressEntry {
    /// The rightmost address that is not a trusted proxy.
    #[default]
    LastUntrusted,
    /// The rightmost address.
    Last,
    /// The leftmost address. A client can choose it, unless the outermost proxy replaces the header.
    First,
}

impl TrustedProxies {
    /// Whether `ip` belongs to a trusted proxy.
    pub fn has(&self, ip: IpAddr) -> bool {
        self.networks.iter().any(|network| network.has(ip))
    }

    /// Whether the forwarding headers of a connection's peer are believed.
    pub fn trusts(&self, peer: IpAddr, transport: Transport) -> bool {
        match transport {
            Transport::Tcp => self.has(peer),
            // Proxies that send the PROXY protocol relay their clients' bytes unread. UDP lacks that
            // protocol, so a client would speak from the proxy's address.
            Transport::Quic => !self.send_header && self.has(peer),
        }
    }

    /// The client of a request from a trusted proxy, according to its forwarding header.
    pub fn client(&self, bytes: &[u8], fields: &Fields) -> Option<IpAddr> {
        let name = match &self.address_header {
            Some(name) => name.as_bytes(),
            None if fields.has(KnownHeader::XForwardedFor) => b"x-forwarded-for",
            None if fields.has(KnownHeader::Forwarded) => b"forwarded",
            None => return None,
        };
        let is_forwarded = name.eq_ignore_ascii_case(b"forwarded");
        let max_lines = if self.reads_first_line { 1 } else { usize::MAX };
        let lines = || fields.named(bytes, name).take(max_lines).map(|line| line.of(bytes));
        // As in nginx, blanks separate addresses, too. An element of Forwarded may contain them.
        let is_separator = |byte: &u8| *byte == b',' || !is_forwarded && byte.is_ascii_whitespace();
        if self.address_entry == AddressEntry::First {
            let mut elements = lines().flat_map(|line| line.split(is_separator));
            return elements.find_map(|element| address(element, is_forwarded));
        }
        let mut client = None;
        // Walk the header lines from the last one, which was added most recently.
        for n in (0..lines().count()).rev() {
            let Some(line) = lines().nth(n) else { continue };
            // RFC 9110 section 5.6.1.2: empty elements do not count.
            for element in line.rsplit(is_separator).filter(|it| !it.trim_ascii().is_empty()) {
                // Entries before an unparsable one cannot be trusted.
                let Some(ip) = address(element, is_forwarded) else { return client };
                client = Some(ip);
                if self.address_entry == AddressEntry::Last || !self.has(ip) {
                    return client;
                }
            }
        }
        client
    }
}

/// Parses the address in an X-Forwarded-For element, or after `for=` in a Forwarded element (RFC
/// 7239 section 4). Either may have a port.
fn address(element: &[u8], is_forwarded: bool) -> Option<IpAddr> {
    let mut text = std::str::from_utf8(element).ok()?.trim();
    if is_forwarded {
        let is_for =
            |part: &str| part.get(..4).is_some_and(|name| name.eq_ignore_ascii_case("for="));
        text = &text.split(';').map(str::trim).find(|part| is_for(part))?[4..];
        text = text.trim_matches('"');
    }
    if let Some(rest) = text.strip_prefix('[') {
        return rest.split(']').next()?.parse().ok();
    }
    let plain = text.parse().ok();
    plain.or_else(|| text.split_once(':')?.0.parse().ok()).map(|ip: IpAddr| ip.to_canonical())
}

#[cfg(test)]
mod tests {
    use http_codec::{HeadLimits, HeadScan, request};

    use super::*;

    fn trusted(networks: &[&str]) -> TrustedProxies {
        let networks = networks.iter().map(|text| text.parse().expect("a network")).collect();
        TrustedProxies { networks, ..TrustedProxies::default() }
    }

    #[test]
    fn no_quic_peer_is_trusted_with_the_proxy_protocol() {
        let ip = "10.0.0.1".parse().unwrap();
        let with_headers = trusted(&["10.0.0.0/8"]);
        let with_protocol = TrustedProxies { send_header: true, ..with_headers.clone() };

        assert!(with_headers.trusts(ip, Transport::Quic));
        assert!(with_protocol.trusts(ip, Transport::Tcp));
        assert!(!with_protocol.trusts(ip, Transport::Quic));
    }

    #[test]
    fn networks_match_their_addresses() {
        let all = trusted(&["10.0.0.0/8", "192.0.2.7", "fd00::/16"]);
        for (ip, expect) in [
            ("10.255.0.1", true),
            ("11.0.0.1", false),
            ("192.0.2.7", true),
            ("::ffff:192.0.2.7", true),
            ("192.0.2.8", false),
            ("fd00::1", true),
            ("fd01::1", false),
        ] {
            assert_eq!(all.has(ip.parse().unwrap()), expect, "{ip}");
        }
        assert!(trusted(&["0.0.0.0/0"]).has("1.2.3.4".parse().unwrap()));
        assert!(!trusted(&["0.0.0.0/0"]).has("fd00::1".parse().unwrap()));
        for bad in ["10.0.0.1/8", "10.0.0.0/33", "10.0.0.0/", "localhost", ""] {
            assert!(bad.parse::<Network>().is_err(), "{bad}");
        }
    }

    #[test]
    fn the_rightmost_untrusted_address_is_the_client() {
        let all = trusted(&["10.0.0.0/8"]);
        for (lines, expect) in [
            ("", None),
            ("X-Forwarded-For: 192.0.2.7", Some("192.0.2.7")),
            ("X-Forwarded-For: 1.1.1.1, 192.0.2.7, 10.0.0.1", Some("192.0.2.7")),
            ("X-Forwarded-For: 1.1.1.1\r\nX-Forwarded-For: 192.0.2.7:80", Some("192.0.2.7")),
            ("X-Forwarded-For: 10.0.0.3, 10.0.0.2", Some("10.0.0.3")),
            ("X-Forwarded-For: 1.1.1.1, unknown, 10.0.0.2", Some("10.0.0.2")),
            ("X-Forwarded-For: unknown", None),
            ("X-Forwarded-For: 192.0.2.7,", Some("192.0.2.7")),
            ("X-Forwarded-For: 192.0.2.7, ,, 10.0.0.1\r\nX-Forwarded-For:", Some("192.0.2.7")),
            ("X-Forwarded-For: 1.1.1.1 192.0.2.7\t10.0.0.1", Some("192.0.2.7")),
            ("Forwarded: proto=http; for=192.0.2.7, ,", Some("192.0.2.7")),
            ("Forwarded: for=\"[2001:db8::1]:80\";proto=https, for=10.0.0.1", Some("2001:db8::1")),
            ("Forwarded: proto=http;For=192.0.2.7", Some("192.0.2.7")),
            ("Forwarded: for=1.1.1.1\r\nX-Forwarded-For: 192.0.2.7", Some("192.0.2.7")),
        ] {
            let limits = HeadLimits::default();
            let end = if lines.is_empty() { "" } else { "\r\n" };
            let text = format!("GET / HTTP/1.1\r\nHost: a\r\n{lines}{end}\r\n");
            let mut fields = Fields::new(&limits);
            let head = request(text.as_bytes(), &mut HeadScan::default(), &limits, &mut fields);
            assert!(matches!(head, Ok(Some(_))), "{text}");
            let client = all.client(text.as_bytes(), &fields);
            assert_eq!(client, expect.map(|ip| ip.parse().unwrap()), "{lines}");
        }
    }
}
