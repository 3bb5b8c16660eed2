//! Encodes a client's certificate for a request header.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// Number of bytes that fill one line of PEM (RFC 7468 section 2).
const LINE_BYTES: usize = 48;

/// Converts a certificate from DER to percent-encoded PEM, like nginx's `$ssl_client_escaped_cert`.
#[must_use]
pub fn escaped_pem(certificate: &[u8]) -> String {
    let mut text = String::from("-----BEGIN%20CERTIFICATE-----%0A");
    for line in certificate.chunks(LINE_BYTES) {
        let line = STANDARD.encode(line);
        text.push_str(&line.replace('+', "%2B").replace('/', "%2F").replace('=', "%3D"));
        text.push_str("%0A");
    }

    text.push_str("-----END%20CERTIFICATE-----%0A");
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delimiters_are_escaped() {
        let expected =
            "-----BEGIN%20CERTIFICATE-----%0A%2B%2F8%3D%0A-----END%20CERTIFICATE-----%0A";
        assert_eq!(escaped_pem(&[0xfb, 0xff]), expected);
    }
}
