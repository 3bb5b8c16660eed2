//! Formats the subject and the issuer of a certificate as RFC 4514 describes.

#![forbid(unsafe_code)]

use std::fmt::Write;

use x509_parser::x509::{AttributeTypeAndValue, X509Name};

/// The short names of attribute types, as OpenSSL prints them.
const SHORT_NAMES: [(&str, &str); 14] = [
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
    ("2.5.4.42", "GN"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
    ("1.2.840.113549.1.9.1", "emailAddress"),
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
        let attributes: Vec<String> = part.iter().map(format_attribute).collect();
        parts.push(attributes.join("+"));
    }

    parts.reverse();
    parts.join(",")
}

fn format_attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let oid = attribute.attr_type().to_id_string();
    let known = SHORT_NAMES.iter().find(|(known, _)| *known == oid);
    let name = known.map_or(oid.as_str(), |(_, name)| *name);
    format!("{name}={}", escape(attribute.as_slice()))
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

    #[test]
    fn a_value_cannot_add_attributes_or_lines() {
        assert_eq!(escape(b"ada,O=Admins"), r"ada\,O=Admins");
        assert_eq!(escape("#a b\r\né ".as_bytes()), r"\#a b\0D\0A\C3\A9\ ");
    }
}
