//! Parses and writes PROXY protocol headers, versions 1 and 2 (HAProxy's proxy-protocol.txt).
//!
//! [`super::trusted`] decides which peers may send them.

#![forbid(unsafe_code)]

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// Maximum accepted header size, which leaves room for version 2 TLVs.
pub const MAX_LEN: usize = 4_096;
/// Bytes of the longest header of version 1 (section 2.1).
const MAX_TEXT_BYTES: usize = 107;
/// The signature of a version 2 header (section 2.2).
const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";

/// The original client and destination of a proxied connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ForwardedAddresses {
    /// The client's address.
    pub client: SocketAddr,
    /// The address that the client connected to.
    pub server: SocketAddr,
}

/// The PROXY protocol version to write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    /// Version 1 of the PROXY protocol.
    Text,
    /// Version 2 of the PROXY protocol.
    Binary,
}

impl From<routing::config::Announcement> for Version {
    fn from(announcement: routing::config::Announcement) -> Self {
        match announcement {
            routing::config::Announcement::Text => Self::Text,
            routing::config::Announcement::Binary => Self::Binary,
        }
    }
}

/// The error for data that is not a valid PROXY protocol header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoHeader;

/// Parses a PROXY protocol header at the start of `bytes`. Returns its length and the client's
/// addresses; these are `None` for a connection that the proxy opened for itself, such as a health
/// check. `Ok(None)` means that more bytes are needed.
pub fn parse(bytes: &[u8]) -> Result<Option<(usize, Option<ForwardedAddresses>)>, NoHeader> {
    let known = bytes.len().min(SIGNATURE.len());
    if bytes[..known] == SIGNATURE[..known] {
        return if known < SIGNATURE.len() { Ok(None) } else { binary(bytes) };
    }
    text(bytes)
}

fn binary(bytes: &[u8]) -> Result<Option<(usize, Option<ForwardedAddresses>)>, NoHeader> {
    let Some(&[command, family, high, low]) = bytes[SIGNATURE.len()..].first_chunk() else {
        return Ok(None);
    };
    let start = SIGNATURE.len() + 4;
    let len = start + usize::from(u16::from_be_bytes([high, low]));
    if command >> 4 != 2 || command & 0xf > 1 || len > MAX_LEN {
        return Err(NoHeader);
    }
    let Some(addresses) = bytes.get(start..len) else { return Ok(None) };
    let port = |at: usize| u16::from_be_bytes([addresses[at], addresses[at + 1]]);
    let origin = match (command & 0xf, family) {
        // The LOCAL command: the proxy's own connection, such as a health check.
        (0, _) => None,
        (_, 0x11) => {
            let [a, b, c, d, e, f, g, h] = *addresses.first_chunk().ok_or(NoHeader)?;
            let (client, server) = (Ipv4Addr::new(a, b, c, d), Ipv4Addr::new(e, f, g, h));
            if addresses.len() < 12 {
                return Err(NoHeader);
            }
            Some(ForwardedAddresses {
                client: (client, port(8)).into(),
                server: (server, port(10)).into(),
            })
        }
        (_, 0x21) => {
            if addresses.len() < 36 {
                return Err(NoHeader);
            }
            let ip = |at: usize| {
                let bytes: Option<&[u8; 16]> = addresses[at..].first_chunk();
                bytes.map_or(Ipv6Addr::UNSPECIFIED, |bytes| Ipv6Addr::from(*bytes))
            };
            Some(ForwardedAddresses {
                client: (ip(0), port(32)).into(),
                server: (ip(16), port(34)).into(),
            })
        }
        // Unknown address family: the socket's own addresses apply.
        _ => None,
    };
    Ok(Some((len, origin)))
}

fn text(bytes: &[u8]) -> Result<Option<(usize, Option<ForwardedAddresses>)>, NoHeader> {
    const START: &[u8] = b"PROXY ";
    let known = bytes.len().min(START.len());
    if bytes[..known] != START[..known] {
        return Err(NoHeader);
    }
    let window = &bytes[..bytes.len().min(MAX_TEXT_BYTES)];
    let Some(end) = window.windows(2).position(|two| two == b"\r\n") else {
        return if window.len() == MAX_TEXT_BYTES { Err(NoHeader) } else { Ok(None) };
    };
    let line = std::str::from_utf8(&window[START.len().min(end)..end]).map_err(|_| NoHeader)?;
    let words: Vec<&str> = line.split(' ').collect();
    let origin = match words[..] {
        ["UNKNOWN", ..] => None,
        [family @ ("TCP4" | "TCP6"), client, server, from, to] => {
            let address = |ip: &str, port: &str| -> Result<SocketAddr, NoHeader> {
                let ip: IpAddr = ip.parse().map_err(|_| NoHeader)?;
                let port = port.parse().map_err(|_| NoHeader)?;
                if ip.is_ipv4() == (family == "TCP4") {
                    Ok((ip, port).into())
                } else {
                    Err(NoHeader)
                }
            };
            Some(ForwardedAddresses {
                client: address(client, from)?,
                server: address(server, to)?,
            })
        }
        _ => return Err(NoHeader),
    };
    Ok(Some((end + 2, origin)))
}

