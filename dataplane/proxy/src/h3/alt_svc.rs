//! The `Alt-Svc` header, which tells clients on TCP about HTTP/3 (RFC 7838).

use http_codec::RequestHead;

/// The header's name, as we write it.
pub(crate) const ALT_SVC: &[u8] = b"Alt-Svc";

const MAX_PORT_DIGITS: usize = 5;

/// Appends the header line for a request. It names the port that the client has dialled, which a
/// load balancer may have translated.
pub(crate) fn write_alt_svc(out: &mut Vec<u8>, bytes: &[u8], head: &RequestHead) {
    let after_host = &bytes[(head.host.start + head.host.len) as usize..];

    out.extend_from_slice(ALT_SVC);
    out.extend_from_slice(b": h3=\":");
    out.extend_from_slice(port(after_host).unwrap_or(b"443"));
    out.extend_from_slice(b"\"; ma=86400\r\n");
}

fn port(after_host: &[u8]) -> Option<&[u8]> {
    let rest = after_host.strip_prefix(b":")?;
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();

    (1..=MAX_PORT_DIGITS).contains(&digits).then(|| &rest[..digits])
}

#[cfg(test)]
mod tests {
    use http_codec::{Fields, HeadLimits, HeadScan};

    use super::*;

    #[test]
    fn the_port_is_that_of_the_host() {
        for (host, port) in [("a", 443), ("a:8443", 8443), ("[::1]:444", 444), ("[::1]", 443)] {
            let text = format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n");
            let limits = HeadLimits::default();
            let mut fields = Fields::new(&limits);
            let head = http_codec::request(
                text.as_bytes(),
                &mut HeadScan::default(),
                &limits,
                &mut fields,
            );

            let mut line = Vec::new();
            write_alt_svc(&mut line, text.as_bytes(), &head.unwrap().unwrap());
            assert_eq!(line, format!("Alt-Svc: h3=\":{port}\"; ma=86400\r\n").as_bytes());
        }
    }
}
