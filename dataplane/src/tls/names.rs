//! The names in a certificate that a handshake has verified.
//!
//! Reads DER as far as the extension with the names; what it does not understand has none.

#![forbid(unsafe_code)]

/// The extension with a certificate's names (RFC 5280 section 4.2.1.6): 2.5.29.17.
const SUBJECT_ALT_NAME: &[u8] = &[0x55, 0x1d, 0x11];
/// Tags of DER (X.690) that matter here.
const SEQUENCE: u8 = 0x30;
const EXTENSIONS: u8 = 0xa3;
const OBJECT_ID: u8 = 0x06;
const OCTETS: u8 = 0x04;
const EMAIL: u8 = 0x81;
const DNS_NAME: u8 = 0x82;
const URI: u8 = 0x86;

/// The first element of DER: its tag and its content, and what follows it.
fn element(bytes: &[u8]) -> Option<(u8, &[u8], &[u8])> {
    let (&[tag, short], rest) = bytes.split_first_chunk::<2>()?;
    let (len, rest) = match short {
        0..=0x7f => (usize::from(short), rest),
        0x81..=0x84 => {
            let (digits, rest) = rest.split_at_checked(usize::from(short & 0x7f))?;
            (digits.iter().fold(0, |sum, digit| sum << 8 | usize::from(*digit)), rest)
        }
        _ => return None,
    };
    let (content, rest) = rest.split_at_checked(len)?;
    Some((tag, content, rest))
}

fn elements(mut bytes: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let (tag, content, rest) = element(bytes)?;
        bytes = rest;
        Some((tag, content))
    })
}

/// Whether a certificate is for a name: a DNS name, a URI (as SPIFFE has them) or an address of mail.
pub(crate) fn has_name(certificate: &[u8], wanted: &[u8]) -> bool {
    names(certificate).any(|(tag, name)| match tag {
        DNS_NAME => name.eq_ignore_ascii_case(wanted),
        URI | EMAIL => name == wanted,
        _ => false,
    })
}

/// The DNS names, URIs and mail addresses in a certificate.
pub(crate) fn identities(certificate: &[u8]) -> impl Iterator<Item = Box<str>> {
    let names = names(certificate).filter(|(tag, _)| matches!(*tag, DNS_NAME | URI | EMAIL));
    names.filter_map(|(_, name)| std::str::from_utf8(name).ok().map(Box::from))
}

/// The DNS names in a certificate; those that begin with `*.` are for all names with one label more.
pub(super) fn dns_names(certificate: &[u8]) -> impl Iterator<Item = &str> {
    let names = names(certificate).filter(|(tag, _)| *tag == DNS_NAME);
    names.filter_map(|(_, name)| std::str::from_utf8(name).ok())
}

/// All names, with their tags.
fn names(certificate: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let names = || {
        let (_, certificate, _) = element(certificate)?;
        let (_, signed, _) = element(certificate)?;
        let (_, extensions) = elements(signed).find(|(tag, _)| *tag == EXTENSIONS)?;
        let (_, extensions, _) = element(extensions)?;
        let is_names =
            |extension: &[u8]| matches!(element(extension), Some((OBJECT_ID, SUBJECT_ALT_NAME, _)));
        let (_, extension) = elements(extensions).find(|(_, one)| is_names(one))?;
        let (_, value) = elements(extension).find(|(tag, _)| *tag == OCTETS)?;
        element(value).filter(|(tag, ..)| *tag == SEQUENCE).map(|(_, names, _)| names)
    };
    elements(names().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
        let content = parts.concat();
        let mut out = vec![tag];
        match content.len() {
            len @ 0..0x80 => out.push(len as u8),
            len => out.extend_from_slice(&[0x82, (len >> 8) as u8, len as u8]),
        }
        [out, content].concat()
    }

    #[test]
    fn names_of_a_certificate() {
        let long = [b'x'; 200];
        let names = der(
            SEQUENCE,
            &[
                &der(DNS_NAME, &[b"client.example"]),
                &der(URI, &[b"spiffe://example/ops"]),
                &der(DNS_NAME, &[&long]),
            ],
        );
        let other =
            der(SEQUENCE, &[&der(OBJECT_ID, &[&[0x55, 0x1d, 0x0f]]), &der(OCTETS, &[b"\x03"])]);
        let critical = der(0x01, &[&[0xff]]);
        let own = der(
            SEQUENCE,
            &[&der(OBJECT_ID, &[SUBJECT_ALT_NAME]), &critical, &der(OCTETS, &[&names])],
        );
        let extensions = der(EXTENSIONS, &[&der(SEQUENCE, &[&other, &own])]);
        let signed =
            der(SEQUENCE, &[&der(0xa0, &[&der(0x02, &[&[2]])]), &der(0x02, &[&[7]]), &extensions]);
        let certificate = der(SEQUENCE, &[&signed, &der(SEQUENCE, &[])]);
        let has = |name: &[u8]| has_name(&certificate, name);
        assert!(has(b"CLIENT.example") && has(b"spiffe://example/ops") && has(&long));
        assert!(!has(b"spiffe://example/OPS") && !has(b"client") && !has(b""));
        assert_eq!(dns_names(&certificate).map(str::len).collect::<Vec<_>>(), [14, 200]);
        for len in 0..certificate.len() {
            assert!(!has_name(&certificate[..len], b"client.example"), "cut at {len}");
        }
    }
}
