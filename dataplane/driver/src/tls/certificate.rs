//! Reads certificates from PEM files, tolerating editor artifacts, and parses their validity
//! period.

#![forbid(unsafe_code)]

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use x509_parser::certificate::X509CertificateParser;
use x509_parser::nom::Parser;
use x509_parser::time::ASN1Time;

/// The validity period of a certificate, in Unix seconds. Both ends are included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// Start of the certificate's validity, in Unix seconds (inclusive).
    pub not_before: u64,
    /// End of the certificate's validity, in Unix seconds (inclusive).
    pub not_after: u64,
}

impl Validity {
    /// Parses the certificate at the start of `der`.
    pub(super) fn of(der: &[u8]) -> Option<Self> {
        let mut parser = X509CertificateParser::new().with_deep_parse_extensions(false);
        let (_, certificate) = parser.parse(der).ok()?;
        let seconds = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        let validity = certificate.validity();
        Some(Self {
            not_before: seconds(validity.not_before),
            not_after: seconds(validity.not_after),
        })
    }
}

/// Formats Unix seconds as `2026-01-31 12:00:00 UTC`.
pub(super) fn utc(seconds: u64) -> String {
    let Ok(time) = ASN1Time::from_timestamp(seconds as i64) else { return seconds.to_string() };
    let time = time.to_datetime();
    format!("{} {:02}:{:02}:{:02} UTC", time.date(), time.hour(), time.minute(), time.second())
}

/// Repairs what editors and `cat` do to PEM: byte-order marks, UTF-16, indentation, and a missing line
/// end between two blocks. The parser would silently skip a block with such a first line.
pub fn normalize_pem(pem: &[u8]) -> Vec<u8> {
    // PEM is ASCII, so this removes the marks and decodes UTF-16 of either byte order.
    let ascii: String =
        pem.iter().filter(|byte| matches!(byte, 1..0x80)).map(|it| *it as char).collect();
    let separated = ascii.replace("-----BEGIN ", "\n-----BEGIN ");
    let lines = separated.split(['\r', '\n']).map(str::trim).filter(|line| !line.is_empty());
    lines.flat_map(|line| line.bytes().chain(*b"\n")).collect()
}

/// The certificates of a PEM file; at least one.
pub(super) fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&normalize_pem(pem)).collect();
    let all = all.map_err(|error| format!("invalid PEM: {error}"))?;
    if all.is_empty() {
        return Err("no certificate in PEM in it (-----BEGIN CERTIFICATE-----)".into());
    }
    Ok(all)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::tls) const PEM: &str = include_str!("../driver/tls/tests/localhost.crt");

    pub(in crate::tls) fn localhost() -> (CertificateDer<'static>, Validity) {
        let der = certificates(PEM.as_bytes()).unwrap().remove(0);
        let validity = Validity::of(&der).unwrap();
        (der, validity)
    }

    #[test]
    fn no_certificate_of_a_file_is_lost() {
        let two = PEM.repeat(2);
        let utf16 = format!("\u{feff}{two}").encode_utf16().flat_map(u16::to_le_bytes).collect();
        let files = [
            format!("\u{feff}{PEM}\u{feff}{PEM}"),
            format!("{}{PEM}", PEM.trim_end()),
            two.replace('\n', "\r\n"),
            two.replace('\n', " \n  "),
        ];
        for file in files.map(String::into_bytes).into_iter().chain([utf16]) {
            let expected = vec![localhost().0; 2];
            assert_eq!(certificates(&file), Ok(expected), "{}", file.escape_ascii());
        }
    }

    #[test]
    fn times_are_shown_in_utc() {
        assert_eq!(utc(1_769_860_805), "2026-01-31 12:00:05 UTC");
    }
}
