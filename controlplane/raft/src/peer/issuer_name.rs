//! Gives a certificate the exact subject of its CA as its issuer.
//!
//! rcgen keeps one value for each attribute of a name, so it writes `DC=example, DC=com` as `DC=com`.
//! Verifiers compare the names byte by byte.

use rcgen::{Error, SigningKey};

const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;
/// The position of the issuer in a TBSCertificate of version 3 (RFC 5280, section 4.1).
pub(super) const ISSUER: usize = 3;

/// Returns `leaf` with the subject of `ca` as its issuer. `key` is the CA's key, which has signed it.
pub(super) fn correct(leaf: &[u8], ca: &[u8], key: &impl SigningKey) -> Result<Vec<u8>, Error> {
    let (_, ca) =
        x509_parser::parse_x509_certificate(ca).map_err(|_| Error::CouldNotParseCertificate)?;

    replace_field(leaf, ISSUER, ca.subject().as_raw(), key)
}

/// Replaces the field at `position` of a certificate's TBSCertificate, and signs it again.
pub(super) fn replace_field(
    certificate: &[u8],
    position: usize,
    value: &[u8],
    key: &impl SigningKey,
) -> Result<Vec<u8>, Error> {
    let Some(&[signed, algorithm, _]) = children(certificate).as_deref() else {
        return Err(Error::CouldNotParseCertificate);
    };
    let mut fields = children(signed).ok_or(Error::CouldNotParseCertificate)?;

    let field = fields.get_mut(position).ok_or(Error::CouldNotParseCertificate)?;
    if *field == value {
        return Ok(certificate.to_vec());
    }
    *field = value;

    let signed = encode(SEQUENCE, &fields.concat());
    // The first byte of a BIT STRING counts the unused bits.
    let signature = encode(BIT_STRING, &[&[0][..], &key.sign(&signed)?[..]].concat());
    Ok(encode(SEQUENCE, &[&signed[..], algorithm, &signature[..]].concat()))
}

/// Splits a DER SEQUENCE into its encoded elements.
fn children(sequence: &[u8]) -> Option<Vec<&[u8]>> {
    let (header_len, len) = lengths(sequence)?;
    let mut rest = sequence.get(header_len..)?.get(..len)?;
    let mut elements = Vec::new();

    while !rest.is_empty() {
        let (header_len, len) = lengths(rest)?;
        let (element, others) = rest.split_at_checked(header_len.checked_add(len)?)?;
        elements.push(element);
        rest = others;
    }
    Some(elements)
}

/// The lengths of the header and of the content of a DER element.
fn lengths(element: &[u8]) -> Option<(usize, usize)> {
    let first = usize::from(*element.get(1)?);
    if first < 0x80 {
        return Some((2, first));
    }

    let digits = element.get(2..2 + first - 0x80)?;
    let len = digits.iter().fold(0, |len, digit| (len << 8) | usize::from(*digit));
    Some((2 + digits.len(), len))
}

fn encode(tag: u8, content: &[u8]) -> Vec<u8> {
    let mut element = vec![tag];

    if content.len() < 0x80 {
        element.push(content.len() as u8);
    } else {
        let digits = &content.len().to_be_bytes()[content.len().leading_zeros() as usize / 8..];
        element.push(0x80 | digits.len() as u8);
        element.extend_from_slice(digits);
    }

    element.extend_from_slice(content);
    element
}
