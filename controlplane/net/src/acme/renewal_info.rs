//! Asks the CA when a certificate should be renewed (ARI, RFC 9773).

use instant_acme::CertificateIdentifier;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::Value;

use super::Certificate;
use super::client::CaClient;

/// The certificate's identifier for ACME Renewal Information (RFC 9773), which is also used in the
/// `replaces` field of an order.
pub(super) fn identifier(certificate: &Certificate) -> Option<CertificateIdentifier<'static>> {
    let der = CertificateDer::from_pem_slice(certificate.chain.as_bytes()).ok()?;
    CertificateIdentifier::try_from(&der).ok().map(CertificateIdentifier::into_owned)
}

/// Fetches the renewal time that the CA suggests, in Unix seconds. `None` if the CA does not
/// support ACME Renewal Information or does not respond.
pub(super) async fn suggested_time(client: &CaClient, certificate: &Certificate) -> Option<u64> {
    let directory = client.get_json(&certificate.directory).await?;
    let base = directory["renewalInfo"].as_str()?.trim_end_matches('/');
    let info = client.get_json(&format!("{base}/{}", identifier(certificate)?)).await?;
    // The same point of the window in each check, or repeated draws would favour its start.
    time_in_window(&info, crc32c::crc32c(certificate.chain.as_bytes()))
}

fn time_in_window(info: &Value, random: u32) -> Option<u64> {
    let time = |field: &str| {
        let time: jiff::Timestamp = info["suggestedWindow"][field].as_str()?.parse().ok()?;
        u64::try_from(time.as_second()).ok()
    };
    let (start, end) = (time("start")?, time("end")?);
    Some(start + u64::from(random).checked_rem(end.checked_sub(start)?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_valid_window_gives_a_time() {
        let (early, late) = ("1970-01-01T00:01:00Z", "1970-01-01T01:02:00.5+01:00");
        let time = |start, end| {
            time_in_window(
                &serde_json::json!({"suggestedWindow": {"start": start, "end": end}}),
                67,
            )
        };
        assert_eq!(time(early, late), Some(67));
        assert_eq!([time(late, early), time(early, early), time(early, "soon")], [None; 3]);
    }
}
