//! Formats the subject and the issuer of a certificate as RFC 4514 describes.

#![forbid(unsafe_code)]

use std::fmt::Write;

use x509_parser::asn1_rs::{Any, Tag, ToDer};
use x509_parser::x509::{AttributeTypeAndValue, X509Name};

/// The short names of attribute types, as OpenSSL prints them.
const SHORT_NAMES: &[(&str, &str)] = &[
    ("2.5.4.3", "CN"),
    ("2.5.4.4", "SN"),
    ("2.5.4.5", "serialNumber"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "street"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("2.5.4.12", "title"),
    ("2.5.4.13", "description"),
    ("2.5.4.15", "businessCategory"),
    ("2.5.4.16", "postalAddress"),
    ("2.5.4.17", "postalCode"),
    ("2.5.4.18", "postOfficeBox"),
    ("2.5.4.19", "physicalDeliveryOfficeName"),
    ("2.5.4.20", "telephoneNumber"),
    ("2.5.4.41", "name"),
    ("2.5.4.42", "GN"),
    ("2.5.4.43", "initials"),
    ("2.5.4.44", "generationQualifier"),
    ("2.5.4.45", "x500UniqueIdentifier"),
    ("2.5.4.46", "dnQualifier"),
    ("2.5.4.51", "houseIdentifier"),
    ("2.5.4.54", "dmdName"),
    ("2.5.4.65", "pseudonym"),
    ("2.5.4.72", "role"),
    ("2.5.4.97", "organizationIdentifier"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.3", "mail"),
    ("0.9.2342.19200300.100.1.25", "DC"),
    ("1.2.840.113549.1.9.1", "emailAddress"),
    ("1.2.840.113549.1.9.2", "unstructuredName"),
    ("1.2.840.113549.1.9.8", "unstructuredAddress"),
    ("1.3.6.1.4.1.311.60.2.1.1", "jurisdictionL"),
    ("1.3.6.1.4.1.311.60.2.1.2", "jurisdictionST"),
    ("1.3.6.1.4.1.311.60.2.1.3", "jurisdictionC"),
];

/// The subject and the issuer of a certificate, in printable ASCII.
#[derive(Debug, Default)]
pub struct DistinguishedNames {
    /// The subject, such as `CN=ada,O=Example`.
    pub subject: String,
    /// The issuer.
    pub issuer: String,
}

impl DistinguishedNames {
    /// Reads the names of a certificate in DER. Returns `None` if it does not parse.
    #[must_use]
    pub fn of(certificate: &[u8]) -> Option<Self> {
        let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
        Some(Self { subject: format_name(parsed.subject()), issuer: format_name(parsed.issuer()) })
    }
}

fn format_name(name: &X509Name<'_>) -> String {
    let mut parts = Vec::new();
    for part in name.iter_rdn() {
        let mut attributes: Vec<String> = part.iter().map(format_attribute).collect();
        // The order is free, and this is OpenSSL's.
        attributes.reverse();
        parts.push(attributes.join("+"));
    }

    parts.reverse();
    parts.join(",")
}

fn format_attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let oid = attribute.attr_type().to_id_string();
    let known = SHORT_NAMES.iter().find(|(known, _)| *known == oid);
    let name = known.map_or(oid.as_str(), |(_, name)| *name);

    let value = attribute.attr_value();
    if let Some(text) = known.and_then(|_| to_utf8(value)) {
        return format!("{name}={}", escape(&text));
    }

    // RFC 4514 section 2.4.
    let der = value.to_der_vec().unwrap_or_default();
    der.iter().fold(format!("{name}=#"), |mut text, byte| {
        let _ = write!(text, "{byte:02X}"); // writing to a String cannot fail
        text
    })
}

/// The text of a value, if it is a well-formed string.
fn to_utf8(value: &Any<'_>) -> Option<Vec<u8>> {
    let character_bytes = match value.tag() {
        Tag::Utf8String => return Some(value.data.to_vec()),
        // Like OpenSSL, this takes a TeletexString for Latin-1.
        Tag::NumericString
        | Tag::PrintableString
        | Tag::TeletexString
        | Tag::Ia5String
        | Tag::VisibleString => 1,
        Tag::BmpString => 2,
        Tag::UniversalString => 4,
        _ => return None,
    };

    let decode = |bytes: &[u8]| {
        let code = bytes.iter().fold(0, |code, byte| code << 8 | u32::from(*byte));
        char::from_u32(code).filter(|_| bytes.len() == character_bytes)
    };
    let text: Option<String> = value.data.chunks(character_bytes).map(decode).collect();
    text.map(String::into_bytes)
}

/// Escapes a value, so that it cannot pass for further attributes.
fn escape(value: &[u8]) -> String {
    let mut text = String::new();
    for (at, &byte) in value.iter().enumerate() {
        let is_special = b",+\"\\<>;".contains(&byte)
            || at == 0 && matches!(byte, b' ' | b'#')
            || at + 1 == value.len() && byte == b' ';
        if is_special {
            text.push('\\');
        }

        if matches!(byte, b' '..=b'~') {
            text.push(char::from(byte));
        } else {
            let _ = write!(text, "\\{byte:02X}"); // writing to a String cannot fail
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn der(tag: u8, content: &[u8]) -> Vec<u8> {
        [&[tag, content.len() as u8], content].concat()
    }

    /// An attribute of the type 2.5.4.`number`.
    fn attribute(number: u8, tag: u8, value: &[u8]) -> Vec<u8> {
        der(0x30, &[der(6, &[0x55, 4, number]), der(tag, value)].concat())
    }

    #[test]
    fn names_are_written_as_openssl_does() {
        use x509_parser::asn1_rs::FromDer;

        for (attributes, expected) in [
            (vec![attribute(97, 12, b"PSD-1")], "organizationIdentifier=PSD-1"),
            (vec![attribute(3, 30, b"\0Z\0o\0\xEB")], r"CN=Zo\C3\AB"),
            (vec![attribute(3, 20, b"Zo\xEB")], r"CN=Zo\C3\AB"),
            (vec![attribute(3, 30, b"\0Z\0")], "CN=#1E03005A00"),
            (vec![attribute(127, 12, b"a")], "2.5.4.127=#0C0161"),
            (vec![attribute(3, 12, b"a"), attribute(11, 12, b"b")], "OU=b+CN=a"),
        ] {
            let name = der(0x30, &der(0x31, &attributes.concat()));
            assert_eq!(format_name(&X509Name::from_der(&name).unwrap().1), expected);
        }
    }

    #[test]
    fn a_value_cannot_add_attributes_or_lines() {
        assert_eq!(escape(b"ada,O=Admins"), r"ada\,O=Admins");
        assert_eq!(escape("#a b\r\né ".as_bytes()), r"\#a b\0D\0A\C3\A9\ ");
    }
}