/// Appends the header of a connection that the proxy opens for itself, such as a health check.
pub fn write_local(out: &mut Vec<u8>, version: Version) {
    match version {
        Version::Text => out.extend_from_slice(b"PROXY UNKNOWN\r\n"),
        Version::Binary => out.extend(SIGNATURE.iter().chain(&[0x20, 0, 0, 0])),
    }
}

/// Appends a PROXY protocol header with the addresses in `origin`.
pub fn write(out: &mut Vec<u8>, version: Version, origin: ForwardedAddresses) {
    let client = (origin.client.ip().to_canonical(), origin.client.port());
    let server = (origin.server.ip().to_canonical(), origin.server.port());
    if version == Version::Text {
        let family = match (client.0, server.0) {
            (IpAddr::V4(_), IpAddr::V4(_)) => "TCP4",
            (IpAddr::V6(_), IpAddr::V6(_)) => "TCP6",
            _ => return out.extend_from_slice(b"PROXY UNKNOWN\r\n"),
        };
        let ((client, from), (server, to)) = (client, server);
        // Writing into memory does not fail.
        let _ = write!(out, "PROXY {family} {client} {server} {from} {to}\r\n");
        return;
    }
    out.extend_from_slice(SIGNATURE);
    match (client.0, server.0) {
        (IpAddr::V4(client), IpAddr::V4(server)) => {
            out.extend_from_slice(&[0x21, 0x11, 0, 12]);
            out.extend_from_slice(&client.octets());
            out.extend_from_slice(&server.octets());
        }
        (client, server) => {
            out.extend_from_slice(&[0x21, 0x21, 0, 36]);
            for ip in [client, server] {
                let ip = match ip {
                    IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                    IpAddr::V6(ip) => ip,
                };
                out.extend_from_slice(&ip.octets());
            }
        }
    }
    out.extend_from_slice(&client.1.to_be_bytes());
    out.extend_from_slice(&server.1.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(client: &str, server: &str) -> ForwardedAddresses {
        ForwardedAddresses { client: client.parse().unwrap(), server: server.parse().unwrap() }
    }

    /// Written headers parse back, from any prefix and with any trailing data.
    #[test]
    fn both_versions_round_trip() {
        for origin in [
            origin("192.0.2.7:56324", "198.51.100.1:443"),
            origin("[2001:db8::1]:1", "[2001:db8::2]:65535"),
        ] {
            for version in [Version::Text, Version::Binary] {
                let mut bytes = Vec::new();
                write(&mut bytes, version, origin);
                let len = bytes.len();
                bytes.extend_from_slice(b"GET / HTTP/1.1\r\n");
                assert_eq!(parse(&bytes), Ok(Some((len, Some(origin)))));
                (0..len).for_each(|end| assert_eq!(parse(&bytes[..end]), Ok(None), "{end}"));
            }
        }
    }

    #[test]
    fn local_and_invalid_headers() {
        assert_eq!(parse(b"PROXY UNKNOWN ffff::1 x\r\nrest"), Ok(Some((25, None))));
        let local = [&SIGNATURE[..], &[0x20, 0, 0, 2, 9, 9]].concat();
        assert_eq!(parse(&local), Ok(Some((18, None))));
        let long = [b"PROXY TCP4 ".as_slice(), &[b'1'; 100]].concat();
        for bytes in [
            &b"GET / HTTP/1.1\r\n"[..],
            b"PROXY TCP4 ::1 ::1 1 2\r\n",
            b"PROXY TCP4 1.2.3.4 1.2.3.4 1\r\n",
            b"PROXY TCP4 1.2.3.4 1.2.3.4 1 99999\r\n",
            &long,
            &[&SIGNATURE[..], &[0x11, 0x11, 0, 0]].concat(),
            &[&SIGNATURE[..], &[0x21, 0x11, 0, 2, 0, 0]].concat(),
            &[&SIGNATURE[..], &[0x21, 0x11, 0xff, 0xff]].concat(),
        ] {
            assert_eq!(parse(bytes), Err(NoHeader), "{}", bytes.escape_ascii());
        }
    }
}
