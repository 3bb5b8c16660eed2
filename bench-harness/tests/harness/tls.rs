//! Tests against TLS servers with trusted and untrusted certificates.

use std::io::{Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{RootCertStore, ServerConfig};

use super::support::{LONG_TIMEOUT, OK, error_of, file, row, run, serve};

/// Starts a TLS server for localhost that answers each read with `reply`. Returns its address and
/// the CA certificate.
fn tls_server(reply: &'static [u8]) -> (SocketAddr, String) {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    let certificate = params.signed_by(&key, &authority).unwrap();
    (serve_with(certificate.der().clone(), &key, reply), authority.pem())
}

/// A server that answers each read with `reply`.
fn serve_with(
    certificate: CertificateDer<'static>,
    key: &KeyPair,
    reply: &'static [u8],
) -> SocketAddr {
    serve_verifying(certificate, key, reply, WebPkiClientVerifier::no_client_auth())
}

/// Starts a TLS server that verifies client certificates with `clients`, and responds to each read
/// with `reply`.
fn serve_verifying(
    certificate: CertificateDer<'static>,
    key: &KeyPair,
    reply: &'static [u8],
    clients: Arc<dyn ClientCertVerifier>,
) -> SocketAddr {
    let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
    let identity =
        CertifiedKey::new(vec![certificate], aws_lc_rs::sign::any_supported_type(&key).unwrap());
    let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(clients)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity)));
    let config = Arc::new(config);
    serve(move |stream| {
        let tls = rustls::ServerConnection::new(config.clone()).unwrap();
        let (mut stream, mut buffer) = (rustls::StreamOwned::new(tls, stream), [0; 4096]);
        while let Ok(n) = stream.read(&mut buffer)
            && n > 0
        {
            if stream.write_all(reply).is_err() {
                return;
            }
        }
    })
}

/// Tests a certificate that is both the CA and the server certificate, as `openssl req -x509`
/// creates.
#[test]
#[ignore = "ci: slow"]
fn self_signed_certificate() {
    let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap();
    let file = std::env::temp_dir().join(format!("own-{}.pem", std::process::id()));
    std::fs::write(&file, certificate.pem()).unwrap();
    let address = serve_with(certificate.der().clone(), &key, b"+PONG\r\n");
    let url = format!("rediss://localhost:{}", address.port());
    let load = [&url, "--mix", "ping", "-R", "50", "-d", "0.5s", "--warmup", "0", "-P", "1"];
    let (_, document) = run(&[&load[..], &["--cacert", file.to_str().unwrap()]].concat());
    assert_eq!(document["latency"]["requests"], 25, "{document}");
    std::fs::remove_file(&file).unwrap();
}

#[test]
#[ignore = "ci: slow"]
fn http_over_tls() {
    let (address, authority) = tls_server(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok");
    let url = format!("https://localhost:{}/", address.port());
    let file = std::env::temp_dir().join(format!("authority-{}.pem", std::process::id()));
    std::fs::write(&file, authority).unwrap();
    let load = [&url, "-R", "100", "-d", "0.5s", "--warmup", "0", "-c", "2"];
    for driver in driver::test_support::kernel_drivers().into_iter().map(|it| it.name()) {
        for trust in [&["--cacert", file.to_str().unwrap()][..], &["--insecure"]] {
            let (_, document) = run(&[&load[..], trust, &["--driver", driver]].concat());
            assert_eq!(document["latency"]["requests"], 50, "{driver} {trust:?}: {document}");
            assert_eq!(document["unanswered"], 0, "{driver} {trust:?}: {document}");
        }
    }
    std::fs::remove_file(&file).unwrap();
}

#[test]
fn insecure_accepts_an_x509_version_1_certificate() {
    let key = KeyPair::generate().unwrap();
    let mut der = CertificateParams::default().self_signed(&key).unwrap().der().to_vec();
    let version = der.windows(5).position(|field| field == [0xa0, 3, 2, 1, 2]).unwrap();
    der[version + 4] = 0;
    let url = format!("https://{}/", serve_with(der.into(), &key, OK.as_bytes()));
    let (_, document) = run(&[&url, "-k", "-n5", "-c1", LONG_TIMEOUT]);
    assert_eq!(row(&document, "by_status", "200")["requests"], 5);
    assert_eq!(row(&document, "phases", "TLS")["requests"], 1);
}

#[test]
fn a_client_certificate_is_sent() {
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::default().self_signed(&key).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate.der().clone()).unwrap();
    let provider = Arc::new(aws_lc_rs::default_provider());
    let clients =
        WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build().unwrap();
    let address = serve_verifying(certificate.der().clone(), &key, OK.as_bytes(), clients);
    let (url, cert) = (format!("https://{address}/"), file("client.pem", certificate.pem()));
    let load = [&url, "-k", "-n5", "-c1", LONG_TIMEOUT, "--cert", &cert, "--key"];
    let (_, document) = run(&[&load[..], &[&file("client.key", key.serialize_pem())]].concat());
    assert_eq!(row(&document, "by_status", "200")["requests"], 5);
    let other = file("other.key", KeyPair::generate().unwrap().serialize_pem());
    assert!(error_of(&[&load[..], &[&other]].concat()).contains("does not belong"));
}

#[test]
fn redis_over_tls() {
    let (address, _) = tls_server(b"+PONG\r\n");
    let url = format!("rediss://localhost:{}", address.port());
    let load = [&url, "--mix", "ping", "-R", "50", "-d", "0.5s", "--warmup", "0", "-P", "1"];
    let (_, document) = run(&[&load[..], &["-c", "5", "-k"]].concat());
    assert_eq!(document["latency"]["requests"], 25, "{document}");
}

#[test]
fn an_unknown_certificate_is_refused() {
    let (address, _) = tls_server(b"");
    let url = format!("https://localhost:{}/", address.port());
    let output = super::support::bench().args(["run", &url, "-d", "0.1s"]).output().unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{text}");
    assert!(text.contains("UnknownIssuer") && text.contains("--insecure"), "{text}");
}
